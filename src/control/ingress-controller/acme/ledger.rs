//! What the next leader must know about orders: those in progress, those that failed, and how many were placed.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::clock;
use coracle_apimachinery::ordering::{Gather, Order};
use serde::{Deserialize, Serialize};

use crate::{DAY, HOUR};

/// The ledger's Secret in `kube-system`. It holds the private keys of orders in progress.
pub(super) const SECRET: &str = "coracle-acme-orders";
/// With the limits of their texts, these keep the Secret below 1 MiB.
const MAX_ENTRIES: usize = 400;
const MAX_PLACED: usize = 1000;
const MAX_ISSUED: usize = 4000;
const NAMESPACE_DIGITS: usize = 14;
/// The longest window of [`LIMITS`], in seconds.
const MEMORY: i64 = 7 * DAY;
/// Seconds for which an unfinished order is kept although no route needs it. A new leader's first view lacks the routes whose
/// lists are overdue.
const ORDER_RETENTION: i64 = HOUR;

/// At most `count` orders that `applies` selects within `window` seconds.
struct Limit {
    count: usize,
    window: i64,
    /// Its arguments are an earlier order and the new one.
    applies: fn(&Placed, &Placed) -> bool,
    text: &'static str,
}

/// They are at or below those of Let's Encrypt. New certificates cannot use up the orders that renewals need.
const LIMITS: [Limit; 7] = [
    // Names that keep failing must leave orders for new ones.
    Limit {
        count: 10,
        window: 3 * HOUR,
        applies: |old, new| old.namespace == new.namespace && old.is_retry && !old.is_issued && new.is_retry,
        text: "that fail again for this namespace in three hours",
    },
    Limit { count: 4, window: HOUR, applies: |old, new| old.names == new.names, text: "for these hosts in an hour" },
    Limit {
        count: 5,
        window: MEMORY,
        applies: |old, new| old.names == new.names && old.is_issued && !old.is_renewal && !new.is_renewal,
        text: "for these hosts in a week",
    },
    Limit {
        count: 30,
        window: 3 * HOUR,
        applies: |old, new| old.namespace == new.namespace && !new.is_renewal,
        text: "for this namespace in three hours",
    },
    Limit {
        count: 150,
        window: 3 * HOUR,
        applies: |old, new| old.namespace == new.namespace,
        text: "for this namespace in three hours, with renewals",
    },
    Limit { count: 250, window: 3 * HOUR, applies: |_, new| !new.is_renewal, text: "in three hours" },
    Limit { count: 300, window: 3 * HOUR, applies: |_, _| true, text: "in three hours" },
];

/// The stored record.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    /// The CA that the rest is about.
    pub directory: String,
    /// By the Secret's `namespace/name`. A key without a slash is an account, whose wait applies to all its orders.
    pub entries: BTreeMap<String, Entry>,
    /// Oldest first.
    pub placed: Vec<Placed>,
    /// The last certificate that each Secret received, oldest first. Only these count as renewals: a Secret's own annotations are
    /// written by its namespace.
    pub issued: Vec<Receipt>,
}

/// Short digests of a Secret's namespace followed by that of its name, and of the hosts and the certificate that it received.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Receipt(String, String);

impl Receipt {
    pub(super) fn new(key: &str, names: &str, certificate: &str) -> Self {
        let digest = |text: &str| super::issued::digest(text.as_bytes());
        let secret = format!("{:.NAMESPACE_DIGITS$}{:.10}", digest(namespace(key)), digest(key));
        Self(secret, format!("{:.20}", digest(&format!("{names} {certificate}"))))
    }

    fn namespace(&self) -> &str {
        self.0.get(..NAMESPACE_DIGITS).unwrap_or_default()
    }
}

/// A certificate that has not been issued yet.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Entry {
    /// The digest of its hosts. The entry does not apply to other hosts.
    pub names: String,
    pub wait: Wait,
    /// The URL of the order in progress, and the certificate's private key in PEM.
    pub order: Option<(String, String)>,
}

impl std::fmt::Debug for Entry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Entry").field("names", &self.names).field("wait", &self.wait).finish_non_exhaustive()
    }
}

/// The time of the next attempt, and the reason.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Wait {
    pub failures: u32,
    /// In seconds since 1970.
    pub until: i64,
    /// The CA has set `until`, so the wait outlasts the route.
    pub is_imposed: bool,
    pub cause: String,
    pub remedy: String,
    /// One bit for each host that is at fault.
    pub culprits: u128,
}

/// One order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Placed {
    pub at: i64,
    pub namespace: String,
    pub names: String,
    pub is_renewal: bool,
    pub is_issued: bool,
    /// Whether it follows a refusal, and is no renewal.
    pub is_retry: bool,
}

impl Ledger {
    /// The entry of a Secret, if it is about these hosts.
    pub(super) fn entry(&self, key: &str, names: &str) -> Option<&Entry> {
        self.entries.get(key).filter(|entry| entry.names == names)
    }

    /// As [`Ledger::entry`], replacing one about other hosts.
    pub(super) fn entry_mut(&mut self, key: &str, names: &str) -> &mut Entry {
        let entry = self.entries.entry(key.to_owned()).or_default();
        if entry.names != names {
            *entry = Entry { names: names.to_owned(), ..Entry::default() };
        }
        entry
    }

    /// Replaces the Secret's earlier receipt, so that a copy of an old certificate is no renewal.
    pub(super) fn add_receipt(&mut self, receipt: Receipt) {
        self.issued.retain(|earlier| earlier.0 != receipt.0);
        self.issued.push(receipt);
        if self.issued.len() > MAX_ISSUED {
            let namespaces = self.issued.iter().map(Receipt::namespace).collect::<Vec<_>>();
            let mut kept = fair_selection(&namespaces, MAX_ISSUED).into_iter();
            self.issued.retain(|_| kept.next() == Some(true));
        }
    }

    /// The wait that our own limits put on `order`.
    pub(super) fn limit(&self, order: &Placed) -> Option<Wait> {
        let reached = |limit: &Limit| {
            let recent = self.placed.iter().rev().take_while(|old| old.at + limit.window > order.at);
            let oldest = recent.filter(|old| (limit.applies)(old, order)).nth(limit.count - 1)?;
            let cause = format!("the limit of {} orders {} is reached", limit.count, limit.text);
            let remedy = "wait for the next attempt".to_owned();
            Some(Wait { until: oldest.at + limit.window, cause, remedy, ..Wait::default() })
        };
        LIMITS.iter().filter_map(reached).max_by_key(|wait| wait.until)
    }

    /// Ends the waits, and forgets the orders, that a clock which was ahead has dated.
    pub(super) fn forget_future(&mut self, now: i64) {
        self.placed.retain(|order| !clock::is_future(order.at, now));
        for Entry { wait, .. } in self.entries.values_mut() {
            let longest =
                if wait.is_imposed { super::transport::MAX_RETRY_AFTER } else { delay_after_refusal(u32::MAX) };
            if clock::is_future(wait.until, now + longest) {
                wait.until = 0;
            }
        }
    }

    /// Drops what no longer has an effect, and keeps the record within its bounds.
    pub(super) fn prune(&mut self, now: i64, is_wanted: &dyn Fn(&str) -> bool) {
        let recent = self.placed.iter().filter(|order| order.at + ORDER_RETENTION > now);
        let recent: BTreeSet<&String> = recent.map(|order| &order.names).gather();
        self.entries.retain(|key, entry| {
            let is_in_progress = entry.order.is_some() && recent.contains(&entry.names);
            is_wanted(key) || is_in_progress || (entry.wait.is_imposed && entry.wait.until > now)
        });
        if self.entries.len() > MAX_ENTRIES {
            let mut all = Vec::from_iter(std::mem::take(&mut self.entries));
            all.order_by_key(|(_, entry)| (entry.order.is_some(), entry.wait.until));
            let kept = fair_selection(&all.iter().map(|(key, _)| namespace(key)).collect::<Vec<_>>(), MAX_ENTRIES);
            self.entries.extend(all.into_iter().zip(kept).filter_map(|(entry, is_kept)| is_kept.then_some(entry)));
        }
        self.placed.retain(|order| order.at + MEMORY > now);
        self.placed.drain(..self.placed.len().saturating_sub(MAX_PLACED));
    }
}

fn namespace(key: &str) -> &str {
    key.split_once('/').map_or("", |(namespace, _)| namespace)
}

/// Whether each item is among the `max` that stay. The namespaces with the most items lose their first ones.
fn fair_selection(namespaces: &[&str], max: usize) -> Vec<bool> {
    let (mut counts, mut ranked) = (BTreeMap::<&str, usize>::new(), Vec::new());
    for (at, namespace) in namespaces.iter().enumerate().rev() {
        let count = counts.entry(namespace).or_default();
        *count += 1;
        ranked.push((*count, at));
    }
    ranked.order_by_key(|(rank, at)| (*rank, std::cmp::Reverse(*at)));
    let mut kept = vec![false; namespaces.len()];
    ranked.into_iter().take(max).for_each(|(_, at)| kept[at] = true);
    kept
}

/// Seconds to wait after the CA has refused a certificate so many times in a row: at most four attempts fall into one hour.
pub(super) fn delay_after_refusal(failures: u32) -> i64 {
    (120_i64 << (2 * failures.saturating_sub(1).min(5))).min(12 * HOUR)
}

/// Seconds to wait after failures that count against no limit of the CA.
pub(super) fn delay_after_fault(failures: u32) -> i64 {
    (5_i64 << failures.saturating_sub(1).min(7)).min(600)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(at: i64, namespace: &str, names: impl ToString) -> Placed {
        Placed { at, namespace: namespace.to_owned(), names: names.to_string(), ..Placed::default() }
    }

    fn until(placed: impl Iterator<Item = Placed>, order: &Placed) -> Option<i64> {
        Ledger { placed: placed.collect(), ..Ledger::default() }.limit(order).map(|wait| wait.until)
    }

    #[test]
    fn the_same_hosts_get_four_orders_an_hour_and_five_new_certificates_a_week() {
        let attempts = |count| (1..=count).map(|at| order(at, "a", "x"));
        assert_eq!(until(attempts(3), &order(10, "a", "x")), None);
        assert_eq!(until(attempts(4), &order(10, "a", "x")), Some(1 + HOUR));
        assert_eq!(until(attempts(5), &order(DAY, "a", "x")), None);
        let issued = || attempts(5).map(|order| Placed { is_issued: true, ..order });
        assert_eq!(until(issued(), &order(DAY, "a", "x")), Some(1 + 7 * DAY));
        assert_eq!(until(issued(), &Placed { is_renewal: true, ..order(DAY, "a", "x") }), None);
    }

    #[test]
    fn a_namespace_or_the_cluster_at_its_limit_still_renews() {
        let busy = || (1..=30).map(|at| order(at, "busy", at));
        let renewal = Placed { is_renewal: true, ..order(400, "busy", "new") };
        assert_eq!(until(busy(), &order(400, "busy", "new")), Some(1 + 3 * HOUR));
        assert_eq!((until(busy(), &order(400, "quiet", "new")), until(busy(), &renewal)), (None, None));
        assert_eq!(until((1..=150).map(|at| order(at, "busy", at)), &renewal), Some(1 + 3 * HOUR));
        let all = |count| (1..=count).map(|at: i64| order(at, &at.to_string(), at));
        assert_eq!(until(all(250), &order(400, "quiet", "new")), Some(1 + 3 * HOUR));
        assert_eq!((until(all(299), &renewal), until(all(300), &renewal)), (None, Some(1 + 3 * HOUR)));
    }

    #[test]
    fn a_wait_of_the_ca_outlasts_its_route_and_the_record_is_bounded() {
        let mut ledger = Ledger::default();
        ledger.entry_mut("a/failed", "x").wait.until = 100;
        ledger.entry_mut("a/limited", "x").wait = Wait { until: 100, is_imposed: true, ..Wait::default() };
        ledger.prune(50, &|_| false);
        assert_eq!(Vec::from_iter(ledger.entries.keys()), ["a/limited"]);
        assert!(ledger.entry("a/limited", "other hosts").is_none());
        for n in 0..2000 {
            ledger.entry_mut(&n.to_string(), "x");
            ledger.placed.push(order(n, "a", n));
        }
        ledger.prune(50, &|_| true);
        assert_eq!((ledger.entries.len(), ledger.placed.len(), ledger.placed[0].at), (400, 1000, 1000));
    }

    #[test]
    fn an_unfinished_order_survives_a_view_without_its_route() {
        let mut ledger = Ledger { placed: vec![order(0, "a", "x")], ..Ledger::default() };
        ledger.entry_mut("a/tls", "x").order = Some(Default::default());
        ledger.prune(ORDER_RETENTION - 1, &|_| false);
        assert!(ledger.entry("a/tls", "x").is_some());
        ledger.prune(ORDER_RETENTION, &|_| false);
        assert!(ledger.entries.is_empty());
    }

    #[test]
    fn a_namespace_displaces_only_its_own_receipts_and_waits() {
        let (mut ledger, receipt) = (Ledger::default(), |key: &str| Receipt::new(key, "x", "certificate"));
        let busy = (0..MAX_ISSUED).map(|n| format!("busy/{n}"));
        for (until, key) in (0..).zip(std::iter::once("quiet/tls".to_owned()).chain(busy)) {
            ledger.add_receipt(receipt(&key));
            ledger.entry_mut(&key, "x").wait.until = until;
        }
        ledger.prune(0, &|_| true);
        for (key, is_kept) in [("quiet/tls", true), ("busy/0", false), ("busy/3999", true)] {
            assert_eq!(
                [ledger.issued.contains(&receipt(key)), ledger.entries.contains_key(key)],
                [is_kept; 2],
                "{key}"
            );
        }
    }

    #[test]
    fn delays_grow_up_to_a_limit() {
        assert_eq!([1, 2, 3, 4, 6, u32::MAX].map(delay_after_refusal), [120, 480, 1920, 7680, 43200, 43200]);
        assert_eq!([1, 2, 8, u32::MAX].map(delay_after_fault), [5, 10, 600, 600]);
    }

    #[test]
    fn only_waits_and_orders_from_a_clock_that_was_ahead_are_forgotten() {
        let placed = [0, 30 * DAY].map(|at| Placed { at, ..Placed::default() }).into();
        let mut ledger = Ledger { placed, ..Ledger::default() };
        ledger.entry_mut("ahead", "").wait.until = 30 * DAY;
        ledger.entry_mut("right", "").wait.until = 12 * HOUR;
        ledger.forget_future(0);
        let waits: Vec<_> = ledger.entries.values().map(|entry| entry.wait.until).collect();
        assert_eq!((waits, ledger.placed.len()), (vec![0, 12 * HOUR], 1));
    }
}
