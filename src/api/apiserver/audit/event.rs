//! Events as `audit.k8s.io/v1` spells them. They are made of what a request leaves behind, and written by whoever sends them on:
//! the request itself waits for none of that.

use super::payload::Payload;
use super::policy::{API_VERSION, Level, Stage};
use crate::confidential::{WITHHELD, is_confidential_write};
use crate::routing::request::RequestInfo;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::printable;
use coracle_auth::{Identity, UserInfo};
use http::{HeaderMap, header};
use jiff::Timestamp;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// Longest user agent, in bytes; the rest is cut off.
const USER_AGENT_MAX: usize = 1024;
/// The annotation of an event that lost its objects because it was too large.
const TRUNCATED: &str = "audit.k8s.io/truncated";
/// What an event weighs in a queue beside its objects, in bytes.
const OVERHEAD: usize = 1024;

/// What is known of a request when it arrives; its events share it.
#[derive(Debug)]
pub struct Origin {
    pub level: Level,
    pub omit_managed_fields: bool,
    pub audit_id: String,
    pub uri: String,
    pub verb: String,
    /// None when nobody could be authenticated.
    pub caller: Option<Identity>,
    pub source_ips: Vec<IpAddr>,
    pub user_agent: String,
    /// None when the path is no resource's.
    pub object: Option<ObjectReference>,
    pub received: Timestamp,
}

/// The object that a request is about.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ObjectReference {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subresource: String,
}

impl ObjectReference {
    pub fn new(info: &RequestInfo<'_>) -> ObjectReference {
        ObjectReference {
            resource: info.resource.to_owned(),
            namespace: info.namespace.to_owned(),
            name: info.name.clone(),
            api_group: info.group.to_owned(),
            api_version: info.version.to_owned(),
            subresource: info.subresource.to_owned(),
            ..ObjectReference::default()
        }
    }

    /// What the URL leaves open is in the object that was sent, such as the name of a new one.
    fn complete(&mut self, sent: &Payload) {
        let Some(found) = sent.metadata() else { return };
        for (known, found) in [
            (&mut self.namespace, found.namespace),
            (&mut self.name, found.name),
            (&mut self.uid, found.uid),
            (&mut self.resource_version, found.resource_version),
        ] {
            if known.is_empty() {
                *known = found.unwrap_or_default();
            }
        }
    }
}

/// How a request ended, as far as it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// This HTTP status code.
    Code(u16),
    /// The client left before there was one.
    ClosedEarly,
    Panicked,
}

/// One stage of a request.
#[derive(Debug)]
pub struct Event {
    pub origin: Arc<Origin>,
    pub stage: Stage,
    pub at: Timestamp,
    pub outcome: Option<Outcome>,
    pub sent: Option<Payload>,
    pub answered: Option<Payload>,
    pub annotations: BTreeMap<Cow<'static, str>, String>,
}

impl Event {
    /// About how much memory it holds.
    pub fn weight(&self) -> usize {
        OVERHEAD + self.sent.as_ref().map_or(0, Payload::size) + self.answered.as_ref().map_or(0, Payload::size)
    }

    /// The event as JSON on one line; without its objects when it would be longer than `limit`, and none when it still is.
    pub fn to_json(&self, limit: Option<usize>) -> Option<String> {
        let fits = |text: &String| limit.is_none_or(|limit| text.len() <= limit);
        let whole = serde_json::to_string(&Wire::new(self, true)).map(printable::json).ok()?;
        if fits(&whole) {
            return Some(whole);
        }
        serde_json::to_string(&Wire::new(self, false)).map(printable::json).ok().filter(fits)
    }

    /// Upstream's `legacy` format.
    pub fn to_legacy(&self) -> String {
        let origin = &self.origin;
        let caller = origin.caller.as_ref().map(|caller| caller.impersonator().unwrap_or(caller.user()));
        let acting = origin.caller.as_ref().filter(|caller| caller.impersonator().is_some()).map(Identity::user);
        let quoted = |groups: &[String]| groups.iter().map(|group| format!("{group:?}")).collect::<Vec<_>>().join(",");
        let groups = caller.filter(|user| !user.groups.is_empty()).map_or("<none>".into(), |user| quoted(&user.groups));
        let namespace = origin.object.as_ref().map(|object| object.namespace.as_str()).filter(|name| !name.is_empty());
        let response = self.outcome.map_or("<deferred>".to_owned(), |outcome| outcome.code().to_string());
        format!(
            "{} AUDIT: id={:?} stage=\"{:?}\" ip=\"{}\" method={:?} user={:?} groups={groups:?} as={:?} asgroups={:?} user-agent={:?} namespace={:?} uri={:?} response=\"{response}\"",
            origin.received,
            origin.audit_id,
            self.stage,
            origin.source_ips.first().map_or("<unknown>".to_owned(), ToString::to_string),
            origin.verb,
            caller.map_or("<none>", |user| user.name.as_str()),
            acting.map_or("<self>", |user| user.name.as_str()),
            acting.map_or("<lookup>".to_owned(), |user| quoted(&user.groups)),
            origin.user_agent,
            namespace.unwrap_or("<none>"),
            origin.uri,
        )
    }

    /// `metav1.Status` of the answer: what it says itself if it is one, else the code alone.
    fn response_status(&self) -> Option<Value> {
        let outcome = self.outcome?;
        let mut status = match outcome {
            Outcome::Code(_) => {
                let said = self.answered.as_ref().and_then(Payload::status).unwrap_or_default();
                let kept = ["status", "message", "reason", "details"];
                Value::Object(said.into_iter().filter(|(key, _)| kept.contains(&key.as_str())).collect())
            }
            Outcome::ClosedEarly => json!({ "status": "Success", "message": "Connection closed early" }),
            Outcome::Panicked => {
                json!({ "status": "Failure", "message": "APIServer panic'd", "reason": "InternalError" })
            }
        };
        if status["message"].is_string() && self.withholds_message(outcome.code()) {
            status["message"] = json!(WITHHELD);
            if let Some(details) = status.get_mut("details").and_then(Value::as_object_mut) {
                details.remove("causes");
            }
        }
        status["metadata"] = json!({});
        status["code"] = json!(outcome.code());
        Some(status)
    }

    /// Whether the message of a refusal may quote an object that the level leaves out. Before authorization the body is unread.
    fn withholds_message(&self, code: u16) -> bool {
        let origin = &self.origin;
        let is_authorized = self.annotations.get(super::DECISION).is_some_and(|decision| decision == "allow");
        let is_confidential = origin.object.as_ref().is_some_and(|object| {
            is_confidential_write(&origin.verb, &object.api_group, &object.resource, &object.subresource)
        });
        // A patch of any kind that does not apply or decode is reported with the whole result.
        let is_failed_patch = origin.verb == "patch" && matches!(code, 400 | 422 | 500);
        origin.level < Level::Request && is_authorized && code >= 400 && (is_confidential || is_failed_patch)
    }
}

impl Outcome {
    fn code(self) -> u16 {
        match self {
            Outcome::Code(code) => code,
            Outcome::ClosedEarly => 200,
            Outcome::Panicked => 500,
        }
    }
}

/// The form on disk and on the wire.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Wire<'a> {
    kind: &'static str,
    api_version: &'static str,
    level: Level,
    #[serde(rename = "auditID")]
    audit_id: &'a str,
    stage: Stage,
    #[serde(rename = "requestURI")]
    request_uri: &'a str,
    verb: &'a str,
    user: User<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    impersonated_user: Option<User<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    authentication_metadata: Option<AuthenticationMetadata>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "<[_]>::is_empty")]
    source_ips: &'a [IpAddr],
    #[serde(skip_serializing_if = "str::is_empty")]
    user_agent: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    object_ref: Option<ObjectReference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    response_status: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    request_object: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    response_object: Option<Value>,
    #[serde(serialize_with = "micros")]
    request_received_timestamp: Timestamp,
    #[serde(serialize_with = "micros")]
    stage_timestamp: Timestamp,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<&'a str, &'a str>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AuthenticationMetadata {
    impersonation_constraint: &'static str,
}

#[derive(Serialize)]
struct User<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    username: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    uid: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    groups: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    extra: Option<&'a BTreeMap<String, Vec<String>>>,
}

impl<'a> User<'a> {
    fn new(user: Option<&'a UserInfo>) -> User<'a> {
        match user {
            None => User { username: "", uid: "", groups: &[], extra: None },
            Some(user) => User {
                username: &user.name,
                uid: &user.uid,
                groups: &user.groups,
                extra: Some(&user.extra).filter(|extra| !extra.is_empty()),
            },
        }
    }
}

/// `metav1.MicroTime`.
fn micros<S: Serializer>(at: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{at:.6}"))
}

impl<'a> Wire<'a> {
    fn new(event: &'a Event, with_objects: bool) -> Wire<'a> {
        let origin = &*event.origin;
        let caller = origin.caller.as_ref();
        let mut object_ref = origin.object.clone();
        if let (Some(object), Some(sent), "create" | "update") = (&mut object_ref, &event.sent, &*origin.verb) {
            object.complete(sent);
        }
        let object = |payload: &Option<Payload>, least: Level| {
            let payload = payload.as_ref().filter(|_| with_objects && origin.level >= least)?;
            payload.to_value(origin.omit_managed_fields)
        };
        let mut annotations: BTreeMap<_, _> = event.annotations.iter().map(|(key, text)| (&**key, &**text)).gather();
        let cut = |payload: &Option<Payload>| payload.as_ref().is_some_and(Payload::is_cut);
        if !with_objects || cut(&event.sent) || cut(&event.answered) {
            annotations.insert(TRUNCATED, "true");
        }
        Wire {
            kind: "Event",
            api_version: API_VERSION,
            level: origin.level,
            audit_id: &origin.audit_id,
            stage: event.stage,
            request_uri: &origin.uri,
            verb: &origin.verb,
            user: User::new(caller.map(|caller| caller.impersonator().unwrap_or(caller.user()))),
            impersonated_user: caller
                .filter(|caller| caller.impersonator().is_some())
                .map(|caller| User::new(Some(caller.user()))),
            authentication_metadata: caller
                .and_then(Identity::constraint)
                .map(|mode| AuthenticationMetadata { impersonation_constraint: mode.verb() }),
            source_ips: &origin.source_ips,
            user_agent: &origin.user_agent,
            object_ref,
            response_status: event.response_status(),
            request_object: object(&event.sent, Level::Request),
            response_object: object(&event.answered, Level::RequestResponse),
            request_received_timestamp: origin.received,
            stage_timestamp: event.at,
            annotations,
        }
    }
}

/// Where a request came from: what proxies say, then the peer of the connection, which alone nobody can make up. Callers of this
/// process have no connection; they are on this machine.
pub fn source_ips(headers: &HeaderMap, peer: Option<IpAddr>) -> Vec<IpAddr> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let forwarded = text("x-forwarded-for").split(',');
    let mut ips: Vec<IpAddr> = forwarded.filter_map(|ip| ip.trim().parse().ok()).collect();
    if let Ok(real) = text("x-real-ip").parse()
        && !ips.contains(&real)
    {
        ips.push(real);
    }
    let peer = peer.map_or(Ipv4Addr::LOCALHOST.into(), |ip| ip.to_canonical());
    if ips.last() != Some(&peer) {
        ips.push(peer);
    }
    ips
}

/// What the client calls itself.
pub fn user_agent(headers: &HeaderMap) -> String {
    let bytes = headers.get(header::USER_AGENT).map_or(&[][..], |value| value.as_bytes());
    match bytes.get(..USER_AGENT_MAX) {
        Some(start) if bytes.len() > USER_AGENT_MAX => format!("{}...TRUNCATED", String::from_utf8_lossy(start)),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_apimachinery::status::Status;
    use http::HeaderValue;

    fn event(level: Level, sent: &str, answered: &str) -> Event {
        let object = ObjectReference {
            resource: "pods".into(),
            namespace: "a".into(),
            api_version: "v1".into(),
            ..ObjectReference::default()
        };
        let origin = Origin {
            level,
            omit_managed_fields: true,
            audit_id: "id".into(),
            uri: "/api/v1/namespaces/a/pods?x=1".into(),
            verb: "create".into(),
            caller: Some(Identity::in_process("jane", &["dev"])),
            source_ips: vec!["10.0.0.1".parse().unwrap()],
            user_agent: "kubectl".into(),
            object: Some(object),
            received: "2026-01-02T03:04:05Z".parse().unwrap(),
        };
        Event {
            origin: Arc::new(origin),
            stage: Stage::ResponseComplete,
            at: "2026-01-02T03:04:05.1234567Z".parse().unwrap(),
            outcome: Some(Outcome::Code(201)),
            sent: Some(Payload::json(sent)),
            answered: Some(Payload::json(answered)),
            annotations: BTreeMap::from([("authorization.k8s.io/decision".into(), "allow".to_owned())]),
        }
    }

    const POD: &str = r#"{"metadata":{"name":"web","managedFields":[{"manager":"x"}]},"spec":{}}"#;

    #[test]
    fn an_event_reads_as_upstreams() {
        let text = event(Level::Metadata, POD, POD).to_json(None).unwrap();
        assert_eq!(
            text,
            r#"{"kind":"Event","apiVersion":"audit.k8s.io/v1","level":"Metadata","auditID":"id","stage":"ResponseComplete","requestURI":"/api/v1/namespaces/a/pods?x=1","verb":"create","user":{"username":"jane","groups":["dev","system:authenticated"]},"sourceIPs":["10.0.0.1"],"userAgent":"kubectl","objectRef":{"resource":"pods","namespace":"a","name":"web","apiVersion":"v1"},"responseStatus":{"code":201,"metadata":{}},"requestReceivedTimestamp":"2026-01-02T03:04:05.000000Z","stageTimestamp":"2026-01-02T03:04:05.123456Z","annotations":{"authorization.k8s.io/decision":"allow"}}"#
        );
    }

    #[test]
    fn objects_come_with_their_level_and_go_when_the_event_is_too_large() {
        let value = |event: &Event, limit| -> Value { serde_json::from_str(&event.to_json(limit).unwrap()).unwrap() };
        let full = event(Level::RequestResponse, POD, POD);
        let shown = value(&full, None);
        assert_eq!(shown["requestObject"], json!({ "metadata": { "name": "web" }, "spec": {} }));
        assert_eq!(shown["responseObject"], shown["requestObject"]);
        let request = value(&event(Level::Request, POD, POD), None);
        assert!(request["requestObject"].is_object() && request["responseObject"].is_null());
        let cut = value(&full, Some(shown.to_string().len() - 1));
        assert!(cut["requestObject"].is_null() && cut["responseObject"].is_null());
        assert_eq!(cut["annotations"]["audit.k8s.io/truncated"], "true");
        assert!(full.to_json(Some(100)).is_none());
    }

    #[test]
    fn a_refusal_is_recorded_with_its_words() {
        let refused = Status::not_found("", "pods", "web").to_value().to_string();
        let event = Event { outcome: Some(Outcome::Code(404)), ..event(Level::Metadata, POD, &refused) };
        let status = event.response_status().unwrap();
        let details = json!({ "name": "web", "kind": "pods" });
        let expected = json!({ "metadata": {}, "status": "Failure", "message": "pods \"web\" not found", "reason": "NotFound", "details": details, "code": 404 });
        assert_eq!(status, expected);
    }

    #[test]
    fn the_legacy_format_is_upstreams() {
        assert_eq!(
            event(Level::Metadata, POD, POD).to_legacy(),
            r#"2026-01-02T03:04:05Z AUDIT: id="id" stage="ResponseComplete" ip="10.0.0.1" method="create" user="jane" groups="\"dev\",\"system:authenticated\"" as="<self>" asgroups="<lookup>" user-agent="kubectl" namespace="a" uri="/api/v1/namespaces/a/pods?x=1" response="201""#
        );
    }

    #[test]
    fn the_peer_comes_last_behind_what_proxies_say() {
        let mut headers = HeaderMap::new();
        let peer = Some("::ffff:10.0.0.9".parse().unwrap());
        let ips = |headers: &HeaderMap| source_ips(headers, peer).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(ips(&headers), ["10.0.0.9"]);
        headers.insert("x-forwarded-for", HeaderValue::from_static("1.2.3.4, nonsense, fd00::1"));
        headers.insert("x-real-ip", HeaderValue::from_static("1.2.3.4"));
        assert_eq!(ips(&headers), ["1.2.3.4", "fd00::1", "10.0.0.9"]);
        headers.insert("x-real-ip", HeaderValue::from_static("10.0.0.9"));
        assert_eq!(ips(&headers), ["1.2.3.4", "fd00::1", "10.0.0.9"]);
        assert_eq!(source_ips(&HeaderMap::new(), None), [IpAddr::from([127, 0, 0, 1])]);
    }
}
