//! The first step of compilation: which objects are ours, and what each claims and names. It reads no Secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::ordering::Gather;

use crate::incremental::inputs::{Index, Input, Recording, Token};
use crate::incremental::ledger::{Charge, Ledger};
use crate::incremental::retries::Retries;
use crate::incremental::unit;
use crate::objects::{Id, Kind, Objects};
use crate::owners::Claim;
use crate::references::Named;
use crate::table::Origin;
use crate::{limits, translations};

const COMPONENT: &str = "route-index";

/// What other objects and the watches must know about one of ours before it is compiled.
#[derive(Default, PartialEq)]
pub(crate) struct Outline {
    pub claims: Vec<Arc<Claim>>,
    /// The entries of the distinct lists of namespaces in the claims of a Gateway.
    pub shares: usize,
    pub facts: Vec<Token>,
    /// Of a Gateway's listeners, each with whether it has TLS.
    pub ports: BTreeSet<(u16, bool)>,
    pub references: Named,
    /// Why the object must be closed.
    pub excess: Option<String>,
    /// Whether even its claims are missing.
    pub is_omitted: bool,
}

/// A change of an outline. `None` is an object that does not exist, or belongs to another controller.
pub(crate) struct Delta<'a> {
    pub id: &'a Id,
    pub old: Option<&'a Outline>,
    pub new: Option<&'a Outline>,
}

struct Entry {
    id: Id,
    read: Box<[Token]>,
    outline: Option<Box<Outline>>,
}

/// The outlines of all objects.
#[derive(Default)]
pub(crate) struct Outlines {
    entries: BTreeMap<Arc<Origin>, Entry>,
    readers: Index,
    sizes: Ledger,
    references: Ledger,
    pub retries: Retries,
}

impl Outlines {
    pub(crate) fn get(&self, origin: &Origin) -> Option<(&Id, &Outline)> {
        self.entries.get(origin).and_then(|entry| Some((&entry.id, entry.outline.as_deref()?)))
    }

    /// Follows the objects that have `changed`, and passes each difference to `apply`.
    pub(crate) fn update(
        &mut self,
        objects: &mut Objects,
        changed: &BTreeSet<Origin>,
        apply: &mut dyn FnMut(Delta<'_>),
    ) {
        let mut stale = BTreeSet::new();
        for origin in changed.iter().filter(|origin| translations::of(origin.kind).is_some()) {
            let id = objects.id(origin);
            if self.entries.get(origin).is_some_and(|entry| Some(&entry.id) != id) {
                self.remove(origin, apply);
            }
            stale.extend(id.cloned());
        }
        stale.extend(objects.tokens(changed).into_iter().flat_map(|token| self.readers.get(token)).cloned());
        stale.extend(self.retries.take_due());
        loop {
            while let Some(id) = stale.pop_first() {
                self.refresh(objects, &id, apply);
                objects.trim();
            }
            stale.extend(self.sizes.settle());
            if stale.is_empty() {
                stale.extend(self.references.settle());
            }
            if stale.is_empty() {
                return;
            }
        }
    }

    fn remove(&mut self, origin: &Origin, apply: &mut dyn FnMut(Delta<'_>)) {
        let Some(Entry { id, read, outline }) = self.entries.remove(origin) else { return };
        self.readers.remove(&id, &read);
        self.sizes.release(&id);
        self.references.release(&id);
        self.retries.note(&id, false);
        unit::forget(COMPONENT, origin);
        apply(Delta { id: &id, old: outline.as_deref(), new: None });
    }

    fn refresh(&mut self, objects: &Objects, id: &Id, apply: &mut dyn FnMut(Delta<'_>)) {
        let Some(translation) = translations::of(id.origin.kind) else { return };
        let (recording, mut may_recover) = (Recording::start(), false);
        let result =
            unit::run(COMPONENT, objects, &id.origin, &mut may_recover, || (translation.outline)(objects, &id.origin));
        let read = recording.finish();
        self.retries.note(id, may_recover);
        let outline = match result {
            Ok(Some(outline)) => Some(Box::new(self.admit(id, outline))),
            other => {
                self.sizes.release(id);
                self.references.release(id);
                other.err().map(|reason| Box::new(omitted(reason)))
            }
        };
        let previous = self.entries.remove(&id.origin);
        self.readers.remove(id, previous.as_ref().map_or(&[][..], |entry| &entry.read[..]));
        self.readers.insert(id, &read);
        let old = previous.and_then(|entry| entry.outline);
        if old != outline {
            apply(Delta { id, old: old.as_deref(), new: outline.as_deref() });
        }
        self.entries.insert(id.origin.clone(), Entry { id: id.clone(), read, outline });
    }

    fn admit(&mut self, id: &Id, mut outline: Outline) -> Outline {
        outline.references.finish();
        let names = 1 + outline.claims.len() + outline.shares + outline.facts.len() + outline.references.iter().count();
        let claims = Charge::Amount(&limits::CLAIMS, outline.claims.iter().map(|claim| claim.size()).sum());
        if let Err(limit) = self.sizes.charge(id, vec![Charge::Amount(&limits::NAMES, names), claims]) {
            self.references.release(id);
            return omitted(limit.to_string());
        }
        let ports: BTreeSet<u16> = outline.ports.iter().map(|(port, _)| *port).gather();
        let mut charges: Vec<_> = ports.into_iter().map(|port| Charge::Shared(&limits::PORTS, port.into())).collect();
        let named: BTreeSet<&Origin> = outline.references.iter().map(|(origin, _)| origin).gather();
        for Origin { kind, name } in named {
            let token = Input::Object(*kind, name).token();
            charges.extend(
                name.name.starts_with(crate::tls::RESOLVED_PREFIX).then_some(Charge::Shared(&limits::RESOLVED, token)),
            );
            charges.extend(id.origin.kind.is_ingress().then_some(Charge::Shared(&limits::REFERENCES, token)));
            charges.extend((*kind != Kind::Service).then_some(Charge::Shared(&limits::WATCHES, token)));
        }
        if let Err(limit) = self.references.charge(id, charges) {
            (outline.references, outline.ports) = (Named::default(), BTreeSet::new());
            outline.excess.get_or_insert_with(|| limit.to_string());
        }
        outline.facts.extend(outline.ports.iter().map(|(port, tls)| Input::Port(*port, *tls).token()));
        outline
    }
}

fn omitted(reason: String) -> Outline {
    Outline { excess: Some(reason), is_omitted: true, ..Outline::default() }
}
