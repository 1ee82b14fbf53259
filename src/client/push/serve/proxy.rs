//! The requests of the loopback registry and their responses. Blobs are streamed in both directions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::{JSON, query_escape};
use coracle_apimachinery::error_chain::explain;
use coracle_common::cluster_images::{PREVIOUS_DIGEST_HEADER, Route, Target};
use coracle_http::server;
use coracle_image_format::archive::digest_of;
use coracle_image_format::reference::is_tag;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::guard::{self, Connection};
use super::payload::Payload;
use super::{Registry, Rejection, paths};
use crate::manifest::Document;
use crate::name::Name;
use crate::remote::{RemoteError, text};
use crate::workloads::Pushed;

/// No credential and no impersonation header of a client reaches the cluster.
const REQUEST_HEADERS: [&str; 5] = ["accept", "content-length", "content-range", "content-type", "range"];
/// The headers that describe a body, which an error does not keep.
const BODY_HEADERS: [&str; 2] = ["content-length", "content-type"];
const RESPONSE_HEADERS: [&str; 11] = [
    "accept-ranges",
    "allow",
    "content-range",
    "docker-content-digest",
    "docker-upload-uuid",
    "etag",
    "oci-chunk-min-length",
    "oci-filters-applied",
    "oci-subject",
    "range",
    "retry-after",
];
/// The last two keep a browser from running a blob as a page of this origin.
const OWN_HEADERS: [(&str, &str); 3] = [
    ("docker-distribution-api-version", "registry/2.0"),
    ("content-security-policy", "sandbox"),
    ("x-content-type-options", "nosniff"),
];
/// A stream is sent only once. This is longer than a server waits for a client that pauses, so that the server's message arrives.
const STREAM_STALL_LIMIT: Duration = Duration::from_secs(150);
const TAG_LIST_MAX: usize = 4 << 20;

#[derive(Deserialize, Serialize)]
struct TagList {
    name: String,
    tags: Option<Vec<String>>,
}

impl Registry {
    pub(super) async fn respond(self: Arc<Self>, request: Request<Body>, connection: Connection) -> Response<Body> {
        let mut response = self.route(request, connection).await.unwrap_or_else(Rejection::into_response);
        for (name, value) in OWN_HEADERS {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn route(&self, request: Request<Body>, connection: Connection) -> Result<Response<Body>, Rejection> {
        guard::check(request.headers(), connection)?;
        let (parts, body) = request.into_parts();
        let is_read = matches!(parts.method, Method::GET | Method::HEAD);
        match parts.uri.path() {
            "/v2" | "/v2/" if is_read => Ok(json_response(&json!({}))),
            "/v2/_catalog" if is_read => {
                guard::refuse_nodes(&parts, None)?;
                self.catalog(parts.uri.query().unwrap_or_default()).await
            }
            path => {
                let path = paths::to_cluster(self.namespace.as_str(), path)?;
                let route = paths::route(&path)?;
                guard::refuse_nodes(&parts, Some(&route))?;
                Box::pin(self.forward(&parts, body, &path, route)).await
            }
        }
    }

    async fn forward(
        &self,
        parts: &Parts,
        body: Body,
        path: &str,
        route: Route<'_>,
    ) -> Result<Response<Body>, Rejection> {
        let query = paths::query(parts.uri.query().unwrap_or_default());
        let head = Request::builder().method(&parts.method).uri(format!("{path}{query}")).body(());
        let mut head =
            head.map_err(|error| Rejection::new(StatusCode::BAD_REQUEST, "UNSUPPORTED", error.to_string()))?;
        copy(&REQUEST_HEADERS, &parts.headers, head.headers_mut());
        let payload = Payload::new(body, route.target).await?;
        let (upstream, was_repeated) = match self.send(&head, &payload).await {
            Ok(outcome) => outcome,
            Err(error) => {
                payload.discard();
                return Ok(self.failure(error));
            }
        };
        if let (&Method::PUT, Target::Manifest(tag), Payload::Whole(manifest)) = (&parts.method, route.target, &payload)
            && is_tag(tag)
        {
            let may_have_moved = was_repeated || upstream.headers().contains_key(PREVIOUS_DIGEST_HEADER);
            // The receiver is gone only while the command ends.
            let _ = self.pushes.send(pushed(route, tag, manifest, may_have_moved)).await;
        }
        let (upstream, body) = upstream.into_parts();
        let mut response = if route.target == Target::Tags && parts.method == Method::GET {
            tag_list(body, route.repository).await?
        } else {
            let mut response = Response::new(body);
            copy(&BODY_HEADERS, &upstream.headers, response.headers_mut());
            response
        };
        *response.status_mut() = upstream.status;
        self.copy_response_headers(&upstream.headers, response.headers_mut());
        Ok(response)
    }

    /// Also returns whether the request was repeated.
    async fn send(&self, head: &Request<()>, payload: &Payload) -> Result<(Response<Body>, bool), RemoteError> {
        let mut retry = self.remote.retry();
        retry.awaits_copies = head.method() == Method::PUT && matches!(payload, Payload::Whole(it) if !it.is_empty());
        loop {
            let limit = if matches!(payload, Payload::Stream(_)) { STREAM_STALL_LIMIT } else { retry.stall_limit };
            match self.remote.attempt(head.clone().map(|()| payload.body()), limit).await {
                Ok(response) => return Ok((response, retry.has_repeated)),
                Err(error) if payload.reclaim() => retry.after(error).await?,
                Err(error) => return Err(error),
            }
        }
    }

    async fn catalog(&self, query: &str) -> Result<Response<Body>, Rejection> {
        let listing = match self.remote.list(Some(self.namespace.as_str())).await {
            Ok(listing) => listing,
            Err(error) => return Ok(self.failure(error)),
        };
        let images = listing.namespaces.into_iter().flat_map(|namespace| namespace.images);
        let mut repositories = BTreeSet::new();
        repositories.extend(images.map(|image| image.repository));
        let (page, next) = catalog_page(repositories, query)?;
        let mut response = json_response(&json!({ "repositories": page }));
        response.headers_mut().extend(next.and_then(|link| link.parse().ok()).map(|link| (header::LINK, link)));
        Ok(response)
    }

    fn failure(&self, error: RemoteError) -> Response<Body> {
        let RemoteError::Refused(refusal) = error else {
            return Rejection::new(StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE", explain(&error)).into_response();
        };
        // Some clients stop at a refused HEAD, whose response has no message.
        if matches!(refusal.status.as_u16(), 401 | 403 | 507) {
            let previous = self.last_refusal.lock().replace(refusal.error.message.clone());
            if previous.as_ref() != Some(&refusal.error.message) {
                self.remote.notify(&format!("refused: {}", refusal.error.message));
            }
        }
        let status = match refusal.status {
            // A client would look for a password, although the fault is in the kubeconfig.
            StatusCode::UNAUTHORIZED => StatusCode::FORBIDDEN,
            status if status.is_redirection() => StatusCode::BAD_GATEWAY,
            status => status,
        };
        let mut response = Rejection { status, error: refusal.error }.into_response();
        self.copy_response_headers(&refusal.headers, response.headers_mut());
        response
    }

    fn copy_response_headers(&self, from: &HeaderMap, to: &mut HeaderMap) {
        copy(&RESPONSE_HEADERS, from, to);
        for name in [header::LOCATION, header::LINK] {
            let mapped =
                text(from, name.as_str()).and_then(|value| paths::from_cluster(self.namespace.as_str(), value));
            if let Some(value) = mapped.and_then(|value| value.parse().ok()) {
                to.insert(name, value);
            }
        }
    }
}

fn copy(names: &[&'static str], from: &HeaderMap, to: &mut HeaderMap) {
    for name in names {
        for value in from.get_all(*name) {
            to.append(*name, value.clone());
        }
    }
}

fn json_response(value: &impl Serialize) -> Response<Body> {
    server::respond(StatusCode::OK, JSON, Body::full(serde_json::to_vec(value).unwrap_or_default()))
}

async fn tag_list(body: Body, repository: &str) -> Result<Response<Body>, Rejection> {
    let failed = |error: &dyn std::error::Error| {
        Rejection::new(
            StatusCode::BAD_GATEWAY,
            "UNKNOWN",
            format!("read the cluster's list of tags: {}", explain(error)),
        )
    };
    let bytes = body.collect(TAG_LIST_MAX).await.map_err(|error| failed(&error))?;
    let list: TagList = serde_json::from_slice(&bytes).map_err(|error| failed(&error))?;
    Ok(json_response(&TagList { name: repository.to_owned(), ..list }))
}

fn pushed(route: Route<'_>, tag: &str, manifest: &[u8], may_have_moved: bool) -> Pushed {
    let document: Document = coracle_image_format::json::parse(manifest).unwrap_or_default();
    let parts = document.manifests.into_iter().flatten().chain(document.config).map(|part| part.digest);
    let name = Name {
        namespace: route.namespace.to_owned(),
        repository: route.repository.to_owned(),
        tag: Some(tag.to_owned()),
        digest: None,
    };
    Pushed { name, digests: parts.chain([digest_of(manifest)]).collect(), may_have_moved }
}

/// The repositories that the parameters `n` and `last` select, and the link to the next page.
fn catalog_page(all: BTreeSet<String>, query: &str) -> Result<(Vec<String>, Option<String>), Rejection> {
    let parameter =
        |wanted| url::form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == wanted).map(|it| it.1);
    let invalid =
        |_| Rejection::new(StatusCode::BAD_REQUEST, "PAGINATION_NUMBER_INVALID", "n: expected a whole number");
    let count: usize = parameter("n").map_or(Ok(usize::MAX), |text| text.parse()).map_err(invalid)?;
    let last = parameter("last").unwrap_or_default();
    let mut rest = all.into_iter().filter(|name| **name > *last);
    let page: Vec<String> = rest.by_ref().take(count).collect();
    let next = match (page.last(), rest.next()) {
        (Some(last), Some(_)) => Some(format!(r#"</v2/_catalog?n={count}&last={}>; rel="next""#, query_escape(last))),
        _ => None,
    };
    Ok((page, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_catalog_is_paged() {
        let page = |query| catalog_page(["a/b", "c", "d"].map(String::from).into(), query);
        assert_eq!(page("").unwrap(), (vec!["a/b".into(), "c".into(), "d".into()], None));
        assert_eq!(page("n=1").unwrap().1.unwrap(), r#"</v2/_catalog?n=1&last=a%2Fb>; rel="next""#);
        assert_eq!(page("n=2&last=a%2Fb").unwrap(), (vec!["c".into(), "d".into()], None));
        assert!(page("n=-1").is_err());
    }
}
