//! The links of the host that forward for clusters.
//!
//! `net.ipv4.ip_forward` is never written. That would overwrite other settings, and a program that needs forwarding could not show
//! it by turning it on. Instead, forwarding is turned on for each link on which replies can arrive. Once another program has set
//! `ip_forward`, the links are its business: they are neither restricted nor restored.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use coracle_network::sysctl;

use super::{OWN_NAMESPACE, UPLINK_PREFIX, route_socket};
use crate::DevError;
use crate::error::{Step, unless_missing};
use crate::lock::create_and_lock;

/// Like the settings, the record lasts until a reboot. All clusters of a network namespace share it.
const FOLDER: &str = "/run/coracle-dev";
const GLOBAL: &str = "net/ipv4/ip_forward";

/// The record. No other keeper or command changes the host's network until this is dropped.
pub(super) struct Forwarding {
    file: PathBuf,
    /// The links whose forwarding was off.
    pub opened: BTreeSet<String>,
    _lock: File,
}

impl Forwarding {
    pub fn lock() -> Result<Forwarding, DevError> {
        let lock = create_and_lock(Path::new(FOLDER), File::lock).step(format_args!("lock {FOLDER}"))?;
        let namespace = fs::metadata(OWN_NAMESPACE).step("identify the network namespace")?.ino();
        let file = Path::new(FOLDER).join(format!("forwarding-{namespace}.json"));
        let opened = fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        Ok(Forwarding { file, opened, _lock: lock })
    }

    /// Records which links must forward. The caller restricts them before it calls [`Forwarding::turn_on`].
    pub fn plan(&mut self) -> Result<(), DevError> {
        let mut opened = BTreeSet::new();
        if !sysctl::has(GLOBAL, "1") {
            let mut socket = route_socket()?;
            let addresses = socket.addresses()?;
            for link in socket.links()? {
                let receives_replies = addresses.iter().any(|(index, ip)| *index == link.index && ip.is_ipv4());
                let is_needed = receives_replies && link.name != "lo" && !link.name.starts_with(UPLINK_PREFIX);
                if self.opened.contains(&link.name) || is_needed && sysctl::has(&setting(&link.name), "0") {
                    opened.insert(link.name);
                }
            }
        }
        // Another program may have set the global value, and with it that of all links, while they were read.
        if sysctl::has(GLOBAL, "1") {
            opened.clear();
        }
        if opened != self.opened || !self.file.exists() {
            let bytes = serde_json::to_vec(&opened).step("encode the record of forwarding")?;
            coracle_common::files::write(&self.file, &bytes, 0o600)
                .step(format_args!("write {}", self.file.display()))?;
            self.opened = opened;
        }
        Ok(())
    }

    pub fn turn_on(&self, uplink: &str) -> Result<(), DevError> {
        self.opened.iter().map(String::as_str).chain([uplink]).try_for_each(|link| set(link, "1"))
    }

    /// Turns forwarding off again, unless another cluster or another program needs it.
    pub fn restore_if_unused(&self) -> Result<(), DevError> {
        if route_socket()?.links()?.iter().any(|link| link.name.starts_with(UPLINK_PREFIX)) {
            return Ok(());
        }
        if !sysctl::has(GLOBAL, "1") {
            self.opened.iter().try_for_each(|link| set(link, "0"))?;
        }
        unless_missing(fs::remove_file(&self.file)).step(format_args!("remove {}", self.file.display()))
    }
}

impl Drop for Forwarding {
    fn drop(&mut self) {
        // The folder stays while it has a record.
        let _ = fs::remove_dir(FOLDER);
    }
}

fn setting(link: &str) -> String {
    format!("net/ipv4/conf/{link}/forwarding")
}

fn set(link: &str, value: &str) -> Result<(), DevError> {
    let setting = setting(link);
    if sysctl::has(&setting, value) {
        return Ok(());
    }
    unless_missing(sysctl::write(&setting, value)).step(format_args!("set /proc/sys/{setting} to {value}"))
}
