//! The path from which nodes read what their ingress proxies need, and which nodes may.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_apiserver::ApiServer;
use coracle_auth::Identity;
use coracle_common::findings::Findings;
use coracle_common::ingress::{FEED_PATH, NODE_LABEL, REPORT_ANNOTATION, is_selected};
use coracle_ingress::feed::Hub;
use coracle_storage::objects::{ObjectError, Objects};
use futures::{FutureExt, StreamExt};
use http::{Request, Response};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde::Deserialize;

/// A node requests the feed while it writes its first report, so a refusal waits this long.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How long a scan of all Nodes stays valid, for each Node. Scans thus take the same share of the time in any cluster.
const SCAN_VALIDITY: Duration = Duration::from_millis(10);
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("only nodes may read {FEED_PATH}")]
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

struct Feed {
    hub: Hub,
    objects: Objects,
    /// Whether the label of any Node is `true`, and when to scan again.
    scan: Mutex<Option<(bool, Instant)>>,
}

impl Feed {
    async fn open(self: Arc<Self>, node: Option<String>) -> Result<Body, Refusal> {
        let (node, begin) = (node.ok_or(Refusal::NoNode)?, Instant::now());
        while let Err(refusal) = self.check(&node) {
            if begin.elapsed() > REPORT_TIMEOUT {
                return Err(refusal);
            }
            tokio::time::sleep(REPORT_POLL_INTERVAL).await;
        }
        let chunks = self.hub.subscribe().into_data_stream();
        // An open stream must not outlast the right to open it.
        Ok(Body::stream(chunks.take_while(move |_| std::future::ready(self.check(&node).is_ok()))))
    }

    /// The label is the administrator's decision. The report is the node's, and only keeps a reader from hiding.
    fn check(&self, name: &str) -> Result<(), Refusal> {
        let node: Option<Node> = self.objects.get("", "nodes", "", name)?;
        let node = node.ok_or(Refusal::NotRegistered)?;
        if !is_selected(node.label(), self.is_any_label_true()?) {
            return Err(Refusal::NotSelected);
        }
        let has_report = node.metadata.annotations.is_some_and(|all| all.contains_key(REPORT_ANNOTATION));
        if has_report { Ok(()) } else { Err(Refusal::NoProxy) }
    }

    fn is_any_label_true(&self) -> Result<bool, ObjectError> {
        let mut scan = self.scan.lock();
        if let Some((found, _)) = scan.filter(|(_, until)| Instant::now() < *until) {
            return Ok(found);
        }
        let mut count = 0_u32;
        let mut found = false;
        let read = self.objects.scan("", "nodes", "").raw(|node| {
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

fn hub(api: &ApiServer, findings: Findings) -> Hub {
    Hub::new(coracle_apiserver::client(api, Identity::apiserver()), findings, api.shutdown())
}

/// Serves the feed, which holds private keys, to the nodes that run a proxy.
pub fn attach(api: &ApiServer, findings: &Findings) {
    let objects = api.authorizer().objects().clone();
    let feed = Arc::new(Feed { hub: hub(api, findings.clone()), objects, scan: Mutex::default() });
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
        feed.clone().open(node.map(str::to_owned)).map(respond).boxed()
    };
    api.add_path(FEED_PATH, Arc::new(handler));
}

/// The Secrets in the feed, as sorted `namespace/name`. Any node may have them: it can withdraw its report, and labels change.
pub(crate) async fn secrets(api: &ApiServer) -> Result<Vec<String>, Status> {
    let names = coracle_ingress::feed::secret_names(hub(api, Findings::default()).subscribe());
    let names = tokio::time::timeout(LIST_TIMEOUT, names).await.ok().flatten();
    names.ok_or_else(|| Status::unavailable("failed to list the Secrets of routes"))
}
