//! Events about routes, and the list of problems that `coracle status` shows on every server.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::client::{ApiError, Client};
use coracle_apimachinery::json::text_at;
use coracle_common::findings::{self, Code, Finding, Reference};
use coracle_controller_runtime::{EventType, Events};
use coracle_routes::cluster::services::Balancer;
use coracle_routes::table::Origin;
use coracle_routes::{Compiled, Kind, Objects, Problem};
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
/// The reasons for which requests fail.
const CRITICAL: [&str; 9] = [
    "RouteClosed",
    "BackendNotFound",
    "LimitExceeded",
    "CertificateExpired",
    "InvalidCertificateRef",
    "RefNotPermitted",
    "NoMatchingParent",
    "NoMatchingListenerHostname",
    "NotAllowedByListeners",
];

/// Something that the owner of a route should know.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Notice {
    pub origin: Origin,
    pub severity: Severity,
    pub reason: &'static str,
    pub message: String,
    pub remedy: Remedy,
    /// The other object that is at fault. It need not exist.
    pub cause: Option<Origin>,
}

/// Empty if the message contains it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Remedy {
    text: String,
    command: Option<String>,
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

impl Notice {
    /// For a problem of compilation.
    pub(crate) fn of_problem(objects: &Objects, origin: &Origin, Problem { reason, message, cause }: Problem) -> Self {
        let is_harmless = reason.starts_with("Ignored");
        let severity = if is_harmless { Severity::Ignored } else { Severity::NotReady };
        let stored = cause.as_deref().and_then(|cause| stored(objects, cause));
        let remedy = match (&stored, &cause) {
            _ if is_harmless => Remedy::default(),
            // The route names a port that the Service lacks.
            (Some(Origin { kind: Kind::Service, .. }), _) if reason != "RouteClosed" => Remedy::default(),
            (Some(stored), _) => Remedy::command("", edit(stored)),
            (None, Some(cause)) => {
                let (kind, name) = (cause.kind.names().1, cause.name.to_string());
                Remedy::command(&format!("create the {kind} {name:.300}, or correct the reference to it"), edit(origin))
            }
            (None, None) => Remedy::default(),
        };
        Self { origin: origin.clone(), severity, reason, message, remedy, cause: stored.or(cause.map(|cause| *cause)) }
    }

    fn finding(&self) -> Finding {
        let Self { origin, reason, message, remedy, cause, .. } = self;
        let what = format!("{} {}: {message}", origin.kind.names().1.to_lowercase(), origin.name);
        let mut finding = Finding::coded(code(reason), what, &remedy.text).about(to_reference(origin));
        if let Some(cause) = cause {
            finding = finding.related_to(to_reference(cause));
        }
        if CRITICAL.contains(reason) {
            finding.severity = findings::Severity::Critical;
        }
        match remedy.command.clone().or_else(|| remedy.text.is_empty().then(|| edit(origin))) {
            Some(command) => finding.with_command(command),
            None => finding,
        }
    }
}

/// What the loop would report about the compilation of `objects` and the values of Traefik's chart, each with the reason of its event.
pub fn preview(objects: &Objects, compiled: Compiled, balancer: Balancer) -> Vec<(Origin, &'static str, Finding)> {
    let mut notices = crate::chart::notices(objects, balancer, "");
    for (origin, report) in compiled.reports {
        notices.extend(report.problems.into_iter().map(|problem| Notice::of_problem(objects, &origin, problem)));
    }
    let describe = |notice: Notice| {
        let finding = notice.finding();
        (notice.origin, notice.reason, Finding { what: notice.message, ..finding })
    };
    notices.into_iter().map(describe).collect()
}

impl Remedy {
    /// People paste `command`, so it must contain only validated names.
    pub(crate) fn command(text: &str, command: String) -> Self {
        Self { text: text.to_owned(), command: Some(command) }
    }

    /// What follows the message in an event.
    fn suffix(&self) -> String {
        match (self.text.as_str(), self.command.as_deref()) {
            ("", None) => String::new(),
            ("", Some(only)) | (only, None) => format!("; {only}"),
            (text, Some(command)) => format!("; {text}: {command}"),
        }
    }
}

impl From<&str> for Remedy {
    fn from(text: &str) -> Self {
        Self { text: text.to_owned(), command: None }
    }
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
                let remedy = notice.remedy.suffix();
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

fn to_reference(Origin { kind, name }: &Origin) -> Reference {
    let api_version = match kind.names().0 {
        "" => "v1".to_owned(),
        group if group.starts_with("traefik.") => format!("{group}/v1alpha1"),
        group => format!("{group}/v1"),
    };
    Reference::new(&api_version, kind.names().1, &name.namespace, &name.name)
}

/// The object as it exists: a Middleware can be in either of Traefik's API groups.
fn stored(objects: &Objects, Origin { kind, name }: &Origin) -> Option<Origin> {
    let mut kinds = [*kind].into_iter().chain((*kind == Kind::Middleware).then_some(Kind::LegacyMiddleware));
    kinds.find(|kind| objects.get(*kind, name).is_some()).map(|kind| Origin { kind, name: name.clone() })
}

/// For an object that exists, so that the API has validated its name.
fn edit(Origin { kind, name }: &Origin) -> String {
    let resource = match kind.names() {
        (group, _, plural) if group.starts_with("traefik.") => format!("{plural}.{group}"),
        (_, kind, _) => kind.to_lowercase(),
    };
    let namespace = if name.namespace.is_empty() { String::new() } else { format!("-n {} ", name.namespace) };
    format!("coracle kubectl {namespace}edit {resource} {}", name.name)
}

/// `TLSOptionConflict` becomes `tls-option-conflict`. Reasons that only cause an event have no code.
fn code(reason: &str) -> Code {
    let is_lower = |at: usize| reason.as_bytes().get(at).is_some_and(u8::is_ascii_lowercase);
    let mut code = String::new();
    for (at, letter) in reason.char_indices() {
        if at > 0 && letter.is_ascii_uppercase() && (is_lower(at - 1) || is_lower(at + 1)) {
            code.push('-');
        }
        code.push(letter.to_ascii_lowercase());
    }
    Code::named(&code).unwrap_or(Code::Unclassified)
}

fn findings<'a>(notices: impl IntoIterator<Item = &'a Notice>) -> Vec<Finding> {
    let (mut findings, mut more, mut counts) = (Vec::new(), 0, BTreeMap::<&str, usize>::new());
    for notice in notices.into_iter().filter(|it| it.severity != Severity::Ignored) {
        let count = counts.entry(&notice.origin.name.namespace).or_default();
        *count += 1;
        match *count {
            count if count > MAX_PER_NAMESPACE => {}
            _ if findings.len() == MAX_LISTED => more += 1,
            _ => findings.push(notice.finding()),
        }
    }
    let rest = |what: String, scope: &str| {
        let command = format!("coracle kubectl get events {scope} --field-selector source={}", crate::NAME);
        Finding::coded(Code::MoreFindings, what, "").with_command(command)
    };
    // One for each namespace, so that alerts about the others can end.
    for (name, count) in counts.into_iter().filter(|(_, count)| *count > MAX_PER_NAMESPACE) {
        let hidden = count - MAX_PER_NAMESPACE;
        if name.is_empty() || findings.len() == MAX_LISTED {
            more += hidden;
        } else {
            let finding = rest(format!("the routes of {name} have {hidden} more problems"), &format!("-n {name}"));
            findings.push(finding.about(Reference::new("v1", "Namespace", "", name)));
        }
    }
    findings.extend((more > 0).then(|| rest(format!("routes have {more} more problems"), "-A")));
    findings
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_routes::table::Name;

    use super::*;

    #[test]
    fn one_namespace_cannot_fill_the_list() {
        let notice = |namespace: &str, severity| Notice {
            origin: Origin { kind: Kind::Ingress, name: Name::new(namespace, "web") },
            severity,
            reason: "NotServed",
            message: "broken".to_owned(),
            remedy: Remedy::default(),
            cause: None,
        };
        let mut notices = vec![notice("busy", Severity::NotReady); 100];
        notices.extend([notice("fine", Severity::Ignored), notice("quiet", Severity::NotReady)]);
        let findings = findings(&notices);
        let quiet = Finding::coded(Code::NotServed, "ingress quiet/web: broken", "")
            .about(Reference::new("networking.k8s.io/v1", "Ingress", "quiet", "web"))
            .with_command("coracle kubectl -n quiet edit ingress web".to_owned());
        assert_eq!(findings[8], quiet);
        assert_eq!((findings.len(), &*findings[9].what), (10, "the routes of busy have 92 more problems"));
        assert_eq!(findings[9].object.as_deref(), Some(&Reference::new("v1", "Namespace", "", "busy")));
    }

    #[test]
    fn the_remedy_names_the_object_that_is_at_fault() {
        let mut objects = Objects::default();
        for (kind, name) in [(Kind::Secret, "users"), (Kind::LegacyMiddleware, "auth"), (Kind::Service, "web")] {
            objects.insert(kind, Arc::new(json!({"metadata": {"namespace": "a", "name": name}})));
        }
        let origin = |kind, name| Origin { kind, name: Name::new("a", name) };
        for (reason, kind, name, api_version, edited) in [
            (
                "RouteClosed",
                Kind::Middleware,
                "auth",
                "traefik.containo.us/v1alpha1",
                "middlewares.traefik.containo.us auth",
            ),
            ("RouteClosed", Kind::Secret, "users", "v1", "secret users"),
            ("RouteClosed", Kind::Secret, "gone; reboot", "v1", "ingress site"),
            ("BackendNotFound", Kind::Service, "web", "v1", "ingress site"),
        ] {
            let problem = Problem { reason, message: String::new(), cause: Some(origin(kind, name).into()) };
            let finding = Notice::of_problem(&objects, &origin(Kind::Ingress, "site"), problem).finding();
            assert_eq!(finding.command.as_deref(), Some(&*format!("coracle kubectl -n a edit {edited}")));
            assert_eq!(finding.related.as_deref(), Some(&Reference::new(api_version, kind.names().1, "a", name)));
            assert_eq!(finding.severity, findings::Severity::Critical);
            assert_eq!(finding.remedy.contains("a/«gone; reboot»"), name == "gone; reboot");
        }
    }

    #[test]
    fn a_reason_becomes_a_code() {
        assert_eq!(
            ["RouteClosed", "TLSOptionConflict", "NoValidCACertificate"].map(code),
            [Code::RouteClosed, Code::TlsOptionConflict, Code::NoValidCaCertificate]
        );
    }
}
