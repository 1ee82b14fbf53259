//! Events about routes, and the list of problems that `coracle status` shows on every server.

use std::collections::BTreeMap;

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

/// What has been published.
#[derive(Default)]
pub(crate) struct Notices {
    /// When each event was recorded, by uid and message.
    recorded: BTreeMap<(String, String), i64>,
    /// `None` until this term has written or read the ConfigMap.
    listed: Option<Vec<Finding>>,
}

impl Notices {
    /// Records the events that are new or about to expire. Returns when the next one is due.
    pub(crate) fn record(&mut self, events: &Events, objects: &Objects, notices: &[Notice], now: i64) -> Option<i64> {
        let earlier = std::mem::take(&mut self.recorded);
        for notice in notices {
            let about = reference(objects, &notice.origin);
            let remedy = notice.remedy.as_ref().map(|remedy| format!("; {remedy}")).unwrap_or_default();
            let key = (about.uid.clone().unwrap_or_default(), format!("{}{remedy}", notice.message));
            let known =
                earlier.get(&key).or(self.recorded.get(&key)).copied().filter(|at| (now - at).abs() < REPEAT_INTERVAL);
            if known.is_none() {
                let kind = if notice.severity == Severity::Pending { EventType::Normal } else { EventType::Warning };
                events.record_about(about, kind, notice.reason, key.1.clone());
            }
            self.recorded.insert(key, known.unwrap_or(now));
        }
        self.recorded.values().min().map(|at| at + REPEAT_INTERVAL)
    }

    /// Brings the ConfigMap up to date.
    pub(crate) async fn list(&mut self, client: &Client, notices: &[Notice]) -> Result<(), ApiError> {
        let findings = findings(notices);
        if self.listed.as_ref() != Some(&findings) {
            let name = records::own(CONFIG_MAP);
            let stored = records::read(client, &CONFIG_MAPS, &name).await?;
            let text = serde_json::to_string(&findings)?;
            let data = (!findings.is_empty()).then(|| json!({KEY: text}));
            records::set_data(client, &CONFIG_MAPS, &name, stored.as_ref(), data).await?;
            self.listed = Some(findings);
        }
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

fn findings(notices: &[Notice]) -> Vec<Finding> {
    let (mut findings, mut more, mut counts) = (Vec::new(), 0, BTreeMap::<&str, usize>::new());
    for Notice { origin, message, remedy, .. } in notices.iter().filter(|it| it.severity != Severity::Ignored) {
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
