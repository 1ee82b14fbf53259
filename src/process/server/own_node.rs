//! The agent in this process. Its own API is a call away; to the other servers it keeps tunnels, so that they reach its
//! node without this server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use coracle_admission::node_restriction::is_forbidden;
use coracle_agent::Access;
use coracle_agent::servers::{Dialer, NodeIdentity, ServerList, Servers};
use coracle_apimachinery::client::{Client, PatchKind};
use coracle_apimachinery::clock;
use coracle_apimachinery::ordering::Gather;
use coracle_apiserver::ApiServer;
use coracle_auth::Identity;
use coracle_auth::pki::revocations::Marker;
use coracle_auth::pki::{ClusterKeys, LeafRequest, LiveKeys, Usage};
use coracle_common::dns::resolve::Resolver;
use coracle_common::findings::{Code, Finding};
use coracle_host::key_generation::KeyGeneration;
use coracle_host::secret_file::Seal;
use coracle_kubelet::AgentConfig;
use coracle_kubelet::node::address::ServerAddress;
use coracle_node::local_api::{self, Upstream};
use coracle_node::metrics::opening;
use coracle_system_controllers::objects::get;
use coracle_tasks::Task;
use rustls_pki_types::CertificateDer;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::Settings;
use crate::cluster::Cluster;
use crate::security::Security;

/// A certificate for tunnels is replaced this often; it lives a year.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60 * 24 * 3600);
/// How often its age is checked; jumps of the clock make one long sleep unreliable.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Distinguishes nodes with a server from others; a node may not say so itself (NodeRestriction).
pub(crate) const ROLE: &str = "node-role.kubernetes.io/control-plane";
/// How often the label is checked until it is there, and from then on: a node may be registered anew.
const LABEL: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));

/// The configuration of this server's agent.
pub(crate) fn config(settings: &Settings, seal: Arc<dyn Seal>) -> AgentConfig {
    AgentConfig {
        seal: Some(seal),
        cluster_cidr: settings.cluster_cidr.clone(),
        service_cidr: settings.service_cidr.clone(),
        cluster_dns: settings.cluster_dns.clone(),
        backend: settings.backend,
        cluster_domain: settings.cluster_domain.clone(),
        ..settings.node.agent_config(&settings.data_dir)
    }
}

/// Runs the agent of this server.
pub async fn run(
    api: &ApiServer,
    security: &Security,
    settings: &Settings,
    cluster: &Cluster,
    hub: &coracle_relay::Hub,
    shutdown: &CancellationToken,
) {
    let own = &cluster.address;
    let seal = crate::encryption::node_cache::seal(cluster.keyring.keys.clone(), cluster.keyring.cluster_key.clone());
    let config = AgentConfig { node_addresses: Some(own.machine.clone()), ..config(settings, seal) };
    let mut holder = coracle_agent::join::holder::Holder::open(&settings.data_dir);
    holder.confirm(&settings.node.name);
    let client = coracle_apiserver::client(api, Identity::node(&settings.node.name));
    let (link, listener) = coracle_common::link::node_link();
    opening::start_node(&settings.node, &config, link.clone(), &client, Some(&security.keys), shutdown);
    let upstream = Upstream::Own((settings.bind_address, settings.port).into());
    local_api::start(settings.node.local_api_port, &config, upstream, shutdown);
    let detours = config.detours.clone();
    api.links().set_resolver(Box::new(move |node, ip| detours.get().map_or(ip, |all| all.borrow().resolve(node, ip))));
    let _registration = api.links().register(&settings.node.name, link);
    let keys = KeyGeneration::default();
    let servers = other_servers(&config, &security.keys, &keys, own, shutdown)
        .map(|servers| Servers { own_hub: Some(hub.clone()), ..servers })
        .inspect_err(|error| tracing::error!(error = format!("{error:#}"), "no tunnels to other servers"))
        .ok();
    let access = Access { client, link: Some(listener), servers, keys };
    let restricted = settings.node.labels.iter().filter(|(key, _)| is_forbidden(key)).cloned();
    let labels: BTreeMap<_, _> = [(ROLE.to_owned(), "true".to_owned())].into_iter().chain(restricted).gather();
    let arguments = (coracle_apiserver::client(api, Identity::apiserver()), settings.node.name.clone(), labels);
    coracle_tasks::spawn(
        Task::NodeLabels.until(shutdown).run(arguments, |(client, node, labels)| label_role(client, node, labels)),
    );
    let findings = config.findings.clone();
    let ended = tokio::select! {
        ended = Box::pin(coracle_agent::run(config, access, shutdown.clone())) => ended,
        never = holder.keep_confirming(&settings.node.name) => match never {},
    };
    if let Err(error) = ended {
        let what = format!("the agent cannot run, so the server has no node: {:#}", anyhow::Error::from(error));
        findings.set(Code::Start, Some(Finding::blocking(what, "correct the cause and restart the server")));
    }
}

/// Keeps the labels on the node that it may not set itself.
async fn label_role(client: Client, node: String, labels: BTreeMap<String, String>) {
    loop {
        let pause = match label_once(&client, &node, &labels).await {
            Ok(true) => LABEL.1,
            Ok(false) => LABEL.0,
            Err(error) => {
                tracing::debug!(error = format!("{error:#}"), "failed to label the node");
                LABEL.0
            }
        };
        tokio::time::sleep(pause).await;
    }
}

/// Whether the node exists and bears the labels.
async fn label_once(client: &Client, node: &str, labels: &BTreeMap<String, String>) -> anyhow::Result<bool> {
    let path = format!("/api/v1/nodes/{node}");
    let Some(object) = get(client, &path).await? else { return Ok(false) };
    let missing: BTreeMap<_, _> =
        labels.iter().filter(|(key, _)| object["metadata"]["labels"].get(key.as_str()).is_none()).gather();
    if missing.is_empty() {
        return Ok(true);
    }
    let patch = json!({ "metadata": { "labels": missing } });
    client.patch::<_, IgnoredAny>(&path, PatchKind::Merge, &patch).await?;
    Ok(true)
}

/// The way to the other servers, under the node's identity.
fn other_servers(
    config: &AgentConfig,
    keys: &LiveKeys,
    generation: &KeyGeneration,
    own: &ServerAddress,
    shutdown: &CancellationToken,
) -> anyhow::Result<Servers> {
    let identity = NodeIdentity::default();
    let now = keys.current();
    issue(&identity, &now, &config.node_name)?;
    let resolver = Resolver::new(config.resolv_conf.clone());
    let dialer = Dialer::new(&roots(&now), identity, resolver).context("trust the cluster's CA")?;
    generation.follow(now.generation);
    let issued = Some((clock::now(), basis(&now, &config.node_name)));
    let state = (dialer.clone(), keys.clone(), generation.clone(), config.node_name.clone(), issued);
    coracle_tasks::spawn(Task::NodeCertificate.until(shutdown).run_with(
        state,
        |(dialer, keys, generation, node, issued)| {
            Box::pin(renew(dialer.clone(), keys.clone(), generation.clone(), node.clone(), issued.take()))
        },
    ));
    let list = ServerList::open(&config.agent_dir(), None);
    Ok(Servers::new(list, dialer, Some(own.clone())))
}

/// Every server holds the CA's key: its node's certificate needs no request.
fn issue(identity: &NodeIdentity, keys: &ClusterKeys, node_name: &str) -> anyhow::Result<()> {
    let user = format!("system:node:{node_name}");
    let request =
        LeafRequest { common_name: &user, organization: Some("system:nodes"), names: &[], usage: Usage::Client };
    let leaf = keys
        .client_ca
        .issue_own(&request, keys.revocations.marker(&user), clock::now())
        .context("issue the node's certificate")?;
    let chain = [vec![leaf.certificate.clone()], keys.client_intermediates()].concat();
    identity.set(chain, &leaf.key_der()).context("use the node's certificate")
}

/// What a certificate of the node depends on. The marker changes when this server takes over the name of another machine.
fn basis(keys: &ClusterKeys, node_name: &str) -> (String, Option<Marker>) {
    (keys.authorities_id(), keys.revocations.marker(&format!("system:node:{node_name}")))
}

fn roots(keys: &ClusterKeys) -> Vec<CertificateDer<'static>> {
    keys.server_roots().iter().map(|authority| authority.certificate().clone()).collect()
}

/// Keeps the certificate good and the trust as the cluster has it.
async fn renew(
    dialer: Dialer,
    keys: LiveKeys,
    generation: KeyGeneration,
    node_name: String,
    issued: Option<(SystemTime, (String, Option<Marker>))>,
) {
    let (mut changes, mut steps) = (keys.changes(), clock::steps());
    // After a restart the age of the certificate is unknown, so the first check replaces it.
    let (mut issued, mut known) =
        issued.unwrap_or_else(|| (SystemTime::UNIX_EPOCH, basis(&keys.current(), &node_name)));
    // The keys may have changed since the certificate was issued.
    changes.mark_changed();
    loop {
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            () = steps.next() => issued = SystemTime::UNIX_EPOCH,
            changed = changes.changed() => if changed.is_err() { return },
        }
        let now = changes.borrow_and_update().clone();
        // A clock that went back makes the age unknown.
        let young = clock::now().duration_since(issued).is_ok_and(|age| age < RENEWAL_INTERVAL);
        if young && known == basis(&now, &node_name) {
            continue;
        }
        let renewed = dialer.trust(&roots(&now)).context("trust the cluster's CA");
        match renewed.and_then(|()| issue(dialer.identity(), &now, &node_name)) {
            Ok(()) => {
                (issued, known) = (clock::now(), basis(&now, &node_name));
                generation.follow(now.generation);
            }
            Err(error) => tracing::warn!(error = format!("{error:#}"), "failed to renew the node certificate"),
        }
    }
}
