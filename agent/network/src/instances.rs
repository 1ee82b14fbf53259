//! Other instances in the node's network namespace.
//!
//! Routes, routing rules, the DNS address and the overlay's port cannot carry an instance's ID, so a namespace has room for one
//! node. The owner is recognized by its links and tables, which stay while its process is stopped, as its pods do.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use coracle_common::findings::Finding;
use coracle_common::instance::Instance;
use ipnet::IpNet;

use super::netlink::{NetlinkError, Socket};
use super::{NetworkError, teardown};

/// An instance that has set up its network in this namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherInstance {
    id: String,
    /// Earlier releases do not record it.
    data_dir: Option<PathBuf>,
}

impl OtherInstance {
    fn new(instance: &Instance) -> Self {
        Self::with_record(instance, instance.data_dir())
    }

    /// The path of a directory that was moved and replaced by a link leads to another instance, possibly this one.
    fn with_record(instance: &Instance, recorded: Option<PathBuf>) -> Self {
        Self { id: instance.id().to_owned(), data_dir: recorded.filter(|dir| Instance::of(dir) == *instance) }
    }

    fn cause(&self) -> String {
        let place = self.data_dir.as_ref().map(|dir| format!(", in {}", dir.display())).unwrap_or_default();
        format!("another instance of Coracle (ID {}{place}) has its pod network on this machine", self.id)
    }

    fn remedy(&self) -> String {
        let dir = self.data_dir.as_deref().unwrap_or(Path::new("ITS_DIRECTORY")).display();
        format!(
            "stop its service and end its pods with `coracle uninstall --keep-data --data-dir {dir}`, or reboot if that \
             directory is gone or has moved"
        )
    }
}

impl fmt::Display for OtherInstance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}, and a second node would take its addresses and routes. Run this one in a container or a virtual machine, \
             or as a server with --disable-agent. To replace the other instance, {}",
            self.cause(),
            self.remedy()
        )
    }
}

/// Refuses a new node beside another instance in the namespace of the calling thread.
///
/// An upgrade must not stop a node that works, so one that has run before only reports a finding.
///
/// # Errors
/// [`NetworkError::OtherInstance`], or the kernel cannot be read.
pub fn check(instance_id: &str, agent_dir: &Path) -> Result<(), NetworkError> {
    refuse_if(instance_id, |_| !agent_dir.join("ipam").exists())
}

/// Refuses a node whose last ranges overlap those of another instance in the namespace of the calling thread.
///
/// # Errors
/// [`NetworkError::OtherInstance`], or the kernel cannot be read.
pub fn check_ranges(instance_id: &str, agent_dir: &Path) -> Result<(), NetworkError> {
    refuse_if(instance_id, |other| {
        other.data_dir.as_ref().is_some_and(|dir| ranges_overlap(agent_dir, &dir.join("agent")))
    })
}

/// A node that is set up here already is never refused.
fn refuse_if(instance_id: &str, conflicts: impl Fn(&OtherInstance) -> bool) -> Result<(), NetworkError> {
    let owners = owners()?;
    if owners.iter().any(|owner| owner.id() == instance_id) {
        return Ok(());
    }
    let other = owners.iter().map(OtherInstance::new).find(conflicts);
    other.map_or(Ok(()), |other| Err(NetworkError::OtherInstance(other)))
}

/// Whether another instance uses the namespace of the calling thread.
pub(crate) fn has_other(instance_id: &str) -> Result<bool, NetlinkError> {
    Ok(owners()?.iter().any(|owner| owner.id() != instance_id))
}

/// This runs with every repair, so it does not list the chains, of which each Service has some.
pub(crate) fn finding(instance_id: &str) -> Result<Option<Finding>, NetlinkError> {
    let other = owners_of_links()?.iter().find(|owner| owner.id() != instance_id).map(OtherInstance::new);
    Ok(other.map(|other| {
        Finding::new(format!("{}: the two can take each other's addresses and routes", other.cause()), other.remedy())
    }))
}

fn owners() -> Result<BTreeSet<Instance>, NetlinkError> {
    let mut owners = owners_of_links()?;
    // With CNI plug-ins an instance has only tables. A kernel without nftables has none.
    if let Ok(mut socket) = Socket::netfilter() {
        owners.extend(socket.chains().unwrap_or_default().iter().filter_map(|chain| Instance::named(&chain.table)));
    }
    Ok(owners)
}

fn owners_of_links() -> Result<BTreeSet<Instance>, NetlinkError> {
    let links = Socket::route()?.links()?;
    Ok(links.iter().filter_map(|link| Instance::named(link.alias.split_once(' ')?.0)).collect())
}

fn ranges_overlap(agent_dir: &Path, other_agent_dir: &Path) -> bool {
    let ranges = |dir: &Path| -> Vec<IpNet> {
        teardown::last_ranges(dir).map(|(pods, services)| [pods, services].concat()).unwrap_or_default()
    };
    let others = ranges(other_agent_dir);
    ranges(agent_dir).iter().any(|own| others.iter().any(|other| own.contains(other) || other.contains(own)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moved_directory_no_longer_belongs_to_its_earlier_instance() {
        let root = tempfile::tempdir().unwrap();
        let (old, new) = (root.path().join("old"), root.path().join("new"));
        std::fs::create_dir(&old).unwrap();
        let instance = Instance::of(&old);
        assert_eq!(OtherInstance::with_record(&instance, Some(old.clone())).data_dir.as_ref(), Some(&old));
        std::fs::rename(&old, &new).unwrap();
        std::os::unix::fs::symlink(&new, &old).unwrap();
        assert_eq!(OtherInstance::with_record(&instance, Some(old)).data_dir, None);
    }
}
