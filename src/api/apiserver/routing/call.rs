//! One request to a resource on its way through a verb, and the answers verbs give.

use super::negotiate::{self, Accepted, Format, View};
use super::query::Query;
use super::request::RequestInfo;
use crate::encoding::codec;
use crate::encoding::convert::partial_metadata;
use crate::flowcontrol::{SEAT_SEND_TIMEOUT, Seat};
use crate::kinds::resources::{Resource, Subresource};
use crate::service::ApiServer;
use crate::table;
use bytes::{Bytes, BytesMut};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::printable;
use coracle_apimachinery::status::Status;
use coracle_auth::identity::SYSTEM_MASTERS;
use coracle_auth::{Attributes, Identity, impersonation};
use coracle_http::server::respond;
use coracle_schema::TypeId;
use coracle_schema::managed::{self, Set};
use coracle_storage::object;
use coracle_webhook::Dialer;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;

/// What a verb gets.
pub struct Call<'a> {
    pub server: &'a ApiServer,
    pub identity: &'a Identity,
    pub info: &'a RequestInfo<'a>,
    pub query: &'a Query<'a>,
    pub headers: &'a HeaderMap,
    pub resource: &'a Arc<Resource>,
    pub subresource: Option<&'a Subresource>,
    /// Texts for `Warning:` headers of the answer.
    pub warnings: Mutex<Vec<String>>,
    /// The request's seat; it is given back with the answer unless a verb takes it.
    pub seat: Mutex<Option<Seat>>,
    /// The client is outside this process and not exempt from flow control.
    pub has_backlog: bool,
}

impl Call<'_> {
    /// The namespace of keys: empty for cluster scope, where a path may still name one (`namespaces`).
    pub fn namespace(&self) -> &str {
        if self.resource.is_namespaced() { self.info.namespace } else { "" }
    }

    /// The store key of the named object.
    pub fn key(&self) -> Bytes {
        self.resource.key(self.namespace(), &self.info.name)
    }

    /// Whose share of memory a large write takes: the namespace's, since a tenant can have any number of accounts. Administrators and
    /// writes outside of namespaces use the caller's.
    pub fn owner(&self) -> &str {
        let user = self.identity.user();
        if self.info.namespace.is_empty() || user.in_group(SYSTEM_MASTERS) { &user.name } else { self.info.namespace }
    }

    /// The name of the subresource; empty for the resource itself.
    pub fn subresource_name(&self) -> &str {
        self.subresource.map_or("", |s| s.name)
    }

    /// Asks for another verb on the same target, where a request does more than its own verb says.
    ///
    /// # Errors
    /// 403 with the sentence that the verb alone would have got.
    pub async fn authorize(&self, verb: &str) -> Result<(), Status> {
        let attributes = Attributes { verb, ..self.info.attributes() };
        let decision = self.server.authorizer().decide(self.identity.user(), &attributes).await;
        if decision.allowed {
            let authorizer = self.server.authorizer();
            return Box::pin(impersonation::check_constraint(self.identity, &attributes, authorizer)).await;
        }
        let message = attributes.forbidden_message(self.identity.user(), &decision.reason);
        Err(Status::forbidden_message(self.info.group, self.info.resource, &self.info.name, message))
    }

    /// 404 for the named object.
    pub fn not_found(&self) -> Status {
        Status::not_found(&self.resource.group, &self.resource.plural, &self.info.name)
    }

    /// 409 for a stale resource version of the named object.
    pub fn modified(&self, name: &str) -> Status {
        Status::modified(&self.resource.group, &self.resource.plural, name)
    }

    /// Adds texts for `Warning:` headers.
    pub fn warn(&self, texts: impl IntoIterator<Item = String>) {
        self.warnings.lock().extend(texts);
    }

    /// The request's seat, for an answer that goes on after the verb has returned: a watch keeps it until its initial events
    /// are sent, then drops it. A slow reader loses it before that.
    pub fn take_seat(&self) -> Option<Seat> {
        self.seat.lock().take().map(|seat| seat.for_at_most(SEAT_SEND_TIMEOUT))
    }

    /// The user agent, for field managers.
    pub fn user_agent(&self) -> Option<&str> {
        self.headers.get(header::USER_AGENT).and_then(|h| h.to_str().ok())
    }

    /// The way to webhooks.
    pub fn dialer(&self) -> &Dialer {
        self.server.admission().dialer()
    }

    /// The kind of bodies of this resource in the request's version.
    pub fn kind(&self) -> codec::Kind<'_> {
        self.resource.in_version(self.info.version)
    }

    /// Fields that nobody comes to own on this path, because the server resets them.
    pub fn reset_fields(&self, kind: codec::Kind<'_>, node: TypeId) -> Set {
        match (self.resource.definition(), self.resource.subresource("status"), self.subresource) {
            (Some(_), None, _) => Set::default(),
            // Also when the schema does not name it, but preserves unknown fields.
            (Some(_), Some(_), None) => Set::path(&["status"]),
            (Some(_), Some(_), Some(subresource)) if subresource.name == "status" => {
                Set::paths(&[&["metadata"], &["spec"]])
            }
            _ => managed::reset_fields(kind.schema, node, kind.group, kind.kind, self.subresource_name()),
        }
    }

    /// The kind of objects on their way to the store; see [`codec::to_storage`].
    pub fn storage_kind(&self) -> codec::Kind<'_> {
        if self.resource.definition().is_some() {
            return self.kind();
        }
        let group = if self.resource.shares_storage() { "" } else { &self.resource.group };
        codec::Kind { group, ..self.resource.in_version(&self.resource.storage_version) }
    }

    /// Whether the answer to this call is a copy of stored bytes, with nothing parsed.
    ///
    /// # Errors
    /// 406 when the client accepts nothing we can write.
    pub fn copies(&self) -> Result<bool, Status> {
        let accepted = negotiate::negotiate(self.headers, true)?;
        Ok(accepted.view == View::Object && codec::copies(self.resource, self.info.version, accepted))
    }

    /// Answers with a stored value: spliced when the client wants JSON in the stored version, parsed otherwise.
    ///
    /// # Errors
    /// 406 when the client accepts nothing we can write.
    pub fn stored(&self, code: StatusCode, value: &[u8], revision: u64) -> Result<Response<Body>, Status> {
        if self.copies()? {
            let mut out = BytesMut::new();
            if self.resource.is_current(revision) && object::splice(self.resource.head(), value, revision, &mut out) {
                out.extend_from_slice(b"\n");
                return Ok(self.bytes(code, Format::Json, out.freeze()));
            }
        }
        self.stored_value(code, object::decode(value, revision)?)
    }

    /// Answers with an object in the storage version.
    ///
    /// # Errors
    /// 406 when the client accepts nothing we can write.
    pub fn stored_value(&self, code: StatusCode, mut object: Value) -> Result<Response<Body>, Status> {
        let accepted = negotiate::negotiate(self.headers, true)?;
        codec::from_storage(self.resource, self.info.version, &mut object);
        let shown = match accepted.view {
            View::Object => object,
            View::Network => crate::reading::pod_network::project(&object),
            View::Metadata => {
                negotiate::refuse_list_view(self.headers, self.resource)?;
                partial_metadata(self.resource, &object, accepted.meta_version)
            }
            View::Table => {
                let include = table::Include::of(self.query)?;
                let meta = json!({ "resourceVersion": object::meta(&object, "resourceVersion") });
                table::render(self.resource, &[object], meta, include, accepted.meta_version)
            }
        };
        self.format(code, accepted, &shown)
    }

    /// Answers with any object as it is (subresources of another kind, statuses).
    ///
    /// # Errors
    /// 406 when the client accepts nothing we can write.
    pub fn value(&self, code: StatusCode, object: &Value) -> Result<Response<Body>, Status> {
        let accepted = negotiate::negotiate(self.headers, false)?;
        self.format(code, accepted, object)
    }

    /// Writes an object in the negotiated format.
    ///
    /// # Errors
    /// 500 when it cannot be written.
    pub fn format(&self, code: StatusCode, accepted: Accepted, object: &Value) -> Result<Response<Body>, Status> {
        if accepted.format == Format::Protobuf
            && let Some(bytes) = codec::to_protobuf(object)
        {
            return Ok(self.bytes(code, Format::Protobuf, bytes.into()));
        }
        let mut json = serde_json::to_vec(object).map_err(Status::internal)?;
        match accepted.format {
            Format::Yaml => Ok(self.bytes(code, Format::Yaml, codec::to_yaml(&json)?.into())),
            Format::Json | Format::Protobuf => {
                json.push(b'\n');
                Ok(self.bytes(code, Format::Json, json.into()))
            }
        }
    }

    fn bytes(&self, code: StatusCode, format: Format, bytes: Bytes) -> Response<Body> {
        respond(code, format.media_type(), Body::full(bytes))
    }
}

/// An answer in plain text, as Go's `http.Error` writes it.
pub fn plain_error(code: StatusCode, text: &str) -> Response<Body> {
    let mut response = respond(code, "text/plain; charset=utf-8", format!("{text}\n").into());
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Characters of all warnings of an answer; when they are more, each is cut to [`WARNING_MAX`]. Upstream's bounds.
const WARNINGS_MAX: usize = 4 * 1024;
const WARNING_MAX: usize = 256;

/// `Warning:` headers of an answer (RFC 7234, code 299).
pub fn add_warnings(response: &mut Response<Body>, warnings: &[String]) {
    let mut seen = HashSet::new();
    let warnings: Vec<&String> = warnings.iter().filter(|w| !w.is_empty() && seen.insert(*w)).collect();
    let length = |warning: &String| warning.chars().count();
    let cut = warnings.iter().map(|w| length(w)).sum::<usize>() > WARNINGS_MAX;
    let mut written = 0;
    for warning in warnings {
        if cut && written >= WARNINGS_MAX {
            return;
        }
        let most = if cut { WARNING_MAX } else { usize::MAX };
        written += length(warning).min(most);
        let text: String = warning.chars().take(most).filter(|c| !printable::is_unsafe(*c)).collect();
        let quoted = text.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_warnings_are_cut_short() {
        let sent = |warnings: &[String]| {
            let mut response = Response::new(Body::empty());
            add_warnings(&mut response, warnings);
            response.headers().get_all(header::WARNING).iter().map(|w| w.len()).collect::<Vec<_>>()
        };
        let around = "299 - \"\"".len();
        assert_eq!(sent(&["a".repeat(1000), "b".to_owned(), "b".to_owned()]), [1000 + around, 1 + around]);
        let many: Vec<String> = (0..100_000).map(|n| format!("{n:01000}")).collect();
        assert_eq!(sent(&many), [256 + around; 16]);
    }
}
