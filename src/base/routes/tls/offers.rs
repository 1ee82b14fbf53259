//! Chooses the setting of each slot: that of the oldest object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Setting, Slot};
use crate::incremental::tally::Tally;
use crate::objects::{Id, Kind, Objects};
use crate::self_signed::{self, SelfSigned};
use crate::table::{Change, Origin};
use crate::{Changes, challenges};

/// The offers of one object.
#[derive(Default)]
pub(crate) struct Offered {
    pub settings: Vec<(Slot, Setting)>,
    /// Those that need [`Slot::Fallback`].
    pub ports: Box<[u16]>,
}

/// The offers of all objects, and without an object those of the leader.
#[derive(Default)]
pub(crate) struct Offers {
    all: BTreeMap<(Slot, Option<Id>), Setting>,
    /// With their settings in the table.
    stale: BTreeMap<Slot, Option<Setting>>,
    ports: Tally<u16>,
    has_other_ports: bool,
    of_leader: Vec<(Slot, Setting)>,
}

impl Offers {
    pub(crate) fn replace(&mut self, id: &Id, old: &Offered, new: &Offered) {
        new.ports.iter().for_each(|port| self.has_other_ports |= self.ports.add(*port));
        old.ports.iter().for_each(|port| self.has_other_ports |= self.ports.remove(port));
        self.exchange(Some(id), &old.settings, &new.settings);
    }

    /// Passes what has changed to `apply`.
    pub(crate) fn flush(
        &mut self,
        objects: &Objects,
        changed: &BTreeSet<Origin>,
        self_signed: &mut SelfSigned,
        changes: &mut Changes,
        apply: &mut dyn FnMut(Change),
    ) {
        let has = |kind, name| changed.contains(&Origin { kind, name });
        if std::mem::take(&mut self.has_other_ports)
            || has(Kind::Secret, self_signed::secret())
            || has(Kind::ConfigMap, challenges::config_map())
        {
            let (old, mut new) = (std::mem::take(&mut self.of_leader), challenges::certificates(objects));
            if let Some(fallback) = self_signed.fallback(!self.ports.0.is_empty(), &mut changes.self_signed) {
                new.extend(
                    self.ports.0.keys().map(|port| (Slot::Fallback(*port), Setting::Certificate(Arc::clone(fallback)))),
                );
            }
            self.exchange(None, &old, &new);
            self.of_leader = new;
        }
        for (slot, old) in std::mem::take(&mut self.stale) {
            let setting = self.chosen(&slot);
            if setting != old {
                apply(Change::Tls { slot, setting });
            }
        }
    }

    fn exchange(&mut self, id: Option<&Id>, old: &[(Slot, Setting)], new: &[(Slot, Setting)]) {
        for (slot, _) in old.iter().chain(new) {
            let chosen = self.chosen(slot);
            self.stale.entry(slot.clone()).or_insert(chosen);
            self.all.remove(&(slot.clone(), id.cloned()));
        }
        for (slot, setting) in new.iter().rev() {
            self.all.insert((slot.clone(), id.cloned()), setting.clone());
        }
    }

    fn chosen(&self, slot: &Slot) -> Option<Setting> {
        let ((first, _), setting) = self.all.range((slot.clone(), None)..).next()?;
        (first == slot).then(|| setting.clone())
    }
}
