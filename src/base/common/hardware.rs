//! A fingerprint of the machine that does not travel with its disk, so that a copy of a data directory can be recognized.
//!
//! | source | not used |
//! | --- | --- |
//! | DMI UUID, serial number in the device tree | placeholders |
//! | factory MAC addresses | those of USB adapters, which move between machines; random ones; those derived from the machine ID |
//! | in a container: its links and the inode of the data directory | either alone: a restart changes the first, a restore the second |
//!
//! It detects accidents and is no credential. Sources come and go with drivers, so fingerprints are compared with
//! [`Fingerprint::compare`]; `==` only shows whether a saved one is up to date.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Addresses of each kind in a fingerprint.
const MAX_LINKS: usize = 8;
/// Links of pods and of the overlay, whose addresses may be equal on all nodes.
const CLUSTER_LINKS: [&str; 4] = ["cv", "co", "cali", "lxc"];
/// The default of AMI's firmware, in both byte orders.
const PLACEHOLDERS: [&str; 2] = ["03000200-0400-0500-0006-000700080009", "00020003-0004-0005-0006-000700080009"];
/// Locally administered, but part of a virtual machine's definition.
const QEMU_PREFIX: [u8; 3] = [0x52, 0x54, 0x00];

/// Hashes of what identifies a machine. The default matches nothing and contradicts nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fingerprint {
    dmi: Option<u32>,
    serial: Option<u32>,
    adapters: Vec<u32>,
    container: Option<Container>,
}

/// A network namespace without a device of its own, which shares the board with others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Container {
    links: Vec<u32>,
    directory: u32,
}

/// The result of [`Fingerprint::compare`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Match {
    /// The same machine.
    Same,
    /// The disk was copied or moved, or the board was replaced.
    Different,
    /// The two have no source in common, as on a board without a serial number and with random MAC addresses.
    Unknown,
}

struct Link {
    name: String,
    mac: [u8; 6],
}

impl Fingerprint {
    /// Of this machine. `directory` exists, holds the identity in question, and is the same in every call.
    #[must_use]
    pub fn read(directory: &Path) -> Self {
        let link = |one: nix::ifaddrs::InterfaceAddress| {
            let address = *one.address?.as_link_addr()?;
            let mac = address.addr().filter(|mac| address.halen() == 6 && *mac != [0; 6])?;
            Some(Link { name: one.interface_name, mac })
        };
        let mut links: Vec<Link> = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(link).collect();
        links.retain(|link| !CLUSTER_LINKS.iter().any(|prefix| link.name.starts_with(prefix)));
        Self::from_sources(Path::new("/sys"), &links, std::fs::metadata(directory).map_or(0, |found| found.ino()))
    }

    /// Of an imaginary machine, for tests.
    #[must_use]
    pub fn with_serial(serial: &str) -> Self {
        Self { serial: Some(hash(serial.as_bytes())), ..Self::default() }
    }

    fn from_sources(sys: &Path, links: &[Link], inode: u64) -> Self {
        let devices: Vec<&Link> = links.iter().filter(|link| link.is_device(sys)).collect();
        let factory = devices.iter().filter(|link| link.has_factory_address(sys));
        Self {
            dmi: identifier(&sys.join("class/dmi/id/product_uuid")),
            serial: identifier(&sys.join("firmware/devicetree/base/serial-number")),
            adapters: factory.take(MAX_LINKS).map(|link| hash(&link.mac)).collect(),
            container: (devices.is_empty() && !links.is_empty()).then(|| Container {
                links: links.iter().take(MAX_LINKS).map(|link| hash(&link.mac)).collect(),
                directory: hash(&inode.to_le_bytes()),
            }),
        }
    }

    /// Whether both are of one machine. One source that differs decides, since some vendors give all boards one UUID.
    #[must_use]
    pub fn compare(&self, other: &Self) -> Match {
        let containers = self.container.as_ref().zip(other.container.as_ref());
        let container =
            containers.map(|(a, b)| a.directory == b.directory || overlap(&a.links, &b.links) == Some(true));
        let agreements = [&self.agreements(other)[..], &[container]].concat();
        if agreements.contains(&Some(false)) {
            Match::Different
        } else if agreements.contains(&Some(true)) {
            Match::Same
        } else {
            Match::Unknown
        }
    }

    /// Whether one identifier is equal and another is not, as after a firmware update or with a replaced or late adapter.
    #[must_use]
    pub fn differs_in_part(&self, other: &Self) -> bool {
        let agreements = self.agreements(other);
        agreements.contains(&Some(true)) && agreements.contains(&Some(false))
    }

    fn agreements(&self, other: &Self) -> [Option<bool>; 3] {
        [
            overlap(self.dmi.as_slice(), other.dmi.as_slice()),
            overlap(self.serial.as_slice(), other.serial.as_slice()),
            overlap(&self.adapters, &other.adapters),
        ]
    }
}

impl Link {
    /// sysfs shows the network namespace that mounted it, which may have another link of this name.
    fn is_device(&self, sys: &Path) -> bool {
        let folder = sys.join("class/net").join(&self.name);
        folder.join("device").exists() && text(&folder.join("address")).replace(':', "") == hex::encode(self.mac)
    }

    fn has_factory_address(&self, sys: &Path) -> bool {
        let folder = sys.join("class/net").join(&self.name);
        let usb = std::fs::read_link(folder.join("device/subsystem")).is_ok_and(|bus| bus.ends_with("usb"));
        // The kernel also reports the random address of a boot loader as permanent, but that one is locally administered.
        let assigned = self.mac[0] & 2 == 0 || self.mac.starts_with(&QEMU_PREFIX);
        !usb && assigned && text(&folder.join("addr_assign_type")) == "0"
    }
}

fn overlap(a: &[u32], b: &[u32]) -> Option<bool> {
    (!a.is_empty() && !b.is_empty()).then(|| a.iter().any(|one| b.contains(one)))
}

fn identifier(path: &Path) -> Option<u32> {
    let value = text(path);
    let blank = value.chars().all(|digit| matches!(digit, '0' | 'f' | '-'));
    (!blank && !PLACEHOLDERS.contains(&value.as_str())).then(|| hash(value.as_bytes()))
}

fn text(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim_matches(['\0', '\n', ' ']).to_ascii_lowercase()
}

fn hash(bytes: &[u8]) -> u32 {
    let digest = Sha256::digest(bytes);
    u32::from_le_bytes([digest[0], digest[1], digest[2], digest[3]])
}

#[cfg(test)]
mod tests {
    use super::*;

    const FACTORY: u8 = 0;
    const RANDOM: u8 = 2;

    /// Each link is its bus, which is empty for a virtual one, and the first and last byte of its address.
    fn machine(uuid: &str, links: &[(&str, u8, u8)], inode: u64) -> Fingerprint {
        let sys = tempfile::tempdir().unwrap();
        let write =
            |path: &str, text: &str| crate::files::write(&sys.path().join(path), text.as_bytes(), 0o600).unwrap();
        write("class/dmi/id/product_uuid", uuid);
        let link = |(number, &(bus, first, last)): (usize, &(&str, u8, u8))| {
            let (name, mac) = (format!("eth{number}"), [first, 1, 1, 1, 1, last]);
            write(&format!("class/net/{name}/address"), &hex::encode(mac));
            write(&format!("class/net/{name}/addr_assign_type"), "0\n");
            if !bus.is_empty() {
                let device = sys.path().join(format!("class/net/{name}/device"));
                std::fs::create_dir(&device).unwrap();
                std::os::unix::fs::symlink(format!("../bus/{bus}"), device.join("subsystem")).unwrap();
            }
            Link { name, mac }
        };
        Fingerprint::from_sources(sys.path(), &links.iter().enumerate().map(link).collect::<Vec<_>>(), inode)
    }

    #[test]
    fn a_machine_stays_the_same_when_adapters_come_and_go() {
        let first = machine("a1", &[("pci", FACTORY, 1)], 1);
        for links in
            [&[][..], &[("usb", FACTORY, 2)], &[("pci", FACTORY, 3), ("pci", FACTORY, 1)], &[("pci", RANDOM, 4)]]
        {
            assert_eq!(first.compare(&machine("A1\n", links, 2)), Match::Same, "{links:?}");
        }
    }

    #[test]
    fn another_board_differs_even_with_the_same_uuid() {
        let first = machine("a1", &[("pci", FACTORY, 1)], 1);
        assert_eq!(first.compare(&machine("a2", &[], 1)), Match::Different);
        assert_eq!(first.compare(&machine("a1", &[("pci", FACTORY, 2)], 1)), Match::Different);
    }

    #[test]
    fn placeholders_and_random_addresses_prove_nothing() {
        for uuid in ["", "0000-0000", PLACEHOLDERS[0]] {
            let boot = |mac| machine(uuid, &[("platform", RANDOM, mac)], 1);
            assert_eq!(boot(1).compare(&boot(2)), Match::Unknown);
        }
    }

    #[test]
    fn a_container_differs_only_with_other_links_and_a_copied_directory() {
        let container = |mac, inode| machine("a1", &[("", RANDOM, mac)], inode);
        assert_eq!(container(1, 1).compare(&container(2, 1)), Match::Same);
        assert_eq!(container(1, 1).compare(&container(1, 2)), Match::Same);
        assert_eq!(container(1, 1).compare(&container(2, 2)), Match::Different);
    }
}
