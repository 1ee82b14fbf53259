//! What each [`Action`] does to the real machine.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use coracle_apimachinery::error_chain::explain;
use coracle_common::instance::Instance;
use coracle_kubelet::shutdown::request;
use serde_json::json;
use tokio::time::timeout;

use super::host::Action;
use super::{Installer, Worker, names};
use crate::installation::Installation;
use crate::paths::{CONFIG_DIR, JOIN_CONFIG, OWN_CONFIG, OWN_DATA, data_dir};
use crate::switch::journal::{ATTEMPTS, DIRECTORY, Journal, Request};
use crate::switch::rendezvous::Distribution;
use crate::switch::service::{self, UNITS, Unit};
use crate::switch::step::Step;
use crate::switch::{files, leftovers, memory, scripts};
use crate::{changes, containers, datastore, images, keys, network, seed};

const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Actions<'a> {
    pub worker: &'a Worker,
    pub journal: &'a Journal,
    pub installer: &'a dyn Installer,
}

impl Actions<'_> {
    pub async fn perform(self, action: Action) -> anyhow::Result<()> {
        let worker = self.worker;
        let k3s = &self.journal.k3s;
        match action {
            Action::OpenGate(distribution) => unit(k3s, distribution).open_gate()?,
            Action::AddGate(distribution) => unit(k3s, distribution).add_gate()?,
            Action::RemoveGate(distribution) => unit(k3s, distribution).remove_gate()?,
            Action::Enable(distribution) => unit(k3s, distribution).enable()?,
            Action::Disable(distribution) => unit(k3s, distribution).disable()?,
            Action::Start(distribution) => unit(k3s, distribution).start()?,
            Action::Stop(distribution) => unit(k3s, distribution).stop()?,
            Action::RemoveRequest => Request::remove()?,
            Action::RemoveWorker => service::remove_worker()?,
            Action::StartStandby => service::start_standby()?,
            Action::Install => self.install()?,
            Action::RecordContainers => worker.warn(&containers::prepare(k3s, data_dir(), &worker.first()).await?),
            Action::ImportImages => {
                worker.warn(&images::import(k3s, data_dir(), &|image| worker.detail(image)).await?.warnings)
            }
            Action::Refresh => self.refresh().await?,
            Action::Flush => flush()?,
            Action::Check => self.check().await?,
            Action::CopyDatastore => self.copy_datastore().await?,
            Action::Seed => self.seed().await?,
            Action::DisarmScripts => scripts::disarm(&k3s.scripts, DIRECTORY.as_ref())?,
            Action::KeepLogging => worker.warn(&containers::keep_logging(k3s, data_dir()).await),
            Action::HandOverNetwork => worker.warn(&self.journal.offer.network.hand_over(data_dir())?),
            Action::StopContainers => worker.warn(&containers::stop(k3s, data_dir()).await?.warnings),
            Action::RequireBinary => {
                let binary = self.installer.binary();
                ensure!(binary.exists(), "{} was removed", binary.display());
            }
            Action::RemoveNetwork => self.journal.offer.network.remove()?,
            Action::RequireReady => drop(self.coracle(&["ready"])?),
            Action::LogMemory(before) => {
                let after = memory::of_coracle(&std::env::current_exe()?);
                worker.log(format_args!("Memory: {} MiB with k3s, {} MiB with Coracle", before >> 20, after >> 20));
            }
            Action::RemoveK3s => self.remove_k3s()?,
            Action::RequireDatastore => {
                if let Some(found) = &self.journal.progress.datastore {
                    found.verify(&k3s.data_dir, datastore::COPY.as_ref())?;
                }
            }
            Action::StopPods => self.stop_pods()?,
            Action::AbandonContainers => worker.warn(&Box::pin(containers::abandon(k3s, data_dir())).await),
            Action::StopStrayContainers => worker.warn(&containers::stop_strays(k3s, data_dir()).await?),
            Action::EndLogging => containers::end_logging().await,
            Action::Snapshot => self.snapshot()?,
            Action::CleanUp => self.clean_up()?,
            Action::RestoreScripts => scripts::restore(&k3s.scripts, DIRECTORY.as_ref())?,
            Action::DiscardDatastoreCopy => datastore::discard(datastore::COPY.as_ref())?,
            Action::LogKeptFiles => self.log_kept_files()?,
        }
        Ok(())
    }

    async fn check(&self) -> anyhow::Result<()> {
        let source = self.worker.source().await?;
        let report = self.installer.check(&source, self.journal).await?;
        ensure!(!report.is_blocked(), "something blocks by now:\n{report}");
        Ok(())
    }

    async fn copy_datastore(&self) -> anyhow::Result<()> {
        match &self.journal.progress.datastore {
            Some(found) => {
                found
                    .copy(&self.journal.k3s.data_dir, datastore::COPY.as_ref())
                    .await
                    .context("copy k3s's datastore")?;
                self.worker.detail(format_args!("copied the datastore to {}", datastore::COPY));
            }
            None => self.worker.warn(&[datastore::NOT_COPIED.to_owned()]),
        }
        Ok(())
    }

    fn install(&self) -> anyhow::Result<()> {
        let journal = self.journal;
        let k3s = &journal.k3s;
        let environment = self.installer.configure(journal)?;
        Unit::coracle(k3s.role).require_volumes(k3s, data_dir(), UNITS.as_ref())?;
        Unit::coracle(k3s.role).install(&self.installer.units(journal), &environment)?;
        if let Some(token) = &journal.token {
            // k3s's agents commonly have the server token, which an agent can replace only in this file.
            let token_file = data_dir().join(coracle_node::saved_token::TOKEN_FILE);
            files::write(&token_file, format!("{token}\n").as_bytes(), 0o600)?;
            let config = format!("server: \"https://{}\"\ntoken-file: {}\n", journal.address, json!(token_file));
            return Ok(files::write(&Path::new(CONFIG_DIR).join(JOIN_CONFIG), config.as_bytes(), 0o600)?);
        }
        keys::take_over(k3s, data_dir())?;
        Ok(())
    }

    async fn refresh(&self) -> anyhow::Result<()> {
        // k3s may have lost its quorum; the earlier record then stays.
        timeout(REFRESH_TIMEOUT, containers::prepare(&self.journal.k3s, data_dir(), &self.worker.first()))
            .await
            .ok()
            .transpose()?;
        images::import(&self.journal.k3s, data_dir(), &|_| ()).await?;
        flush()
    }

    async fn seed(&self) -> anyhow::Result<()> {
        let target = self.installer.seed_target(&self.journal.k3s)?;
        let seeded = seed::seed(&self.worker.source().await?, &target).await?;
        self.worker.detail(format_args!("{} objects at revision {}", seeded.objects, seeded.revision));
        Ok(())
    }

    fn remove_k3s(&self) -> anyhow::Result<()> {
        let (journal, k3s) = (self.journal, &self.journal.k3s);
        keys::finish(data_dir())?;
        files::remove(&data_dir().join(changes::INVENTORY))?;
        containers::finish(k3s, data_dir())?;
        journal.offer.network.finish(journal.progress.stopped_at.unwrap_or_default())?;
        for note in leftovers::remove(k3s, journal.offer.network.has_flannel, &journal.progress.volumes)? {
            self.worker.detail(note);
        }
        // Nothing would renew the certificate in k3s's kubeconfig.
        if let Some(own) = self.installer.own_kubeconfig(data_dir())
            && k3s.kubeconfig.canonicalize().is_ok_and(|theirs| own.canonicalize().is_ok_and(|own| own != theirs))
        {
            files::link(&k3s.kubeconfig, &own)?;
        }
        // The unit of a package stays, and must never start.
        if !k3s.service.file.exists() {
            Unit::k3s(k3s).remove_gate()?;
        }
        Unit::coracle(k3s.role).remove_gate()?;
        datastore::discard(datastore::COPY.as_ref())?;
        scripts::discard(DIRECTORY.as_ref())?;
        self.worker
            .log(format_args!("\nk3s is removed. Do not delete {}: volumes stay there.", k3s.storage_dir.display()));
        if !journal.progress.machines.is_empty() {
            self.worker.log(format_args!("Run the same command on {}.", names(&journal.progress.machines)));
        }
        Ok(())
    }

    fn stop_pods(&self) -> anyhow::Result<()> {
        let unmount = || self.worker.warn(&containers::write_back(&self.journal.k3s, data_dir()));
        request::stop_pods_with_full_grace(data_dir(), &unmount).context("stop the pods")
    }

    /// The whole store is kept as well, so one that is damaged does not block the way back.
    fn snapshot(&self) -> anyhow::Result<()> {
        if self.journal.has_started() {
            let directory = self.archive(data_dir())?;
            match self.coracle(&["snapshot", "save", "--name=before-revert", "--dir", &directory.to_string_lossy()]) {
                Ok(output) => self.worker.detail(output.lines().next().unwrap_or_default()),
                Err(error) => self.worker.warn(&[error.to_string()]),
            }
        }
        Ok(())
    }

    fn clean_up(&self) -> anyhow::Result<()> {
        let (journal, mut errors) = (self.journal, Vec::new());
        self.installer.remove_services(&mut errors);
        ensure!(errors.is_empty(), errors.join("\n"));
        files::sync(UNITS.as_ref())?;
        if journal.reached >= Step::StopContainers || journal.has_stale_containers() {
            let has_stopped = journal.reached > Step::StopContainers;
            self.worker.warn(&containers::give_back(&journal.k3s, data_dir(), has_stopped)?);
        }
        if journal.has_started() {
            match network::remove_coracle(Instance::of(data_dir()).id(), data_dir()) {
                // Otherwise neither distribution would run.
                Err(error) if journal.progress.failures + 1 >= ATTEMPTS => {
                    errors.push(format!("{}; a reboot removes what is left", explain(&error)));
                }
                result => result?,
            }
            // It starts a runtime of its own.
            tokio::task::block_in_place(|| self.installer.remove_pods(data_dir(), &mut errors));
            self.worker.warn(&errors);
            for name in OWN_CONFIG {
                let kept = self.archive(CONFIG_DIR.as_ref())?.join(name.replace('/', "-"));
                files::rename(&Path::new(CONFIG_DIR).join(name), &kept)?;
            }
            if journal.is_server() {
                files::rename(&data_dir().join("server"), &self.archive(data_dir())?.join("server"))?;
            }
        }
        let own = OWN_DATA.iter().map(|name| data_dir().join(name));
        for path in own.chain(OWN_CONFIG.iter().map(|name| Path::new(CONFIG_DIR).join(name))) {
            // k3s can start beside what is left.
            if let Err(error) = files::remove(&path) {
                self.worker.warn(&[explain(&error)]);
            }
        }
        Ok(Unit::coracle(journal.k3s.role).remove_gate()?)
    }

    fn log_kept_files(&self) -> anyhow::Result<()> {
        // k3s also starts on an outdated datastore, so only the user knows that the copy is no longer needed.
        if self.journal.progress.datastore.is_some() {
            self.worker
                .log(format_args!("Once k3s works, you can delete the copy of its datastore, {}.", datastore::COPY));
        }
        if self.journal.has_started() && self.journal.is_server() {
            self.worker
                .log(format_args!("Coracle's state and keys are kept in {}.", self.archive(data_dir())?.display()));
        }
        Ok(())
    }

    /// Where a revert keeps Coracle's files of a directory.
    fn archive(&self, directory: &Path) -> anyhow::Result<PathBuf> {
        let archive = directory.join(format!("reverted-{}", self.journal.offer.id));
        coracle_common::files::private_folder(&archive).map_err(files::failed("create", &archive))?;
        Ok(archive)
    }

    /// Runs a command of the installed binary, or of the kept one if that was removed.
    fn coracle(&self, arguments: &[&str]) -> Result<String, service::ServiceError> {
        let installed = self.installer.binary();
        let binary = if installed.exists() { installed } else { Path::new(service::KEPT_BINARY) };
        let mut command = coracle_common::child::command(binary);
        service::run(&format!("coracle {}", arguments.join(" ")), command.args(arguments))
    }
}

pub(super) fn unit(k3s: &Installation, distribution: Distribution) -> Unit {
    match distribution {
        Distribution::K3s => Unit::k3s(k3s),
        Distribution::Coracle => Unit::coracle(k3s.role),
    }
}

/// After the commit, a power cut must not take what was prepared.
fn flush() -> anyhow::Result<()> {
    for directory in [data_dir(), CONFIG_DIR.as_ref()] {
        let flushed = File::open(directory).and_then(|directory| Ok(nix::unistd::syncfs(directory)?));
        flushed.map_err(files::failed("flush", directory))?;
    }
    Ok(())
}
