//! Gives the worker the settings, the check and the parts of `coracle uninstall` that it needs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use coracle_migrate::installation::Installation;
use coracle_migrate::report::Report;
use coracle_migrate::seed::Target;
use coracle_migrate::source::Source;
use coracle_migrate::switch::journal::Journal;
use coracle_migrate::worker::Installer;
use futures::future::LocalBoxFuture;

use super::{check, data_dir, settings};
use crate::cli::{install, uninstall};
use crate::configuration::{Checked, Role};

pub struct ThisMachine;

impl Installer for ThisMachine {
    fn configure(&self, journal: &Journal) -> anyhow::Result<BTreeMap<String, String>> {
        let mut plan = settings::plan(&journal.k3s, &mut Report::default())?;
        if journal.token.is_some() {
            plan.follow_cluster();
        }
        if !journal.is_server() {
            plan.follow_servers(&journal.offer.network);
        }
        coracle_common::files::private_folder(data_dir()).context("create the data directory")?;
        plan.write()?;
        Ok(plan.environment().clone())
    }

    fn seed_target(&self, k3s: &Installation) -> anyhow::Result<Target> {
        let Checked::Server(settings) = settings::plan(k3s, &mut Report::default())?.check()? else {
            bail!("only a server can begin a migration");
        };
        Ok(Target::of(&settings))
    }

    fn check<'a>(&self, source: &'a Source, journal: &'a Journal) -> LocalBoxFuture<'a, anyhow::Result<Report>> {
        Box::pin(check::report(source, Some(&journal.k3s), &journal.allowed_drivers))
    }

    fn binary(&self) -> &Path {
        uninstall::installed_binary().0
    }

    fn units(&self, journal: &Journal) -> Vec<(String, String)> {
        let (binary, is_packaged) = uninstall::installed_binary();
        let role = if journal.is_server() { Role::Server } else { Role::Agent };
        if is_packaged { Vec::new() } else { install::units(role, binary, data_dir()) }
    }

    fn own_kubeconfig(&self, data_dir: &Path) -> Option<PathBuf> {
        uninstall::own_kubeconfig(data_dir)
    }

    fn remove_services(&self, errors: &mut Vec<String>) {
        uninstall::remove_services(errors);
    }

    fn remove_pods(&self, data_dir: &Path, errors: &mut Vec<String>) {
        uninstall::remove_pods(data_dir, errors);
    }
}
