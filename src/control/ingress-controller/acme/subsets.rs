//! Keeps a name that fails from costing the others of its Secret their certificate.
//!
//! While an order waits, another is placed without the names at fault. Each has its own waits, so those names are still retried.

use super::{Issuer, Need};

/// Subsets of one Secret's hosts. The last has only those of its current certificate.
const MAX_DEPTH: u8 = 4;

impl Issuer<'_> {
    /// Each need, followed by its subsets.
    pub(super) fn with_subsets(&self, needs: Vec<Need>) -> Vec<Need> {
        needs.into_iter().flat_map(|need| std::iter::successors(Some(need), |need| self.subset(need))).collect()
    }

    fn subset(&self, need: &Need) -> Option<Need> {
        if need.hosts.len() < 2 || need.depth == MAX_DEPTH || self.wait(need).is_none() {
            return None;
        }
        let (key, names, depth) = (need.key(), need.names(), need.depth + 1);
        let entries = [&self.ledger, &self.faults].into_iter().filter_map(|ledger| ledger.entry(&key, &names));
        let culprits = entries.fold(0, |all, entry| all | entry.wait.culprits);
        let is_certified = |host| need.current.as_ref().is_some_and(|issued| issued.leaf.hosts.contains(host));
        let (mut hosts, mut omitted) = (Vec::new(), need.omitted.clone());
        for (at, host) in need.hosts.iter().enumerate() {
            if culprits >> at & 1 == 0 && (is_certified(host) || (culprits != 0 && depth < MAX_DEPTH)) {
                hosts.push(host.clone());
            } else {
                omitted.push(host.clone());
            }
        }
        (1..need.hosts.len()).contains(&hosts.len()).then(|| Need { hosts, depth, omitted, ..need.clone() })
    }
}

/// One bit for each of `hosts` that is among `names`.
pub(super) fn culprits(hosts: &[String], names: &[String]) -> u128 {
    hosts.iter().rev().fold(0, |bits, host| bits << 1 | u128::from(names.contains(host)))
}
