//! The requests that a verdict rests on.

use std::collections::BTreeMap;

use coracle_common::findings::Reference;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::reference::Ref;

/// The requests that the ingress proxies have passed to one Service since they started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    pub service: Reference,
    #[serde(flatten)]
    pub totals: Totals,
}

/// The figures of some requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Totals {
    pub requests: u64,
    /// Those with a status of 500 or above.
    pub errors: u64,
    pub seconds_since_success: Option<u32>,
}

impl Totals {
    /// The sum over several Services.
    #[must_use]
    pub fn of(traffic: &[Traffic]) -> Totals {
        let mut sum = Totals::default();
        for one in traffic {
            sum.include(one.totals);
        }
        sum
    }

    fn include(&mut self, other: Totals) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
        self.seconds_since_success = self.seconds_since_success.into_iter().chain(other.seconds_since_success).min();
    }
}

/// The Services that have had requests. None without evidence.
pub(crate) fn of<'a>(cluster: &Cluster<'a>, is_within: &dyn Fn(Ref<'a>) -> bool) -> Option<Vec<Traffic>> {
    cluster.evidence("")?;
    let mut all: BTreeMap<Ref, Totals> = BTreeMap::new();
    for entry in cluster.all_evidence().flat_map(|evidence| &evidence.responses) {
        let service = Kind::Service.named(&entry.namespace, &entry.service);
        if cluster.services.contains_key(&service) && is_within(service) {
            let totals =
                Totals { requests: entry.requests, errors: entry.errors, seconds_since_success: entry.last_success };
            all.entry(service).or_default().include(totals);
        }
    }
    Some(all.into_iter().map(|(service, totals)| Traffic { service: service.to_reference(), totals }).collect())
}
