//! A trial from its preparation to its verdict.
//!
//! | state | installed path | who runs | after a crash or a power cut |
//! | --- | --- | --- | --- |
//! | prepared | old | old | nothing has happened; the leader repeats its request |
//! | recorded | old | new, and the guard | the old binary starts and reports the failure |
//! | renamed | new | new | the new binary starts and completes the record |

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use coracle_apimachinery::release::{CLUSTER_VERSIONS, stamp};
use coracle_common::upgrade::protocol::{Attempt, CUT_OFF, Failure, MAX_TIMEOUT, Previous};
use coracle_common::upgrade::release::Binary;

use super::agents::{self, Awaited};
use super::record::{Record, Trial};
use super::{Restart, Upgrader, binaries, guard};
use crate::{process, restart};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a binary must stay healthy before it is installed.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// How long `coracle version` may take. It needs neither a sync nor the network, so slow disks and links add nothing.
const VERSION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an agent needs its link to become Ready.
const LINK_TIME: Duration = Duration::from_secs(30);
const NOT_DIALLED: &str = "no other server can connect to this one any more";

/// The binary to try.
pub(super) struct Candidate {
    pub version: String,
    pub binary: Binary,
    pub attempt: Attempt,
    /// The plan that installs it; none in a rollback.
    pub plan: Option<String>,
}

/// Completes the record of a trial that ended with its process. `path` and `version` are those of this program.
pub(super) fn recover(record: &mut Record, path: &Path, version: &str) {
    match &record.trial {
        Some(trial) if trial.version != version => {
            record
                .reject("exited, or the machine restarted, before it became healthy; the machine's log has the cause");
            record.abandon();
        }
        Some(trial) if trial.installation.installed == path => record.accept(),
        _ => {}
    }
}

impl Upgrader {
    /// Places the candidate while this process still serves, then requests the restart.
    pub(super) async fn prepare(self, candidate: Candidate) {
        let attempt = candidate.attempt.id.clone();
        match self.place(candidate).await {
            Ok(trial) => self.request_restart(Restart::Try(Box::new(trial))),
            Err(error) => {
                let failed = self.blocking(move |upgrader| {
                    upgrader.record_failure(attempt, &error);
                    upgrader.set_idle();
                    Ok(())
                });
                drop(failed.await);
            }
        }
    }

    async fn place(&self, candidate: Candidate) -> anyhow::Result<Trial> {
        let Candidate { version, binary, mut attempt, plan } = candidate;
        attempt.timeout = attempt.timeout.min(MAX_TIMEOUT);
        let successor = version.clone();
        let replaces = self.blocking(move |upgrader| {
            let (binaries, _files) = (&upgrader.0.binaries, upgrader.0.files.lock());
            upgrader.0.installation.place(&binary, &binaries.path(&binary))?;
            let Some(plan) = plan else { return Ok(None) };
            let own = || File::open("/proc/self/exe").context("open the running binary");
            let binary = binaries::measure(own()?, io::sink())?;
            binaries.import(&binary, own()?)?;
            let version = stamp().version.clone();
            Ok(Some(Previous { version, cluster_versions: CLUSTER_VERSIONS, binary, successor, plan }))
        });
        let (replaces, installation) = (replaces.await?, self.0.installation.clone());
        check_version(&installation.candidate, &version)
            .await
            .with_context(|| format!("version {version} does not run"))?;
        // This may wait, so it precedes the last check of the settings.
        let agents = if replaces.is_some() { self.connected_agents().await? } else { BTreeSet::new() };
        // The settings may have changed since the command checked them. Only an upgrade needs the way back.
        if replaces.is_some() {
            restart::check().await?;
        }
        restart::check_with(&installation.candidate).await.with_context(|| format!("with version {version}"))?;
        let (pid, is_supervised) = (std::process::id(), guard::is_supervised());
        let (was_dialled, agents) = (self.is_dialled(), Some(agents));
        Ok(Trial { version, attempt, installation, replaces, pid, is_supervised, was_dialled, agents, verdict: None })
    }

    /// Replaces this process with the binary of the trial, or with itself if that fails.
    pub(super) fn execute(&self, trial: &Trial) -> anyhow::Result<()> {
        tracing::info!(version = trial.version, "starting another binary on trial");
        let recorded = Record::update(&self.0.data_dir, |record| {
            (record.trial, record.failure) = (Some(trial.clone()), None);
            record.missing.clear();
            Ok(())
        });
        let started = recorded.and_then(|()| guard::spawn(&self.0.data_dir));
        if let Err(error) = started.and_then(|()| process::replace(&trial.installation.candidate)) {
            self.record_failure(trial.attempt.id.clone(), &error);
        }
        process::restart()
    }

    fn record_failure(&self, attempt: String, error: &anyhow::Error) {
        let reason = format!("{error:#}");
        tracing::error!(error = reason, "the upgrade of this machine failed");
        self.0.installation.discard();
        let failure = Failure { attempt, reason };
        // A full disk is a likely cause, and must not hide the failure.
        *self.0.unsaved_failure.lock() = Some(failure.clone());
        let _ = Record::update(&self.0.data_dir, |record| {
            (record.trial, record.failure) = (None, Some(failure));
            record.missing.clear();
            Ok(())
        });
    }

    /// In the binary on trial: installs it once it is healthy, or requests the way back.
    pub(super) async fn judge(self, trial: Trial) {
        let mut awaited = match (&trial.replaces, &trial.agents) {
            (Some(_), None) => Awaited::Unlisted,
            (_, agents) => Awaited::Each(agents.clone().unwrap_or_default()),
        };
        let passed = self.wait_until_healthy(&trial, &mut awaited).await;
        let missing = self.possibly_offline(&trial, awaited).await;
        // The target of a rollback has worked here before, and what keeps it from being healthy may be the reason for the rollback.
        let passed = if trial.replaces.is_none() { Ok(()) } else { passed };
        let conclude = move |upgrader: &Upgrader| {
            let installed = passed.and_then(|()| Record::update(&upgrader.0.data_dir, install));
            if let Err(error) = &installed {
                Record::update(&upgrader.0.data_dir, |record| {
                    record.reject(&format!("{error:#}"));
                    record.missing = missing;
                    Ok(())
                })?;
            } else {
                upgrader.set_idle();
            }
            installed
        };
        match self.blocking(conclude).await {
            Ok(()) => tracing::info!(version = trial.version, "the trial has passed; this binary is installed"),
            Err(error) => {
                tracing::error!(
                    error = format!("{error:#}"),
                    "the trial has failed; going back to the installed binary"
                );
                self.request_restart(Restart::Back);
            }
        }
    }

    async fn wait_until_healthy(&self, trial: &Trial, awaited: &mut Awaited) -> anyhow::Result<()> {
        let (begin, mut healthy_since) = (Instant::now(), Instant::now());
        let timeout = trial.attempt.timeout;
        while healthy_since.elapsed() < SETTLE_TIME {
            // The store of a server that is not ready may lag.
            if !awaited.is_met() && self.health().unready.is_none() {
                awaited.observe(&self.agents().await.context("failed to read the Nodes")?.0);
            }
            if let Some(why) = self.own_fault(trial).or_else(|| awaited.obstacle()) {
                let linked = self.0.contact.lock().duration(Instant::now());
                let is_cut_off = !self.0.is_server && linked < LINK_TIME.min(Duration::from_secs(timeout / 2));
                let why = if is_cut_off { CUT_OFF } else { &why };
                ensure!(begin.elapsed().as_secs() < timeout, "did not become healthy within {timeout} s: {why}");
                healthy_since = Instant::now();
            }
            tokio::time::sleep(if awaited.is_met() { POLL_INTERVAL } else { agents::POLL_INTERVAL }).await;
        }
        Ok(())
    }

    /// Why this machine is not healthy, whatever its agents do.
    fn own_fault(&self, trial: &Trial) -> Option<String> {
        // A binary that the leader cannot reach could never be rolled back.
        let is_unreached = !self.0.contact.lock().was_made();
        // Callbacks hide that a server accepts no connection, until a second one has the same binary and the majority is lost.
        let is_closed = trial.was_dialled && !self.is_dialled();
        let unreached = is_unreached.then_some(CUT_OFF).or(is_closed.then_some(NOT_DIALLED));
        self.health().why_unhealthy().or(unreached).map(str::to_owned)
    }

    /// The missing agents, if nothing else speaks against this binary and other agents prove that it accepts connections.
    async fn possibly_offline(&self, trial: &Trial, awaited: Awaited) -> BTreeSet<String> {
        match awaited {
            Awaited::Each(missing) if !missing.is_empty() && self.own_fault(trial).is_none() => {
                let (agents, _) = self.agents().await.unwrap_or_default();
                if agents.iter().any(|agent| agent.is_connected) { missing } else { BTreeSet::new() }
            }
            _ => BTreeSet::new(),
        }
    }
}

fn install(record: &mut Record) -> anyhow::Result<()> {
    match &record.trial {
        Some(Trial { verdict: None, installation, .. }) => installation.promote().context("was not installed")?,
        _ => bail!("became healthy too late"),
    }
    record.accept();
    Ok(())
}

/// Finds a binary that cannot run on this machine before anything is stopped for it. The version also tells the new binary from
/// the old one in [`recover`].
async fn check_version(program: &Path, version: &str) -> anyhow::Result<()> {
    let output = restart::output(program, &["version", "-o", "json"].map(Into::into), VERSION_TIMEOUT).await;
    let output = output.context("run `coracle version`")?;
    ensure!(output.status.success(), "`coracle version` failed ({})", output.status);
    let reported: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    ensure!(reported["version"] == version, "the binary reports the version {}", reported["version"]);
    Ok(())
}
