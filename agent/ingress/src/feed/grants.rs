//! Keeps the lines of Secrets restricted to their present holders. It exists only once a node reads the feed that does not hold all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::resource::ENDPOINT_SLICES;
use coracle_apimachinery::client::watch::Target;
use coracle_common::findings::Finding;
use coracle_common::ingress::NODE_LABEL;
use coracle_routes::table::{Name, Origin};
use coracle_routes::{Objects, Packed, withheld};
use futures::FutureExt;
use futures::future::OptionFuture;
use serde_json::Value;
use tokio::time::Instant;

use super::holders::{self, Decision, Holders, Placement};
use super::lines::Line;
use super::listed::Listed;
use super::nodes::Selection;
use super::uses::{Needs, Uses};
use super::{Authority, HOLDERS, key, resource, split_line};

/// Between two looks at the cluster version, while the holders depend on it.
const UPGRADE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A decision covers all Secrets, so the next waits this many times as long as it has taken.
const PAUSE_FACTOR: u32 = 4;

pub(super) struct Grants {
    authority: Arc<dyn Authority>,
    uses: Uses,
    /// `None` after a change of the table.
    needs: Option<Needs>,
    placements: Listed<Placement>,
    /// The whole line of each object that can be withheld, and that of its public part unless all of it is public.
    secrets: BTreeMap<Name, (Packed, Option<Packed>)>,
    decision: Decision,
    /// Whether the holders must be decided again.
    pub is_stale: bool,
    next_decision: Instant,
}

impl Grants {
    pub(super) async fn new(client: Client, authority: Arc<dyn Authority>) -> Self {
        let (uses, asked) = (Uses::new(authority.options()), authority.clone());
        let read = Box::new(move |object: &_| Placement::read(object, &*asked));
        Self {
            authority,
            uses,
            needs: None,
            placements: Listed::new(client, Target::all(ENDPOINT_SLICES.collection("")), read).await,
            secrets: BTreeMap::new(),
            decision: Decision::default(),
            is_stale: true,
            next_decision: Instant::now(),
        }
    }

    /// Returns when there is work without a change of objects. Compiling needs them settled. Cancel safe.
    pub(super) async fn due(&mut self, is_settled: bool) {
        let compiler = &self.uses.compiler;
        let compile_at = if compiler.is_behind() { Some(Instant::now()) } else { compiler.retry_at().map(Into::into) };
        let times = [compile_at.filter(|_| is_settled), self.is_stale.then_some(self.next_decision)];
        let timer = OptionFuture::from(times.into_iter().flatten().min().map(tokio::time::sleep_until));
        tokio::select! {
            Some(()) = timer => {}
            () = self.placements.changed() => self.is_stale = true,
        }
        while tokio::task::unconstrained(self.placements.changed()).now_or_never().is_some() {
            self.is_stale = true;
        }
    }

    pub(super) fn is_behind(&self) -> bool {
        self.uses.compiler.is_behind()
    }

    pub(super) fn compile(&mut self, objects: &mut Objects, changed: &BTreeSet<Origin>) {
        if changed.is_empty() && !self.is_behind() {
            return;
        }
        if self.uses.update(objects, changed) {
            (self.needs, self.is_stale) = (None, true);
        }
    }

    /// Takes the whole lines of the Secrets that have changed, and returns the lines that differ for any node.
    pub(super) fn restrict(
        &mut self,
        secrets: Vec<(Name, Option<Packed>)>,
        selection: &Selection<'_>,
    ) -> Vec<(String, Option<Line>)> {
        let mut changed = if self.is_stale && Instant::now() >= self.next_decision {
            self.decide(selection)
        } else {
            BTreeSet::new()
        };
        for (name, line) in secrets {
            self.secrets.remove(&name);
            self.secrets.extend(line.map(|line| (name.clone(), (line.clone(), public_line(&name, &line.text())))));
            changed.insert(name);
        }
        changed.iter().flat_map(|name| self.lines(name)).collect()
    }

    /// Names the first Secret to which no proxy is entitled.
    pub(super) fn finding(&self) -> Option<Finding> {
        let (kind, name) = withheld::object_of(self.decision.unheld.first()?);
        let kind = kind.names().1;
        let when = if self.authority.is_upgrading() { " after the cluster version has risen" } else { "" };
        let what = format!("no node that may hold {kind} {name} runs a proxy, so its routes are not served{when}");
        Some(Finding::new(what, format!("set the label {NODE_LABEL}=true on all nodes that should serve routes")))
    }

    /// Returns the Secrets whose holders have changed.
    fn decide(&mut self, selection: &Selection<'_>) -> BTreeSet<Name> {
        let (begin, is_upgrading) = (Instant::now(), self.authority.is_upgrading());
        let needs = self.needs.get_or_insert_with(|| self.uses.needs());
        let decided = holders::decide(needs, self.placements.all.values(), selection, is_upgrading);
        let (earlier, present) = (std::mem::replace(&mut self.decision, decided).holders, &self.decision.holders);
        let names = earlier.keys().chain(present.keys());
        let changed = names.filter(|name| earlier.get(*name) != present.get(*name)).cloned().collect();
        self.is_stale = is_upgrading && !self.decision.unheld.is_empty();
        let pause = begin.elapsed() * PAUSE_FACTOR;
        self.next_decision = Instant::now() + if self.is_stale { pause.max(UPGRADE_POLL_INTERVAL) } else { pause };
        changed
    }

    fn lines(&self, name: &Name) -> [(String, Option<Line>); 2] {
        let (kind, object) = withheld::object_of(name);
        let (secret_key, holders_key) = (key(&resource(kind), &object), key(HOLDERS, name));
        let Some((whole, public)) = self.secrets.get(name) else { return [(secret_key, None), (holders_key, None)] };
        let Some(public) = public else { return [(secret_key, Some(whole.clone().into())), (holders_key, None)] };
        let Holders { all, named } = self.decision.holders.get(name).cloned().unwrap_or_default();
        let directions = format!("+ {holders_key} {}\n", Value::from(named));
        [
            (secret_key, Some(Line::restricted(whole.clone(), all.clone(), public.clone()))),
            (holders_key, Some(Line::restricted(Packed::default(), all, directions.into()))),
        ]
    }
}

/// A line that cannot be read has an empty public part.
pub(super) fn public_line(name: &Name, whole: &[u8]) -> Option<Packed> {
    let parsed = std::str::from_utf8(whole)
        .ok()
        .and_then(split_line)
        .and_then(|(key, json)| Some((key, coracle_apimachinery::json::from_slice::<Value>(json.as_bytes()).ok()?)));
    let Some((key, object)) = parsed else { return Some(Packed::default()) };
    let (kind, name) = withheld::object_of(name);
    let public = withheld::public_object(kind, &name, object)?;
    Some(format!("+ {key} {public}\n").into())
}
