//! A member from its first start to its last.
//!
//! | at start | then |
//! | --- | --- |
//! | nothing is kept | admission by the token; servers that don't answer are waited for, a refusal is the end |
//! | settings and a good certificate are kept | the agent runs at once, with or without servers |
//! | settings are kept, the certificate is missing or refused | the agent runs at once, so that pods go on; admission in the background, by the node secret or else the token |
//! | a token names a CA that is not known | the cluster's CAs were replaced while the node was away: admission by the token |
//!
//! While it runs the certificate is renewed when a third of its life is left, or when the operator says so. When a server says that
//! the cluster's CAs are being replaced, the node gets the new CA and a certificate by it.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coracle_apimachinery::client::{Backoff, Client};
use coracle_apimachinery::clock;
use coracle_apimachinery::error_chain::explain;
use coracle_common::dns::resolve::Resolver;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::join::credentials::{ClientCertificate, Credentials, CredentialsError, FreshKey};
use coracle_common::join::pinned::ConnectError;
use coracle_common::join::protocol::{AgentRequest, ClusterSettings};
use coracle_common::join::rejoin::RejoinError;
use coracle_common::join::token::{CaHash, JoinToken};
use coracle_host::key_generation::KeyGeneration;
use rustls::pki_types::CertificateDer;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::admission::{self, AdmissionError, Admitted};
use super::{rejoin, renewal, stall};
use crate::servers::{Dialer, NodeIdentity, ServerList, Servers};

/// How often the certificate is checked; jumps of any machine's clock make one long sleep unreliable.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The pause after a new certificate that is due at once, because this clock differs from the servers'. The first applies
/// while theirs may be the wrong one, since earlier versions refuse a certificate from the future after its correction.
const SKEWED_RENEWAL_INTERVAL: (Duration, Duration) = (Duration::from_secs(3600), Duration::from_secs(24 * 3600));
const FINDING: Code = Code::NodeRejoinFailed;
/// The shortest time between two checks.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delays between attempts at being admitted.
const ADMISSION: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// Delays between attempts at renewal.
const RENEWAL: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3600));

/// What the command line decided.
#[derive(Debug, Clone)]
pub struct JoinOptions {
    /// `--server` as `host:port`.
    pub server: Option<String>,
    /// `--token`.
    pub token: Option<JoinToken>,
    /// `--node-name`.
    pub node_name: String,
    /// `DATA/agent`.
    pub agent_dir: PathBuf,
    /// Where names of servers are looked up.
    pub resolv_conf: PathBuf,
    /// Where a refusal is reported.
    pub findings: Findings,
}

/// Why this node cannot be a member.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// First start without a server.
    #[error("this machine has not joined a cluster yet: specify --server https://ADDRESS:6443 and --token TOKEN")]
    NoServer,
    /// First start without a token.
    #[error("this machine has not joined a cluster yet: specify --token TOKEN (DATA/server/agent-token on a server)")]
    NoToken,
    /// The folder is another cluster's.
    #[error(
        "{agent_dir} belongs to a node of a different cluster than the token: choose another --data-dir, or remove \
         this instance with `coracle uninstall --data-dir`"
    )]
    OtherCluster {
        /// The folder.
        agent_dir: PathBuf,
    },
    /// Refused for good.
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    /// The node secret was not accepted.
    #[error(transparent)]
    Rejoin(#[from] RejoinError),
    /// What is kept.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The CA or the certificate is no use to TLS.
    #[error("prepare TLS")]
    Tls(#[from] rustls::Error),
    /// Stopped while waiting.
    #[error("stopped before a server responded")]
    Stopped,
}

/// A node that is, or once was, let into a cluster.
pub struct Membership {
    /// What all nodes agree on.
    pub settings: ClusterSettings,
    /// The way to the servers.
    pub servers: Servers,
    /// How far this node has followed the cluster's keys.
    pub keys: KeyGeneration,
    /// What is kept is of the past: admission is asked for until a server answers.
    outdated: AtomicBool,
    options: JoinOptions,
    credentials: Credentials,
    resolver: Resolver,
}

impl Membership {
    /// Opens what is kept, or asks to be admitted and waits for that.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn open(options: JoinOptions, shutdown: &CancellationToken) -> Result<Membership, MembershipError> {
        let credentials = Credentials::new(options.agent_dir.clone());
        let resolver = Resolver::new(options.resolv_conf.clone());
        let list = ServerList::open(&options.agent_dir, options.server.clone());
        let mut roots = credentials.roots()?;
        let mut settings = credentials.cluster()?;
        let unknown =
            options.token.as_ref().filter(|token| !roots.is_empty() && !is_known(token, &roots, settings.as_ref()));
        let mut outdated = false;
        if let Some(token) = unknown {
            let admitted = admit(&options, &credentials, &resolver, &list, token);
            match shutdown.run_until_cancelled(admitted).await.ok_or(MembershipError::Stopped)? {
                Ok(admitted) => (roots, settings) = (vec![admitted.ca], Some(admitted.settings)),
                Err(MembershipError::Admission(AdmissionError::Connect(ConnectError::OtherCluster(_)))) => {
                    return Err(MembershipError::OtherCluster { agent_dir: options.agent_dir });
                }
                Err(MembershipError::Admission(error)) if error.is_final() => return Err(error.into()),
                Err(error) => {
                    tracing::warn!(error = explain(&error), "no server has confirmed the token yet; retrying");
                    outdated = true;
                }
            }
        }
        if settings.is_none()
            && let Ok(admitted) = rejoin(&options, &credentials, &resolver, &list).await
        {
            (roots, settings) = (vec![admitted.ca], Some(admitted.settings));
        }
        if roots.is_empty() || settings.is_none() {
            if list.current().is_empty() {
                return Err(MembershipError::NoServer);
            }
            let Some(token) = options.token.clone() else { return Err(MembershipError::NoToken) };
            let admitted = first_admission(&options, &credentials, &resolver, &list, &token);
            let admitted = shutdown.run_until_cancelled(admitted).await.ok_or(MembershipError::Stopped)??;
            roots = vec![admitted.ca];
            settings = Some(admitted.settings);
        }
        let settings = settings.ok_or(MembershipError::NoToken)?;
        list.set_api_address(&settings.api_address);
        let servers = connectable(&roots, &resolver, list)?;
        let keys = KeyGeneration::default();
        keys.follow(settings.key_generation);
        let outdated = AtomicBool::new(outdated);
        let membership = Membership { settings, servers, keys, outdated, options, credentials, resolver };
        membership.show_certificate()?;
        Ok(membership)
    }

    /// Gives TLS the certificate that is kept, whatever its dates: the servers' clocks decide.
    fn show_certificate(&self) -> Result<Option<ClientCertificate>, MembershipError> {
        let kept = self.credentials.certificate(&self.options.node_name)?;
        if let Some(kept) = &kept {
            self.servers.dialer.identity().set(kept.chain.clone(), &kept.key)?;
        }
        Ok(kept)
    }

    /// Keeps the certificate good; `rotate` asks for another one at once. Returns false at shutdown, and true when the cluster's
    /// settings have changed: the node must then start again.
    pub async fn keep(&self, client: Client, rotate: Arc<Notify>, shutdown: CancellationToken) -> bool {
        let api = client.with_user_agent("coracle-kubelet");
        tokio::select! {
            () = self.keep_good(api.clone(), &rotate) => false,
            () = super::settings::changed(&self.settings, &self.credentials, &api, &self.servers.connected) => true,
            () = shutdown.cancelled() => false,
        }
    }

    async fn keep_good(&self, api: Client, rotate: &Notify) {
        let mut renewal_delay = Backoff::new(RENEWAL.0, RENEWAL.1);
        let mut admission_delay = Backoff::new(ADMISSION.0, ADMISSION.1);
        let (mut asked, mut next_renewal, mut steps) = (false, Instant::now(), clock::steps());
        loop {
            let due_in = self.due_in().filter(|_| !self.outdated.load(Ordering::Relaxed));
            let is_locked_out = due_in.is_none() || Box::pin(rejoin::is_locked_out(&api, &self.servers)).await;
            if !is_locked_out {
                self.options.findings.set(FINDING, None);
            }
            let is_due = (asked || due_in == Some(Duration::ZERO)) && Instant::now() >= next_renewal;
            let result = if is_locked_out {
                Some(Box::pin(self.readmit()).await)
            } else if self.keys.is_outdated() {
                Some(Box::pin(self.follow(&api)).await)
            } else if is_due {
                Some(self.renew(&api).await.inspect_err(|_| next_renewal = Instant::now() + renewal_delay.delay()))
            } else {
                None
            };
            match &result {
                Some(Ok(())) => {
                    tracing::info!("node certificate renewed");
                    renewal_delay.reset();
                    (asked, next_renewal) = (false, Instant::now());
                    if self.due_in() == Some(Duration::ZERO) {
                        next_renewal +=
                            if clock::is_behind() { SKEWED_RENEWAL_INTERVAL.1 } else { SKEWED_RENEWAL_INTERVAL.0 };
                    }
                }
                Some(Err(error)) => {
                    coracle_kubelet::metrics::RENEWAL_ERRORS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                    tracing::warn!(error, "failed to renew the node certificate; retrying");
                }
                None => admission_delay.reset(),
            }
            // Also after a success, in case the new certificate is refused as well.
            let wait = match result {
                Some(_) => admission_delay.delay(),
                None => due_in.filter(|left| !left.is_zero()).map_or(CHECK_INTERVAL, |left| left.min(CHECK_INTERVAL)),
            };
            tokio::select! {
                () = tokio::time::sleep(wait.max(MIN_CHECK_INTERVAL)) => {}
                _ = steps.next() => next_renewal = Instant::now(),
                () = rotate.notified() => (asked, next_renewal) = (true, Instant::now()),
                () = self.keys.outdated(), if !matches!(result, Some(Err(_))) => {}
            }
        }
    }

    /// The time until the certificate is to be replaced, which is zero before it is valid; `None` without one.
    fn due_in(&self) -> Option<Duration> {
        let (kept, now) = (self.credentials.certificate(&self.options.node_name).ok()??, clock::now());
        Some(if now < kept.validity.0 { Duration::ZERO } else { kept.due_in(now) })
    }

    async fn renew(&self, api: &Client) -> Result<(), String> {
        let (key, pem) = renewal::renew(api, &self.options.node_name).await.map_err(|error| explain(&error))?;
        let kept = self.credentials.keep_certificate(&key, &pem, &self.options.node_name);
        let kept = kept.map_err(|error| explain(&error))?;
        self.servers.dialer.identity().set(kept.chain, &kept.key).map_err(|error| error.to_string())
    }

    /// The cluster's CAs are being replaced: the new one is trusted from now on, and shown a certificate that it knows.
    async fn follow(&self, api: &Client) -> Result<(), String> {
        let node_secret = self.credentials.node_secret().map_err(|error| explain(&error))?;
        let key = FreshKey::make(&self.options.node_name).map_err(|error| explain(&error))?;
        let (node_name, csr) = (self.options.node_name.clone(), key.csr.clone());
        let request = AgentRequest { node_name, node_secret, csr, known_cas: Vec::new() };
        let admitted = match admission::request_again(api, &request).await {
            // After the deletion of its Node a machine needs a token again.
            Err(refusal) if refusal.code() == Some(403) && self.options.token.is_some() => {
                return self.readmit().await.map_err(|error| format!("{}; {error}", explain(&refusal)));
            }
            admitted => admitted.map_err(|error| explain(&error))?,
        };
        let admitted = admitted.ok_or_else(|| "invalid response from the server".to_owned())?;
        keep(&self.credentials, &self.options.node_name, &key, &admitted).map_err(|error| explain(&error))?;
        self.use_what_is_kept(&admitted).map_err(|error| explain(&error))
    }

    fn use_what_is_kept(&self, admitted: &Admitted) -> Result<(), MembershipError> {
        self.servers.dialer.trust(std::slice::from_ref(&admitted.ca))?;
        self.show_certificate()?;
        self.outdated.store(false, Ordering::Relaxed);
        self.keys.follow(admitted.settings.key_generation);
        Ok(())
    }

    /// Admission of a node that was away for longer than its certificate, or than the cluster trusted its CA.
    async fn readmit(&self) -> Result<(), String> {
        let Self { options, credentials, resolver, servers, .. } = self;
        let by_secret = rejoin(options, credentials, resolver, &servers.list).await;
        let refusal = match &by_secret {
            Err(MembershipError::Rejoin(error)) if error.is_refusal() => Some(explain(error)),
            _ => None,
        };
        let admitted = match (by_secret, &options.token) {
            (Err(_), Some(token)) => admit(options, credentials, resolver, &servers.list, token).await,
            (result, _) => result,
        };
        if let (Err(_), Some(why)) = (&admitted, refusal) {
            let remedy =
                "start the agent with a current --token; on a revoked machine, first run `coracle reset-identity`";
            options
                .findings
                .set(FINDING, Some(Finding::new(format!("this node cannot rejoin its cluster: {why}"), remedy)));
        }
        let admitted = admitted.map_err(|error| explain(&error))?;
        self.use_what_is_kept(&admitted).map_err(|error| explain(&error))
    }
}

/// Whether the token was made for a CA that the cluster of this node has or had. A short one names none.
fn is_known(token: &JoinToken, roots: &[CertificateDer<'static>], settings: Option<&ClusterSettings>) -> bool {
    let JoinToken::Full(token) = token else { return true };
    let former = settings.is_some_and(|settings| settings.former_cas.contains(&token.ca_hash));
    former || roots.iter().any(|root| CaHash::of(root) == token.ca_hash)
}

fn connectable(
    roots: &[CertificateDer<'static>],
    resolver: &Resolver,
    list: ServerList,
) -> Result<Servers, rustls::Error> {
    let dialer = Dialer::new(roots, NodeIdentity::default(), resolver.clone())?;
    Ok(Servers::new(list, dialer, None))
}

/// Asks until a server answers.
async fn first_admission(
    options: &JoinOptions,
    credentials: &Credentials,
    resolver: &Resolver,
    list: &ServerList,
    token: &JoinToken,
) -> Result<Admitted, MembershipError> {
    let mut retry = Backoff::new(ADMISSION.0, ADMISSION.1);
    loop {
        match admit(options, credentials, resolver, list, token).await {
            Ok(admitted) => return Ok(admitted),
            Err(MembershipError::Admission(error)) if !error.is_final() => {
                tracing::warn!(error = explain(&error), "not admitted yet; retrying");
                tokio::time::sleep(retry.delay()).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Keeps what a server gave.
fn keep(
    credentials: &Credentials,
    node_name: &str,
    key: &FreshKey,
    admitted: &Admitted,
) -> Result<(), CredentialsError> {
    credentials.keep_root(&admitted.ca)?;
    credentials.keep_certificate(key, &admitted.certificate, node_name)?;
    // Last: with it this is a member.
    credentials.keep_cluster(&admitted.settings)
}

fn new_request(options: &JoinOptions, credentials: &Credentials) -> Result<(FreshKey, AgentRequest), CredentialsError> {
    let node_secret = credentials.node_secret()?;
    let key = FreshKey::make(&options.node_name)?;
    let known_cas = credentials.roots()?.iter().map(CaHash::of).collect();
    let request = AgentRequest { node_name: options.node_name.clone(), node_secret, csr: key.csr.clone(), known_cas };
    Ok((key, request))
}

/// Admission by the node secret; keeps the result.
async fn rejoin(
    options: &JoinOptions,
    credentials: &Credentials,
    resolver: &Resolver,
    list: &ServerList,
) -> Result<Admitted, MembershipError> {
    let root = credentials.roots()?.into_iter().next().ok_or(MembershipError::NoToken)?;
    let (key, request) = new_request(options, credentials)?;
    let admitted = rejoin::request(resolver, list, &root, &request).await?;
    keep(credentials, &options.node_name, &key, &admitted)?;
    list.learn_with_aliases(admitted.servers.clone(), admitted.aliases.clone());
    Ok(admitted)
}

/// Asks every server once until one lets us in, and keeps what it gives.
async fn admit(
    options: &JoinOptions,
    credentials: &Credentials,
    resolver: &Resolver,
    list: &ServerList,
    token: &JoinToken,
) -> Result<Admitted, MembershipError> {
    let (key, request) = new_request(options, credentials)?;
    let mut last = MembershipError::NoServer;
    for server in list.all() {
        let attempt = Box::pin(admission::request(resolver, &server, token, &request));
        match stall::warn_during(resolver, &server, attempt).await {
            Ok(admitted) => {
                keep(credentials, &options.node_name, &key, &admitted)?;
                list.learn_with_aliases(admitted.servers.clone(), admitted.aliases.clone());
                tracing::info!(server, "admitted to the cluster");
                return Ok(admitted);
            }
            Err(error) if error.is_final() => return Err(error.into()),
            Err(error) => last = error.into(),
        }
    }
    Err(last)
}
