//! Follows one collection of the API for ever.
//!
//! [`Watcher`] lists a collection and watches it from there: it relists when the server says `410 Gone`, resumes when a
//! connection ends, and backs off when the server cannot be reached. Objects stay bytes; only the few metadata fields that a
//! cache needs are read. There is not one watcher per type: a type is a path.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{Request, header};
use http_body_util::BodyExt;
use serde::Deserialize;
use serde::de::Error as _;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::backoff::Backoff;
use super::error::{ApiError, Failure};
use super::list::{Identity, PAGE_OBJECTS, Scan};
use super::splitter::OBJECT_MAX;
use super::versions::{Changes, Versions};
use super::{ByteCost, Client, JSON, WaitForServer, query_escape};
use crate::body::{Body, BoxError};
use crate::reading::without_managed_fields;
use crate::scan;

/// A longer object loses its `managedFields` before it enters a queue or a cache.
const UNTRIMMED_MAX: usize = 16 << 10;
/// The fewest objects that a request asks for after responses were cut short.
const PAGE_OBJECTS_MIN: u32 = 8;
/// Seconds after which the server ends a watch, at least and (exclusively) at most: upstream's.
const WATCH_SECONDS: std::ops::Range<u32> = 300..600;
/// The same on a metered link, where a watch has no bookmarks and so is followed by a list of the changes.
const METERED_WATCH_SECONDS: std::ops::Range<u32> = 10_800..21_600;
/// A watch that ends earlier than this without any event counts as failed.
const MIN_WATCH_DURATION: Duration = Duration::from_secs(1);
/// Room for events that is kept after a burst.
const READY_KEPT: usize = 16;
/// Delays between attempts.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(10));
/// Upstream's media type of lists without specs and statuses.
pub(super) const LIST_METADATA: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";
pub(super) const OBJECT_METADATA: &str =
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";

/// An object as the server sent it, with what a cache needs to file it.
#[derive(Debug, Clone)]
pub struct RawObject {
    /// `metadata.namespace`, empty for cluster scope.
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
    /// `metadata.uid`.
    pub uid: String,
    /// The object as JSON, which may be undecodable. Its `managedFields` may have been replaced by `null`.
    pub json: Bytes,
}

/// What happened to the collection. A list shows as `Restarted`, its objects as `Applied`, then `Synced`: a cache drops
/// what it does not see between `Restarted` and `Synced`.
#[derive(Debug, Clone)]
pub enum Event {
    /// A new list begins; the cache may hold objects that are gone.
    Restarted,
    /// An object exists or has changed.
    Applied(RawObject),
    /// An object is gone; carries its last state.
    Deleted(RawObject),
    /// The list is complete.
    Synced,
}

/// An extension of the response to a watch, through which a client in the server's process requests a bookmark.
#[derive(Debug, Clone, Default)]
pub struct BookmarkRequests(Arc<Notify>);

impl BookmarkRequests {
    /// Requests a bookmark after the events that are stored now.
    pub fn send(&self) {
        self.0.notify_one();
    }

    /// Waits for a request. Cancel safe.
    pub async fn receive(&self) {
        self.0.notified().await;
    }
}

/// What to watch.
#[derive(Debug, Clone, Default)]
pub struct Target {
    /// Path of the collection, e.g. `/api/v1/services` or `/api/v1/namespaces/a/secrets`; may have a query.
    pub path: String,
    /// `labelSelector`, empty for all.
    pub labels: String,
    /// `fieldSelector`, empty for all, e.g. `spec.nodeName=a`.
    pub fields: String,
    /// Objects are wanted without anything but their metadata.
    pub metadata_only: bool,
}

impl Target {
    /// All objects of a collection.
    pub fn all(path: impl Into<String>) -> Self {
        Self { path: path.into(), ..Self::default() }
    }

    /// Narrows by `fieldSelector`.
    #[must_use]
    pub fn with_fields(mut self, fields: impl Into<String>) -> Self {
        self.fields = fields.into();
        self
    }

    /// Narrows by `labelSelector`.
    #[must_use]
    pub fn with_labels(mut self, labels: impl Into<String>) -> Self {
        self.labels = labels.into();
        self
    }

    /// The name of the resource as kubectl takes it.
    pub(super) fn resource(&self) -> String {
        let path = self.path.split('?').next().unwrap_or_default();
        let plural = path.rsplit('/').next().unwrap_or_default();
        match path.strip_prefix("/apis/").and_then(|rest| rest.split_once('/')) {
            Some((group, _)) => format!("{plural}.{group}"),
            None => plural.to_owned(),
        }
    }

    pub(super) fn uri(&self, more: &[(&str, &str)]) -> String {
        let mut uri = format!("{}{}", self.path, if self.path.contains('?') { '&' } else { '?' });
        let selectors = [("labelSelector", self.labels.as_str()), ("fieldSelector", self.fields.as_str())];
        for (key, value) in selectors.iter().chain(more).filter(|(_, value)| !value.is_empty()) {
            uri.push_str(&format!("{key}={}&", query_escape(value)));
        }
        uri.pop();
        uri
    }
}

/// Follows one collection; see the module.
pub struct Watcher {
    client: Client,
    target: Target,
    state: State,
    /// See [`Watcher::without_lists`].
    has_lists: bool,
    /// Objects in one response of a list.
    limit: u32,
    backoff: Backoff,
    /// No request before this time, after a failure.
    retry_at: Option<Instant>,
    /// Events decoded and not yet handed out.
    ready: VecDeque<Event>,
    /// Of the current connection, if its server is in this process.
    bookmarks: Option<BookmarkRequests>,
    /// See [`Watcher::report_at`].
    awaited: Option<u64>,
    /// The last input was an event, so more of the same revision may follow.
    is_mid_revision: bool,
    /// It stays empty if bytes are free.
    versions: Versions,
}

enum State {
    /// Nothing is known: list.
    List,
    /// In the middle of a list. [`Event::Restarted`] waits until the server has responded.
    Listing { scan: Box<Scan>, is_announced: bool, changes: Changes },
    /// Everything up to the revision was seen; no connection.
    Idle { revision: String },
    /// Connected.
    Watching { revision: String, body: Body, buffer: BytesMut, since: Instant, has_events: bool },
}

#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("the watch was interrupted")]
    Body(#[source] BoxError),
    #[error("an event is not valid JSON")]
    Json(#[from] serde_json::Error),
    #[error("the server closed the watch immediately")]
    Short,
    #[error("a line of more than {OBJECT_MAX} bytes")]
    LongLine,
}

impl WatchError {
    /// The revision is too old to go on from, or leads to the same failure again.
    fn needs_list(&self) -> bool {
        match self {
            Self::Api(error) => error.is_gone(),
            Self::Json(_) | Self::LongLine => true,
            Self::Body(_) | Self::Short => false,
        }
    }

    fn retry_after(&self) -> Duration {
        match self {
            Self::Api(error) => Duration::from_secs(error.retry_after().unwrap_or(0)).min(RETRY.1),
            _ => Duration::ZERO,
        }
    }
}

#[derive(Deserialize)]
struct RawEvent<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
}

impl Watcher {
    /// A watcher that has not sent anything yet.
    #[must_use]
    pub fn new(client: Client, target: Target) -> Self {
        let backoff = Backoff::new(RETRY.0, RETRY.1);
        Self {
            client,
            target,
            state: State::List,
            has_lists: true,
            limit: PAGE_OBJECTS,
            backoff,
            retry_at: None,
            ready: VecDeque::new(),
            bookmarks: None,
            awaited: None,
            is_mid_revision: false,
            versions: Versions::default(),
        }
    }

    /// Follows only changes, for a reader that fetches few objects of a large collection. [`Event::Synced`] then means that all
    /// later changes will be reported, and that earlier ones may have been missed.
    #[must_use]
    pub fn without_lists(self) -> Self {
        Self { has_lists: false, ..self }
    }

    /// Yields an [`Event::Synced`] without a list as soon as all changes up to `revision` have been handed out.
    pub(super) fn report_at(&mut self, revision: u64) {
        self.awaited = Some(revision);
        self.request_bookmark();
    }

    fn request_bookmark(&self) {
        if let (Some(bookmarks), Some(_)) = (&self.bookmarks, self.awaited) {
            bookmarks.send();
        }
    }

    /// The revision up to which the collection is known; 0 during a list. Right after [`Event::Synced`] that of the list.
    #[must_use]
    pub fn revision(&self) -> u64 {
        match &self.state {
            State::Idle { revision } | State::Watching { revision, .. } => revision.parse().unwrap_or(0),
            State::List | State::Listing { .. } => 0,
        }
    }

    /// The next event; never ends, waits through failures. Safe to drop and call again (`select!`).
    pub async fn next(&mut self) -> Event {
        // A long list is ready all the time when the server is in this process.
        tokio::task::coop::consume_budget().await;
        loop {
            if let Some(event) = self.ready.pop_front() {
                if self.client.cost != ByteCost::Free {
                    self.versions.record(&event);
                }
                return event;
            }
            self.ready.shrink_to(READY_KEPT);
            if self.awaited.is_some_and(|awaited| self.revision() >= awaited + u64::from(self.is_mid_revision)) {
                self.awaited = None;
                return Event::Synced;
            }
            if let Some(at) = self.retry_at {
                tokio::time::sleep_until(at).await;
                self.retry_at = None;
            }
            if let Err(error) = self.step().await {
                let delay = self.backoff.delay().max(error.retry_after());
                self.retry_at = Some(Instant::now() + delay);
                self.state = match std::mem::replace(&mut self.state, State::List) {
                    State::Watching { revision, .. } | State::Idle { revision }
                        if self.has_lists && !error.needs_list() =>
                    {
                        State::Idle { revision }
                    }
                    // A server ends a response after a minute, which a slow link or consumer would exceed each time.
                    State::Listing { scan, .. } if scan.is_mid_response() => {
                        self.limit = (self.limit / 4).max(PAGE_OBJECTS_MIN);
                        State::List
                    }
                    _ => State::List,
                };
                let error = &error as &dyn std::error::Error;
                tracing::debug!(path = %self.target.path, ?delay, error, "watch interrupted");
            }
        }
    }

    fn list_everything(&mut self) {
        self.versions.distrust();
        self.state = State::List;
    }

    /// One request or one chunk. Cancel safe: state changes only after the await.
    async fn step(&mut self) -> Result<(), WatchError> {
        match &mut self.state {
            State::List if !self.has_lists => {
                self.state = State::Idle { revision: String::new() };
                Ok(())
            }
            State::List => {
                let mut scan = Box::new(self.client.scan(self.target.clone()));
                scan.limit = self.limit;
                scan.waits_for_server = true;
                scan.changed_since = self.versions.latest();
                scan.is_compressed |= !self.versions.is_empty();
                self.state = State::Listing { scan, is_announced: false, changes: Changes::default() };
                Ok(())
            }
            State::Listing { scan, is_announced, changes } => {
                let json = scan.next_object().await?;
                let listed = json.map(|json| object(json).0);
                let is_whole = scan.changed_since.is_none();
                if is_whole && !std::mem::replace(is_announced, true) {
                    self.ready.push_back(Event::Restarted);
                }
                if let Some(listed) = listed {
                    if is_whole {
                        self.ready.push_back(Event::Applied(listed));
                    } else if !changes.add(listed) {
                        self.list_everything();
                    }
                    return Ok(());
                }
                if is_whole {
                    self.ready.push_back(Event::Synced);
                } else if self.versions.agree(changes, scan.omitted) {
                    self.ready.extend(std::mem::take(changes).into_events());
                } else {
                    self.list_everything();
                    return Ok(());
                }
                self.limit = PAGE_OBJECTS;
                self.state = State::Idle { revision: scan.revision().to_owned() };
                Ok(())
            }
            State::Idle { revision } => {
                let revision = revision.clone();
                let is_metered = self.client.cost == ByteCost::Metered;
                let seconds =
                    rand::random_range(if is_metered { METERED_WATCH_SECONDS } else { WATCH_SECONDS }).to_string();
                let begins_now = !self.has_lists && revision.is_empty();
                let uri = self.target.uri(&[
                    ("sendInitialEvents", if begins_now { "false" } else { "" }),
                    ("resourceVersionMatch", if begins_now { "NotOlderThan" } else { "" }),
                    ("watch", "true"),
                    ("allowWatchBookmarks", if is_metered { "" } else { "true" }),
                    ("resourceVersion", &revision),
                    ("timeoutSeconds", &seconds),
                ]);
                let accept = if self.target.metadata_only { OBJECT_METADATA } else { JSON };
                let (mut head, body) = get(&self.client, &uri, accept).await?.into_parts();
                self.bookmarks = head.extensions.remove();
                self.request_bookmark();
                self.ready.extend(begins_now.then_some(Event::Synced));
                let (buffer, since) = (BytesMut::new(), Instant::now());
                self.state = State::Watching { revision, body, buffer, since, has_events: false };
                Ok(())
            }
            State::Watching { revision, body, buffer, since, has_events } => {
                let frame = body.frame().await;
                // Without bookmarks, only its age shows that an idle watch has worked.
                if !*has_events && since.elapsed() > RETRY.1 {
                    self.backoff.reset();
                }
                let Some(frame) = frame else {
                    let is_short = !*has_events && since.elapsed() < MIN_WATCH_DURATION;
                    let revision = std::mem::take(revision);
                    self.state = State::Idle { revision };
                    return if is_short { Err(WatchError::Short) } else { Ok(()) };
                };
                if let Ok(data) = frame.map_err(WatchError::Body)?.into_data() {
                    let scanned = buffer.len();
                    buffer.extend_from_slice(&data);
                    if take_lines(buffer, scanned, revision, &mut self.ready)? {
                        *has_events = true;
                        self.is_mid_revision = !self.ready.is_empty();
                        self.backoff.reset();
                    }
                }
                Ok(())
            }
        }
    }
}

/// Not a method: an open body in the watcher's state is not `Sync`, and the task must be `Send`.
async fn get(client: &Client, uri: &str, accept: &'static str) -> Result<http::Response<Body>, ApiError> {
    let request = Request::get(uri).header(header::ACCEPT, accept).extension(WaitForServer);
    client.open(request.body(Body::empty()).map_err(ApiError::transport)?).await
}

/// Decodes every whole line of `buffer`, whose first `scanned` bytes are known to hold no line end. Whether there was one.
fn take_lines(
    buffer: &mut BytesMut,
    scanned: usize,
    revision: &mut String,
    ready: &mut VecDeque<Event>,
) -> Result<bool, WatchError> {
    let (mut from, mut found) = (scanned, false);
    while let Some(end) = memchr::memchr(b'\n', &buffer[from..]) {
        let line = buffer.split_to(from + end + 1);
        from = 0;
        if line.iter().all(u8::is_ascii_whitespace) {
            continue;
        }
        let (kind, (object, seen)) = read_event(&line)?;
        if !seen.is_empty() {
            *revision = seen;
        }
        found = true;
        match kind {
            "ADDED" | "MODIFIED" => ready.push_back(Event::Applied(object)),
            "DELETED" => ready.push_back(Event::Deleted(object)),
            _ => {} // BOOKMARK
        }
    }
    if buffer.is_empty() {
        // It is as large as the largest burst so far.
        *buffer = BytesMut::new();
    }
    if buffer.len() > OBJECT_MAX { Err(WatchError::LongLine) } else { Ok(found) }
}

/// The type of the event on a line, and its [`object`].
fn read_event(line: &[u8]) -> Result<(&str, (RawObject, String)), WatchError> {
    // In the layout that API servers write, the event needs no decoding.
    if let Ok(text) = std::str::from_utf8(line)
        && let Some((kind, rest)) = text.strip_prefix(r#"{"type":""#).and_then(|rest| rest.split_once('"'))
        && matches!(kind, "ADDED" | "MODIFIED" | "DELETED")
        && let Some(json) = rest.strip_prefix(r#","object":"#).and_then(|rest| rest.strip_suffix("}\n"))
        && scan::skip_value(json.as_bytes(), 0) == Some(json.len())
    {
        return Ok((kind, object(Bytes::copy_from_slice(json.as_bytes()))));
    }
    let event: RawEvent<'_> = serde_json::from_slice(line)?;
    let json = member(line, "object")?;
    if event.kind == "ERROR" {
        let code = serde_json::from_str::<Failure>(json).map_or(0, |failure| failure.code);
        return Err(ApiError::Status(Box::new(Failure::parse(code, json.as_bytes()))).into());
    }
    Ok((event.kind, object(Bytes::copy_from_slice(json.as_bytes()))))
}

/// A member of a valid document, as raw JSON.
fn member<'a>(json: &'a [u8], name: &'static str) -> Result<&'a str, serde_json::Error> {
    let found = scan::find(json, &[name]).ok_or_else(|| serde_json::Error::missing_field(name))?;
    std::str::from_utf8(found).map_err(serde_json::Error::custom)
}

/// The object and its resourceVersion.
fn object(mut json: Bytes) -> (RawObject, String) {
    if json.len() > UNTRIMMED_MAX
        && let Cow::Owned(trimmed) = without_managed_fields(&json)
    {
        json = trimmed.into();
    }
    let Identity { namespace, name, uid, resource_version } = Identity::of(&json);
    let revision = resource_version.into_owned();
    (RawObject { namespace: namespace.into_owned(), name: name.into_owned(), uid: uid.into_owned(), json }, revision)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::testing::scripted;

    fn show(event: &Event) -> String {
        match event {
            Event::Restarted => "restarted".into(),
            Event::Synced => "synced".into(),
            Event::Applied(object) => format!("+{}/{}", object.namespace, object.name),
            Event::Deleted(object) => format!("-{}/{}", object.namespace, object.name),
        }
    }

    async fn take(watcher: &mut Watcher, count: usize) -> Vec<String> {
        let mut out = Vec::new();
        for _ in 0..count {
            out.push(show(&watcher.next().await));
        }
        out
    }

    const A: &str = r#"{"metadata":{"namespace":"n","name":"a","uid":"1","resourceVersion":"5"},"spec":{"x":1}}"#;

    #[tokio::test(start_paused = true)]
    async fn lists_pages_then_watches_from_the_lists_revision_and_relists_when_gone() {
        let first = format!(r#"{{"metadata":{{"resourceVersion":"7","continue":"t/1"}},"items":[{A}]}}"#);
        let second = r#"{"metadata":{"resourceVersion":"7"},"items":[{"metadata":{"name":"b"}}]}"#;
        let events = format!(
            "{}\n{}\n{}\n",
            r#"{"type":"MODIFIED","object":{"metadata":{"name":"b","resourceVersion":"8"}}}"#,
            r#"{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"20"}}}"#,
            r#"{"type":"DELETED","object":{"metadata":{"name":"b","resourceVersion":"21"}}}"#,
        );
        let gone = "{\"type\":\"ERROR\",\"object\":{\"kind\":\"Status\",\"code\":410,\"reason\":\"Expired\"}}\n";
        let last = r#"{"metadata":{"resourceVersion":"30"},"items":null}"#;
        let answers = [(200, first.as_str()), (200, second), (200, &events), (500, ""), (200, gone), (200, last)];
        let (client, requests) = scripted(answers.map(|(code, body)| (code, body.to_owned())).to_vec());
        let mut watcher = Watcher::new(client, Target::all("/api/v1/pods").with_fields("spec.nodeName=a"));
        let seen = take(&mut watcher, 8).await;
        assert_eq!(seen, ["restarted", "+n/a", "+/b", "synced", "+/b", "-/b", "restarted", "synced"]);
        assert_eq!(watcher.revision(), 30);
        let expected = ["limit=500", "continue=t%2F1", "sion=7&", "sion=21&", "sion=21&", "limit=500"];
        let requests = requests.lock();
        assert_eq!(requests.len(), expected.len());
        for (request, part) in requests.iter().zip(expected) {
            assert!(request.contains("fieldSelector=spec.nodeName%3Da") && request.contains(part), "{request} {part}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_lists_each_gap_in_the_changes_is_announced() {
        let event = (200, format!("{{\"type\":\"MODIFIED\",\"object\":{A}}}\n"));
        let (client, requests) = scripted(vec![event.clone(), event.clone(), (500, String::new()), event]);
        let mut watcher = Watcher::new(client, Target::all("/p")).without_lists();
        assert_eq!(take(&mut watcher, 5).await, ["synced", "+n/a", "+n/a", "synced", "+n/a"]);
        let begins_now = Vec::from_iter(requests.lock().iter().map(|uri| uri.contains("sendInitialEvents=false")));
        assert_eq!(begins_now, [true, false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_ends_every_watch_at_once_is_not_flooded() {
        let list = r#"{"metadata":{"resourceVersion":"7"},"items":[]}"#;
        let mut answers = vec![(200, list.to_owned())];
        answers.extend((0..1000).map(|_| (200, String::new())));
        let (client, requests) = scripted(answers);
        let mut watcher = Watcher::new(client, Target::all("/api/v1/pods"));
        take(&mut watcher, 2).await;
        tokio::select! {
            event = watcher.next() => panic!("{event:?}"),
            () = tokio::time::sleep(Duration::from_secs(10)) => {}
        }
        let count = requests.lock().len();
        assert!((5..20).contains(&count), "{count} requests in 10 s");
    }

    #[tokio::test(start_paused = true)]
    async fn an_undecodable_object_causes_no_new_list() {
        let bad = r#"{"metadata":{"name":"bad","namespace":null,"uid":{}}}"#;
        let list = format!(r#"{{"items":[{bad},{A}]}}"#);
        let events = [bad, A].map(|object| format!("{{\"type\":\"DELETED\",\"object\":{object}}}\n")).concat();
        let (client, _) = scripted(vec![(200, list), (200, events)]);
        let mut watcher = Watcher::new(client, Target::all("/api/v1/pods"));
        assert_eq!(take(&mut watcher, 6).await, ["restarted", "+/bad", "+n/a", "synced", "-/bad", "-n/a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_that_is_cut_short_is_repeated_in_smaller_pages() {
        let (client, requests) =
            scripted(vec![(200, format!(r#"{{"items":[{A}"#)), (200, r#"{"items":[]}"#.to_owned())]);
        let mut watcher = Watcher::new(client, Target::all("/p"));
        assert_eq!(take(&mut watcher, 2).await, ["restarted", "synced"]);
        assert_eq!(*requests.lock(), ["GET /p?limit=500", "GET /p?limit=125"]);
    }

    #[test]
    fn large_managed_fields_reach_no_consumer() {
        let json = format!(r#"{{"metadata":{{"managedFields":["{}"],"name":"a"}}}}"#, "x".repeat(UNTRIMMED_MAX));
        assert_eq!(object(json.into()).0.json, r#"{"metadata":{"managedFields":null,"name":"a"}}"#);
    }

    #[test]
    fn lines_split_anywhere_are_put_together() {
        let text = format!("{{\"type\":\"ADDED\",\"object\":{A}}}\n{{\"type\":\"DELETED\",\"object\":{A}}}\n");
        for size in [1, 7, 64, text.len()] {
            let (mut buffer, mut revision, mut ready) = (BytesMut::new(), String::new(), VecDeque::new());
            for chunk in text.as_bytes().chunks(size) {
                let scanned = buffer.len();
                buffer.extend_from_slice(chunk);
                take_lines(&mut buffer, scanned, &mut revision, &mut ready).unwrap();
            }
            let seen: Vec<String> = ready.iter().map(show).collect();
            assert_eq!((seen, revision.as_str()), (vec!["+n/a".to_owned(), "-n/a".to_owned()], "5"));
        }
    }

    #[test]
    fn selectors_are_escaped() {
        let target = Target::all("/p").with_labels("a in (b,c)");
        assert_eq!(target.uri(&[("limit", "1")]), "/p?labelSelector=a%20in%20%28b%2Cc%29&limit=1");
        assert_eq!(Target::all("/p").uri(&[]), "/p");
    }

    #[test]
    fn an_event_reads_the_same_in_any_layout() {
        let json = r#"{"metadata":{"name":"a","resourceVersion":"7"}}"#;
        for layout in [
            r#"{"type":"ADDED","object":@}"#,
            r#"{"type":"ADDED","object":@,"x":{}}"#,
            r#"{"object":@,"type":"ADDED"}"#,
        ] {
            let line = layout.replace('@', json) + "\n";
            let (kind, (object, revision)) = read_event(line.as_bytes()).unwrap();
            assert_eq!((kind, &*object.json, &*revision), ("ADDED", json.as_bytes(), "7"), "{layout}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_cannot_omit_objects_is_listed_once() {
        let list = (200, format!(r#"{{"items":[{A}]}}"#));
        let (client, requests) = scripted(vec![list.clone(), (410, String::new()), list]);
        let mut watcher = Watcher::new(client.with_cost(ByteCost::Metered), Target::all("/p"));
        assert_eq!(take(&mut watcher, 6).await, ["restarted", "+n/a", "synced"].repeat(2));
        let requests = requests.lock();
        assert!(!requests[1].contains("Bookmarks"), "{requests:?}");
        assert_eq!(requests[2], "GET /p?limit=500&coracle-changed-since=5");
    }
}
