//! From a folder to a member: founds a cluster in an empty one, joins one when configured to, goes on where it was otherwise. Ends with
//! the consensus engine running and the keys open; whether anybody leads is another matter.

use std::sync::Arc;

use anyhow::{Context, bail};
use coracle_apimachinery::release::CLUSTER_VERSIONS;
use coracle_auth::pki::{CLUSTER_KEY, ClusterKeys, JoinSecrets, PkiError, record, supplied};
use coracle_common::dns::resolve::Resolver;
use coracle_common::join::Token;
use coracle_kubelet::node::address::ServerAddress;
use coracle_raft::Node;
use tokio::sync::watch;

use super::Settings;
use super::cluster::{Cluster, Member, remembered};
use super::join::agreement::Agreement;
use super::join::client;
use super::join::protocol::ServerRequest;
use super::keys::Keyring;
use super::peers::{Peers, RaftDialer};
use super::startup_listener::StartupListener;

/// Shorter secrets can be guessed.
const SHORT_SECRET: usize = 16;

/// Opens the data folder of the server at `own`. A server that joins takes the cluster's settings into `settings`.
///
/// # Errors
/// It cannot be used, or the cluster to join refuses this server.
pub async fn open(
    settings: &mut Settings,
    own: ServerAddress,
    clock_state: &watch::Sender<Option<String>>,
) -> anyhow::Result<Cluster> {
    let db = settings.db();
    let id = coracle_raft::member_id(&db).with_context(|| format!("--data-dir {:?}", settings.data_dir.display()))?;
    let address = own.to_string();
    let begun = db.join("wal").exists();
    let key_file = settings.data_dir.join(CLUSTER_KEY);
    if begun && super::damage::had_state(&settings.data_dir) && !key_file.exists() {
        // A new key would open nothing, and be in the way of the right one.
        bail!(PkiError::WrongClusterKey(key_file));
    }
    super::encryption::kms::prepare(&settings.data_dir, settings.kms_endpoint.as_ref()).await?;
    let mut keys = Keyring::cached(&settings.data_dir).or_else(|error| if begun { Ok(None) } else { Err(error) })?;
    let peers = Peers::new(id);
    match &keys {
        None if !begun => {
            begin(settings, id, &address, &peers, clock_state).await?;
            if let Some(received) = super::cluster_settings::last_known(&settings.data_dir) {
                received.apply_to(settings)?;
            }
            keys = Keyring::cached(&settings.data_dir)?;
        }
        Some(keys) => check_still_ours(settings, keys, begun)?,
        None => {}
    }
    let keys = keys.map(Arc::new);
    peers.report_to(own.machine.clone());
    if let Some(keys) = &keys {
        peers.set_keys(keys)?;
    }
    let node = Node::start(coracle_raft::Options {
        name: settings.node.name.clone(),
        address: address.clone(),
        hardware: coracle_common::hardware::Fingerprint::read(&db),
        dial: Some(Arc::new(RaftDialer(peers.clone()))),
        // Who has keys was in a cluster: if its log is gone, the others have it.
        join: keys.is_some() || super::damage::had_state(&settings.data_dir),
        is_witness: settings.is_witness,
        watch_index: Some(coracle_apiserver::reading::node_index::WATCH_INDEX),
        ..coracle_raft::Options::new(&db)
    });
    let node = node.await.context("start the store")?;
    super::damage::check_not_emptied(settings, &node, keys.is_some())?;
    coracle_upgrade::cluster_version::check_own(node.store())?;
    if !begun && keys.is_none() && node.store().get(record::KEYS_RECORD.as_bytes())?.is_none() {
        coracle_upgrade::cluster_version::initialize(&node).await?;
    }
    let secrets = join_secrets(settings).unwrap_or_default();
    let keyring = Keyring::open(&settings.data_dir, &node, &secrets, settings.secrets_encryption).await;
    let keyring = keyring.context("open the keys of the cluster")?;
    warn_of_other_secrets(&secrets, &keyring.keys.current());
    for path in supplied::unused(&settings.data_dir.join("server"), &keyring.keys.current()) {
        tracing::warn!(path = %path.display(), "ignored: the cluster has a different CA, and only a new cluster takes one from files");
    }
    peers.set_keys(&keyring.keys)?;
    let agreement = Arc::new(Agreement::of(settings));
    let name = settings.node.name.clone();
    Ok(Cluster { node, keyring, peers, name, address: own, agreement })
}

/// The first start: waits for the cluster to join, if there is one.
async fn begin(
    settings: &Settings,
    id: u64,
    address: &str,
    peers: &Peers,
    clock_state: &watch::Sender<Option<String>>,
) -> anyhow::Result<()> {
    let token = match &settings.server {
        Some(_) => Some(client::server_token(settings.token.as_deref())?),
        None => join_secrets(settings).map(|_| None)?,
    };
    if settings.server.is_none() {
        if !super::damage::had_state(&settings.data_dir) {
            // Before the store exists, so that the start after a correction is again the first.
            supplied::keys(&settings.data_dir.join("server"), coracle_apimachinery::clock::now())?;
        }
        return Ok(());
    }
    let listener = StartupListener::open(settings.listen(), clock_state.subscribe()).await?;
    if let (Some(server), Some(token)) = (&settings.server, &token) {
        clock_state.send_replace(Some(format!("joining the cluster of {server}")));
        let node_secret = match settings.agent {
            true => Some(super::node_secret(&settings.data_dir)?),
            false => None,
        };
        let member = Member::new(id, &settings.node.name, address);
        let named = settings.named.texts().into_keys().collect();
        let (wanted, cluster_versions) = (settings.named.over(Agreement::of(settings)), Some(CLUSTER_VERSIONS));
        let request = ServerRequest {
            member,
            settings: wanted,
            named,
            node_secret,
            cluster_versions,
            external: settings.external_addresses(),
            is_witness: settings.is_witness,
        };
        let resolver = Resolver::new(settings.node.resolv_conf.clone());
        tracing::info!(server, "joining a cluster");
        let listings = client::join(&resolver, server, token, &request, &settings.data_dir, clock_state).await?;
        peers.referrals.record(server, listings);
        tracing::info!(server, "joined the cluster; catching up");
    }
    listener.close().await;
    clock_state.send_replace(None);
    Ok(())
}

/// The secrets that `--token` and `--agent-token` give a new cluster. With `--server` they are those of the cluster to join.
pub fn join_secrets(settings: &Settings) -> anyhow::Result<JoinSecrets> {
    if settings.server.is_some() {
        return Ok(JoinSecrets::default());
    }
    let secret = |flag: &str, token: &Option<String>| match token.as_deref() {
        None => Ok(None),
        Some(text) if text.starts_with("K10") => bail!(
            "{flag}: this is the token of an existing cluster. To join it, pass --server as well; for a new cluster \
             pass only a secret: the full token is then written to DATA/server/token"
        ),
        Some(text) if text.chars().any(|c| c.is_whitespace() || c.is_control()) => {
            bail!("{flag}: a secret must not contain whitespace or control characters")
        }
        Some(text) => Ok(Some(text.to_owned())),
    };
    Ok(JoinSecrets {
        server: secret("--token", &settings.token)?,
        agent: secret("--agent-token", &settings.agent_token)?,
    })
}

/// Secrets are given to a new cluster only; later `coracle token rotate` changes them.
fn warn_of_other_secrets(given: &JoinSecrets, keys: &ClusterKeys) {
    for (flag, given, secret) in
        [("--token", &given.server, &keys.server_secret), ("--agent-token", &given.agent, &keys.agent_secret)]
    {
        match given {
            Some(given) if given != secret => tracing::warn!(
                flag,
                "ignored: the cluster has a different secret; the current tokens are in DATA/server/token and DATA/server/agent-token"
            ),
            Some(given) if given.len() < SHORT_SECRET => {
                tracing::warn!(
                    flag,
                    "a short secret: anyone who guesses it can join the cluster; `coracle token rotate` generates a long one"
                );
            }
            _ => {}
        }
    }
}

/// What cannot be right about flags and folder of a server that is a member already.
fn check_still_ours(settings: &Settings, keys: &ClusterKeys, begun: bool) -> anyhow::Result<()> {
    let data_dir = settings.data_dir.display();
    let others = remembered::read(&settings.data_dir).iter().any(|member| member.name != settings.node.name);
    if !begun && !others && settings.server.is_none() {
        bail!(
            "{data_dir}/server holds the keys of a single-server cluster, but its data in {data_dir}/server/db is \
             missing: restore a snapshot with `coracle snapshot restore FILE --data-dir {data_dir}`, or move \
             {data_dir}/server away to create a new cluster. Do not delete it: it holds the snapshots and their key"
        );
    }
    if settings.server.is_none() {
        return Ok(());
    }
    let token = settings.token.as_deref().and_then(|text| Token::parse(text).ok());
    if token.is_some_and(|token| !keys.knows_ca(&token.ca_hash)) {
        bail!(
            "{data_dir} belongs to a server of another cluster than the one that --server and --token name, or the \
             cluster's CAs were replaced while this server was offline: choose another --data-dir, or remove this \
             instance with `coracle uninstall --data-dir {data_dir}` and join again. A member that was only offline \
             returns when it starts without --token"
        );
    }
    if !others && begun {
        tracing::warn!("this server already has its own cluster; --server and --token are ignored");
    }
    Ok(())
}
