//! The part of an upgrade that runs on every machine: it receives a binary, tries it, and goes back if that fails.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | [`Upgrader`], which serves them |
//! | [`binaries`] | the verified binaries in the data directory |
//! | `installation` | the installed binary, and who owns it |
//! | `record` | what survives a restart |
//! | [`trial`] | runs the new binary in place of the old one, and installs it when it is healthy |
//! | [`agents`] | the agents that must connect again in the trial of a server |
//! | `contact` | whether the link was up during a trial |
//! | [`guard`] | the process that ends a trial whose binary cannot |

pub mod agents;
pub mod binaries;
mod contact;
pub mod guard;
mod installation;
mod record;
#[cfg(test)]
mod tests;
pub mod trial;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use anyhow::{Context, ensure};
use bytes::Bytes;
use coracle_apimachinery::release::{CLUSTER_VERSIONS, stamp};
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::upgrade::protocol::{Failure, MAX_REQUEST, Request, State};
use coracle_common::upgrade::release::{self, Manifest, Signed};
use coracle_kubelet::server::upgrade::UpgradeEndpoint;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::agents::AgentList;
use self::binaries::Binaries;
use self::contact::Contact;
use self::installation::Installation;
use self::record::{Record, Trial};
use self::trial::Candidate;
use crate::{process, restart};

/// Returns the failing readiness checks of a server.
pub type ReadinessCheck = Box<dyn Fn() -> Option<String> + Send + Sync>;
/// Returns whether another server has a connection to this one that it has dialled itself.
pub type InboundCheck = Box<dyn Fn() -> bool + Send + Sync>;

/// Upgrades this machine. Clones are one.
#[derive(Clone)]
pub struct Upgrader(Arc<Inner>);

struct Inner {
    data_dir: PathBuf,
    findings: Findings,
    installation: Installation,
    binaries: Binaries,
    /// Without a key this machine trusts the servers to have verified a release.
    key: Option<String>,
    /// Serializes changes of the binaries.
    files: Mutex<()>,
    /// The digests that the plan needs; none on a server until it knows the plan.
    retained: Mutex<Option<Vec<String>>>,
    readiness: OnceLock<ReadinessCheck>,
    inbound: OnceLock<InboundCheck>,
    /// The agents, and since when they can connect.
    agents: OnceLock<(AgentList, std::time::Instant)>,
    is_server: bool,
    is_busy: AtomicBool,
    contact: Mutex<Contact>,
    is_stopping: AtomicBool,
    unsaved_failure: Mutex<Option<Failure>>,
    restart: watch::Sender<Option<Restart>>,
}

/// What follows when this process has stopped.
#[derive(Clone)]
enum Restart {
    Try(Box<Trial>),
    Back,
}

fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("server/upgrade")
}

/// For a command of the installed binary: whether its instance is about to begin a trial, or is in one.
pub fn is_restarting(data_dir: &Path) -> bool {
    Installation::new(installation::own_path(), data_dir).candidate.exists()
        || Record::read(data_dir).is_ok_and(|record| record.trial.is_some())
}

fn own_architecture() -> &'static str {
    release::architecture(coracle_kubelet::node::architecture())
}

impl Upgrader {
    /// For the instance whose lock the caller holds. Continues a trial of this binary, and records the failure of another's.
    pub fn open(data_dir: &Path, findings: &Findings, is_server: bool) -> Upgrader {
        Upgrader::open_as(installation::own_path(), stamp().public_key.clone(), data_dir, findings, is_server)
    }

    fn open_as(path: PathBuf, key: Option<String>, data_dir: &Path, findings: &Findings, is_server: bool) -> Upgrader {
        let recovered = Record::read(data_dir).and_then(|record| {
            if record.trial.is_none() {
                return Ok(record);
            }
            Record::update(data_dir, |record| {
                trial::recover(record, &path, &stamp().version);
                Ok(())
            })?;
            Record::read(data_dir)
        });
        let finding =
            |error| Finding::new(format!("{error:#}"), "correct the cause and restart; until then upgrades fail");
        let record = recovered
            .map_err(|error| findings.set(Code::UpgradeRecoveryFailed, Some(finding(error))))
            .unwrap_or_default();
        let needs_review = is_server && record.needs_review();
        let Record { trial, missing, .. } = record;
        let installation =
            trial.as_ref().map_or_else(|| Installation::new(path, data_dir), |it| it.installation.clone());
        let upgrader = Upgrader(Arc::new(Inner {
            data_dir: data_dir.to_owned(),
            findings: findings.clone(),
            installation,
            binaries: Binaries::of(data_dir),
            key,
            files: Mutex::default(),
            retained: Mutex::new((!is_server).then(Vec::new)),
            readiness: OnceLock::new(),
            inbound: OnceLock::new(),
            agents: OnceLock::new(),
            is_server,
            is_busy: AtomicBool::new(trial.is_some() || needs_review),
            contact: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            unsaved_failure: Mutex::default(),
            restart: watch::Sender::new(None),
        }));
        match trial {
            Some(trial) => drop(coracle_tasks::spawn(upgrader.clone().judge(trial))),
            None if needs_review => drop(coracle_tasks::spawn(upgrader.clone().review_failure(missing))),
            None => {
                upgrader.0.installation.discard();
                upgrader.prune(None);
            }
        }
        upgrader
    }

    /// Neither an upgrade nor a stop is under way.
    pub(crate) fn is_idle(&self) -> bool {
        !self.0.is_busy.load(Ordering::Acquire) && !self.0.is_stopping.load(Ordering::Acquire)
    }

    /// A server is not ready before this call.
    pub fn set_readiness(&self, check: ReadinessCheck) {
        let _ = self.0.readiness.set(check);
    }

    /// A server counts as not dialled before this call.
    pub fn set_inbound(&self, check: InboundCheck) {
        let _ = self.0.inbound.set(check);
    }

    fn is_dialled(&self) -> bool {
        self.0.inbound.get().is_some_and(|check| check())
    }

    /// The binaries of this machine.
    pub fn binaries(&self) -> &Binaries {
        &self.0.binaries
    }

    /// Names the digests that a server must keep for other machines. When they change, all others are removed. Blocks.
    pub fn retain(&self, digests: Vec<String>) {
        let before = self.0.retained.lock().replace(digests.clone());
        if before != Some(digests) {
            self.prune(None);
        }
    }

    /// Serves [`Upgrader::handle`] over the node's links.
    pub fn endpoint(&self) -> UpgradeEndpoint {
        let upgrader = self.clone();
        UpgradeEndpoint::new(MAX_REQUEST, move |body| {
            let upgrader = upgrader.clone();
            async move {
                let state = upgrader.handle(body).await.and_then(|state| Ok(serde_json::to_string(&state)?));
                state.map_err(|error| format!("{error:#}"))
            }
        })
    }

    /// Serves an encoded [`Request`] of a server.
    ///
    /// # Errors
    /// The machine refuses it.
    pub async fn handle(&self, body: Bytes) -> anyhow::Result<State> {
        self.0.contact.lock().record(std::time::Instant::now());
        self.blocking(move |upgrader| {
            let (request, bytes) = Request::decode(&body).context("invalid request")?;
            upgrader.serve(request, bytes)
        })
        .await
    }

    /// Returns when the process is to stop gracefully and then call [`Upgrader::restart`].
    pub async fn restart_requested(&self) {
        // `self` holds the sender, so the channel stays open.
        let _ = self.0.restart.subscribe().wait_for(Option::is_some).await;
    }

    /// Whether a restart was requested, and no signal has overruled it.
    pub fn wants_restart(&self) -> bool {
        self.0.restart.borrow().is_some() && !self.0.is_stopping.load(Ordering::Acquire)
    }

    fn request_restart(&self, restart: Restart) {
        if !self.0.is_stopping.load(Ordering::Acquire) {
            self.0.restart.send_replace(Some(restart));
        }
    }

    /// Replaces this process with the binary that is to run next. The lock of the data directory must be released.
    ///
    /// # Errors
    /// It returns only when no program can be executed.
    pub fn restart(&self) -> anyhow::Result<()> {
        let restart = self.0.restart.borrow().clone();
        match restart.filter(|_| self.wants_restart()) {
            Some(Restart::Try(trial)) => self.execute(&trial),
            Some(Restart::Back) => process::replace(&self.0.installation.installed),
            None => process::restart(),
        }
    }

    /// For a process that is stopped by a signal: ends its trial, so that the guard starts nothing. The leader repeats the trial.
    pub fn abandon(&self) {
        self.0.is_stopping.store(true, Ordering::Release);
        if !self.0.is_busy.load(Ordering::Acquire) {
            return;
        }
        let abandoned = Record::update(&self.0.data_dir, |record| {
            record.abandon();
            Ok(())
        });
        self.0.installation.discard();
        if let Err(error) = abandoned {
            tracing::warn!(error = format!("{error:#}"), "failed to end the trial");
        }
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Upgrader) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let upgrader = self.clone();
        coracle_tasks::spawn_blocking(move || work(&upgrader)).await?
    }

    fn serve(&self, request: Request, bytes: &[u8]) -> anyhow::Result<State> {
        match request {
            Request::State => self.state(None),
            Request::Check { release, architectures } => {
                let checked = self.verify(&release).and_then(|manifest| self.check(&manifest, &architectures));
                let obstacle = checked.err().map(|error| format!("{error:#}"));
                Ok(State { obstacle, ..self.state(release.parse().ok().as_ref())? })
            }
            Request::CheckSettings { release } => {
                let state = self.state(None)?;
                let checked = self.check_settings(release.as_ref(), &state);
                let obstacle = tokio::runtime::Handle::current().block_on(checked).err();
                Ok(State { obstacle: obstacle.map(|error| format!("{error:#}")), ..state })
            }
            Request::Receive { release, architecture, offset } => {
                let manifest = self.verify(&release)?;
                if offset == 0 {
                    self.prune(Some(&manifest));
                }
                let _files = self.0.files.lock();
                self.0.binaries.append(manifest.binary(&architecture)?, offset, bytes)?;
                self.state(Some(&manifest))
            }
            Request::Install { release, plan, attempt } => {
                let manifest = self.verify(&release)?;
                self.check(&manifest, &[])?;
                let binary = manifest.binary(own_architecture())?.clone();
                self.begin(Candidate { version: manifest.version, binary, attempt, plan: Some(plan) })
            }
            Request::Revert { attempt } => {
                let previous = self.state(None)?.previous.context("it has no previous binary")?;
                self.0.installation.check()?;
                self.begin(Candidate { version: previous.version, binary: previous.binary, attempt, plan: None })
            }
        }
    }

    fn begin(&self, candidate: Candidate) -> anyhow::Result<State> {
        let is_running = candidate.version == stamp().version;
        ensure!(is_running || self.0.binaries.has(&candidate.binary), "it lacks the binary of {}", candidate.version);
        if !is_running && !self.0.is_busy.swap(true, Ordering::AcqRel) {
            *self.0.unsaved_failure.lock() = None;
            coracle_tasks::spawn(self.clone().prepare(candidate));
        }
        self.state(None)
    }

    fn verify(&self, release: &Signed) -> anyhow::Result<Manifest> {
        match &self.0.key {
            Some(key) => release.verify(key).context("its binary accepts only releases with its own key"),
            None => Ok(release.parse()?),
        }
    }

    /// Fails unless this machine can install the release, and hold its binaries for these other architectures.
    fn check(&self, manifest: &Manifest, architectures: &[String]) -> anyhow::Result<()> {
        let (own, Inner { binaries, installation, data_dir, .. }) = (own_architecture(), &*self.0);
        let (mut held, mut installed) = (0, 0);
        let is_new = manifest.version != stamp().version;
        if is_new {
            installation.check()?;
            installed = manifest.binary(own)?.size;
            held = std::fs::metadata("/proc/self/exe").map_or(0, |data| data.len());
        }
        for (name, binary) in &manifest.binaries {
            if (architectures.contains(name) || (is_new && name == own)) && !binaries.has(binary) {
                held += binary.size.saturating_sub(binaries.received(binary));
            }
        }
        installation.check_room(data_dir, held, installed)
    }

    async fn check_settings(&self, release: Option<&Signed>, state: &State) -> anyhow::Result<()> {
        let (version, binary) = match (release, &state.previous) {
            (Some(release), _) => {
                let manifest = self.verify(release)?;
                restart::check().await?;
                (manifest.version.clone(), manifest.binary(own_architecture())?.clone())
            }
            (None, Some(previous)) => (previous.version.clone(), previous.binary.clone()),
            (None, None) => return Ok(()),
        };
        let Some(program) = self.0.binaries.program(&binary) else { return Ok(()) };
        restart::check_with(&program).await.with_context(|| format!("with version {version}"))
    }

    /// The state without what is on disk.
    fn health(&self) -> State {
        let starting = || self.0.is_server.then(|| "it is starting".to_owned());
        State {
            version: stamp().version.clone(),
            architecture: own_architecture().to_owned(),
            cluster_versions: CLUSTER_VERSIONS,
            unready: self.0.readiness.get().map_or_else(starting, |check| check()),
            node_ready: self.0.findings.node_ready(),
            busy: self.0.is_busy.load(Ordering::Acquire),
            obstacle: None,
            partial: Default::default(),
            complete: Default::default(),
            previous: None,
            failure: None,
        }
    }

    fn state(&self, manifest: Option<&Manifest>) -> anyhow::Result<State> {
        // Before the record: a machine that is no longer busy has recorded the outcome.
        let mut state = self.health();
        let record = Record::read(&self.0.data_dir)?;
        // A binary that was installed by hand has no predecessor here.
        state.previous = record.previous.filter(|previous| previous.successor == state.version);
        state.failure = self.0.unsaved_failure.lock().clone().or(record.failure);
        for (name, binary) in manifest.iter().flat_map(|manifest| &manifest.binaries) {
            if self.0.binaries.has(binary) {
                state.complete.insert(name.clone());
            } else {
                state.partial.insert(name.clone(), self.0.binaries.received(binary));
            }
        }
        Ok(state)
    }

    fn set_idle(&self) {
        self.0.is_busy.store(false, Ordering::Release);
        self.prune(None);
    }

    /// Bounds the binaries to the previous one, those of the plan, and those of the release that is arriving.
    fn prune(&self, arriving: Option<&Manifest>) {
        let _files = self.0.files.lock();
        let (Some(retained), Ok(record)) = (self.0.retained.lock().clone(), Record::read(&self.0.data_dir)) else {
            return;
        };
        if self.0.is_busy.load(Ordering::Acquire) {
            return;
        }
        let binaries = arriving.iter().flat_map(|manifest| manifest.binaries.values());
        let binaries = binaries.chain(record.previous.as_ref().map(|previous| &previous.binary));
        let kept: Vec<&str> = binaries.map(|binary| &binary.sha256).chain(&retained).map(String::as_str).collect();
        self.0.binaries.prune(&kept);
    }
}
