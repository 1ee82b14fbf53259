//! The objects whose work has exceeded its budget. They are not stored: after a restart each costs one more budget.
//!
//! The cause may be another object, such as the pods of a Service, so the work is also retried after a growing delay.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::time::Instant;

use super::{CURRENT, Cause, Work};
use crate::budget::Exceeded;

/// First and longest delay before an unchanged object is retried.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(120), Duration::from_secs(3600));
/// How long retries yield to postponed work. It exceeds the longest backoff of controllers and pod workers.
const YIELD_TIME: Duration = Duration::from_secs(180);
/// Objects of one component; the one that is retried next is forgotten first.
const REMEMBERED: usize = 4096;

type ByKey = BTreeMap<String, Overrun>;

static BY_COMPONENT: RwLock<BTreeMap<String, ByKey>> = RwLock::new(BTreeMap::new());

#[derive(Clone)]
struct Overrun {
    version: String,
    message: String,
    delay: Duration,
    added_at: Instant,
    retry_at: Instant,
}

fn get(work: Work<'_>) -> Option<Overrun> {
    BY_COMPONENT.read().get(work.component)?.get(work.key).cloned()
}

/// A component has one finding, so that a tenant cannot displace the other findings of the node.
fn update(component: &str, change: &mut dyn FnMut(&mut ByKey)) {
    let mut all = BY_COMPONENT.write();
    let own = all.entry(component.to_owned()).or_default();
    change(own);
    if let Some(quarantine) = CURRENT.get() {
        let finding = own.first_key_value().map(|(key, first)| {
            let message = match own.len() - 1 {
                0 => first.message.clone(),
                more => format!("{} (and {more} more)", first.message),
            };
            (Work { component, key }, message)
        });
        (quarantine.report)(Cause::Overrun, component, finding);
    }
    if own.is_empty() {
        all.remove(component);
    }
}

/// Returns the text of the finding.
pub(super) fn add(work: Work<'_>, version: String, exceeded: Exceeded) -> String {
    let Work { component, key } = work;
    tracing::warn!(component, key, %exceeded, "work exceeded its budget");
    let message = format!("{component} has set {key} aside: processing it needs {exceeded}");
    let delay = get(work).map_or(RETRY_DELAY.0, |last| (last.delay * 2).min(RETRY_DELAY.1));
    let added_at = Instant::now();
    let overrun = Overrun { version, message, delay, added_at, retry_at: added_at + delay };
    update(component, &mut |own| {
        if own.len() >= REMEMBERED {
            let next = own.values().map(|other| other.retry_at).min();
            own.retain(|_, other| Some(other.retry_at) != next);
        }
        own.insert(key.to_owned(), overrun.clone());
    });
    overrun.message
}

/// Whether the work has to wait. Another version releases it.
pub(super) fn holds(work: Work<'_>, version: &dyn Fn() -> String) -> bool {
    let Some(overrun) = get(work) else { return false };
    let is_unchanged = overrun.version == version();
    if !is_unchanged {
        release(work);
    }
    is_unchanged && Instant::now() < overrun.retry_at
}

/// Delays the retries that compete with `postponed` for its owner's memory. Each takes a whole budget and is likely to fail again, so
/// together they could starve work that has not had its turn.
pub(super) fn yield_to(postponed: Work<'_>) {
    if get(postponed).is_some() {
        return;
    }
    let owner = postponed.owner();
    let earliest = Instant::now() + YIELD_TIME;
    for (component, own) in BY_COMPONENT.write().iter_mut() {
        for (key, overrun) in own {
            let work = Work { component, key };
            if work.owner() == owner {
                overrun.retry_at = overrun.retry_at.max(earliest).min(overrun.added_at + RETRY_DELAY.1);
            }
        }
    }
}

pub(super) fn release(work: Work<'_>) {
    if get(work).is_some() {
        update(work.component, &mut |own| drop(own.remove(work.key)));
    }
}

pub(super) fn release_all(component: &str) {
    update(component, &mut ByKey::clear);
}

pub(super) fn keys(component: &str) -> Vec<String> {
    BY_COMPONENT.read().get(component).map(|own| own.keys().cloned().collect()).unwrap_or_default()
}
