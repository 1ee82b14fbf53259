//! What a machine remembers of upgrades. The old binary, the new one and the guard all change it, under a lock.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use anyhow::Context;
use coracle_common::upgrade::protocol::{Attempt, Failure, Previous};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use super::installation::Installation;

const FILE: &str = "state.json";

/// `DATA/server/upgrade/state.json`. Binaries of different releases read it, so fields are only ever added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// From just before the new binary is executed until it is installed or the old one runs again.
    pub trial: Option<Trial>,
    /// What a rollback installs.
    pub previous: Option<Previous>,
    /// The last trial, if that failed.
    pub failure: Option<Failure>,
    /// The agents that the failed trial has missed although others have connected, until the old binary has reviewed that.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub missing: BTreeSet<String>,
    /// The attempt whose failure such a review has withdrawn. Its next failure stands.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repeated: Option<String>,
}

/// A binary that runs but is not installed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Trial {
    /// Its version.
    pub version: String,
    /// Its terms.
    pub attempt: Attempt,
    /// The files.
    pub installation: Installation,
    /// The binary that it replaces; none in a rollback.
    pub replaces: Option<Previous>,
    /// The process.
    pub pid: u32,
    /// A supervisor starts the installed binary when the process ends.
    pub is_supervised: bool,
    /// Another server could dial this one before the trial.
    #[serde(default)]
    pub was_dialled: bool,
    /// The agents that were connected to this server before the trial; none if the old binary does not record them.
    #[serde(default)]
    pub agents: Option<BTreeSet<String>>,
    /// Why it has failed, once that is decided.
    pub verdict: Option<String>,
}

impl Record {
    /// Reads it; a machine that was never upgraded has the default.
    pub fn read(data_dir: &Path) -> anyhow::Result<Record> {
        let path = super::directory(data_dir).join(FILE);
        let parsed = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Record::default()),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        parsed.with_context(|| format!("read {}; remove that file if it is damaged", path.display()))
    }

    /// Changes it durably, unless `change` fails.
    pub fn update(data_dir: &Path, change: impl FnOnce(&mut Record) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let directory = super::directory(data_dir);
        let lock =
            || Flock::lock(File::open(&directory)?, FlockArg::LockExclusive).map_err(|(_, e)| io::Error::from(e));
        let _lock = lock().with_context(|| format!("lock {}", directory.display()))?;
        let mut record = Record::read(data_dir)?;
        change(&mut record)?;
        let path = directory.join(FILE);
        coracle_common::files::write_durably(&path, &serde_json::to_vec_pretty(&record)?, 0o600)
            .map(|()| coracle_apimachinery::mirror::update(&path))
            .with_context(|| format!("write {}", path.display()))
    }

    /// Whether the last trial may have failed only because agents were switched off, and can still be repeated.
    pub fn needs_review(&self) -> bool {
        let is_first = |failure: &Failure| self.repeated.as_ref() != Some(&failure.attempt);
        !self.missing.is_empty() && self.failure.as_ref().is_some_and(is_first)
    }

    /// Decides against the trial. The first reason stays.
    pub fn reject(&mut self, reason: &str) {
        if let Some(trial) = &mut self.trial {
            trial.verdict.get_or_insert_with(|| reason.to_owned());
        }
    }

    /// Ends a trial whose binary was not installed. Without a verdict it can be repeated.
    pub fn abandon(&mut self) {
        let Some(trial) = self.trial.take() else { return };
        trial.installation.discard();
        self.failure = trial
            .verdict
            .map(|reason| Failure { attempt: trial.attempt.id, reason: format!("version {} {reason}", trial.version) });
    }

    /// Ends a trial whose binary is installed.
    pub fn accept(&mut self) {
        let Some(trial) = self.trial.take() else { return };
        trial.installation.discard();
        (self.previous, self.failure) = (trial.replaces, None);
    }
}
