//! Fills a [`Snapshot`] through the API of any Kubernetes cluster, with the rights of one caller.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::{self, ApiError};
use coracle_apimachinery::names;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_client::{Caller, Cluster, JSON, refusal};
use coracle_common::evidence::{self, Evidence};
use coracle_diagnosis::{Kind, ROUTE_FINDINGS, Scope, Snapshot, Target};
use futures::StreamExt;
use http::{Method, Response, StatusCode, header};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

use crate::probe;

const PARALLEL_LISTS: usize = 4;
/// Bytes of objects that are passed to a blocking thread at once.
const BATCH_BYTES: usize = 256 << 10;
const CONFIG_MAP_BYTES: usize = 16 << 20;
const DISCOVERY_BYTES: usize = 256 << 10;
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Of all lists together.
const TOTAL_BYTES: usize = 256 << 20;
/// What one object counts at most. A snapshot limits larger ones by namespace, so they must not use up the total for others.
const COUNTED_BYTES: usize = 16 << 10;
const LISTS_TIMEOUT: Duration = Duration::from_secs(45);
/// Without an alternative, so that no server responds with whole Secrets. Their annotations can still hold a copy, which is not kept.
const METADATA: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// Why a diagnosis runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// It runs once, so it may also read the logs of workloads without a symptom.
    Command,
    /// A page repeats it.
    Refresh,
}

/// Why a list is incomplete.
#[derive(Debug, thiserror::Error)]
enum ListError {
    #[error("this user may not list them")]
    Forbidden,
    #[error("{0}")]
    Failed(Status),
    #[error("the objects exceed {} MiB; select a namespace", TOTAL_BYTES >> 20)]
    TooMany,
    #[error("the response is incomplete or not a list")]
    Malformed,
    #[error("the lists took more than {} s; select a namespace", LISTS_TIMEOUT.as_secs())]
    Timeout,
}

impl From<ApiError> for ListError {
    fn from(error: ApiError) -> ListError {
        match error.code().and_then(|code| StatusCode::from_u16(code).ok()) {
            Some(StatusCode::FORBIDDEN) => ListError::Forbidden,
            Some(StatusCode::UNAUTHORIZED) => {
                ListError::Failed(Status::new(StatusCode::UNAUTHORIZED, "Unauthorized", error.to_string()))
            }
            Some(code) => ListError::Failed(Status::new(code, "", error.to_string())),
            None => ListError::Malformed,
        }
    }
}

#[derive(Deserialize)]
struct Discovery {
    resources: Vec<Resource>,
}

#[derive(Deserialize)]
struct Resource {
    name: String,
}

struct Gatherer<'a> {
    cluster: &'a Cluster,
    caller: &'a Caller,
    /// Locked only on blocking threads.
    snapshot: Arc<Mutex<Snapshot>>,
    received: AtomicUsize,
    deadline: Instant,
}

/// The objects of `namespace`, or of all, and the state of the ports that decide a rule. What the caller may not read is marked as
/// unreadable.
///
/// # Errors
/// The namespace is no valid name, or the cluster is unreachable or rejects the credential.
pub async fn gather(
    cluster: &Cluster,
    caller: &Caller,
    namespace: Option<&str>,
    target: Option<&Target>,
    occasion: Occasion,
) -> Result<Snapshot, Status> {
    if let Some(name) = namespace.filter(|name| !names::dns1123_label(name).is_empty()) {
        return Err(Status::bad_request(format!(
            "namespace {name:?}: expected lower-case letters, digits and hyphens"
        )));
    }
    let mut snapshot = begin(cluster, caller, namespace).await?;
    snapshot.quote_output();
    if occasion == Occasion::Command {
        snapshot.read_ready_logs();
    }
    target.into_iter().for_each(|target| snapshot.set_focus(target.clone()));
    let (snapshot, deadline) = (Arc::new(Mutex::new(snapshot)), Instant::now() + LISTS_TIMEOUT);
    let gatherer = Gatherer { cluster, caller, snapshot, received: AtomicUsize::new(0), deadline };
    // The pods come first, and alone. Events follow the objects that they explain.
    let events = Kind::Event as usize;
    for kinds in [&Kind::ALL[..1], &Kind::ALL[1..events], &Kind::ALL[events..]] {
        let lists: Vec<_> = kinds.iter().map(|kind| gatherer.add_kind(*kind, namespace)).collect();
        let mut lists = futures::stream::iter(lists).buffer_unordered(PARALLEL_LISTS);
        while let Some(added) = lists.next().await {
            added?;
        }
    }
    gatherer.add_evidence(namespace).await?;
    let (probes, logs) = gatherer.with_snapshot(|snapshot| (snapshot.probes(), snapshot.logs())).await?;
    let (outcomes, tails) = tokio::join!(probe::ports(cluster, caller, probes), probe::logs(cluster, caller, logs));
    let finish = move |snapshot: &mut Snapshot| {
        outcomes.into_iter().for_each(|(probe, outcome)| snapshot.observe(probe, outcome));
        tails.into_iter().for_each(|(log, tail)| snapshot.add_log(log, &String::from_utf8_lossy(&tail)));
        std::mem::take(snapshot)
    };
    gatherer.with_snapshot(finish).await
}

/// A snapshot at the server's time, with what the ingress controller has found.
async fn begin(cluster: &Cluster, caller: &Caller, namespace: Option<&str>) -> Result<Snapshot, Status> {
    let path = format!("/api/v1/namespaces/{}/configmaps/{}", ROUTE_FINDINGS.0, ROUTE_FINDINGS.1);
    let response = cluster.request(Method::GET, &path, JSON, caller).await?;
    let mut snapshot = Snapshot::new(date(&response).unwrap_or_else(jiff::Timestamp::now).as_second(), namespace);
    match response.status() {
        StatusCode::OK => {
            if let Ok(Ok(object)) =
                tokio::time::timeout(LISTS_TIMEOUT, response.into_body().collect(CONFIG_MAP_BYTES)).await
            {
                snapshot.add_route_findings(Some(&object));
            }
        }
        StatusCode::NOT_FOUND => snapshot.add_route_findings(None),
        StatusCode::FORBIDDEN => {}
        _ => return Err(refusal(response).await),
    }
    Ok(snapshot)
}

fn date(response: &Response<Body>) -> Option<jiff::Timestamp> {
    jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(response.headers().get(header::DATE)?).ok()
}

impl Gatherer<'_> {
    async fn with_snapshot<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Snapshot) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let snapshot = self.snapshot.clone();
        coracle_tasks::spawn_blocking(move || work(&mut snapshot.lock())).await.map_err(Status::internal)
    }

    /// Only Coracle has evidence, so a refusal is no error.
    async fn add_evidence(&self, namespace: Option<&str>) -> Result<(), Status> {
        let path = namespace.map_or(evidence::PATH.to_owned(), |name| format!("{}/{name}", evidence::PATH));
        let request = self.cluster.get(&path, evidence::CLUSTER_BYTES, self.caller);
        let body = match tokio::time::timeout(EVIDENCE_TIMEOUT, request).await {
            Ok(Err(status)) if matches!(status.code(), 401 | 403 | 404) => return Ok(()),
            Ok(body) => body.map_err(|status| status.message().to_owned()),
            Err(_) => Err(format!("no response within {} s", EVIDENCE_TIMEOUT.as_secs())),
        };
        let add = move |snapshot: &mut Snapshot| match body
            .and_then(|body| serde_json::from_slice::<Evidence>(&body).map_err(|error| error.to_string()))
        {
            Ok(evidence) => snapshot.add_evidence(evidence),
            Err(reason) => snapshot.mark_evidence_unreadable(&reason),
        };
        self.with_snapshot(add).await
    }

    async fn add_kind(&self, kind: Kind, namespace: Option<&str>) -> Result<(), Status> {
        let scope = kind.info().scope;
        let mut within = namespace.filter(|_| scope == Scope::Namespace);
        let mut listed = self.list(kind, within).await;
        if matches!((&listed, scope, namespace), (Err(ListError::Forbidden), Scope::Shared, Some(_))) {
            within = namespace;
            listed = self.list(kind, within).await;
        }
        // Authorization precedes routing, so a kind that is not installed is forbidden too.
        if matches!(listed, Err(ListError::Forbidden)) && self.is_absent(kind).await {
            (listed, within) = (Ok(()), None);
        }
        let within = within.map(str::to_owned);
        match listed {
            Ok(()) => self.with_snapshot(move |snapshot| snapshot.mark_listed(kind, within.as_deref())).await,
            Err(ListError::Failed(status)) if status.code() == 401 => Err(status),
            Err(error) => self.with_snapshot(move |snapshot| snapshot.mark_unreadable(kind, &error.to_string())).await,
        }
    }

    /// Whether discovery, which every user may read, lacks the kind.
    async fn is_absent(&self, kind: Kind) -> bool {
        let path = group_version(kind);
        match tokio::time::timeout_at(self.deadline, self.cluster.get(&path, DISCOVERY_BYTES, self.caller)).await {
            Ok(Ok(body)) => serde_json::from_slice::<Discovery>(&body)
                .is_ok_and(|found| found.resources.iter().all(|resource| resource.name != kind.info().plural)),
            Ok(Err(status)) => status.code() == 404,
            Err(_) => false,
        }
    }

    async fn list(&self, kind: Kind, namespace: Option<&str>) -> Result<(), ListError> {
        let accept = if kind.info().is_name_only { METADATA } else { JSON };
        let mut scan = self.cluster.reader(accept, self.caller).scan(client::Target::all(collection(kind, namespace)));
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut has_objects = false;
        loop {
            let next = tokio::time::timeout_at(self.deadline, scan.next_object()).await;
            let object = match next.map_err(|_| ListError::Timeout)? {
                Ok(Some(object)) => object,
                Ok(None) => return self.add(kind, batch).await,
                // The cluster does not serve the kind.
                Err(error) if error.is_not_found() && !has_objects => return Ok(()),
                Err(error) => return Err(error.into()),
            };
            if self.received.fetch_add(object.len().min(COUNTED_BYTES), Ordering::Relaxed) > TOTAL_BYTES {
                return Err(ListError::TooMany);
            }
            has_objects = true;
            bytes += object.len();
            batch.push(object);
            if bytes >= BATCH_BYTES {
                self.add(kind, std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
        }
    }

    async fn add(&self, kind: Kind, objects: Vec<Bytes>) -> Result<(), ListError> {
        let add = move |snapshot: &mut Snapshot| objects.iter().for_each(|object| snapshot.add(kind, object));
        self.with_snapshot(add).await.map_err(ListError::Failed)
    }
}

fn group_version(kind: Kind) -> String {
    format!("/{}/{}", if kind.info().group.is_empty() { "api" } else { "apis" }, kind.info().api_version)
}

fn collection(kind: Kind, namespace: Option<&str>) -> String {
    let within = namespace.map(|name| format!("/namespaces/{name}")).unwrap_or_default();
    format!("{}{within}/{}", group_version(kind), kind.info().plural)
}

/// For a segment of a path or a value of a query.
pub(crate) fn escape(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    text.bytes().map(|byte| if is_plain(byte) { char::from(byte).into() } else { format!("%{byte:02X}") }).collect()
}
