//! The verb watch: one JSON line per event. An event's line is made once and shared by all watchers that want the stored
//! version as plain JSON; other versions and views are made per watcher.

use super::collection::{self, Cursor, ReadError};
use super::node_index;
use super::node_summary;
use super::pod_network;
use super::read::{self, fresh};
use crate::definitions::changes::Changes;
use crate::definitions::conversion;
use crate::encoding::codec;
use crate::encoding::compression::Compressible;
use crate::encoding::convert::partial_metadata;
use crate::flowcontrol::Seat;
use crate::kinds::resources::Resource;
use crate::routing::backlog;
use crate::routing::call::Call;
use crate::routing::metering::Meter;
use crate::routing::negotiate::{self, Accepted, Format, View};
use crate::routing::options::ListOptions;
use crate::table;
use bytes::{Bytes, BytesMut};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::watch::BookmarkRequests;
use coracle_apimachinery::status::Status;
use coracle_http::server::respond;
use coracle_storage::heavy;
use coracle_storage::object;
use coracle_store::{Event, EventKind, StoreError, WatchError, WatchRequest, Watcher, idle, key_after, prefix_end};
use coracle_tasks::budget;
use coracle_tasks::memory::{Charge, Component, Shrink};
use coracle_webhook::Dialer;
use futures::future::OptionFuture;
use http::{Response, StatusCode};
use serde_json::{Value, json};
use std::borrow::Cow;
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// Time between bookmarks.
const BOOKMARK_PERIOD: Duration = Duration::from_secs(60);
const _: () = assert!(BOOKMARK_PERIOD.as_secs() < idle::INTERVAL.as_secs() * idle::BOOKMARK_INTERVALS as u64);
/// A bookmark comes this long before the end, so that the next watch starts there.
const LAST_BOOKMARK: Duration = Duration::from_secs(2);
/// Shortest time that a watch without `timeoutSeconds` lasts; up to twice as long, so that not all end at once.
const TIMEOUT_MIN: u64 = 1800;
/// A watch may wait for a revision up to this far ahead. A later one belongs to a history that a restore has replaced.
const MAX_REVISIONS_AHEAD: u64 = 1000;
/// The measured memory of a watch that waits for events.
const WATCH_BYTES: usize = 4608;
/// Lines gathered into one frame, in bytes.
const FRAME: usize = 64 * 1024;
/// From this many watchers of the same events on, each batches events between two frames, so that all of them together get about
/// [`FRAMES_A_SECOND`]: delivering each change of a busy collection to a thousand clients by itself would starve the writers. The
/// first change after a quiet period is never delayed.
const BATCHING_THRESHOLD: usize = 50;
const FRAMES_A_SECOND: f64 = 10_000.0;
const MAX_BATCH_DELAY: Duration = Duration::from_millis(100);

/// How long a watcher batches events after a frame.
fn batch_delay(watchers: usize) -> Duration {
    if watchers < BATCHING_THRESHOLD {
        Duration::ZERO
    } else {
        Duration::from_secs_f64(watchers as f64 / FRAMES_A_SECOND).min(MAX_BATCH_DELAY)
    }
}

/// What all watchers of an event share.
#[derive(Default)]
struct Shared {
    line: OnceLock<Option<Bytes>>,
    /// Every node watches all pods in this view.
    network_line: OnceLock<Option<Bytes>>,
    /// Every node watches all Nodes in this one.
    summary_line: OnceLock<Option<Bytes>>,
}

/// What a watcher sees of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    Added,
    Modified,
    Deleted,
}

impl Seen {
    fn name(self) -> &'static str {
        match self {
            Seen::Added => "ADDED",
            Seen::Modified => "MODIFIED",
            Seen::Deleted => "DELETED",
        }
    }
}

/// Which change this is for somebody who only sees selected objects.
fn seen(now: bool, before: bool) -> Option<Seen> {
    match (now, before) {
        (true, false) => Some(Seen::Added),
        (true, true) => Some(Seen::Modified),
        (false, true) => Some(Seen::Deleted),
        (false, false) => None,
    }
}

/// Everything that turns store events into lines for one client.
struct Client {
    resource: Arc<Resource>,
    version: String,
    options: ListOptions,
    accepted: Accepted,
    include: table::Include,
    /// Whether the column definitions of a Table have been sent.
    columns_sent: bool,
    /// See [`node_summary`].
    wants_summaries: bool,
    dialer: Dialer,
}

impl Client {
    /// Whether stored bytes are copied.
    fn copies(&self) -> bool {
        codec::copies(&self.resource, &self.version, self.accepted)
    }

    /// Whether its lines are those of most clients.
    fn is_plain(&self) -> bool {
        self.accepted.view == View::Object && self.copies()
    }

    /// Whether an event costs it one copy at most, which needs no budget. A custom resource may gain defaults when it is read.
    fn shares_lines(&self) -> bool {
        self.is_plain() && !self.wants_summaries && !self.options.selects() && self.resource.definition().is_none()
    }

    /// The events with objects in the client's version where only a webhook can make it.
    async fn open<'e>(&self, events: &'e [Arc<Event>]) -> Result<Cow<'e, [Arc<Event>]>, Status> {
        if !self.resource.needs_webhook() {
            return Ok(Cow::Borrowed(events));
        }
        let before = |event: &Event| event.prev.as_ref().map(|prev| prev.value.clone()).unwrap_or_default();
        let mut values: Vec<(Bytes, Bytes)> =
            events.iter().map(|event| (event.kv.value.clone(), before(event))).collect();
        let all = values.iter_mut().flat_map(|(now, before)| [now, before]);
        conversion::open(&self.dialer, &self.resource, &self.version, all).await?;
        let opened = events.iter().zip(values).map(|(event, (now, before))| Arc::new(event.with_values(now, before)));
        Ok(Cow::Owned(opened.collect()))
    }

    /// The line of a store event; none when the client does not see it.
    fn line(&mut self, event: &Event) -> Option<Bytes> {
        let now = event.kind == EventKind::Put;
        let before = event.prev.is_some();
        let natural = seen(now, before)?;
        if self.wants_summaries
            && let Some(shared) = event.derived(|_| Shared::default())
        {
            return shared.summary_line.get_or_init(|| summary_line(event, natural)).clone();
        }
        if self.is_plain() && !self.options.selects() {
            return self.shared_line(event, natural);
        }
        let selects = self.options.selects();
        let now = now && (!selects || read::selected(&self.options, &event.kv.value));
        let before = event.prev.as_ref().is_some_and(|p| !selects || read::selected(&self.options, &p.value));
        let seen = seen(now, before)?;
        if seen == natural && self.is_plain() {
            return self.shared_line(event, natural);
        }
        if seen == natural
            && self.accepted.view == View::Network
            && let Some(shared) = event.derived(|_| Shared::default())
        {
            return shared.network_line.get_or_init(|| network_line(event, seen)).clone();
        }
        let value = value_of(event, seen)?;
        self.own_line(seen.name(), value, event.kv.mod_revision)
    }

    fn shared_line(&mut self, event: &Event, seen: Seen) -> Option<Bytes> {
        let shared = event.derived(|_| Shared::default());
        let Some(shared) = shared else {
            return self.own_line(seen.name(), value_of(event, seen)?, event.kv.mod_revision);
        };
        shared
            .line
            .get_or_init(|| plain_line(&self.resource, seen.name(), value_of(event, seen)?, event.kv.mod_revision))
            .clone()
    }

    /// A line for this client alone.
    fn own_line(&mut self, kind: &str, value: &[u8], revision: u64) -> Option<Bytes> {
        if self.is_plain() {
            return plain_line(&self.resource, kind, value, revision);
        }
        // The garbage collector watches the metadata of everything.
        if self.copies()
            && let Some(line) = metadata_line(&self.resource, kind, value, revision, self.accepted.meta_version)
        {
            return Some(line);
        }
        let mut object = object::decode(value, revision).ok()?;
        codec::from_storage(&self.resource, &self.version, &mut object);
        let shown = match self.accepted.view {
            View::Object => object,
            View::Network => pod_network::project(&object),
            View::Metadata => partial_metadata(&self.resource, &object, self.accepted.meta_version),
            View::Table => {
                let meta = json!({ "resourceVersion": revision.to_string() });
                let mut shown =
                    table::render(&self.resource, &[object], meta, self.include, self.accepted.meta_version);
                if std::mem::replace(&mut self.columns_sent, true) {
                    shown["columnDefinitions"] = Value::Null;
                }
                shown
            }
        };
        Some(self.wrap(kind, &shown))
    }

    /// An event around an object, in the client's format.
    fn wrap(&self, kind: &str, object: &Value) -> Bytes {
        if self.accepted.format == Format::Protobuf
            && let Some(body) = codec::to_protobuf(object)
        {
            return coracle_schema::proto::watch_frame(kind, &body).into();
        }
        object_line(kind, object)
    }

    /// The content type of the stream.
    fn media_type(&self) -> &'static str {
        match self.accepted.format {
            Format::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
            _ => negotiate::JSON,
        }
    }

    /// A stream that holds only this error.
    fn refuse(&self, status: &Status) -> Response<Body> {
        respond(StatusCode::OK, self.media_type(), Body::full(self.wrap("ERROR", &status.to_value())))
    }

    /// A bookmark; `initial` marks the end of the initial events.
    fn bookmark(&self, revision: u64, initial: bool) -> Bytes {
        let mut object = match self.accepted.view {
            View::Metadata => json!({ "kind": "PartialObjectMetadata",
                "apiVersion": format!("meta.k8s.io/{}", self.accepted.meta_version) }),
            _ => json!({ "kind": self.resource.kind, "apiVersion": self.resource.api_version(&self.version) }),
        };
        object["metadata"] = json!({ "resourceVersion": revision.to_string(), "creationTimestamp": null });
        if initial {
            object["metadata"]["annotations"] = json!({ "k8s.io/initial-events-end": "true" });
        }
        if self.accepted.view == View::Table {
            let meta = json!({ "resourceVersion": revision.to_string() });
            let mut shown = table::render(&self.resource, &[], meta, self.include, self.accepted.meta_version);
            shown["rows"] = json!([{ "cells": [], "object": {
                "kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object["metadata"] } }]);
            shown["columnDefinitions"] = Value::Null;
            object = shown;
        }
        self.wrap("BOOKMARK", &object)
    }
}

/// The stored bytes that an event shows: the object as it is, or as it last was.
fn value_of(event: &Event, seen: Seen) -> Option<&[u8]> {
    match seen {
        Seen::Deleted => event.prev.as_ref().map(|p| &p.value[..]),
        _ => Some(&event.kv.value[..]),
    }
}

/// The length of the larger state of an event's object.
fn size(event: &Event) -> usize {
    event.kv.value.len().max(event.prev.as_ref().map_or(0, |prev| prev.value.len()))
}

/// The begin of a line, up to its object, which has about this length.
fn line_head(kind: &str, length: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(length + 96);
    out.extend_from_slice(b"{\"type\":\"");
    out.extend_from_slice(kind.as_bytes());
    out.extend_from_slice(b"\",\"object\":");
    out
}

/// A line with the metadata alone; none when the object must be parsed.
fn metadata_line(resource: &Resource, kind: &str, value: &[u8], revision: u64, meta_version: &str) -> Option<Bytes> {
    let mut out = line_head(kind, 0);
    let is_copied = resource.is_current(revision)
        && object::splice_metadata(resource.head(), value, revision, Some(meta_version), &mut out);
    out.extend_from_slice(b"}\n");
    is_copied.then(|| out.freeze())
}

/// A line in the view of [`pod_network`]; none for a change that the view does not show.
fn network_line(event: &Event, seen: Seen) -> Option<Bytes> {
    let project =
        |value: &[u8]| object::decode(value, event.kv.mod_revision).ok().map(|pod| pod_network::project(&pod));
    let shown = project(value_of(event, seen)?)?;
    let before = event.prev.as_ref().filter(|_| seen == Seen::Modified).and_then(|prev| project(&prev.value));
    (before.as_ref() != Some(&shown)).then(|| object_line(seen.name(), &shown))
}

/// A line of [`node_summary`]; none for a heartbeat.
fn summary_line(event: &Event, seen: Seen) -> Option<Bytes> {
    let decode = |value: &[u8]| object::decode(value, event.kv.mod_revision).ok();
    let before = match &event.prev {
        Some(prev) if seen == Seen::Modified => decode(&prev.value),
        _ => None,
    };
    let summary = node_summary::summarize(decode(value_of(event, seen)?)?, before)?;
    Some(object_line(seen.name(), &summary))
}

fn plain_line(resource: &Resource, kind: &str, value: &[u8], revision: u64) -> Option<Bytes> {
    let mut out = line_head(kind, value.len());
    if !(resource.is_current(revision) && object::splice(resource.head(), value, revision, &mut out)) {
        // Written under another storage version or schema.
        let mut object = object::decode(value, revision).ok()?;
        codec::from_storage(resource, &resource.storage_version, &mut object);
        out.extend_from_slice(object.to_string().as_bytes());
    }
    out.extend_from_slice(b"}\n");
    Some(out.freeze())
}

fn object_line(kind: &str, object: &Value) -> Bytes {
    format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n").into()
}

fn expired(wanted: u64, oldest: u64) -> Status {
    Status::expired(format!("too old resource version: {wanted} ({oldest})"))
}

/// Whether the revision is far ahead of the cluster, and not only of this server.
async fn is_of_another_history(call: &Call<'_>, revision: u64) -> Result<bool, Status> {
    let is_ahead = || revision > call.server.backend().store().revision() + MAX_REVISIONS_AHEAD;
    if is_ahead() {
        fresh(call, None).await?;
    }
    Ok(is_ahead())
}

/// The verb watch.
pub async fn watch(call: &Call<'_>) -> Result<Response<Body>, Status> {
    let accepted = pod_network::negotiate(call)?;
    let mut options = ListOptions::new(call.query, call.resource, true)?;
    if !call.info.name.is_empty() {
        // The caller was authorized for this name alone, whatever the selector says.
        options.fields = options.fields.named(&call.info.name);
    }
    if accepted.format == Format::Yaml {
        return Err(Status::not_acceptable(&["application/json;stream=watch"]));
    }
    // Custom resources have no protobuf form: their clients get JSON.
    let accepted = if call.resource.has_protobuf() { accepted } else { Accepted { format: Format::Json, ..accepted } };
    let include = table::Include::of(call.query)?;
    let wanted = options.revision()?;
    let store = call.server.backend().store().clone();
    let (start, end) = range(call, &options);
    let initial = match (options.send_initial_events, wanted) {
        (Some(send), _) => send,
        (None, None | Some(0)) => true,
        (None, Some(_)) => false,
    };
    let view = Client {
        resource: call.resource.clone(),
        version: call.info.version.to_owned(),
        options: options.clone(),
        accepted,
        include,
        columns_sent: false,
        wants_summaries: node_summary::is_requested(call, accepted) && !options.selects(),
        dialer: call.dialer().clone(),
    };
    let (from, initial) = if initial {
        // "At least this revision": the newest state is.
        fresh(call, wanted.filter(|_| options.send_initial_events.is_none() || wanted != Some(0))).await?;
        let page =
            collection::newest(call, (call.resource, call.info.version), &options, start.clone(), end.clone()).await?;
        let announces_end = options.send_initial_events == Some(true) && options.bookmarks;
        (
            page.revision,
            Some(Initial { objects: page.objects, announces_end, compressible: None, _seat: call.take_seat() }),
        )
    } else {
        let revision = match wanted {
            Some(revision) if revision > 0 => revision,
            // Without a revision a watch begins with what was acknowledged before it.
            Some(_) => store.revision(),
            None => {
                fresh(call, None).await?;
                store.revision()
            }
        };
        (revision, None)
    };
    if is_of_another_history(call, from).await? {
        return Ok(view.refuse(&Status::expired(format!("resource version {from} is not in this cluster's history"))));
    }
    let request = WatchRequest { start, end, from_revision: Some(from.saturating_add(1)) };
    let watcher = match node_index::selected_node(call.resource, &options) {
        Some(node) => store.watch_indexed(request, node.as_bytes()),
        None => store.watch(request),
    };
    let watcher = match watcher {
        Ok(watcher) => watcher,
        Err(StoreError::Compacted { compacted }) => return Ok(view.refuse(&expired(from, compacted))),
        Err(error) => return Err(Status::internal(error)),
    };
    let media_type = view.media_type();
    let seconds = options.timeout_seconds.unwrap_or_else(|| TIMEOUT_MIN + rand::random_range(0..TIMEOUT_MIN));
    let now = Instant::now();
    let deadline = now + Duration::from_secs(seconds);
    let mut next_bookmark = now + BOOKMARK_PERIOD;
    if let Some(last) = deadline.checked_sub(LAST_BOOKMARK).filter(|last| *last > now) {
        next_bookmark = next_bookmark.min(last);
    }
    let pending = VecDeque::new();
    let bookmark_requests = BookmarkRequests::default();
    let mut stream = Stream {
        view,
        meter: Meter::of(call),
        watcher,
        definition: Changes::of(call)?,
        initial,
        pending,
        from,
        deadline,
        next_bookmark,
        bookmark_requests: bookmark_requests.clone(),
        batch_until: now,
        ended: false,
        _charge: Component::Connections.charge(WATCH_BYTES),
    };
    let shutdown = call.server.shutdown();
    let is_watch_list = options.send_initial_events == Some(true) && options.bookmarks;
    let compressible = is_watch_list.then(|| Compressible::of(call)).flatten();
    if let Some(initial) = &mut stream.initial {
        initial.compressible.clone_from(&compressible);
    }
    let lines = futures::stream::unfold((stream, shutdown), async |(mut stream, shutdown)| {
        let frame = tokio::select! {
            frame = stream.next_frame() => frame?,
            () = shutdown.cancelled() => return None,
        };
        Some((Ok(frame), (stream, shutdown)))
    });
    let mut response = respond(StatusCode::OK, media_type, Body::stream(lines));
    response.extensions_mut().insert(bookmark_requests);
    if let Some(compressible) = compressible {
        response.extensions_mut().insert(compressible);
    }
    Ok(response)
}

/// The keys to watch: one object when the selector names it.
fn range(call: &Call<'_>, options: &ListOptions) -> (Bytes, Bytes) {
    let namespace = call.namespace();
    let name = options.fields.exact("metadata.name").unwrap_or_default();
    if !name.is_empty() && (!call.resource.is_namespaced() || !namespace.is_empty()) {
        let key = call.resource.key(namespace, name);
        let end = key_after(&key);
        return (key, end);
    }
    let prefix = call.resource.collection_key(namespace);
    let end = prefix_end(&prefix);
    (prefix, end)
}

/// The objects a watch begins with. They are read as the client takes them: one that does not read holds a stretch of them. One
/// that takes longer than history is kept is cut off like any watch that falls behind.
struct Initial {
    objects: Cursor,
    /// Whether a bookmark follows the last of them.
    announces_end: bool,
    compressible: Option<Compressible>,
    _seat: Option<Seat>,
}

struct Stream {
    view: Client,
    meter: Meter,
    watcher: Watcher,
    definition: Option<Changes>,
    initial: Option<Initial>,
    pending: VecDeque<Bytes>,
    /// Where the watch began, for the text of its failure.
    from: u64,
    deadline: Instant,
    next_bookmark: Instant,
    bookmark_requests: BookmarkRequests,
    /// No frame is made of new events before this.
    batch_until: Instant,
    ended: bool,
    _charge: Charge,
}

impl Stream {
    /// The next piece of the body; none at its end.
    async fn next_frame(&mut self) -> Option<Bytes> {
        loop {
            if let Some(frame) = self.gather() {
                return Some(frame);
            }
            if self.ended {
                return None;
            }
            if let Some(initial) = self.initial.take() {
                let meter = self.meter;
                meter.backlog.pause().await;
                let outcome = meter.part(Box::pin(self.begin(initial))).await;
                outcome.unwrap_or_else(|status| self.break_off(&status));
                self.hold_pending();
                continue;
            }
            let now = Instant::now();
            if self.batch_until > now {
                tokio::time::sleep_until(self.batch_until.min(self.deadline)).await;
            }
            let wake = if self.view.options.bookmarks { self.next_bookmark.min(self.deadline) } else { self.deadline };
            tokio::select! {
                biased;
                batch = self.watcher.next() => match batch {
                    Ok(_) if self.definition.as_ref().is_some_and(Changes::is_replaced) => return None,
                    Ok(batch) => {
                        let bytes: usize = batch.events.iter().map(|event| size(event)).sum();
                        if bytes >= backlog::LARGE {
                            self.meter.backlog.pause().await;
                        }
                        if self.view.shares_lines() {
                            self.pending.extend(batch.events.iter().filter_map(|event| self.view.line(event)));
                        } else {
                            let meter = self.meter;
                            let outcome = meter.part(pin!(self.add_events(&batch.events, bytes))).await;
                            outcome.unwrap_or_else(|status| self.break_off(&status));
                        }
                        self.hold_pending();
                        self.batch_until = Instant::now() + batch_delay(self.watcher.group_size());
                        // A watcher that catches up and selects little never waits for its client.
                        if bytes >= heavy::LONG {
                            tokio::task::yield_now().await;
                        }
                    }
                    Err(error) => self.fail(&error),
                },
                () = tokio::time::sleep_until(wake) => self.tick(),
                () = self.bookmark_requests.receive() => match self.watcher.progress() {
                    Some(revision) => self.pending.push_back(self.view.bookmark(revision, false)),
                    // Events have arrived just now; the bookmark follows them.
                    None => self.bookmark_requests.send(),
                },
                // Through the deadline, so that events that are already stored come first.
                Some(()) = OptionFuture::from(self.definition.as_mut().map(Changes::outdated)), if now < self.deadline => {
                    self.deadline = now;
                }
            }
        }
    }

    /// Counts the new lines for the user, or ends the watch if there is no room for them.
    fn hold_pending(&mut self) {
        let backlog = self.meter.backlog;
        match backlog.admit(self.pending.iter().map(Bytes::len).max().unwrap_or(0)) {
            Ok(()) => self.pending.iter_mut().for_each(|line| *line = backlog.hold(std::mem::take(line))),
            Err(status) => self.break_off(&status),
        }
    }

    /// Makes the lines of events whose objects have so many `bytes`.
    async fn add_events(&mut self, events: &[Arc<Event>], bytes: usize) -> Result<(), Status> {
        budget::allow_input(bytes);
        let events = self.view.open(events).await?;
        let cost = if self.view.copies() { bytes / heavy::COPIED } else { bytes };
        let lines = async {
            self.meter.backlog.pause_after_queue(cost).await;
            self.pending.extend(events.iter().filter_map(|event| self.view.line(event)));
        };
        heavy::run(cost, pin!(lines)).await;
        Ok(())
    }

    /// Sends the next of the objects that the watch begins with.
    async fn begin(&mut self, mut initial: Initial) -> Result<(), Status> {
        match initial.objects.next().await {
            Ok(Some(mut kvs)) => {
                let values = kvs.iter_mut().map(|kv| &mut kv.value);
                conversion::open(&self.view.dialer, &self.view.resource, &self.view.version, values).await?;
                let bytes: usize = kvs.iter().map(|kv| kv.value.len()).sum();
                let cost = if self.view.copies() { bytes / heavy::COPIED } else { bytes };
                let lines = async {
                    self.meter.backlog.pause_after_queue(cost).await;
                    for kv in &kvs {
                        self.pending.extend(self.view.own_line("ADDED", &kv.value, kv.mod_revision));
                    }
                };
                heavy::run(cost, pin!(lines)).await;
                self.initial = Some(initial);
            }
            Ok(None) if initial.announces_end => {
                initial.compressible.iter().for_each(Compressible::stop);
                self.pending.push_back(self.view.bookmark(self.from, true));
            }
            Ok(None) => {}
            Err(ReadError::Store(StoreError::Compacted { compacted })) => {
                self.fail(&WatchError::Compacted { compacted });
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Waiting lines as one frame: a single line as it is (shared), several copied together.
    fn gather(&mut self) -> Option<Bytes> {
        let first = self.pending.pop_front()?;
        if self.pending.is_empty() || first.len() >= FRAME {
            return Some(first);
        }
        let mut out = BytesMut::with_capacity(FRAME.min(first.len() * (self.pending.len() + 1)));
        out.extend_from_slice(&first);
        while let Some(line) = self.pending.front() {
            if out.len() + line.len() > FRAME {
                break;
            }
            out.extend_from_slice(line);
            self.pending.pop_front();
        }
        Some(out.freeze())
    }

    fn tick(&mut self) {
        self.pending.shrink_if_sparse();
        let now = Instant::now();
        if now >= self.deadline {
            self.ended = true;
            return;
        }
        self.next_bookmark = now + BOOKMARK_PERIOD;
        if let Some(last) = self.deadline.checked_sub(LAST_BOOKMARK).filter(|last| *last > now) {
            self.next_bookmark = self.next_bookmark.min(last);
        }
        if let Some(revision) = self.watcher.progress().filter(|r| *r >= self.from) {
            self.pending.push_back(self.view.bookmark(revision, false));
        }
    }

    fn fail(&mut self, error: &WatchError) {
        let status = match error {
            WatchError::Compacted { compacted } => expired(self.from, *compacted),
            // The server stops: the client starts again elsewhere.
            WatchError::Closed => {
                self.ended = true;
                return;
            }
            WatchError::Store(error) => Status::internal(error),
        };
        self.break_off(&status);
    }

    fn break_off(&mut self, status: &Status) {
        self.ended = true;
        // A client would resume behind a revision of which it has received only a part.
        self.pending.clear();
        self.pending.push_back(self.view.wrap("ERROR", &status.to_value()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_groups_of_watchers_batch_events() {
        for (watchers, milliseconds) in [(1, 0), (49, 0), (50, 5), (1000, 100), (100_000, 100)] {
            assert_eq!(batch_delay(watchers), Duration::from_millis(milliseconds), "{watchers}");
        }
    }

    #[test]
    fn selectors_turn_changes_into_additions_and_deletions() {
        assert_eq!(seen(true, false), Some(Seen::Added));
        assert_eq!(seen(true, true), Some(Seen::Modified));
        assert_eq!(seen(false, true), Some(Seen::Deleted));
        assert_eq!(seen(false, false), None);
    }
}
