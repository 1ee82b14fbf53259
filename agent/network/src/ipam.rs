//! Addresses of this node's pods, and what is known of each attachment, on disk.
//!
//! One file per pod in `DATA/agent/ipam/`, written by rename.
//!
//! The file of a detached pod moves to the pod's folder, so that its next sandbox gets the same addresses. Without a server, other
//! nodes could not learn of new ones.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use coracle_apimachinery::ordering::Gather;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{HostPort, NetworkError};
use crate::attempts::RETENTION;

/// The first addresses of a range are kept for the node itself (the overlay's device, a bridge).
const RESERVED: u128 = 2;
/// How many released addresses are remembered.
const RELEASED_MAX: usize = 1024;
/// The folders of pods, beside ours, and the file in each that holds the last attachment.
const PODS: &str = "pods";
const FORMER: &str = "attachment.json";
const RANGES: &str = "ranges";
/// Ending of a file that is being written. One that is found was written when an agent died.
const HALF: &str = "tmp";

/// One attached pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// `metadata.uid`.
    pub uid: String,
    /// `metadata.namespace`.
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
    /// `metadata.labels` when the pod was attached.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Addresses, primary family first.
    pub ips: Vec<IpAddr>,
    /// Name of the link on the node's side; empty if a CNI plug-in has attached the pod.
    pub link: String,
    /// The pod's network namespace.
    #[serde(default)]
    pub netns: PathBuf,
    /// `hostPort`s.
    #[serde(default)]
    pub host_ports: Vec<HostPort>,
    /// Limits of its link.
    #[serde(default)]
    pub bandwidth: crate::bandwidth::Bandwidth,
}

/// The node's ranges and what is taken of them.
#[derive(Debug, Default)]
pub struct Ipam {
    directory: PathBuf,
    ranges: Vec<IpNet>,
    attachments: BTreeMap<String, Attachment>,
    /// Where the search for a free address begins, so that an address rests before it is used again.
    cursor: BTreeMap<IpNet, u128>,
    /// Released addresses, oldest first. They are used last: other nodes' network policies may still take one for its last pod.
    released: VecDeque<IpAddr>,
    handovers: Handovers,
}

/// Addresses that have got a new pod lately, with its uid and the time. The kernel may still have notes about their previous pods.
pub(crate) type Handovers = BTreeMap<IpAddr, (String, Instant)>;

impl Ipam {
    /// Reads what is on disk. A file that cannot be understood is removed: it is of a pod before a power cut.
    pub fn load(directory: PathBuf) -> Result<Self, NetworkError> {
        let storage = |step| {
            let path = directory.clone();
            move |source| NetworkError::Storage { step, path, source }
        };
        std::fs::create_dir_all(&directory).map_err(storage("create"))?;
        let mut ipam = Self { directory: directory.clone(), ..Self::default() };
        for entry in std::fs::read_dir(&directory).map_err(storage("read"))? {
            let path = entry.map_err(storage("read"))?.path();
            if path.extension().is_some_and(|extension| extension == HALF) {
                // Nobody would give back what it says.
                std::fs::remove_file(&path).map_err(storage("remove"))?;
                continue;
            }
            let bytes = std::fs::read(&path).map_err(storage("read"))?;
            if path.file_name().is_some_and(|name| name == RANGES) {
                ipam.ranges = parse_ranges(&bytes);
                continue;
            }
            match serde_json::from_slice::<Attachment>(&bytes) {
                Ok(attachment) => {
                    ipam.attachments.insert(attachment.uid.clone(), attachment);
                }
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "removing a corrupt address record");
                    std::fs::remove_file(&path).map_err(storage("remove"))?;
                }
            }
        }
        for pod in std::fs::read_dir(directory.with_file_name(PODS)).into_iter().flatten().flatten() {
            ipam.released.extend(former_addresses(&pod.path().join(FORMER)));
        }
        Ok(ipam)
    }

    /// The node's ranges.
    pub fn ranges(&self) -> &[IpNet] {
        &self.ranges
    }

    /// Takes other ranges from now on. Pods keep their addresses until their next sandbox.
    pub fn set_ranges(&mut self, ranges: &[IpNet]) -> Result<(), NetworkError> {
        if self.ranges != ranges {
            let texts: Vec<String> = ranges.iter().map(ToString::to_string).collect();
            // Written first: on a full disk, pods would stop and could not record new addresses.
            self.write(RANGES, &texts)?;
            self.ranges = ranges.to_vec();
        }
        Ok(())
    }

    /// All attached pods.
    pub fn attachments(&self) -> impl Iterator<Item = &Attachment> {
        self.attachments.values()
    }

    pub(crate) fn handovers(&self) -> &Handovers {
        &self.handovers
    }

    /// One attached pod.
    pub fn get(&self, uid: &str) -> Option<&Attachment> {
        self.attachments.get(uid)
    }

    /// Whether a pod has an address of a range that is no longer the node's.
    pub fn is_out_of_range(&self, uid: &str) -> bool {
        let is_outside = |ip: &IpAddr| !self.ranges.iter().any(|range| range.contains(ip));
        !self.ranges.is_empty() && self.get(uid).is_some_and(|known| known.ips.iter().any(is_outside))
    }

    /// The addresses that a pod has; else those that it had, if they are still free; else new ones.
    pub fn addresses_for(&mut self, uid: &str) -> Result<Vec<IpAddr>, NetworkError> {
        if let Some(known) = self.get(uid).filter(|_| !self.is_out_of_range(uid)) {
            return Ok(known.ips.clone());
        }
        let former = former_addresses(&self.former_path(uid));
        let is_free = |(ip, range): (&IpAddr, &IpNet)| {
            range.contains(ip) && !self.attachments().any(|other| other.ips.contains(ip))
        };
        let fits =
            !former.is_empty() && former.len() == self.ranges.len() && former.iter().zip(&self.ranges).all(is_free);
        if fits { Ok(former) } else { self.allocate() }
    }

    fn former_path(&self, uid: &str) -> PathBuf {
        self.directory.with_file_name(PODS).join(uid).join(FORMER)
    }

    /// One free address of each range.
    pub fn allocate(&mut self) -> Result<Vec<IpAddr>, NetworkError> {
        if self.ranges.is_empty() {
            return Err(NetworkError::NoPodCidr);
        }
        let mut used: BTreeSet<IpAddr> =
            self.attachments.values().flat_map(|attachment| attachment.ips.clone()).gather();
        self.released.retain(|ip| !used.contains(ip));
        used.extend(&self.released);
        let mut ips = Vec::new();
        for range in self.ranges.clone() {
            let cursor = self.cursor.get(&range).copied().unwrap_or_default();
            let oldest = || self.released.iter().find(|ip| range.contains(*ip)).map(|ip| (*ip, cursor));
            let (ip, next) = free(range, &used, cursor).or_else(oldest).ok_or(NetworkError::Exhausted { range })?;
            self.cursor.insert(range, next);
            ips.push(ip);
        }
        Ok(ips)
    }

    /// Remembers an attachment.
    pub fn insert(&mut self, attachment: Attachment) -> Result<(), NetworkError> {
        self.write(&attachment.uid, &attachment)?;
        self.handovers.retain(|_, (_, time)| time.elapsed() < RETENTION);
        for ip in &attachment.ips {
            if self.handovers.get(ip).is_none_or(|(uid, _)| *uid != attachment.uid) {
                self.handovers.insert(*ip, (attachment.uid.clone(), Instant::now()));
            }
        }
        self.attachments.insert(attachment.uid.clone(), attachment);
        Ok(())
    }

    /// Forgets an attachment; its addresses are free again.
    pub fn remove(&mut self, uid: &str) -> Result<Option<Attachment>, NetworkError> {
        let path = self.directory.join(uid);
        match std::fs::rename(&path, self.former_path(uid)).or_else(|_| std::fs::remove_file(&path)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(NetworkError::Storage { step: "remove", path, source }),
        }
        let removed = self.attachments.remove(uid);
        for ip in removed.iter().flat_map(|attachment| &attachment.ips) {
            self.released.retain(|earlier| earlier != ip);
            self.released.push_back(*ip);
        }
        self.released.drain(..self.released.len().saturating_sub(RELEASED_MAX));
        Ok(removed)
    }

    fn write(&self, name: &str, value: &impl Serialize) -> Result<(), NetworkError> {
        // A uid comes from the API, where it cannot hold a slash; a file name from outside would be a way out of here.
        let path = self.directory.join(name);
        if path.parent() != Some(self.directory.as_path()) {
            let source = io::ErrorKind::InvalidInput.into();
            return Err(NetworkError::Storage { step: "write", path, source });
        }
        write_by_rename(&path, value).map_err(|source| NetworkError::Storage { step: "write", path, source })
    }
}

/// The node's ranges as the running network has them in `directory`.
pub(crate) fn stored_ranges(directory: &Path) -> Vec<IpNet> {
    parse_ranges(&std::fs::read(directory.join(RANGES)).unwrap_or_default())
}

/// The readable attachments in `directory`. Unlike [`Ipam::load`] it changes nothing, so an agent may be running.
pub(crate) fn stored_attachments(directory: &Path) -> Vec<Attachment> {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let whole = files.map(|file| file.path()).filter(|path| path.extension().is_none_or(|extension| extension != HALF));
    whole.filter_map(|path| serde_json::from_slice(&std::fs::read(path).ok()?).ok()).collect()
}

/// Records the last attachment of a pod that another program has attached.
pub(crate) fn record_former(agent_dir: &Path, attachment: &Attachment) -> io::Result<()> {
    let folder = agent_dir.join(PODS).join(&attachment.uid);
    std::fs::create_dir_all(&folder)?;
    write_by_rename(&folder.join(FORMER), attachment)
}

/// The last attachments of the pods that were detached lately and are not yet deleted. Other pods may have had the addresses of
/// earlier ones since.
pub(crate) fn former_attachments(agent_dir: &Path, now: SystemTime) -> Vec<Attachment> {
    let read = |path: PathBuf| {
        // Moving the file sets its time of change.
        let detached = SystemTime::UNIX_EPOCH + Duration::from_secs(path.metadata().ok()?.ctime().try_into().ok()?);
        if detached + RETENTION < now {
            return None;
        }
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    };
    let folders = std::fs::read_dir(agent_dir.join(PODS)).into_iter().flatten().flatten();
    folders.filter_map(|pod| read(pod.path().join(FORMER))).collect()
}

fn former_addresses(path: &Path) -> Vec<IpAddr> {
    serde_json::from_slice::<Attachment>(&std::fs::read(path).unwrap_or_default())
        .map(|former| former.ips)
        .unwrap_or_default()
}

fn parse_ranges(bytes: &[u8]) -> Vec<IpNet> {
    let texts: Vec<String> = serde_json::from_slice(bytes).unwrap_or_default();
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

/// Writes JSON so that readers see the old or the new content.
pub fn write_by_rename(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let temporary = path.with_extension(HALF);
    std::fs::write(&temporary, serde_json::to_vec(value).map_err(io::Error::other)?)?;
    std::fs::rename(&temporary, path).inspect(|()| coracle_host::writeback::schedule(path))
}

/// The first free address at or after the cursor (a count from the range's begin), and the cursor behind it.
fn free(range: IpNet, used: &BTreeSet<IpAddr>, cursor: u128) -> Option<(IpAddr, u128)> {
    let bits = u32::from(range.max_prefix_len() - range.prefix_len());
    let size = 1_u128.checked_shl(bits).unwrap_or(u128::MAX);
    // The last address of an IPv4 range is its broadcast address.
    let end = if range.addr().is_ipv4() { size.saturating_sub(1) } else { size };
    if end <= RESERVED {
        return None;
    }
    let start = if (RESERVED..end).contains(&cursor) { cursor } else { RESERVED };
    // No more than all taken addresses can stand in the way.
    let tries = (end - RESERVED).min(used.len() as u128 + 1);
    (0..tries).find_map(|step| {
        let offset = RESERVED + (start - RESERVED + step) % (end - RESERVED);
        let ip = nth(range, offset);
        (!used.contains(&ip)).then_some((ip, offset + 1))
    })
}

fn nth(range: IpNet, offset: u128) -> IpAddr {
    match range.network() {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits().wrapping_add(offset as u32)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits().wrapping_add(offset)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attachment(uid: &str, ips: &[IpAddr]) -> Attachment {
        Attachment {
            bandwidth: Default::default(),
            uid: uid.into(),
            namespace: "n".into(),
            name: "p".into(),
            labels: BTreeMap::new(),
            ips: ips.to_vec(),
            link: "cv0".into(),
            netns: PathBuf::new(),
            host_ports: Vec::new(),
        }
    }

    #[test]
    fn addresses_rest_before_they_are_used_again_and_the_edges_are_never_given_out() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::load(dir.path().join("ipam")).unwrap();
        assert!(matches!(ipam.allocate(), Err(NetworkError::NoPodCidr)));
        ipam.set_ranges(&["10.42.0.0/29".parse().unwrap()]).unwrap();
        let mut seen = Vec::new();
        for uid in ["a", "b", "c", "d", "e"] {
            let ips = ipam.allocate().unwrap();
            seen.push(ips[0].to_string());
            ipam.insert(attachment(uid, &ips)).unwrap();
            if uid == "a" {
                ipam.remove(uid).unwrap();
            }
        }
        assert_eq!(seen, ["10.42.0.2", "10.42.0.3", "10.42.0.4", "10.42.0.5", "10.42.0.6"]);
        let ips = ipam.allocate().unwrap();
        assert_eq!(ips[0].to_string(), "10.42.0.2", "the freed one comes after all others");
        ipam.insert(attachment("f", &ips)).unwrap();
        assert!(matches!(ipam.allocate(), Err(NetworkError::Exhausted { .. })));
        ipam.remove("d").unwrap();
        ipam.remove("b").unwrap();
        assert_eq!(ipam.allocate().unwrap()[0].to_string(), "10.42.0.5", "the one that was released first");
    }

    #[test]
    fn the_last_holder_of_an_address_is_known_as_long_as_the_notes_of_the_kernel() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join(PODS).join("a")).unwrap();
        let mut ipam = Ipam::load(dir.path().join("ipam")).unwrap();
        let ips = ["10.42.0.2".parse().unwrap()];
        ipam.insert(attachment("a", &ips)).unwrap();
        let first = ipam.handovers().clone();
        ipam.remove("a").unwrap();
        assert_eq!(former_attachments(dir.path(), SystemTime::now()), [attachment("a", &ips)]);
        assert_eq!(former_attachments(dir.path(), SystemTime::now() + 2 * RETENTION), []);
        ipam.insert(attachment("a", &ips)).unwrap();
        assert_eq!(*ipam.handovers(), first, "another sandbox of a pod is no handover");
        ipam.remove("a").unwrap();
        ipam.insert(attachment("b", &ips)).unwrap();
        assert_eq!(ipam.handovers()[&ips[0]].0, "b");
    }

    #[test]
    fn attachments_survive_a_restart_and_damaged_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ipam");
        let mut ipam = Ipam::load(path.clone()).unwrap();
        ipam.set_ranges(&["10.42.3.0/24".parse().unwrap(), "fd00:42::/64".parse().unwrap()]).unwrap();
        let ips = ipam.allocate().unwrap();
        assert_eq!(ips[1].to_string(), "fd00:42::2");
        ipam.insert(attachment("a", &ips)).unwrap();
        std::fs::write(path.join("torn"), b"").unwrap();
        std::fs::copy(path.join("a"), path.join("a.tmp")).unwrap();
        assert_eq!(stored_attachments(&path), [attachment("a", &ips)]);
        let ipam = Ipam::load(path.clone()).unwrap();
        assert_eq!(ipam.get("a").unwrap().ips, ips);
        assert_eq!(ipam.ranges().len(), 2);
        assert!(!path.join("torn").exists() && !path.join("a.tmp").exists());
    }

    #[test]
    fn a_pod_is_out_of_range_only_once_another_range_is_stored() {
        let dir = tempfile::tempdir().unwrap();
        let load = || Ipam::load(dir.path().to_owned()).unwrap();
        let (mut ipam, next) = (load(), ["10.42.1.0/24".parse().unwrap()]);
        ipam.insert(attachment("a", &["10.42.0.2".parse().unwrap()])).unwrap();
        assert!(!ipam.is_out_of_range("a"), "no range is known");
        ipam.set_ranges(&["10.42.0.0/24".parse().unwrap()]).unwrap();

        let obstacle = dir.path().join(RANGES).with_extension(HALF);
        std::fs::create_dir(&obstacle).unwrap();
        ipam.set_ranges(&next).unwrap_err();
        assert!(!ipam.is_out_of_range("a"));

        std::fs::remove_dir(obstacle).unwrap();
        ipam.set_ranges(&next).unwrap();
        assert_eq!(["a", "of another network"].map(|uid| load().is_out_of_range(uid)), [true, false]);
    }

    #[test]
    fn a_pod_gets_its_former_address_unless_the_range_has_run_out_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        let attach = |ipam: &mut Ipam, uid: &str| {
            std::fs::create_dir_all(dir.path().join(PODS).join(uid)).unwrap();
            let ips = ipam.addresses_for(uid).unwrap();
            ipam.insert(attachment(uid, &ips)).unwrap();
            ips
        };
        let mut ipam = Ipam::load(dir.path().join("ipam")).unwrap();
        ipam.set_ranges(&["10.42.0.0/29".parse().unwrap()]).unwrap();
        let [a, b] = ["a", "b"].map(|uid| attach(&mut ipam, uid));
        ipam.remove("a").unwrap();
        ipam.remove("b").unwrap();
        let mut ipam = Ipam::load(dir.path().join("ipam")).unwrap();
        let [c, again, _, _, last] = ["c", "b", "d", "e", "f"].map(|uid| attach(&mut ipam, uid));
        assert_eq!((again, last), (b, a));
        ipam.remove("c").unwrap();
        assert_eq!(attach(&mut ipam, "a"), c);
    }

    #[test]
    fn a_uid_cannot_lead_out_of_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::load(dir.path().join("ipam")).unwrap();
        assert!(ipam.insert(attachment("../x", &[])).is_err());
    }
}
