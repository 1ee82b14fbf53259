//! Events about routes, and the list of problems that `coracle status` shows on every server.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::client::{ApiError, Client};
use coracle_apimachinery::json::text_at;
use coracle_common::findings::Finding;
use coracle_controller_runtime::{EventType, Events};
use coracle_routes::table::{Name, Origin};
use coracle_routes::{Kind, Objects};
use k8s_openapi::api::core::v1::ObjectReference;
use serde_json::json;

use crate::records;

/// The ConfigMap in `kube-system` that exists while routes have problems.
pub const CONFIG_MAP: &str = "coracle-ingress-problems";
/// Its key, whose value is a JSON list of findings.
pub const KEY: &str = "problems";
/// Problems that are listed; the others are counted.
const MAX_LISTED: usize = 20;
const MAX_PER_NAMESPACE: usize = 8;
/// Seconds after which the event of a lasting problem is repeated. By default it expires after an hour.
const REPEAT_INTERVAL: i64 = 50 * 60;
/// Seconds by which it may be repeated earlier, so that one pass over all notices serves many.
const REPEAT_SLACK: i64 = 5 * 60;
/// Notices of one topic about one object.
const MAX_PER_TOPIC: usize = 16;

/// Something that the owner of a route should know.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Notice {
    pub origin: Origin,
    pub severity: Severity,
    pub reason: &'static str,
    pub message: String,
    /// `None` if the message contains it.
    pub remedy: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Severity {
    /// The route works, but not entirely as written: only an event.
    Ignored,
    /// Work is in progress.
    Pending,
    NotReady,
}

/// The step of the loop that a notice comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    Status,
    Compilation,
    Certificates,
}

#[derive(Default)]
struct Entry {
    notices: Vec<Notice>,
    /// When each event was recorded, by uid and message.
    recorded: Vec<((String, String), i64)>,
}

/// The present notices, and what has been published of them.
#[derive(Default)]
pub(crate) struct Notices {
    entries: BTreeMap<(Topic, Origin), Entry>,
    stale: BTreeSet<(Topic, Origin)>,
    /// No event was recorded earlier.
    oldest: Option<i64>,
    is_list_current: bool,
    /// `None` until this term has written or read the ConfigMap.
    listed: Option<Vec<Finding>>,
}

impl Notices {
    /// Replaces the notices of one topic about an object.
    pub(crate) fn set(&mut self, origin: &Origin, topic: Topic, mut notices: Vec<Notice>) {
        let key = (topic, origin.clone());
        if !notices.is_empty() || self.entries.contains_key(&key) {
            notices.truncate(MAX_PER_TOPIC);
            notices.shrink_to_fit();
            let entry = self.entries.entry(key.clone()).or_default();
            self.is_list_current &= entry.notices == notices;
            entry.notices = notices;
            self.stale.insert(key);
        }
    }

    /// Has the events of an object checked again, since it may have been created anew.
    pub(crate) fn touch(&mut self, origin: &Origin, topic: Topic) {
        self.stale.insert((topic, origin.clone()));
    }

    /// Records the events that are new or about to expire. Returns when the next one is due.
    pub(crate) fn record(&mut self, events: &Events, objects: &mut Objects, now: i64) -> Option<i64> {
        if self.oldest.take_if(|at| (now - *at).abs() >= REPEAT_INTERVAL).is_some() {
            self.stale.extend(self.entries.keys().cloned());
        }
        for key in std::mem::take(&mut self.stale) {
            let Some(mut entry) = self.entries.remove(&key).filter(|entry| !entry.notices.is_empty()) else { continue };
            let (about, earlier) = (reference(objects, &key.1), std::mem::take(&mut entry.recorded));
            for notice in &entry.notices {
                let remedy = notice.remedy.as_ref().map(|remedy| format!("; {remedy}")).unwrap_or_default();
                let event = (about.uid.clone().unwrap_or_default(), format!("{}{remedy}", notice.message));
                let known = entry.recorded.iter().chain(&earlier).find(|(other, _)| *other == event);
                let known = known.map(|(_, at)| *at).filter(|at| (now - at).abs() < REPEAT_INTERVAL - REPEAT_SLACK);
                if known.is_none() {
                    let kind =
                        if notice.severity == Severity::Pending { EventType::Normal } else { EventType::Warning };
                    events.record_about(about.clone(), kind, notice.reason, event.1.clone());
                }
                entry.recorded.push((event, known.unwrap_or(now)));
            }
            self.oldest = entry.recorded.iter().map(|(_, at)| *at).chain(self.oldest).min();
            self.entries.insert(key, entry);
            objects.trim();
        }
        self.oldest.map(|at| at + REPEAT_INTERVAL)
    }

    /// Brings the ConfigMap up to date.
    pub(crate) async fn list(&mut self, client: &Client) -> Result<(), ApiError> {
        if self.is_list_current {
            return Ok(());
        }
        let findings = findings(self.entries.values().flat_map(|entry| &entry.notices));
        if self.listed.as_ref() != Some(&findings) {
            let name = records::own(CONFIG_MAP);
            let stored = records::read(client, &CONFIG_MAPS, &name).await?;
            let text = serde_json::to_string(&findings)?;
            let data = (!findings.is_empty()).then(|| json!({KEY: text}));
            records::set_data(client, &CONFIG_MAPS, &name, stored.as_ref(), data).await?;
            self.listed = Some(findings);
        }
        self.is_list_current = true;
        Ok(())
    }
}

/// The subject of an event. It has no resource version, so it stays equal while the object changes.
pub(crate) fn reference(objects: &Objects, origin: &Origin) -> ObjectReference {
    let object = objects.get(origin.kind, &origin.name).unwrap_or(&serde_json::Value::Null);
    ObjectReference {
        api_version: Some(records::resource(origin.kind, object).api_version()),
        kind: Some(origin.kind.names().1.to_owned()),
        namespace: Some(origin.name.namespace.clone()).filter(|namespace| !namespace.is_empty()),
        name: Some(origin.name.name.clone()),
        uid: Some(text_at(object, "/metadata/uid").to_owned()),
        ..ObjectReference::default()
    }
}

/// The remedy for a problem whose cause is in a Secret or Middleware and not in the route. Messages lead from the route to the
/// cause, each object as `KIND NAMESPACE/NAME`, so the last one counts.
pub(crate) fn remedy_elsewhere(objects: &Objects, message: &str) -> Option<String> {
    // An object that the route may not use is not at fault.
    if message.contains("ReferenceGrant") {
        return None;
    }
    let words: Vec<&str> = message.split(' ').collect();
    let (kinds, name) = words.windows(2).rev().find_map(|pair| {
        let kinds: &[Kind] = match pair[0] {
            "Secret" => &[Kind::Secret],
            "Middleware" | "chain" => &[Kind::Middleware, Kind::LegacyMiddleware],
            _ => return None,
        };
        let (namespace, name) = pair[1].trim_end_matches(':').split_once('/')?;
        Some((kinds, Name::new(namespace, name)))
    })?;
    let Some(kind) = kinds.iter().find(|kind| objects.get(**kind, &name).is_some()) else {
        let is_missing = message.ends_with(&format!("Secret {name} does not exist"));
        return is_missing.then(|| format!("create the Secret {name}, or correct the reference to it"));
    };
    let resource = match kind.names() {
        ("", _, plural) => plural.to_owned(),
        (group, _, plural) => format!("{plural}.{group}"),
    };
    Some(format!("coracle kubectl -n {} edit {resource} {}", name.namespace, name.name))
}

fn findings<'a>(notices: impl IntoIterator<Item = &'a Notice>) -> Vec<Finding> {
    let (mut findings, mut more, mut counts) = (Vec::new(), 0, BTreeMap::<&str, usize>::new());
    for Notice { origin, message, remedy, .. } in notices.into_iter().filter(|it| it.severity != Severity::Ignored) {
        let count = counts.entry(&origin.name.namespace).or_default();
        *count += 1;
        if *count > MAX_PER_NAMESPACE || findings.len() == MAX_LISTED {
            more += 1;
            continue;
        }
        let kind = origin.kind.names().1.to_lowercase();
        let namespace = Some(&origin.name.namespace).filter(|it| !it.is_empty()).map(|it| format!("-n {it} "));
        let edit = || format!("coracle kubectl {}edit {kind} {}", namespace.unwrap_or_default(), origin.name.name);
        findings.push(Finding::new(format!("{kind} {}: {message}", origin.name), remedy.clone().unwrap_or_else(edit)));
    }
    let remedy = format!("coracle kubectl get events -A --field-selector source={}", crate::NAME);
    findings.extend((more > 0).then(|| Finding::new(format!("routes have {more} more problems"), remedy)));
    findings
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn one_namespace_cannot_fill_the_list() {
        let notice = |namespace: &str, severity| Notice {
            origin: Origin { kind: Kind::Ingress, name: Name::new(namespace, "web") },
            severity,
            reason: "Broken",
            message: "broken".to_owned(),
            remedy: None,
        };
        let mut notices = vec![notice("busy", Severity::NotReady); 100];
        notices.extend([notice("fine", Severity::Ignored), notice("quiet", Severity::NotReady)]);
        let findings = findings(&notices);
        assert_eq!(findings[8], Finding::new("ingress quiet/web: broken", "coracle kubectl -n quiet edit ingress web"));
        assert_eq!((findings.len(), &*findings[9].what), (10, "routes have 92 more problems"));
    }

    #[test]
    fn the_remedy_names_the_object_that_is_at_fault() {
        let mut objects = Objects::default();
        for (kind, name) in [(Kind::Secret, "users"), (Kind::Middleware, "auth")] {
            objects.insert(kind, Arc::new(json!({"metadata": {"namespace": "a", "name": name}})));
        }
        let middleware = Some("coracle kubectl -n a edit middlewares.traefik.io auth");
        for (message, remedy) in [
            ("Middleware a/auth: plugin: unknown", middleware),
            ("Middleware a/gone in the chain a/auth does not exist", middleware),
            ("Middleware a/auth: Secret a/users is too large", Some("coracle kubectl -n a edit secrets users")),
            ("Secret a/gone does not exist", Some("create the Secret a/gone, or correct the reference to it")),
            ("Middleware a/gone does not exist", None),
            ("no ReferenceGrant permits Secret a/users", None),
        ] {
            assert_eq!(remedy_elsewhere(&objects, message).as_deref(), remedy, "{message}");
        }
    }
}
