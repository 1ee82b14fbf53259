//! Reads a collection of the API once, in bounded memory; see [`crate::reading`].
//!
//! The API limits a page by count only, so responses are split into objects as they arrive. That works with any server.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::pin::pin;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, header};
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;

use super::splitter::{ListMeta, Splitter};
use super::versions::{CHANGED_SINCE, Digest};
use super::watch::{LIST_METADATA, Target};
use super::{ApiError, ApiResult, ByteCost, Client, JSON, PREFER_GZIP, WaitForServer};
use crate::body::Body;
use crate::reading::{Gaps, Item, Partial, Step, Unreadable};
use crate::{budget, scan};

/// Objects that one request asks for.
pub(super) const PAGE_OBJECTS: u32 = 500;
/// Bytes that are received before objects are handed out. A shorter response never waits for its reader.
const PAGE_BYTES: usize = 128 << 10;

/// One pass over a collection at one revision.
///
/// Visitors are synchronous, because a server ends a response after a minute. To send a request for each object, project the names
/// first.
#[must_use]
pub struct Scan {
    client: Client,
    target: Target,
    pub(super) limit: u32,
    pub(super) waits_for_server: bool,
    pub(super) is_compressed: bool,
    /// Objects up to this revision are omitted. It is cleared if the first response shows that the server cannot do that.
    pub(super) changed_since: Option<u64>,
    pub(super) omitted: Digest,
    may_change_revision: bool,
    state: State,
    received: VecDeque<Bytes>,
    /// Bytes of all responses so far.
    streamed: usize,
    revision: String,
}

enum State {
    Request { token: String },
    Response { body: Body, splitter: Splitter },
    Done,
}

impl Client {
    /// One page of metadata, for a reader that keeps the token itself. Each object is decoded as it arrives.
    pub async fn metadata_page<T: DeserializeOwned>(&self, path: &str) -> ApiResult<(Vec<T>, ListMeta)> {
        let request = Request::get(path).header(header::ACCEPT, LIST_METADATA).body(Body::empty());
        let mut body = self.open(request.map_err(ApiError::transport)?).await?.into_body();
        let mut splitter = Splitter::default();
        let mut received = VecDeque::new();
        let mut objects = Vec::new();
        let mut streamed = 0;
        while let Some(frame) = budget::unmetered(pin!(body.frame())).await {
            let chunk = frame.map_err(ApiError::Transport)?.into_data().unwrap_or_default();
            streamed += chunk.len();
            budget::allow_streamed(streamed);
            splitter.feed(&chunk, &mut received)?;
            for json in received.drain(..) {
                objects.push(crate::json::from_slice(&json)?);
            }
        }
        Ok((objects, splitter.finish()?))
    }

    /// Prepares a pass over a collection. Nothing is sent yet.
    pub fn scan(&self, target: Target) -> Scan {
        Scan {
            client: self.clone(),
            target,
            limit: PAGE_OBJECTS,
            waits_for_server: false,
            is_compressed: self.cost == ByteCost::Metered,
            changed_since: None,
            omitted: Digest::default(),
            may_change_revision: false,
            state: State::Request { token: String::new() },
            received: VecDeque::new(),
            streamed: 0,
            revision: String::new(),
        }
    }
}

impl Scan {
    /// Requests nothing but the metadata of the objects.
    pub fn metadata_only(mut self) -> Self {
        self.target.metadata_only = true;
        self
    }

    /// Continues at the newest revision when a continue token has expired, instead of failing. An object that exists throughout
    /// is still seen once.
    pub fn across_revisions(mut self) -> Self {
        self.may_change_revision = true;
        self
    }

    /// Shows each object as a `T`, which should have only the fields that are read.
    ///
    /// # Errors
    /// A request failed, possibly after some objects were shown; so for all methods below.
    pub async fn each<T: DeserializeOwned>(self, mut visit: impl FnMut(T) + Send) -> ApiResult<Partial> {
        self.visit(&mut |item| item.decode().map(&mut visit).map(ControlFlow::Continue)).await
    }

    /// Collects what `keep` makes of each object. It must not keep parts whose size a tenant chooses.
    pub async fn project<T: DeserializeOwned, U: Send>(
        self,
        mut keep: impl FnMut(T) -> Option<U> + Send,
    ) -> ApiResult<Partial<Vec<U>>> {
        let mut kept = Vec::new();
        let read = self.each(|object| kept.extend(keep(object))).await?;
        Ok(read.with(kept))
    }

    /// Shows each object undecoded. An error of `visit` marks that object as unreadable.
    pub async fn raw(self, mut visit: impl FnMut(Item<'_>) -> serde_json::Result<()> + Send) -> ApiResult<Partial> {
        self.visit(&mut |item| visit(item).map(ControlFlow::Continue)).await
    }

    /// As [`Scan::raw`], until `visit` breaks. Boxed, so that it is compiled once.
    pub fn visit(mut self, visit: &mut (dyn FnMut(Item<'_>) -> Step + Send)) -> BoxFuture<'_, ApiResult<Partial>> {
        Box::pin(async move {
            let mut gaps = Gaps::default();
            while let Some(json) = self.next_object().await? {
                let Identity { namespace, name, resource_version, .. } = Identity::of(&json);
                let revision = resource_version.parse().unwrap_or(0);
                match visit(Item { namespace: &namespace, name: &name, revision, json: &json }) {
                    Ok(ControlFlow::Continue(())) => {}
                    Ok(ControlFlow::Break(())) => break,
                    Err(error) => {
                        gaps.record(Unreadable::new(&self.target.resource(), &namespace, &name, revision, &error))
                    }
                }
            }
            Ok(Partial::new((), gaps))
        })
    }

    /// The JSON of the next object. Cancel safe. After an error the scan must be dropped.
    pub async fn next_object(&mut self) -> ApiResult<Option<Bytes>> {
        while self.received.is_empty() && !matches!(self.state, State::Done) {
            self.step().await?;
        }
        Ok(self.received.pop_front())
    }

    /// The resource version of the list, once all objects have been taken.
    #[must_use]
    pub fn revision(&self) -> &str {
        &self.revision
    }

    /// Whether a response has begun and has not been read to its end.
    pub(super) fn is_mid_response(&self) -> bool {
        matches!(self.state, State::Response { .. })
    }

    /// Sends a request, or receives a page of bytes. The state is consistent at each await.
    fn step(&mut self) -> BoxFuture<'_, ApiResult<()>> {
        Box::pin(async move {
            // A server in this process is always ready.
            tokio::task::coop::consume_budget().await;
            if let State::Request { token } = &self.state {
                let request = self.request(token)?;
                let is_first = token.is_empty();
                self.state = match self.client.open(request).await {
                    Ok(response) => {
                        if is_first && !response.headers().contains_key(CHANGED_SINCE) {
                            self.changed_since = None;
                        }
                        State::Response { body: response.into_body(), splitter: Splitter::default() }
                    }
                    Err(error) => match error.continue_token() {
                        Some(token) if self.may_change_revision && !token.is_empty() => {
                            State::Request { token: token.to_owned() }
                        }
                        _ => return Err(error),
                    },
                };
            }
            self.receive().await
        })
    }

    fn request(&self, token: &str) -> ApiResult<Request<Body>> {
        let since = self.changed_since.map(|revision| revision.to_string()).unwrap_or_default();
        let uri = self.target.uri(&[("limit", &self.limit.to_string()), ("continue", token), (CHANGED_SINCE, &since)]);
        let accept = if self.target.metadata_only { LIST_METADATA } else { JSON };
        let mut request = Request::get(uri).header(header::ACCEPT, accept);
        if self.is_compressed {
            request = request.header(header::ACCEPT_ENCODING, PREFER_GZIP);
        }
        if self.waits_for_server {
            request = request.extension(WaitForServer);
        }
        request.body(Body::empty()).map_err(ApiError::transport)
    }

    async fn receive(&mut self) -> ApiResult<()> {
        let State::Response { body, splitter } = &mut self.state else { return Ok(()) };
        let mut bytes = 0;
        // A server in this process makes the response while it is polled, under a budget of its own.
        while let Some(frame) = budget::unmetered(pin!(body.frame())).await {
            let chunk = frame.map_err(ApiError::Transport)?.into_data().unwrap_or_default();
            self.streamed = self.streamed.saturating_add(chunk.len());
            budget::allow_streamed(self.streamed);
            splitter.feed(&chunk, &mut self.received)?;
            bytes += chunk.len();
            if bytes >= PAGE_BYTES {
                return Ok(());
            }
        }
        let metadata = splitter.finish()?;
        self.revision = metadata.resource_version;
        self.omitted = self.omitted.union(metadata.omitted);
        self.state = match metadata.token {
            Some(token) if !token.is_empty() => State::Request { token },
            _ => State::Done,
        };
        Ok(())
    }
}

/// The metadata that names an object. Reading it cannot fail, so that even an undecodable object has a name.
#[derive(Default)]
pub(super) struct Identity<'a> {
    pub namespace: Cow<'a, str>,
    pub name: Cow<'a, str>,
    pub uid: Cow<'a, str>,
    pub resource_version: Cow<'a, str>,
}

impl<'a> Identity<'a> {
    pub fn of(json: &'a [u8]) -> Self {
        let mut identity = Self::default();
        for (name, value) in scan::Members::of_member(json, "metadata").into_iter().flatten() {
            let field = match name {
                b"namespace" => &mut identity.namespace,
                b"name" => &mut identity.name,
                b"uid" => &mut identity.uid,
                b"resourceVersion" => &mut identity.resource_version,
                _ => continue,
            };
            *field = scan::text(value, &[]).unwrap_or_default();
        }
        identity
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::{FutureExt, StreamExt};
    use serde_json::json;

    use super::*;
    use crate::body::BoxError;
    use crate::client::testing::scripted;

    #[derive(serde::Deserialize)]
    struct Boat {
        masts: u8,
    }

    #[tokio::test]
    async fn a_response_is_received_as_it_is_consumed_and_cancelling_loses_nothing() {
        let sent = Arc::new(AtomicUsize::new(0));
        let counter = sent.clone();
        let client = Client::new(tower::service_fn(move |_: Request<Body>| {
            let counter = counter.clone();
            let boat = |n: u8| json!({"masts": n, "cargo": "x".repeat(PAGE_BYTES)});
            let list = json!({"items": (0..20).map(boat).collect::<Vec<_>>()}).to_string();
            let chunks: Vec<Bytes> = list.as_bytes().chunks(10_000).map(Bytes::copy_from_slice).collect();
            let chunks = futures::stream::iter(chunks).then(move |chunk| {
                counter.fetch_add(chunk.len(), Ordering::Relaxed);
                tokio::task::yield_now().map(|()| Ok(chunk))
            });
            std::future::ready(Ok::<_, BoxError>(http::Response::new(Body::stream(chunks))))
        }));
        let mut scan = client.scan(Target::all("/boats"));
        let mut masts = Vec::new();
        loop {
            match scan.next_object().now_or_never().map(Result::unwrap) {
                Some(Some(json)) => masts.push(serde_json::from_slice::<Boat>(&json).unwrap().masts),
                Some(None) => break,
                None => tokio::task::yield_now().await,
            }
            assert!(sent.load(Ordering::Relaxed) < (masts.len() + 3) * PAGE_BYTES);
        }
        assert_eq!(masts, (0..20).collect::<Vec<u8>>());
    }

    #[tokio::test]
    async fn a_bad_object_is_a_gap_and_an_expired_token_is_followed_only_on_request() {
        let bad = json!({"metadata": {"namespace": "bay", "name": "b", "resourceVersion": "4"}, "masts": "two"});
        let scan = || {
            let (client, _) = scripted(vec![
                (200, json!({"metadata": {"continue": "old"}, "items": [bad, {"masts": 1}]}).to_string()),
                (410, json!({"metadata": {"continue": "new"}}).to_string()),
                (200, json!({"items": [{"masts": 2}]}).to_string()),
            ]);
            client.scan(Target::all("/apis/sea.io/v1/boats"))
        };
        let masts = |boat: Boat| Some(boat.masts);
        assert!(scan().project(masts).await.unwrap_err().is_gone());
        let mut gaps = Gaps::default();
        assert_eq!(scan().across_revisions().project(masts).await.unwrap().noting(&mut gaps), [1, 2]);
        assert_eq!(["bay", "other"].map(|namespace| gaps.affects(namespace)), [true, false]);
        let bad = gaps.first().unwrap();
        assert_eq!((&*bad.resource, &*bad.name, bad.revision), ("boats.sea.io", "b", 4));
    }
}
