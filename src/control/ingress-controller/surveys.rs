//! Keeps the results of [`certificates::survey`], and repeats it only for the Secrets that a change concerns.

use std::collections::{BTreeMap, BTreeSet};

use coracle_ingress_state::Source;
use coracle_routes::table::{Name, Origin};
use coracle_routes::{Changes, Compiler, Id, Kind, WantedCertificate};

use crate::acme::resolvers::{self, Issuers};
use crate::acme::{Need, Obstacle};
use crate::certificates::{self, Situation};
use crate::notices::{Notice, Notices, Topic};
use crate::{AcmeSettings, now};

/// The certificates that routes want.
#[derive(Default)]
pub(crate) struct Surveys {
    wanted: BTreeMap<Origin, Vec<WantedCertificate>>,
    /// Pairs of a Secret and a route that names it.
    users: BTreeSet<(Name, Option<Origin>)>,
    /// Pairs of a member of the self-signed Secret and a route that wants a certificate for its host.
    hosts: BTreeSet<(String, Option<Origin>)>,
    needs: BTreeMap<Name, Need>,
    obstacles: BTreeMap<Name, Obstacle>,
    issuers: Issuers,
    stale: BTreeSet<Name>,
    surveyed_at: i64,
    /// No certificate expires earlier.
    pub next_expiry: Option<i64>,
}

impl Surveys {
    /// Whether no certificate is ordered or renewed.
    pub(crate) fn is_empty(&self) -> bool {
        self.needs.is_empty()
    }

    /// Marks the Secrets whose content or users have changed. `touched` are the objects that have changed in the API.
    pub(crate) fn follow(
        &mut self,
        compiler: &Compiler,
        changes: &Changes,
        touched: &BTreeSet<Origin>,
        notices: &mut Notices,
    ) {
        self.stale.extend(touched.iter().filter(|it| it.kind == Kind::Secret).map(|it| it.name.clone()));
        for origin in &changes.reports {
            let new = compiler.certificates(origin);
            if self.wanted.get(origin).map_or(&[][..], Vec::as_slice) == new {
                continue;
            }
            for old in self.wanted.remove(origin).unwrap_or_default() {
                members(&old).for_each(|pair| _ = self.hosts.remove(&pair));
                self.stale.insert(old.secret.clone());
                self.users.remove(&(old.secret, Some(old.owner)));
            }
            for wanted in new {
                self.hosts.extend(members(wanted));
                self.stale.insert(wanted.secret.clone());
                self.users.insert((wanted.secret.clone(), Some(origin.clone())));
            }
            self.wanted.extend((!new.is_empty()).then(|| (origin.clone(), new.to_vec())));
            notices.set(origin, Topic::Certificates, Vec::new());
        }
        for route in changes.self_signed.iter().flat_map(|member| paired(&self.hosts, member)) {
            self.stale.extend(self.wanted.get(route).into_iter().flatten().map(|wanted| wanted.secret.clone()));
        }
    }

    /// Surveys the marked Secrets, or all if one has expired, a resolver has changed or the clock was set back. Returns the needs if they have changed.
    pub(crate) fn run(
        &mut self,
        source: &mut Source,
        self_signed: &BTreeSet<String>,
        acme: Option<&AcmeSettings>,
        obstacles: &BTreeMap<Name, Obstacle>,
        notices: &mut Notices,
    ) -> Option<Vec<Need>> {
        let (now, known) = (now(), std::mem::replace(&mut self.obstacles, obstacles.clone()));
        self.stale
            .extend(known.keys().chain(obstacles.keys()).filter(|it| known.get(*it) != obstacles.get(*it)).cloned());
        let issuers = std::mem::replace(&mut self.issuers, resolvers::issuers(source.objects(), acme));
        if std::mem::replace(&mut self.surveyed_at, now) > now
            || issuers != self.issuers
            || self.next_expiry.is_some_and(|time| time <= now)
        {
            self.next_expiry = None;
            self.stale.extend(self.users.iter().map(|(secret, _)| secret.clone()));
        }
        let mut has_other_needs = false;
        while let Some(secret) = self.stale.pop_first() {
            let (secrets, routes) = self.connected(secret);
            let (objects, mut by_age) = (source.objects(), BTreeMap::<&Id, &Vec<WantedCertificate>>::new());
            by_age.extend(routes.iter().filter_map(|route| Some((objects.id(route)?, self.wanted.get(route)?))));
            let wanted: Vec<WantedCertificate> = by_age.into_values().flatten().cloned().collect();
            let is_known = &|name: &Name| source.is_known(Kind::Secret, name);
            let survey = certificates::survey(&Situation {
                objects,
                wanted: &wanted,
                is_known,
                self_signed,
                issuers: &self.issuers,
                obstacles,
                now,
            });
            source.objects_mut().trim();

            self.next_expiry = self.next_expiry.into_iter().chain(survey.next_expiry).min();
            secrets.iter().for_each(|secret| _ = self.stale.remove(secret));
            let old: Vec<Need> = secrets.iter().filter_map(|secret| self.needs.remove(secret)).collect();
            has_other_needs |= old != survey.needs;
            self.needs.extend(survey.needs.into_iter().map(|need| (need.secret.clone(), need)));
            let mut found = BTreeMap::<Origin, Vec<Notice>>::new();
            survey.notices.into_iter().for_each(|notice| found.entry(notice.origin.clone()).or_default().push(notice));
            routes
                .iter()
                .for_each(|route| notices.set(route, Topic::Certificates, found.remove(route).unwrap_or_default()));
        }
        has_other_needs.then(|| self.needs.values().cloned().collect())
    }

    /// A survey needs all users of a Secret, and all Secrets of those users.
    fn connected(&self, secret: Name) -> (BTreeSet<Name>, BTreeSet<Origin>) {
        let (mut secrets, mut routes, mut next) = (BTreeSet::new(), BTreeSet::new(), vec![secret]);
        while let Some(secret) = next.pop() {
            if !secrets.insert(secret.clone()) {
                continue;
            }
            for route in paired(&self.users, &secret).filter(|route| routes.insert(Origin::clone(route))) {
                next.extend(self.wanted.get(route).into_iter().flatten().map(|wanted| wanted.secret.clone()));
            }
        }
        (secrets, routes)
    }
}

fn members(wanted: &WantedCertificate) -> impl Iterator<Item = (String, Option<Origin>)> {
    wanted.hosts.iter().map(|host| (host.replacen('*', "_", 1), Some(wanted.owner.clone())))
}

fn paired<'a, K: Clone + Ord>(
    pairs: &'a BTreeSet<(K, Option<Origin>)>,
    key: &'a K,
) -> impl Iterator<Item = &'a Origin> {
    pairs
        .range((key.clone(), None)..)
        .take_while(move |(other, _)| other == key)
        .filter_map(|(_, route)| route.as_ref())
}
