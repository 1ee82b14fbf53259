//! `--cluster-reset` and its restore path. In the configuration file or the environment they are seen by every start, so there
//! they act only once: a setting that was forgotten must not discard the cluster's state at the next boot.

use std::path::PathBuf;

use coracle_auth::pki::files;
use coracle_common::findings::{Code, Finding};
use coracle_node::lock::DataDirLock;
use coracle_server::{Settings, reset};

use super::{runtime, terminal};
use crate::configuration::Configuration;
use crate::configuration::value::{Origin, Value};

/// Holds the restore path of the configured reset that was carried out, until a start without the settings.
const APPLIED: &str = "server/reset-applied.json";

/// Resets or restores if that is due. Returns whether it did; otherwise the server starts.
pub(super) fn run(configuration: &Configuration, settings: &mut Settings) -> anyhow::Result<bool> {
    let flag = configuration.value("cluster-reset").filter(|_| settings.cluster_reset);
    let path = configuration.value("cluster-reset-restore-path").filter(|_| settings.restore_path.is_some());
    let marker = settings.data_dir.join(APPLIED);
    let Some(setting) = path.or(flag) else {
        // A marker that stays only prevents a reset, with a finding.
        let _ = std::fs::remove_file(&marker);
        return Ok(false);
    };
    let is_typed = flag.into_iter().chain(path).any(|value| value.origin == Origin::CommandLine);
    let is_configured = !is_typed || matches!(setting.origin, Origin::File { .. });
    coracle_node::disk::release_reserve(&settings.data_dir);
    let _lock = DataDirLock::take(&settings.data_dir)?;
    if is_configured && is_applied(settings) {
        anyhow::ensure!(!is_typed, "{} has been restored already; remove the setting first", setting.place());
        ignore(settings, setting, "it applies only once");
        return Ok(false);
    }
    if is_typed && configuration.is_member() {
        let consequence = match settings.restore_path {
            Some(_) => "The whole cluster returns to the state of the snapshot; its current state is kept.",
            None => "This server becomes a cluster of its own, without writes that only the others have.",
        };
        terminal::consent_if_attended(false, consequence)?;
    }
    let result = runtime()?.block_on(reset::run(settings));
    // A reset that is refused today must not succeed during a later outage of the other servers.
    let is_final = result.is_ok() || (settings.restore_path.is_none() && configuration.is_member());
    if is_configured && is_final {
        files::write_durably(&marker, &serde_json::to_vec(&settings.restore_path)?, 0o600)?;
        if let Err(error) = &result {
            ignore(settings, setting, &format!("{error:#}"));
            return Ok(false);
        }
    }
    result.map(|()| true)
}

/// Whether a start ignores the configured reset. Only another snapshot is a new order; a damaged marker is not.
pub(super) fn is_applied(settings: &Settings) -> bool {
    let Ok(marker) = &std::fs::read(settings.data_dir.join(APPLIED)) else { return false };
    let path = settings.restore_path.as_ref();
    path.is_none() || !serde_json::from_slice::<Option<PathBuf>>(marker).is_ok_and(|applied| applied.as_ref() != path)
}

fn ignore(settings: &mut Settings, setting: &Value, why: &str) {
    (settings.cluster_reset, settings.restore_path) = (false, None);
    let remedy = "remove cluster-reset and cluster-reset-restore-path from the configuration and restart";
    let finding = Finding::new(format!("{} is ignored: {why}", setting.place()), remedy);
    settings.node.findings.set(Code::ClusterReset, Some(finding));
}
