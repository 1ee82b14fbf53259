//! What Gateways, routes and policies learn from each other's compilation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::listeners::Listeners;
use crate::incremental::inputs::{Input, Token};
use crate::incremental::tally::Tally;
use crate::objects::Kind;
use crate::report::Report;
use crate::table::{Name, Origin};

/// The share of one object.
#[derive(Default)]
pub(crate) struct OwnLinks {
    /// Of a Gateway.
    pub(super) listeners: Option<Arc<Listeners>>,
    /// The Gateways that accept a route, each with the position of a listener.
    pub(super) attached: Vec<(Name, usize)>,
    /// The Services of a route that have a policy, each with a Gateway.
    pub(super) used: BTreeSet<(Name, Name)>,
}

/// The [`OwnLinks`] of all objects.
#[derive(Default)]
pub(crate) struct Links {
    listeners: BTreeMap<Name, Arc<Listeners>>,
    attached: Tally<(Name, usize)>,
    used: Tally<(Name, Name)>,
}

impl Links {
    /// Replaces the share of an object. Returns the inputs that have changed, and adds the Gateways with other counts to `reports`.
    pub(crate) fn replace(
        &mut self,
        name: &Name,
        old: &OwnLinks,
        new: &OwnLinks,
        reports: &mut BTreeSet<Origin>,
    ) -> Vec<Token> {
        let mut changed = Vec::new();
        if old.listeners != new.listeners {
            self.listeners.remove(name);
            self.listeners.extend(new.listeners.clone().map(|listeners| (name.clone(), listeners)));
            changed.push(Input::Listeners(name).token());
        }
        if old.attached != new.attached {
            new.attached.iter().for_each(|listener| _ = self.attached.add(listener.clone()));
            old.attached.iter().for_each(|listener| _ = self.attached.remove(listener));
            let gateways = old.attached.iter().chain(&new.attached);
            reports.extend(gateways.map(|(name, _)| Origin { kind: Kind::Gateway, name: name.clone() }));
        }
        for pair in old.used.symmetric_difference(&new.used) {
            let differs = if new.used.contains(pair) { self.used.add(pair.clone()) } else { self.used.remove(pair) };
            changed.extend(differs.then(|| Input::Users(&pair.0).token()));
        }
        changed
    }

    /// Sets `attachedRoutes` in the status of a Gateway, which is compiled before its routes.
    pub(crate) fn count_routes(&self, gateway: &Name, report: &mut Report) {
        let listeners = report.status.as_mut().and_then(|status| status["listeners"].as_array_mut());
        for (at, listener) in listeners.into_iter().flatten().enumerate() {
            listener["attachedRoutes"] = self.attached.count(&(gateway.clone(), at)).into();
        }
    }

    pub(super) fn listeners(&self, gateway: &Name) -> Option<&Listeners> {
        Input::Listeners(gateway).read();
        self.listeners.get(gateway).map(Arc::as_ref)
    }

    /// The Gateways whose routes use a Service.
    pub(super) fn users(&self, service: &Name) -> Vec<&Name> {
        Input::Users(service).read();
        let from = self.used.0.range((service.clone(), Name::default())..).map(|(pair, _)| pair);
        from.take_while(|(other, _)| other == service).map(|(_, gateway)| gateway).collect()
    }
}
