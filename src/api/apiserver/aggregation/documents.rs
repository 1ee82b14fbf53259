//! What aggregated servers say of themselves, for discovery and OpenAPI. Read when somebody wants to know, and remembered: a server
//! that is slow or down costs one request a while, everybody else gets what it said last.
//!
//! | bound | value |
//! | --- | --- |
//! | time for an answer | 5 s, as upstream |
//! | its length | 4 MiB |
//! | an answer is used again for | 60 s; a failure for 5 s |

use super::api_service::{Remote, Server};
use super::{Aggregator, USER, forward};
use crate::discovery;
use bytes::Bytes;
use coracle_auth::identity::SYSTEM_MASTERS;
use coracle_auth::{UserInfo, front_proxy};
use coracle_storage::heavy;
use http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a server may take to say what it serves.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_MAX: usize = 4 * 1024 * 1024;
const MAX_AGE: Duration = Duration::from_secs(60);
const MAX_AGE_OF_FAILURE: Duration = Duration::from_secs(5);

/// What one server said.
#[derive(Default)]
pub struct Documents {
    resources: Document<Vec<Value>>,
    v3: Document<Option<String>>,
    v2: Document<Bytes>,
}

/// An answer, and whether it is as new as can be.
pub type Known<T> = (Option<Arc<T>>, bool);

struct Document<T> {
    last: Mutex<Option<(Instant, Known<T>)>>,
    /// One request at a time.
    turn: tokio::sync::Mutex<()>,
}

impl<T> Default for Document<T> {
    fn default() -> Document<T> {
        Document { last: Mutex::default(), turn: tokio::sync::Mutex::default() }
    }
}

impl<T> Document<T> {
    fn known(&self) -> Option<Known<T>> {
        self.last.lock().as_ref().map(|(_, known)| known.clone())
    }

    fn current(&self) -> Option<Known<T>> {
        let last = self.last.lock();
        let (at, known) = last.as_ref()?;
        let max = if known.1 { MAX_AGE } else { MAX_AGE_OF_FAILURE };
        (at.elapsed() < max).then(|| known.clone())
    }

    async fn read(&self, fetch: impl Future<Output = Result<T, String>>) -> Known<T> {
        if let Some(current) = self.current() {
            return current;
        }
        let _turn = match (self.turn.try_lock(), self.known()) {
            (Ok(turn), _) => turn,
            // Somebody else asks already.
            (Err(_), Some((document, _))) => return (document, false),
            (Err(_), None) => self.turn.lock().await,
        };
        if let Some(current) = self.current() {
            return current;
        }
        let known = match fetch.await {
            Ok(document) => (Some(Arc::new(document)), true),
            Err(why) => {
                tracing::debug!(why, "discovery of an aggregated API server failed");
                (self.known().and_then(|(document, _)| document), false)
            }
        };
        *self.last.lock() = Some((Instant::now(), known.clone()));
        known
    }
}

impl Aggregator {
    /// The resources of a server as aggregated discovery lists them; what it said last while it is not available.
    pub async fn resources(&self, remote: &Remote) -> Known<Vec<Value>> {
        let (server, document) = (&remote.server, &remote.server.documents.resources);
        if !remote.is_available {
            return (document.known().and_then(|(document, _)| document), false);
        }
        let fetch = async {
            let (group, version) = (&server.route().group, &server.route().version);
            let list = self.fetch(server, &format!("/apis/{group}/{version}")).await?;
            Ok(discovery::aggregate(&read(&list).await?, group, version))
        };
        document.read(fetch).await
    }

    /// The hash of its OpenAPI v3 document; none when it has none.
    pub async fn v3_hash(&self, remote: &Remote) -> Option<String> {
        if !remote.is_available {
            return None;
        }
        let server = &remote.server;
        let fetch = async {
            let index = read(&self.fetch(server, "/openapi/v3").await?).await?;
            let name = format!("apis/{}/{}", server.route().group, server.route().version);
            let url = index["paths"][&name]["serverRelativeURL"].as_str();
            let hash = url.map(|url| url.split_once("?hash=").map_or("", |(_, hash)| hash));
            let is_plain = |hash: &&str| hash.len() <= 256 && hash.bytes().all(|byte| byte.is_ascii_alphanumeric());
            Ok(hash.map(|hash| Some(hash).filter(is_plain).unwrap_or_default().to_owned()))
        };
        server.documents.v3.read(fetch).await.0.and_then(|hash| (*hash).clone())
    }

    /// What it adds to the OpenAPI v2 document: `paths` of its group and version, and the `definitions` that they need.
    pub async fn v2(&self, remote: &Remote) -> Option<Arc<Bytes>> {
        if !remote.is_available {
            return None;
        }
        let server = &remote.server;
        let fetch = async {
            let bytes = self.fetch(server, "/openapi/v2").await?;
            let whole = read(&bytes).await?;
            let prefix = format!("/apis/{}/{}/", server.route().group, server.route().version);
            Ok(heavy::run(bytes.len(), pin!(async { Bytes::from(part(whole, &prefix).to_string()) })).await)
        };
        server.documents.v2.read(fetch).await.0
    }

    /// GET of a document, as the aggregator itself.
    ///
    /// # Errors
    /// The server does not answer in time, or with something else.
    async fn fetch(&self, server: &Server, path: &str) -> Result<Bytes, String> {
        let proxy = self.front_proxy().map_err(|status| status.to_string())?;
        let request = request(server, path)?;
        let exchange = async {
            let response = server.connections(proxy)?.send(&self.dialer, request, true).await?;
            match response.status() {
                StatusCode::OK => {
                    let body = Limited::new(response.into_body(), ANSWER_MAX).collect().await;
                    body.map(|body| body.to_bytes()).map_err(|error| error.to_string())
                }
                status => Err(format!("{path}: {status}")),
            }
        };
        tokio::time::timeout(ANSWER_TIMEOUT, exchange)
            .await
            .unwrap_or_else(|_| Err(format!("{path}: request timed out")))
    }
}

/// A request of the aggregator itself, who may see everything: what is served is no secret.
///
/// # Errors
/// The path is none.
pub fn request(server: &Server, path: &str) -> Result<Request<Bytes>, String> {
    let own = UserInfo { name: USER.to_owned(), groups: vec![SYSTEM_MASTERS.to_owned()], ..UserInfo::default() };
    let mut headers = HeaderMap::new();
    headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));
    front_proxy::set_identity(&mut headers, &own).ok_or("the aggregator's name is not a valid header value")?;
    forward::set_host(&mut headers, server);
    let mut request = Request::get(path).body(Bytes::new()).map_err(|error| error.to_string())?;
    *request.headers_mut() = headers;
    Ok(request)
}

async fn read(bytes: &Bytes) -> Result<Value, String> {
    let parse = async { serde_json::from_slice(bytes).map_err(|error| error.to_string()) };
    heavy::run(bytes.len(), pin!(parse)).await
}

/// The paths of a document below a prefix, and the definitions that they refer to.
pub fn part(mut whole: Value, prefix: &str) -> Value {
    let mut take = |key: &str| match whole.get_mut(key).map(Value::take) {
        Some(Value::Object(map)) => map,
        _ => Map::new(),
    };
    let (mut paths, mut definitions) = (take("paths"), take("definitions"));
    paths.retain(|path, _| path.starts_with(prefix));
    let (shared, mut room) = (take("parameters"), ANSWER_MAX);
    paths.values_mut().for_each(|item| inline_parameters(item, &shared, &mut room));
    let (mut needed, mut open) = (BTreeSet::new(), Vec::new());
    paths.values().for_each(|item| references(item, &mut open));
    while let Some(name) = open.pop() {
        if let Some(definition) = definitions.get(&name).filter(|_| !needed.contains(&name)) {
            references(definition, &mut open);
            needed.insert(name);
        }
    }
    definitions.retain(|name, definition| {
        let own_kinds = definition["x-kubernetes-group-version-kind"].as_array();
        // Clients look for kinds by these, whether a path refers to them or not.
        let api = own_kinds.into_iter().flatten().any(|kind| {
            let text = |key: &str| kind[key].as_str().unwrap_or_default();
            format!("/apis/{}/{}/", text("group"), text("version")) == prefix
        });
        needed.contains(name) || api
    });
    json!({ "paths": paths, "definitions": definitions })
}

/// Replaces references to a document's `shared` parameters, which the merged document lacks, by copies of about `room` bytes in all.
fn inline_parameters(value: &mut Value, shared: &Map<String, Value>, room: &mut usize) {
    let parameter = value["$ref"].as_str().and_then(|name| shared.get(name.strip_prefix("#/parameters/")?));
    match (parameter, value) {
        (Some(parameter), value) if *room > 0 => {
            *room = room.saturating_sub(parameter.to_string().len());
            value.clone_from(parameter);
        }
        (_, Value::Object(map)) => map.values_mut().for_each(|value| inline_parameters(value, shared, room)),
        (_, Value::Array(items)) => items.iter_mut().for_each(|value| inline_parameters(value, shared, room)),
        _ => {}
    }
}

/// The definitions that a part of a document refers to. JSON that was parsed is not deep.
fn references(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(map) => {
            let reference = map.get("$ref").and_then(Value::as_str);
            found.extend(reference.and_then(|name| name.strip_prefix("#/definitions/")).map(str::to_owned));
            map.values().for_each(|value| references(value, found));
        }
        Value::Array(items) => items.iter().for_each(|value| references(value, found)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test]
    async fn a_server_that_does_not_answer_is_asked_once_a_while() {
        let (document, asked) = (Document::<u8>::default(), Cell::new(0));
        let read = async |answer: Result<u8, String>| {
            let fetch = async {
                asked.set(asked.get() + 1);
                answer
            };
            let (value, fresh) = document.read(fetch).await;
            (value.map(|value| *value), fresh)
        };
        assert_eq!(read(Err("down".into())).await, (None, false));
        assert_eq!(read(Ok(1)).await, (None, false), "too soon");
        let age = |document: &Document<u8>, age: Duration| {
            document.last.lock().as_mut().unwrap().0 = Instant::now().checked_sub(age).unwrap();
        };
        age(&document, MAX_AGE_OF_FAILURE);
        assert_eq!(read(Ok(2)).await, (Some(2), true));
        age(&document, MAX_AGE_OF_FAILURE);
        assert_eq!(read(Ok(3)).await, (Some(2), true));
        age(&document, MAX_AGE);
        assert_eq!(read(Err("down".into())).await, (Some(2), false), "what it said last");
        assert_eq!(asked.get(), 3);
        age(&document, MAX_AGE);
        let _others = document.turn.lock().await;
        assert_eq!(read(Ok(4)).await, (Some(2), false), "nobody waits for another's request");
    }

    #[test]
    fn shared_parameters_are_copied_into_paths_within_a_bound() {
        let long = json!({ "name": "x".repeat(ANSWER_MAX) });
        let reference = json!({ "$ref": "#/parameters/p" });
        let whole = json!({ "parameters": { "p": long }, "paths": { "/a": { "parameters": [reference, reference] } } });
        assert!(part(whole, "/")["paths"]["/a"]["parameters"] == json!([long, reference]));
    }

    #[test]
    fn a_server_adds_what_belongs_to_its_group_alone() {
        let to = |name: &str| json!({ "schema": { "$ref": format!("#/definitions/{name}") } });
        let whole = json!({
            "paths": { "/apis/a.io/v1/x": to("X"), "/apis/a.io/v1/": {}, "/apis/apps/v1/deployments": to("Evil"), "/api/": {} },
            "definitions": { "X": { "properties": { "y": to("Y"), "x": to("X") } }, "Y": {}, "Evil": {},
                "Z": { "x-kubernetes-group-version-kind": [{ "group": "a.io", "version": "v1", "kind": "Z" }] } },
        });
        let part = part(whole, "/apis/a.io/v1/");
        let names = |key: &str| part[key].as_object().unwrap().keys().cloned().collect::<Vec<_>>();
        assert_eq!(names("paths"), ["/apis/a.io/v1/", "/apis/a.io/v1/x"]);
        assert_eq!(names("definitions"), ["X", "Y", "Z"]);
    }
}
