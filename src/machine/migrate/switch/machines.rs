//! How machines coordinate while a control plane runs: through annotations of their Nodes, which an agent can read and write too.
//! The freeze covers Nodes, so a machine cannot withdraw once the first server relies on it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::{ApiError, ApiResult, Client, PatchKind};
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::{kubernetes, migration};
use coracle_auth::node_claims::{self, RESERVED_FOR};
use coracle_common::join::protocol::SERVER_NAME;
use coracle_http::client::{Http1Options, http1_once};
use coracle_http::kubeconfig::Kubeconfig;
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt, Limited};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::rendezvous::Distribution;
use crate::network::K3sNetwork;

/// An [`Offer`] as JSON.
pub const OFFER: &str = "migration.coracle.io/offer";
/// See [`Offer::waiting_to_stop`].
const WAITING: &str = "migration.coracle.io/waiting";
/// See [`Machine::set_committed`].
const COMMITTED: &str = "migration.coracle.io/committed";
const SERVER_LABELS: [&str; 2] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/etcd"];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_RESPONSE: usize = 64 << 20;

pub(crate) fn is_server(node: &Value) -> bool {
    SERVER_LABELS.iter().any(|label| node["metadata"]["labels"].get(label).is_some())
}

/// What the first server publishes on every Node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Offer {
    pub id: String,
    /// The name of the first server.
    pub first: String,
    pub network: K3sNetwork,
    /// The storage drivers on which a revert depends; `None` if they are unknown.
    pub storage: Option<BTreeSet<String>>,
}

/// A Node's part in a migration.
#[derive(Debug)]
pub struct Machine {
    pub name: String,
    pub is_server: bool,
    /// In Coracle: its pods still run under k3s.
    pub is_pending: bool,
    pub is_committed: bool,
    pub offer: Option<Offer>,
    waiting: String,
    reserved_for: String,
    addresses: Vec<IpAddr>,
}

/// What serves an API port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serving {
    Api(Distribution),
    /// A server with the cluster's CA that returns errors, as during its start.
    Unavailable,
    Nothing,
}

impl Offer {
    /// The annotation of a machine that will stop this distribution when the first server does.
    fn waiting_to_stop(&self, distribution: Distribution) -> String {
        format!("{}/stop-{distribution:?}", self.id).to_lowercase()
    }

    /// Publishes the offer on a Node.
    pub async fn publish(&self, client: &Client, node: &str) -> ApiResult<()> {
        annotate(client, node, json!({ OFFER: serde_json::to_string(self)?, WAITING: null })).await
    }

    /// Declares that a machine is waiting to stop k3s, and will claim its name in Coracle with this secret.
    pub async fn accept(&self, client: &Client, node: &str, node_secret: &str) -> ApiResult<()> {
        let (waiting, hash) = (self.waiting_to_stop(Distribution::K3s), node_claims::hash(node_secret));
        annotate(client, node, json!({ WAITING: waiting, RESERVED_FOR: hash })).await
    }

    /// Sets or clears what a machine is waiting to stop.
    pub async fn set_waiting(&self, client: &Client, node: &str, stop: Option<Distribution>) -> ApiResult<()> {
        annotate(client, node, json!({ WAITING: stop.map(|stop| self.waiting_to_stop(stop)) })).await
    }

    /// Removes the annotations of this migration from all Nodes.
    pub async fn withdraw(&self, client: &Client) -> ApiResult<()> {
        for machine in Machine::list(client).await?.iter().filter(|machine| machine.has(self)) {
            annotate(client, &machine.name, json!({ OFFER: null, WAITING: null, RESERVED_FOR: null, COMMITTED: null }))
                .await?;
        }
        Ok(())
    }
}

impl Machine {
    pub(super) fn of(node: &Value) -> Machine {
        let (metadata, annotations) = (&node["metadata"], &node["metadata"]["annotations"]);
        Machine {
            name: text(metadata, "name").to_owned(),
            is_server: is_server(node),
            is_pending: annotations.get(migration::PENDING).is_some(),
            is_committed: annotations.get(COMMITTED).is_some(),
            offer: serde_json::from_str(text(annotations, OFFER)).ok(),
            waiting: text(annotations, WAITING).to_owned(),
            reserved_for: text(annotations, RESERVED_FOR).to_owned(),
            addresses: items(&node["status"]["addresses"]).filter_map(|it| text(it, "address").parse().ok()).collect(),
        }
    }

    pub async fn list(client: &Client) -> ApiResult<Vec<Machine>> {
        Ok(items(&client.get::<Value>("/api/v1/nodes").await?["items"]).map(Machine::of).collect())
    }

    pub async fn get(client: &Client, name: &str) -> ApiResult<Machine> {
        Ok(Machine::of(&client.get(&format!("/api/v1/nodes/{name}")).await?))
    }

    /// The first server sets this mark before it reads for the last time who waits for a revert. A machine reads it after it has
    /// withdrawn, so at least one of the two notices the other.
    pub async fn set_committed(&self, client: &Client, is_committed: bool) -> ApiResult<()> {
        annotate(client, &self.name, json!({ COMMITTED: is_committed.then_some("true") })).await
    }

    pub fn has(&self, offer: &Offer) -> bool {
        self.offer.as_ref().is_some_and(|own| own.id == offer.id)
    }

    pub fn is_waiting(&self, offer: &Offer, stop: Distribution) -> bool {
        self.waiting == offer.waiting_to_stop(stop)
    }

    /// Whether [`Offer::accept`] is in effect.
    pub fn has_accepted(&self, offer: &Offer, node_secret: &str) -> bool {
        self.is_waiting(offer, Distribution::K3s) && self.reserved_for == node_claims::hash(node_secret)
    }

    /// The address at which other machines reach this server.
    pub fn api_address(&self, endpoints: &[IpAddr]) -> Option<IpAddr> {
        let advertised = match endpoints {
            [only] => Some(only),
            _ => endpoints.iter().find(|endpoint| self.addresses.contains(endpoint)),
        };
        advertised.or(self.addresses.first()).copied()
    }
}

/// The addresses that the running API servers advertise.
pub async fn endpoints(client: &Client) -> ApiResult<Vec<IpAddr>> {
    let slice: Value = client.get("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes").await?;
    Ok(items(&slice["endpoints"]).filter_map(|endpoint| endpoint["addresses"][0].as_str()?.parse().ok()).collect())
}

/// What the server of `client` runs.
pub async fn probe(client: &Client) -> Serving {
    match client.get::<Value>("/version").await {
        Ok(version) if text(&version, "gitVersion").contains(kubernetes::BUILD_SUFFIX) => {
            Serving::Api(Distribution::Coracle)
        }
        Ok(_) => Serving::Api(Distribution::K3s),
        Err(ApiError::Status(_)) => Serving::Unavailable,
        Err(_) => Serving::Nothing,
    }
}

/// A client with the certificates of a kubeconfig, for its server or for `address`. Each request reads the file and connects anew,
/// because the server behind the port changes.
pub fn client(kubeconfig: PathBuf, address: Option<SocketAddr>) -> Client {
    Client::new(tower::service_fn(move |request| {
        let kubeconfig = kubeconfig.clone();
        async move { timeout(REQUEST_TIMEOUT, exchange(&kubeconfig, address, request)).await? }
    }))
    .with_user_agent("coracle-migrate")
}

async fn exchange(
    kubeconfig: &Path,
    address: Option<SocketAddr>,
    mut request: Request<Body>,
) -> Result<Response<Body>, BoxError> {
    let Kubeconfig { url, tls, .. } = Kubeconfig::read(kubeconfig)?;
    let address = address.or_else(|| url.authority()?.as_str().parse().ok());
    let (address, (tls, _)) = address
        .zip(tls)
        .ok_or_else(|| format!("{}: the server is {url}, not https://IP:PORT", kubeconfig.display()))?;
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    let stream = coracle_http::tls::connect(tls, SERVER_NAME.try_into()?, Box::new(stream)).await?;
    request.headers_mut().insert(header::HOST, HeaderValue::from_static(SERVER_NAME));
    let (response, _connection) = http1_once(Http1Options::new(), stream, request).await?;
    let (parts, body) = response.into_parts();
    Ok(Response::from_parts(parts, Limited::new(body, MAX_RESPONSE).collect().await?.to_bytes().into()))
}

async fn annotate(client: &Client, node: &str, annotations: Value) -> ApiResult<()> {
    let patch = json!({ "metadata": { "annotations": annotations } });
    client.patch::<_, Value>(&format!("/api/v1/nodes/{node}"), PatchKind::Merge, &patch).await.map(drop)
}

/// The uid of `kube-system`, which cannot be deleted and so lasts as long as the datastore.
pub(crate) async fn cluster_uid(client: &Client) -> ApiResult<String> {
    let namespace: Value = client.get("/api/v1/namespaces/kube-system").await?;
    Ok(text(&namespace["metadata"], "uid").to_owned())
}
