//! One machine at a time runs a node, even if its disk was copied. The servers decide which (`server/join/holders.rs`).
//!
//! | the disk was last confirmed | pods start |
//! | --- | --- |
//! | on this hardware, or never | at once, also without a server; they stop if another machine has taken over |
//! | on hardware that differs in part | at once without a server; after a refusal, as on other hardware |
//! | on other hardware | when the node's lease has not been renewed for `TAKEOVER_DELAY` |
//! | on other hardware, under another name | when that Node is deleted |

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_apimachinery::client::{Backoff, Client};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::metered::RENEWAL_DELAY;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::hardware::{Fingerprint, Match};
use coracle_common::instance::Instance;
use coracle_common::join::credentials::Credentials;
use coracle_common::join::holder::{Boot, HolderRequest, HolderResponse, Provenance};
use coracle_common::routes;
use coracle_kubelet::node::metering::Metering;
use serde::{Deserialize, Serialize};

/// Three periods of a node's lease. Neither this nor the timeouts below adapt to a slow link, so that an outage cannot pass for an
/// expired lease.
const TAKEOVER_DELAY: Duration = Duration::from_secs(30);
/// How long a silent network delays the pods of a machine that is not in doubt.
const START_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// A takeover follows an interruption, after which a metered node checks at once.
const METERED_CHECK_INTERVAL: Duration = Duration::from_secs(300);
const FILE: &str = "agent/holder.json";
const FINDING: Code = Code::NodeIdentityUnconfirmed;

/// The content of [`FILE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Confirmation {
    name: String,
    boot: Boot,
    epoch: u64,
    displaced: bool,
    /// At the start of the process and at the confirmation. The next boot may have either, since DHCP sets one late.
    #[serde(default)]
    host_names: Vec<String>,
}

/// This machine's claim to the node whose identity is on its disk.
#[derive(Debug, Clone)]
pub struct Holder {
    data_dir: PathBuf,
    boot: Boot,
    host_name: String,
    last: Option<Confirmation>,
    /// It is set on an agent with `--metered`. The machine that its disk came from has the same settings.
    pub metering: Option<Metering>,
}

impl Holder {
    /// Reads the last confirmation in `data_dir`, which exists. A damaged one counts as none.
    #[must_use]
    pub fn open(data_dir: &Path) -> Self {
        let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned();
        let last = std::fs::read(data_dir.join(FILE)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let boot = Boot { id, hardware: Fingerprint::read(data_dir) };
        Self { data_dir: data_dir.to_owned(), boot, host_name: host_name(), last, metering: None }
    }

    /// How the disk came to this boot.
    #[must_use]
    pub fn provenance(&self) -> Provenance {
        match &self.last {
            Some(last) if !last.displaced && self.differs_in_part() => Provenance::Rebooted,
            Some(last) if last.boot.hardware.compare(&self.boot.hardware) == Match::Different => Provenance::Moved,
            Some(last) if last.displaced => Provenance::Displaced,
            Some(last) if last.boot.id == self.boot.id => Provenance::Running,
            _ => Provenance::Rebooted,
        }
    }

    /// This is probably the same machine, so a site without a server must not lose its pods.
    fn differs_in_part(&self) -> bool {
        self.last.as_ref().is_some_and(|last| last.boot.hardware.differs_in_part(&self.boot.hardware))
    }

    /// Whether pods have to wait for a confirmation.
    fn is_in_doubt(&self) -> bool {
        matches!(self.provenance(), Provenance::Moved | Provenance::Displaced)
    }

    /// Whether the directory was copied from another instance on the running kernel.
    #[must_use]
    pub fn is_beside_original(&self) -> bool {
        self.provenance() == Provenance::Moved && self.last.as_ref().is_some_and(|last| last.boot.id == self.boot.id)
    }

    /// The node that last ran from this disk.
    #[must_use]
    pub fn last_name(&self) -> Option<&str> {
        self.last.as_ref().map(|last| last.name.as_str())
    }

    /// Whether that node has run under the present host name.
    #[must_use]
    pub fn knows_host_name(&self) -> bool {
        self.last.as_ref().is_some_and(|last| last.host_names.contains(&self.host_name))
    }

    /// The name to use towards servers. A possible copy must not join under a new one with the original's keys.
    #[must_use]
    pub fn name(&self, configured: &str) -> String {
        self.last_name().filter(|_| self.is_in_doubt() || self.differs_in_part()).unwrap_or(configured).to_owned()
    }

    /// Records that this machine runs the node `name`. For a server, whose membership decides that.
    pub fn confirm(&mut self, name: &str) {
        self.save(name, self.epoch(), false);
    }

    /// Repeats [`Holder::confirm`], which writes only when the host name has changed.
    pub async fn keep_confirming(&mut self, name: &str) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.confirm(name);
        }
    }

    /// Records that another machine runs the node `name`, so that no pod starts after a boot without servers.
    fn displace(&mut self, name: &str) {
        if !self.is_in_doubt() {
            self.save(name, self.epoch(), true);
        }
    }

    fn takeover_extension(&self) -> Duration {
        if self.metering.is_some() { 3 * RENEWAL_DELAY } else { Duration::ZERO }
    }

    fn epoch(&self) -> u64 {
        self.last.as_ref().map_or(0, |last| last.epoch)
    }

    fn save(&mut self, name: &str, epoch: u64, displaced: bool) {
        // Refused hardware must still count as other hardware at the next start.
        let confirmed = self.last.as_ref().filter(|_| displaced && self.differs_in_part());
        let boot = confirmed.map_or(&self.boot, |last| &last.boot).clone();
        let host_names =
            confirmed.map_or_else(|| vec![self.host_name.clone(), host_name()], |last| last.host_names.clone());
        let new = Confirmation { name: name.to_owned(), boot, epoch, displaced, host_names };
        if self.last.as_ref() != Some(&new) {
            let (path, bytes) = (self.data_dir.join(FILE), serde_json::to_vec(&new).unwrap_or_default());
            // A full disk must not keep the node from starting and evicting pods.
            if let Err(error) = coracle_common::files::write_durably(&path, &bytes, 0o600) {
                tracing::warn!(%error, path = %path.display(), "failed to save the holder of the node");
            }
            self.last = Some(new);
        }
    }

    /// Returns when this machine may run pods. `api` has the certificate for [`Holder::name`].
    pub async fn acquire(&mut self, api: &Client, configured: &str, findings: &Findings) {
        let name = self.name(configured);
        if name != configured {
            self.displace(&name);
        }
        if !self.is_in_doubt() {
            let _ = tokio::time::timeout(START_TIMEOUT, self.request(api, &name, None)).await;
            if !self.is_in_doubt() {
                return;
            }
        }
        let mut lease = LeaseObserver { extension: self.takeover_extension(), ..LeaseObserver::default() };
        findings.set(FINDING, Some(self.finding(&name, configured, false)));
        self.stop_pods().await;
        loop {
            // A copy that has seen its original run must not take over when that one reboots.
            let is_copy = self.provenance() == Provenance::Moved && lease.was_renewed;
            findings.set(FINDING, Some(self.finding(&name, configured, is_copy)));
            let expired = lease.expired(Instant::now()).filter(|_| !is_copy && name == configured);
            match self.request(api, &name, expired).await {
                Some(HolderResponse::Confirmed { .. }) => return findings.set(FINDING, None),
                Some(HolderResponse::Held { lease: revision }) => lease.observe(revision, Instant::now()),
                // The holder may have been unable to renew it, too.
                None => lease.unchanged = None,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns when another machine has taken the node over.
    pub async fn displaced(&mut self, api: &Client, name: &str) {
        let mut is_confirmed = self.provenance() == Provenance::Running;
        let mut retry = Backoff::new(RETRY_DELAY, CHECK_INTERVAL);
        let interval = if self.metering.is_some() { METERED_CHECK_INTERVAL } else { CHECK_INTERVAL };
        let mut reconnects = Metering::reconnects(self.metering.as_ref());
        while !self.is_in_doubt() {
            let _ = tokio::time::timeout(if is_confirmed { interval } else { retry.delay() }, reconnects.next()).await;
            is_confirmed = self.request(api, name, None).await.is_some();
        }
    }

    /// Requests a decision and records it; `None` without a response.
    async fn request(&mut self, api: &Client, name: &str, expired_lease: Option<u64>) -> Option<HolderResponse> {
        let node_secret = Credentials::new(self.data_dir.join("agent")).node_secret().ok()?;
        let (boot, provenance, epoch) = (self.boot.clone(), self.provenance(), self.epoch());
        let request = HolderRequest { node_secret, boot, provenance, epoch, expired_lease };
        let response =
            match tokio::time::timeout(REQUEST_TIMEOUT, api.create(routes::JOIN_HOLDER.path, &request)).await.ok()? {
                Ok(response) => response,
                Err(error) => {
                    tracing::debug!(error = explain(&error), "failed to confirm the holder of the node");
                    return None;
                }
            };
        match response {
            HolderResponse::Confirmed { epoch } => self.save(name, epoch, false),
            HolderResponse::Held { .. } => self.displace(name),
        }
        Some(response)
    }

    /// Stops the pods of a displaced machine, whose kubelet must not be running. It writes no status, since that belongs to the holder.
    pub async fn stop_pods(&self) {
        let may_have_pods =
            self.provenance() == Provenance::Displaced || (self.is_in_doubt() && self.differs_in_part());
        if !may_have_pods {
            return;
        }
        let data_dir = self.data_dir.clone();
        let stopped = coracle_tasks::spawn_blocking(move || {
            let external = crate::cri::leave::purge(&Instance::of(&data_dir), &data_dir.join("agent"));
            crate::replication::stop_pods_and_copies(&data_dir).and(external.map_err(std::io::Error::other))
        });
        if let Ok(Err(error)) = stopped.await {
            tracing::error!(error = explain(&error), "failed to stop the pods of a node that another machine runs");
        }
    }

    fn finding(&self, name: &str, configured: &str, is_copy: bool) -> Finding {
        let (cause, alternative) = if name != configured {
            (
                format!("its disk was copied or moved from node {name}, but it is named {configured}"),
                format!("if it replaces that machine, use --node-name {name} or run `kubectl delete node {name}`"),
            )
        } else if is_copy {
            (
                format!("its disk is a copy of node {name}, which was running on another machine"),
                "to replace that machine, turn it off and restart this agent".to_owned(),
            )
        } else if self.provenance() == Provenance::Displaced {
            (
                format!("another machine runs node {name}, and one disk is a copy of the other"),
                "or turn the other machine off, and this one takes over".to_owned(),
            )
        } else {
            let seconds = (TAKEOVER_DELAY + self.takeover_extension()).as_secs();
            (
                format!("its disk was copied or moved from other hardware, where node {name} may still run"),
                format!(
                    "a moved disk takes over once a server is reachable and the node has been silent for {seconds} s"
                ),
            )
        };
        let remedy = format!("to make a copy a node of its own, run `coracle reset-identity` on it; {alternative}");
        Finding::blocking(format!("this machine runs no pods: {cause}"), remedy)
    }
}

/// Measures the silence of a lease on the monotonic clock, so that no two clocks have to agree.
#[derive(Default)]
struct LeaseObserver {
    unchanged: Option<(u64, Instant)>,
    was_renewed: bool,
    /// What a slower lease adds to [`TAKEOVER_DELAY`].
    extension: Duration,
}

impl LeaseObserver {
    fn observe(&mut self, revision: u64, now: Instant) {
        if self.unchanged.is_none_or(|(known, _)| known != revision) {
            self.was_renewed |= self.unchanged.replace((revision, now)).is_some();
        }
    }

    fn expired(&self, now: Instant) -> Option<u64> {
        self.unchanged
            .filter(|(_, since)| now.duration_since(*since) >= TAKEOVER_DELAY + self.extension)
            .map(|(revision, _)| revision)
    }
}

fn host_name() -> String {
    nix::unistd::gethostname().unwrap_or_default().to_string_lossy().to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_expires_only_after_uninterrupted_silence() {
        let (mut lease, start) = (LeaseObserver::default(), Instant::now());
        let later = start + TAKEOVER_DELAY;
        lease.observe(7, start);
        lease.observe(7, later);
        assert_eq!((lease.expired(start), lease.expired(later), lease.was_renewed), (None, Some(7), false));
        lease.observe(8, later);
        assert_eq!((lease.expired(later), lease.was_renewed), (None, true));
    }

    fn boot_with(dir: &Path, id: &str, adapter: u32) -> Holder {
        let boot = serde_json::json!({ "id": id, "hardware": { "dmi": 1, "adapters": [adapter] } });
        Holder { boot: serde_json::from_value(boot).unwrap(), ..Holder::open(dir) }
    }

    #[test]
    fn another_adapter_on_the_same_board_stops_pods_only_after_a_refusal() {
        let dir = tempfile::tempdir().unwrap();
        boot_with(dir.path(), "1", 1).confirm("old");
        let mut changed = boot_with(dir.path(), "2", 2);
        assert_eq!((changed.is_in_doubt(), changed.name("new")), (false, "old".into()));
        changed.displace("old");
        assert_eq!(boot_with(dir.path(), "3", 2).provenance(), Provenance::Moved);
        changed.confirm("old");
        assert_eq!(changed.provenance(), Provenance::Running);
    }

    #[test]
    fn doubt_survives_a_reboot_and_keeps_the_former_name() {
        let dir = tempfile::tempdir().unwrap();
        let boot = |serial, id: &str| Holder {
            boot: Boot { id: id.to_owned(), hardware: Fingerprint::with_serial(serial) },
            ..Holder::open(dir.path())
        };
        let state = |holder: Holder| (holder.provenance(), holder.name("new"));
        boot("a", "1").confirm("old");
        assert_eq!(state(boot("a", "2")), (Provenance::Rebooted, "new".into()));
        boot("b", "3").displace("old");
        assert_eq!(state(boot("b", "4")), (Provenance::Moved, "old".into()));
        boot("a", "5").displace("old");
        assert_eq!(state(boot("a", "6")), (Provenance::Displaced, "old".into()));
        std::fs::write(dir.path().join(FILE), "{").unwrap();
        assert!(!boot("a", "7").is_in_doubt());
    }

    #[test]
    fn a_refusal_does_not_confirm_the_host_name_of_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let boot = |adapter, host: &str| Holder { host_name: host.to_owned(), ..boot_with(dir.path(), "1", adapter) };
        boot(1, "renamed").confirm("a1");
        boot(2, "copy").displace("a1");
        assert_eq!(["renamed", "copy"].map(|host| boot(2, host).knows_host_name()), [true, false]);
    }
}
