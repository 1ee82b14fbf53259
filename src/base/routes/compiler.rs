//! Keeps the result for each object, and compiles it again only when something that it has read changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::builder::{Builder, Context, Fragment, Patterns};
use crate::closing::Form;
use crate::incremental::inputs::{Index, Input, Recording, Token};
use crate::incremental::ledger::{Charge, Ledger};
use crate::incremental::retries::Retries;
use crate::incremental::unit;
use crate::objects::{Id, Kind, Objects};
use crate::outlines::{Delta, Outline, Outlines};
use crate::report::{Report, WantedCertificate};
use crate::sites::{Place, Sites};
use crate::table::{Change, Origin};
use crate::translations::{self, Phase};
use crate::{HTTP_PORT, HTTPS_PORT, Options, owners};

/// The time that one update spends on a namespace whose routes name a changed object. The rest waits for the next update.
const TURN: Duration = Duration::from_millis(200);

/// Why an object is compiled again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// An object that it names has changed. Its previous result may serve a little longer.
    Reference,
    /// Only its admission or a fact of its own phase has changed, so its charges stand. Measuring them again could alternate
    /// between two results forever.
    Admission,
    Other,
}

/// The result for one object.
#[derive(Default)]
struct Unit {
    read: Box<[Token]>,
    /// Of the fragment's parts, which [`Sites`] holds.
    places: Vec<Place>,
    fragment: Fragment,
}

/// What an update has changed besides the table.
#[derive(Debug, Default)]
pub struct Changes {
    /// The objects whose report or wanted certificates may differ.
    pub reports: BTreeSet<Origin>,
    /// Whether [`Compiler::host_owners`] may differ.
    pub has_owners: bool,
    /// What has entered or left [`Compiler::self_signed`].
    pub self_signed: BTreeSet<String>,
}

/// Follows [`Objects`]. Its result depends on their state, and not on the changes that led to it.
#[derive(Default)]
pub struct Compiler {
    context: Context,
    outlines: Outlines,
    units: BTreeMap<Arc<Origin>, Box<Unit>>,
    readers: Index,
    stale: BTreeMap<(Phase, Id), Cause>,
    /// Where the next turn of a namespace begins, so that repeated changes do not starve its younger routes.
    resume_at: BTreeMap<String, Id>,
    retries: Retries,
    ledgers: BTreeMap<(Phase, Form), Ledger>,
    patterns: Patterns,
    sites: Sites,
    offers: crate::tls::offers::Offers,
    changes: Changes,
}

impl Compiler {
    /// A compiler for which no object exists yet.
    pub fn new(options: Options) -> Self {
        Self { context: Context { options, ..Context::default() }, ..Self::default() }
    }

    /// Compiles what depends on the objects that have `changed`, and passes the differences of the table to `apply`. It blocks.
    pub fn update(
        &mut self,
        objects: &mut Objects,
        changed: &BTreeSet<Origin>,
        apply: &mut dyn FnMut(Change),
    ) -> Changes {
        let mut ports = BTreeSet::from([HTTP_PORT, HTTPS_PORT]);
        let mut outlines = std::mem::take(&mut self.outlines);
        outlines.update(objects, changed, &mut |delta| self.follow(&delta, &mut ports));
        changed.iter().filter_map(|origin| outlines.get(origin)).for_each(|(id, _)| self.mark(id, Cause::Other));
        self.outlines = outlines;
        objects.tokens(changed).into_iter().for_each(|token| self.invalidate(token, Cause::Reference));

        if changed.contains(&Origin { kind: Kind::ConfigMap, name: owners::config_map() }) {
            self.context.owners.read_record(objects, &mut ports);
        }
        if self.context.owners.read_trusted(objects) {
            self.invalidate(Input::Tenancy.token(), Cause::Other);
        }
        let hosts = self.context.owners.decide();
        hosts.iter().for_each(|host| self.invalidate(Input::Owner(&host.0).token(), Cause::Other));
        for port in ports {
            if self.context.owners.decide_protocol(port, &self.context.facts) {
                self.invalidate(Input::Protocol(port).token(), Cause::Other);
            }
        }
        self.changes.has_owners = self.context.owners.take_is_changed();

        if let Some(id) = self.retries.take_due() {
            self.mark(&id, Cause::Other);
        }
        self.compile_stale(objects);
        self.sites.follow_records(objects, changed);
        self.sites.flush(&self.context.owners, &hosts, &mut self.changes, apply);
        self.offers.flush(objects, changed, &mut self.sites.self_signed, &mut self.changes, apply);
        objects.release();
        std::mem::take(&mut self.changes)
    }

    /// Whether a namespace has used up its turn or a retry is due, so that another update is needed even without changes.
    pub fn is_behind(&self) -> bool {
        !self.stale.is_empty() || self.retry_at().is_some_and(|due| due <= unit::now())
    }

    /// When it will be [behind](Self::is_behind), to retry an object.
    pub fn retry_at(&self) -> Option<Instant> {
        self.retries.due_at().into_iter().chain(self.outlines.retries.due_at()).min()
    }

    /// `None` for an object of another controller.
    pub fn report(&self, origin: &Origin) -> Option<Report> {
        let mut report = self.units.get(origin)?.fragment.report.clone()?;
        self.sites.report(origin, &mut report);
        if origin.kind == Kind::Gateway {
            self.context.links.count_routes(&origin.name, &mut report);
        }
        Some(report)
    }

    /// The certificates that an object names.
    pub fn certificates(&self, origin: &Origin) -> &[WantedCertificate] {
        self.units.get(origin).map_or(&[][..], |unit| &unit.fragment.certificates[..])
    }

    /// The ports of the table.
    pub fn ports(&self) -> BTreeSet<u16> {
        self.sites.ports()
    }

    /// What the leader stores under [`owners::KEY`] in [`owners::config_map`].
    pub fn host_owners(&self) -> String {
        self.context.owners.record()
    }

    /// Treats the current owners as recorded until the stored record changes. While the leader delays its write, an edit of an older
    /// object would otherwise take a new name for good.
    pub fn hold_owners(&mut self) {
        let text = self.host_owners();
        self.context.owners.set_record(&text, &mut BTreeSet::new());
    }

    /// The members that [`crate::self_signed::secret`] needs, without its key.
    pub fn self_signed(&self) -> &BTreeSet<String> {
        self.sites.self_signed.members()
    }

    fn follow(&mut self, delta: &Delta<'_>, ports: &mut BTreeSet<u16>) {
        let (id, none) = (delta.id, Outline::default());
        let (old, new) = (delta.old.unwrap_or(&none), delta.new.unwrap_or(&none));
        self.context.owners.replace(id, &old.claims, &new.claims);
        ports.extend(old.ports.symmetric_difference(&new.ports).map(|(port, _)| *port));
        for token in self.context.facts.replace(id, &old.facts, &new.facts) {
            self.invalidate(token, Cause::Other);
        }
        if delta.new.is_some() {
            return self.mark(id, Cause::Other);
        }
        self.install(id, Fragment::default(), Box::default());
        self.units.remove(&id.origin);
        self.stale.remove(&(phase(id), id.clone()));
        self.ledgers.values_mut().for_each(|ledger| ledger.release(id));
        self.retries.note(id, false);
        Form::ALL.iter().for_each(|form| unit::forget(form.component(), &id.origin));
    }

    fn mark(&mut self, id: &Id, cause: Cause) {
        let known = self.stale.entry((phase(id), id.clone())).or_insert(cause);
        if *known != cause {
            *known = Cause::Other;
        }
    }

    fn invalidate(&mut self, token: Token, cause: Cause) {
        let readers: Vec<Id> = self.readers.get(token).cloned().collect();
        readers.iter().for_each(|id| self.mark(id, cause));
    }

    fn compile_stale(&mut self, objects: &mut Objects) {
        let (mut spent, mut postponed) = (BTreeMap::<String, Duration>::new(), Vec::new());
        let resume_at = std::mem::take(&mut self.resume_at);
        loop {
            while let Some(((phase, id), cause)) = self.stale.pop_first() {
                let spent = spent.entry(id.namespace().to_owned()).or_default();
                let can_wait = cause == Cause::Reference && phase == Phase::Routes;
                let had_turn = resume_at.get(id.namespace()).is_some_and(|next| id < *next);
                if can_wait && (had_turn || *spent > TURN) {
                    if !had_turn {
                        self.resume_at.entry(id.namespace().to_owned()).or_insert_with(|| id.clone());
                    }
                    postponed.push(id);
                    continue;
                }
                let (begin, recording) = (unit::now(), Recording::start());
                let fragment = self.compile(objects, &id, cause);
                self.install(&id, fragment, recording.finish());
                objects.trim();
                if can_wait {
                    *spent += unit::now() - begin;
                }
            }
            // The charges of each ledger follow from the admissions of those before it.
            let Some(changed) = self.ledgers.values_mut().map(Ledger::settle).find(|ids| !ids.is_empty()) else {
                break;
            };
            changed.iter().for_each(|id| self.mark(id, Cause::Admission));
        }
        postponed.iter().for_each(|id| self.mark(id, Cause::Reference));
    }

    /// The object in the first form that fits.
    fn compile(&mut self, objects: &Objects, id: &Id, cause: Cause) -> Fragment {
        let Some((_, outline)) = self.outlines.get(&id.origin) else { return Fragment::default() };
        let (mut closure, mut admitted, mut may_recover) = (outline.excess.clone(), None, false);
        for form in Form::ALL {
            let ledger = self.ledgers.entry((phase(id), form)).or_default();
            if admitted.is_some() || outline.is_omitted || (form == Form::Served && closure.is_some()) {
                ledger.release(id);
                continue;
            }
            let before = unit::retained();
            let builder = Builder::new(objects, &self.context, &mut self.patterns, id, form, closure.as_deref());
            let built = unit::run(form.component(), objects, &id.origin, &mut may_recover, || builder.build())
                .and_then(|built| built);
            let retained = usize::try_from(unit::retained() - before).unwrap_or_default();
            let refusal = match built {
                Ok((fragment, mut charges)) => {
                    charges.push(Charge::Amount(form.memory(), retained));
                    let standing = ledger.admission(id).filter(|_| cause == Cause::Admission);
                    let admission = standing.unwrap_or_else(|| ledger.charge(id, charges));
                    admitted = admission.is_ok().then_some(fragment);
                    admission.err().map(ToString::to_string)
                }
                Err(reason) => {
                    ledger.release(id);
                    Some(reason)
                }
            };
            closure = closure.or(refusal);
        }
        self.retries.note(id, may_recover);
        let is_route = phase(id) == Phase::Routes;
        let Some(mut fragment) = admitted else { return Fragment::omitted(id, is_route, &closure.unwrap_or_default()) };
        if is_route && let Some(omitted) = self.context.facts.first(Input::Omitted(id.namespace())) {
            fragment.close(id, omitted);
        }
        fragment
    }

    /// Replaces the result for an object, and marks the objects that depend on it.
    fn install(&mut self, id: &Id, mut fragment: Fragment, read: Box<[Token]>) {
        let old = self.units.remove(&id.origin).unwrap_or_default();
        self.readers.remove(id, &old.read);
        for token in self.context.facts.replace(id, &old.fragment.facts, &fragment.facts) {
            self.invalidate(token, Cause::Admission);
        }
        // Its own earlier omission has closed it.
        let omitted = Input::Omitted(id.namespace()).token();
        if old.fragment.facts.contains(&omitted) && !fragment.facts.contains(&omitted) {
            self.mark(id, Cause::Admission);
        }
        let reports = &mut self.changes.reports;
        for token in self.context.links.replace(&id.origin.name, &old.fragment.links, &fragment.links, reports) {
            self.invalidate(token, Cause::Other);
        }
        self.readers.insert(id, &read);
        self.offers.replace(id, &old.fragment.tls, &fragment.tls);
        let places = self.sites.replace(id, old.places, std::mem::take(&mut fragment.parts));
        self.changes.reports.insert(Origin::clone(&id.origin));
        self.units.insert(id.origin.clone(), Box::new(Unit { read, places, fragment }));
    }
}

fn phase(id: &Id) -> Phase {
    translations::of(id.origin.kind).map_or(Phase::Routes, |translation| translation.phase)
}
