//! The addresses in the status of Ingresses.
//!
//! A status has no author, so an annotation repeats what we wrote. By it we clear only our own addresses, and notice another writer.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_apimachinery::json::{items, text, text_at};
use coracle_routes::ADDRESSES_ANNOTATION;
use serde_json::{Value, json};

/// Seconds for which another writer's status stays, so that its next request meets no conflict.
const TAKEOVER_DELAY: i64 = 5;

/// The next step for one Ingress.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    Done,
    /// The operations of a JSON patch.
    Patch(Vec<Value>),
    WaitUntil(i64),
    /// Another controller has replaced our status a second time, and keeps it.
    Contested,
}

/// When another writer's status was first seen, and the version at which we replaced it; by uid and generation.
#[derive(Default)]
pub(crate) struct Takeovers(BTreeMap<(String, i64), (i64, Option<String>)>);

impl Takeovers {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `wanted` is `None` for an Ingress of another controller. What is still relevant moves from `earlier` to `self`.
    pub(crate) fn step(&mut self, earlier: &mut Self, ingress: &Value, wanted: Option<&[IpAddr]>, now: i64) -> Step {
        let metadata = &ingress["metadata"];
        let marked = metadata["annotations"][ADDRESSES_ANNOTATION].as_str();
        let entries = items(&ingress["status"]["loadBalancer"]["ingress"]);
        let shown = entries.map(|entry| entry["ip"].as_str().unwrap_or("?")).collect::<Vec<_>>().join(",");
        let pointer = format!("/metadata/annotations/{}", ADDRESSES_ANNOTATION.replace('/', "~1"));
        let Some(wanted) = wanted else {
            let Some(marked) = marked else { return Step::Done };
            let unmark = json!({"op": "remove", "path": pointer});
            return Step::Patch([unmark].into_iter().chain((marked == shown).then(|| set_status(&[]))).collect());
        };
        let joined = wanted.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let key = (text(metadata, "uid").to_owned(), metadata["generation"].as_i64().unwrap_or_default());
        if let Some(known) = earlier.0.remove(&key) {
            self.0.insert(key.clone(), known);
        }
        if shown == joined && marked == Some(&joined) {
            return Step::Done;
        }
        if !shown.is_empty() && shown != joined && marked != Some(&shown) {
            let version = text_at(metadata, "/resourceVersion");
            let (since, replaced) = self.0.entry(key).or_insert((now, None));
            if (*since..*since + TAKEOVER_DELAY).contains(&now) {
                return Step::WaitUntil(*since + TAKEOVER_DELAY);
            }
            // Without our annotation the first patch has not arrived.
            if marked.is_some() && replaced.as_deref().is_some_and(|replaced| replaced != version) {
                return Step::Contested;
            }
            *replaced = Some(version.to_owned());
        }
        let mark = match metadata["annotations"].is_object() {
            true => json!({"op": "add", "path": pointer, "value": joined}),
            false => json!({"op": "add", "path": "/metadata/annotations", "value": {ADDRESSES_ANNOTATION: joined}}),
        };
        Step::Patch(vec![mark, set_status(wanted)])
    }
}

fn set_status(addresses: &[IpAddr]) -> Value {
    let entries: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
    json!({"op": "add", "path": "/status", "value": {"loadBalancer": {"ingress": entries}}})
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: [IpAddr; 1] = [IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1))];

    fn ingress(version: &str, marked: Option<&str>, shown: &str) -> Value {
        let metadata = json!({"uid": "u", "resourceVersion": version, "annotations": {ADDRESSES_ANNOTATION: marked}});
        let entries: Vec<Value> = shown.split_terminator(',').map(|ip| json!({"ip": ip})).collect();
        json!({"metadata": metadata, "status": {"loadBalancer": {"ingress": entries}}})
    }

    fn step(state: &mut Takeovers, ingress: &Value, wanted: Option<&[IpAddr]>, now: i64) -> Step {
        let mut earlier = std::mem::take(state);
        state.step(&mut earlier, ingress, wanted, now)
    }

    fn sets(step: &Step, addresses: &[IpAddr]) -> bool {
        matches!(step, Step::Patch(operations) if operations.contains(&set_status(addresses)))
    }

    #[test]
    fn only_our_own_addresses_are_cleared() {
        let released = |marked, shown| step(&mut Takeovers::default(), &ingress("1", marked, shown), None, 0);
        assert_eq!(released(None, "192.0.2.1"), Step::Done);
        assert!(sets(&released(Some("192.0.2.1"), "192.0.2.1"), &[]));
        assert!(matches!(released(Some("192.0.2.1"), "192.0.2.9"), Step::Patch(only) if only.len() == 1));
    }

    #[test]
    fn another_writers_status_is_replaced_late_and_only_once() {
        let state = &mut Takeovers::default();
        let mut at = |now, version, marked, shown| step(state, &ingress(version, marked, shown), Some(&OURS), now);
        let marked = Some("192.0.2.1");
        assert!(sets(&at(0, "1", None, ""), &OURS));
        assert!(sets(&at(0, "1", Some("192.0.2.7"), "192.0.2.7"), &OURS));
        assert_eq!(at(0, "2", marked, "192.0.2.1"), Step::Done);
        assert_eq!(at(1, "3", marked, "169.1.1.1"), Step::WaitUntil(6));
        assert!(sets(&at(6, "3", marked, "169.1.1.1"), &OURS));
        assert_eq!(at(7, "4", marked, "192.0.2.1"), Step::Done);
        assert_eq!(at(8, "5", marked, "169.1.1.1"), Step::Contested);
    }
}
