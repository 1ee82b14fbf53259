//! A server claims the name of its own node, as an agent does when it joins.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use coracle_auth::node_claims::Proof;
use coracle_auth::pki::files;
use coracle_common::findings::{Code, Finding};

use super::cluster::Cluster;
use super::{Settings, node_secret, revocation};

/// Without a leader the claim cannot be checked, and the node starts as before: its pods need none.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(5);
const FINDING: Code = Code::NodeName;

/// Lists the servers of a restored snapshot until the next claim.
pub(crate) fn restored_path(data_dir: &Path) -> PathBuf {
    data_dir.join("server/restored.json")
}

/// A snapshot of these servers was restored. If this server has one of their names, it replaces that machine, whose node secret is
/// in no snapshot.
///
/// # Errors
/// The file cannot be written.
pub fn note_restored(data_dir: &Path, servers: &[String]) -> anyhow::Result<()> {
    Ok(files::write_durably(&restored_path(data_dir), &serde_json::to_vec(servers)?, 0o600)?)
}

fn proof(data_dir: &Path, name: &str) -> Proof {
    let bytes = std::fs::read(restored_path(data_dir)).unwrap_or_default();
    let servers: Vec<String> = serde_json::from_slice(&bytes).unwrap_or_default();
    if servers.iter().any(|server| server == name) { Proof::Restore } else { Proof::Token }
}

/// Returns when the node may start. While it may not, `status` shows why.
pub async fn claim(cluster: &Cluster, settings: &Settings) {
    let findings = &settings.node.findings;
    while let Err(error) = attempt(cluster, settings).await {
        let what = format!("this server runs no node: {error:#}");
        findings.set(FINDING, Some(Finding::new(what, "correct the cause; the node then starts automatically")));
        tokio::time::sleep(RETRY_DELAY).await;
    }
    findings.set(FINDING, None);
}

async fn attempt(cluster: &Cluster, settings: &Settings) -> anyhow::Result<()> {
    let (data_dir, name) = (&settings.data_dir, &settings.node.name);
    let (secret, keys) = (node_secret(data_dir)?, cluster.keyring.keys.current());
    let claimed = revocation::admit_node(cluster, &keys, name, &secret, proof(data_dir, name));
    match tokio::time::timeout(CLAIM_TIMEOUT + cluster.node.network_slack(), claimed).await {
        Ok(Err(status)) if status.code() == 403 => anyhow::bail!("{}", status.message()),
        Ok(Err(status)) => tracing::warn!(error = status.message(), "the name of the node was not confirmed"),
        Ok(Ok(_)) => match std::fs::remove_file(restored_path(data_dir)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            removed => removed.with_context(|| format!("remove {}", restored_path(data_dir).display()))?,
        },
        Err(_) => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_takes_over_the_name_of_a_server_but_not_of_an_agent() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(proof(dir.path(), "s1"), Proof::Token);
        note_restored(dir.path(), &["s1".to_owned(), "s2".to_owned()]).unwrap();
        assert_eq!([proof(dir.path(), "s2"), proof(dir.path(), "a1")], [Proof::Restore, Proof::Token]);
    }
}
