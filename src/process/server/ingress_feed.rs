//! The path from which nodes read what their ingress proxies need, which nodes may, and which of them get all Secrets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_apiserver::ApiServer;
use coracle_auth::Identity;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::ingress::{NODE_LABEL, PASSES_ON_QUERY, REPORT_ANNOTATION, holds_all_secrets, is_selected};
use coracle_common::routes;
use coracle_ingress::feed::{Audience, Authority, Hub, Options};
use coracle_storage::objects::{ObjectError, Objects};
use coracle_storage::scan;
use coracle_upgrade::cluster_version;
use futures::{FutureExt, StreamExt};
use http::{Request, Response};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::Settings;
use crate::own_node::ROLE;

/// A node requests the feed while it writes its first report, so a refusal waits this long.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How long a scan of all Nodes stays valid, for each Node. Scans thus take the same share of the time in any cluster.
const SCAN_VALIDITY: Duration = Duration::from_millis(10);
/// Before this cluster version, an agent of the previous release gets all Secrets, because it passes no client on.
const CLUSTER_VERSION: u32 = 6;
const VERSION_POLL_INTERVAL: Duration = Duration::from_secs(2);
const MIRROR: &str = "kubernetes.io/config.mirror";
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("only nodes may read {}", routes::INGRESS_FEED.path)]
    NoNode,
    #[error("the node is not registered")]
    NotRegistered,
    #[error("the label {NODE_LABEL} does not select the node")]
    NotSelected,
    #[error("the node has not reported an ingress proxy")]
    NoProxy,
    #[error(transparent)]
    Store(#[from] ObjectError),
}

#[derive(Deserialize)]
struct Node {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
}

impl Node {
    fn label(&self) -> Option<&str> {
        self.metadata.labels.as_ref()?.get(NODE_LABEL).map(String::as_str)
    }
}

/// What this server knows about nodes and pods.
struct Facts {
    objects: Objects,
    raft: coracle_raft::Node,
    own_node: Option<String>,
    cluster_domain: String,
}

impl Facts {
    fn new(raft: &coracle_raft::Node, settings: &Settings) -> Arc<Self> {
        Arc::new(Self {
            objects: Objects::new(raft.store().clone()),
            raft: raft.clone(),
            own_node: settings.agent.then(|| settings.node.name.clone()),
            cluster_domain: settings.cluster_domain.clone(),
        })
    }

    /// Whether the metadata of an object has a key in this map. `None` if the object cannot be read.
    fn has_key(&self, plural: &str, namespace: &str, name: &str, [map, key]: [&str; 2]) -> Option<bool> {
        let row = self.objects.row("", plural, namespace, name).ok()??;
        Some(scan::find(&row.value, &["metadata", map, key]).is_some())
    }
}

impl Authority for Facts {
    fn own_node(&self) -> Option<&str> {
        self.own_node.as_deref()
    }

    /// The label outlasts the membership, and an agent can take the name of a server without a node.
    fn is_server(&self, node: &str) -> bool {
        self.own_node() == Some(node)
            || self.has_key("nodes", "", node, ["labels", ROLE]) == Some(true)
                && self.raft.members().iter().any(|member| member.name == node)
    }

    fn is_ordinary_pod(&self, namespace: &str, name: &str) -> bool {
        self.has_key("pods", namespace, name, ["annotations", MIRROR]) == Some(false)
    }

    fn is_upgrading(&self) -> bool {
        cluster_version::current(&self.raft).is_ok_and(|version| version < CLUSTER_VERSION)
    }

    fn options(&self) -> Options {
        Options { cluster_domain: self.cluster_domain.clone() }
    }
}

/// The finding about an agent of the previous release that has lost the Secrets of other nodes' routes. It lasts as long as its stream.
struct OutdatedAgent {
    findings: Findings,
    /// Differs for each stream, because an agent opens the next before it closes one.
    subject: String,
}

impl OutdatedAgent {
    fn report(findings: &Findings, node: &str) -> Self {
        static STREAMS: AtomicU32 = AtomicU32::new(0);
        let subject = format!("{node}/{}", STREAMS.fetch_add(1, Ordering::Relaxed));
        let what = format!("agent {node} is not upgraded, so it serves HTTPS and passwords only for its own pods");
        findings.set_for(Code::VersionSkew, &subject, Some(Finding::new(what, "upgrade that agent")));
        Self { findings: findings.clone(), subject }
    }
}

impl Drop for OutdatedAgent {
    fn drop(&mut self) {
        self.findings.set_for(Code::VersionSkew, &self.subject, None);
    }
}

struct Feed {
    hub: Hub,
    facts: Arc<Facts>,
    findings: Findings,
    /// Whether the label of any Node is `true`, and when to scan again.
    scan: Mutex<Option<(bool, Instant)>>,
}

impl Feed {
    async fn open(self: Arc<Self>, node: Option<String>, passes_on: bool) -> Result<Body, Refusal> {
        let (node, begin) = (node.ok_or(Refusal::NoNode)?, Instant::now());
        let audience = loop {
            match self.check(&node, passes_on) {
                Ok(audience) => break audience,
                Err(refusal) if begin.elapsed() > REPORT_TIMEOUT => return Err(refusal),
                Err(_) => tokio::time::sleep(REPORT_POLL_INTERVAL).await,
            }
        };
        let chunks = self.hub.subscribe(audience.clone()).into_data_stream();
        let lacks_keys = !passes_on && audience != Audience::Unrestricted;
        let outdated = lacks_keys.then(|| OutdatedAgent::report(&self.findings, &node));
        // An open stream must not outlast the right to open it.
        let is_unchanged = move || self.check(&node, passes_on).is_ok_and(|present| present == audience);
        let is_still_unchanged = is_unchanged.clone();
        let changed = async move {
            let _outdated = outdated;
            if passes_on {
                return std::future::pending().await;
            }
            // The rise of the cluster version sends no chunk.
            while is_still_unchanged() {
                tokio::time::sleep(VERSION_POLL_INTERVAL).await;
            }
        };
        Ok(Body::stream(chunks.take_while(move |_| std::future::ready(is_unchanged())).take_until(changed.boxed())))
    }

    /// The label is the administrator's decision. The report is the node's, and only keeps a reader from hiding.
    fn check(&self, name: &str, passes_on: bool) -> Result<Audience, Refusal> {
        let node: Option<Node> = self.facts.objects.get("", "nodes", "", name)?;
        let node = node.ok_or(Refusal::NotRegistered)?;
        if !is_selected(node.label(), self.is_any_label_true()?) {
            return Err(Refusal::NotSelected);
        }
        if !node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(REPORT_ANNOTATION)) {
            return Err(Refusal::NoProxy);
        }
        if holds_all_secrets(node.label(), self.facts.is_server(name)) || !passes_on && self.facts.is_upgrading() {
            return Ok(Audience::Unrestricted);
        }
        Ok(Audience::Node(name.to_owned()))
    }

    fn is_any_label_true(&self) -> Result<bool, ObjectError> {
        let mut scan = self.scan.lock();
        if let Some((found, _)) = scan.filter(|(_, until)| Instant::now() < *until) {
            return Ok(found);
        }
        let mut count = 0_u32;
        let mut found = false;
        let read = self.facts.objects.scan("", "nodes", "").raw(|node| {
            count += 1;
            if !found && std::str::from_utf8(node.json).is_ok_and(|json| json.contains(NODE_LABEL)) {
                found = node.decode::<Node>()?.label() == Some("true");
            }
            Ok(())
        })?;
        read.skip_unreadable();
        *scan = Some((found, Instant::now() + SCAN_VALIDITY * count));
        Ok(found)
    }
}

fn hub(api: &ApiServer, facts: Arc<Facts>, findings: Findings) -> Hub {
    Hub::new(coracle_apiserver::client(api, Identity::apiserver()), facts, findings, api.shutdown())
}

/// Serves the feed, which holds private keys, to the nodes that run a proxy.
pub fn attach(api: &ApiServer, raft: &coracle_raft::Node, settings: &Settings) {
    let facts = Facts::new(raft, settings);
    let hub = hub(api, facts.clone(), settings.node.findings.clone());
    let feed = Arc::new(Feed { hub, facts, findings: settings.node.findings.clone(), scan: Mutex::default() });
    let server = api.clone();
    let handler = move |request: Request<Body>| {
        // A store that has not caught up would report the node as unregistered.
        if let Err(closed) = server.check_open() {
            return std::future::ready(closed.into_response()).boxed();
        }
        let node = request.extensions().get::<Identity>().and_then(|caller| caller.user().as_node());
        let respond = |opened: Result<Body, Refusal>| match opened {
            Ok(body) => Response::new(body),
            Err(Refusal::Store(error)) => Status::internal(error).into_response(),
            Err(refusal) => Status::forbidden_message("", "", "", refusal.to_string()).into_response(),
        };
        let passes_on = request.uri().query().is_some_and(|query| query.split('&').any(|it| it == PASSES_ON_QUERY));
        feed.clone().open(node.map(str::to_owned), passes_on).map(respond).boxed()
    };
    api.add_path(routes::INGRESS_FEED.path, Arc::new(handler));
}

/// The Secrets in the feed, as sorted `namespace/name`. Any node may have had them, because pods move and labels change.
pub(crate) async fn secrets(
    api: &ApiServer,
    raft: &coracle_raft::Node,
    settings: &Settings,
) -> Result<Vec<String>, Status> {
    let feed = hub(api, Facts::new(raft, settings), Findings::default()).subscribe(Audience::Unrestricted);
    let names = coracle_ingress::feed::secret_names(feed);
    let names = tokio::time::timeout(LIST_TIMEOUT, names).await.ok().flatten();
    names.ok_or_else(|| Status::unavailable("failed to list the Secrets of routes"))
}
