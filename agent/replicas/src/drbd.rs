//! DRBD 8.4, the version in mainline Linux. The state comes from `/proc/drbd`, which waits for no disk and no lock.

use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use coracle_volume_types::replicated::{Disk, Link};
use sha2::{Digest, Sha256};

use crate::Error;
use crate::engine::{Change, Device, Devices, Engine};
use crate::machine::{Lock, Session};
use crate::program::{self, TIMEOUT};

pub(crate) const MAJOR: u32 = 147;
pub(crate) const STATE: &str = "/proc/drbd";
/// `drbdsetup` would hand over to it.
pub(crate) const SETUP: &str = "drbdsetup-84";
pub(crate) const META: &str = "drbdmeta";
/// Precedes the ID of a copy in the name of its resource.
pub(crate) const RESOURCE_PREFIX: &str = "coracle-";
const HELPER_PARAMETER: &str = "/sys/module/drbd/parameters/usermode_helper";
const DEFAULT_HELPER: &str = "/sbin/drbdadm";
const DETACH_TIMEOUT: Duration = Duration::from_secs(5);

/// A resync may take 200 MiB/s, and keeps 8 MiB/s while the volume is busy. A disk that hangs for 60 s counts as failed.
/// The image needs no flushes, since its writes are synchronous.
const DISK_OPTIONS: &str = "--fencing=resource-and-stonith --on-io-error=detach --resync-rate=32768 --c-fill-target=4096 \
    --c-min-rate=8192 --c-max-rate=204800 --disk-timeout=600 --disk-flushes=no";
/// A silent peer is lost after 3 to 8 s, and one whose disk stalls after `ko-count` times `timeout`, which is 30 s.
/// `timeout` and `ping-timeout` are in tenths of a second. The first must be longer: a blocked sender pings anew after each
/// `timeout`, which restarts the wait for the response.
const NET_OPTIONS: &str = "--protocol=C --ping-int=3 --ping-timeout=30 --connect-int=3 --timeout=50 --ko-count=6 \
    --cram-hmac-alg=sha256";

pub(crate) struct Drbd;

impl Engine for Drbd {
    fn devices(&self) -> Result<Devices, Error> {
        parse(&read_state()?)
    }

    fn load(&self, lock: &Lock, helper: &Path) -> Result<(), Error> {
        if !Path::new(STATE).exists() {
            // The count only sizes the module's reserve of memory.
            program::run(lock, "modprobe", &["drbd", "minor_count=1"], TIMEOUT)?;
        }
        set_helper(helper)
    }

    fn release(&self, helper: &Path) -> Result<(), Error> {
        let is_own = fs::read_to_string(HELPER_PARAMETER).is_ok_and(|current| Path::new(current.trim()) == helper);
        if is_own { set_helper(Path::new(DEFAULT_HELPER)) } else { Ok(()) }
    }

    fn create_metadata(&self, lock: &Lock, file: &Path) -> Result<(), Error> {
        edit_metadata(lock, file, &["create-md"])
    }

    fn change(&self, lock: &Lock, session: &Session, change: Change<'_>) -> Result<(), Error> {
        match change {
            Change::Attach { metadata, .. } => {
                // The kernel refuses the metadata of a primary that has crashed until its activity log is applied.
                edit_metadata(lock, metadata, &["apply-al"])?;
                // This clears the flag "the peer is outdated". It may itself be outdated, and would make a stale copy up to date.
                edit_metadata(lock, metadata, &["set-gi", ":::::::::0"])?;
            }
            Change::Remove if !Path::new(STATE).exists() => return Ok(()),
            _ => {}
        }
        for command in commands(session, change) {
            program::run(lock, SETUP, &command.split_whitespace().collect::<Vec<_>>(), TIMEOUT)?;
        }
        if change == Change::Detach {
            // A thaw in the state `Failed` would mark the copy as having writes of its own.
            let start = format!("{}: ", session.minor());
            let is_failing = |line: &str| line.trim_start().starts_with(&start) && line.contains("ds:Failed/");
            program::wait_until(DETACH_TIMEOUT, || !read_state().unwrap_or_default().lines().any(is_failing));
        }
        Ok(())
    }
}

fn set_helper(helper: &Path) -> Result<(), Error> {
    fs::write(HELPER_PARAMETER, helper.as_os_str().as_encoded_bytes()).map_err(Error::io("write", HELPER_PARAMETER))
}

/// Without a minor number, `drbdmeta` keeps no files of its own.
fn edit_metadata(lock: &Lock, place: &Path, command: &[&str]) -> Result<(), Error> {
    let mut arguments = vec![Path::new("--force"), "-".as_ref(), "v08".as_ref(), place, "flex-external".as_ref()];
    arguments.extend(command.iter().map(Path::new));
    program::run(lock, META, &arguments, TIMEOUT).map(drop)
}

/// The arguments of `drbdsetup`. None has a space.
fn commands(session: &Session, change: Change<'_>) -> Vec<String> {
    let (resource, minor) = (format!("{RESOURCE_PREFIX}{}", session.id), session.minor());
    let command = match change {
        Change::Attach { image, metadata } => {
            return vec![
                format!("new-resource {resource}"),
                format!("new-minor {resource} {minor} 0"),
                format!("attach {minor} {} {} flexible {DISK_OPTIONS}", image.display(), metadata.display()),
            ];
        }
        Change::Connect { connection, discards } => format!(
            "connect {resource} {} {} {NET_OPTIONS} --shared-secret={} --discard-my-data={}",
            address(connection.own),
            address(connection.peer.address),
            secret(&session.key, &connection.peer.key),
            if discards { "yes" } else { "no" },
        ),
        Change::Disconnect(connection) => {
            format!("disconnect {} {} --force", address(connection.own), address(connection.peer.address))
        }
        Change::Initialize => format!("new-current-uuid {minor} --clear-bitmap"),
        Change::Promote { is_forced: false } => format!("primary {minor}"),
        Change::Promote { is_forced: true } => format!("primary {minor} --force"),
        Change::Demote => format!("secondary {minor}"),
        Change::Thaw => format!("resume-io {minor}"),
        Change::Detach => format!("detach {minor} --force"),
        Change::Resize { is_connected: true } => format!("resize {minor} --assume-clean"),
        Change::Resize { is_connected: false } => format!("resize {minor} --assume-peer-has-space"),
        Change::Remove => format!("down {resource}"),
    };
    vec![command]
}

fn address(address: SocketAddr) -> String {
    format!("{}:{address}", if address.is_ipv4() { "ipv4" } else { "ipv6" })
}

/// It is the same at both ends. The kernel takes at most 63 characters.
fn secret(own: &str, peer: &str) -> String {
    hex::encode(&Sha256::digest(format!("{} {}", own.min(peer), own.max(peer)))[..24])
}

/// It is empty while the module is not loaded.
fn read_state() -> Result<String, Error> {
    match fs::read_to_string(STATE) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        text => text.map_err(Error::io("read", STATE)),
    }
}

/// A device has one line that begins with its minor number, and then lines of counters and of progress.
fn parse(text: &str) -> Result<Devices, Error> {
    let mut devices = Devices::new();
    let mut latest = None;
    for line in text.lines() {
        if let Some((number, state)) = line.split_once(": cs:") {
            let unknown = || Error::UnknownState(line.to_owned());
            let minor = number.trim().parse().map_err(|_| unknown())?;
            let device =
                if state.trim() == "Unconfigured" { None } else { Some(parse_device(state).ok_or_else(unknown)?) };
            devices.insert(minor, device);
            latest = Some(minor);
        } else if let Some((_, progress)) = line.split_once("sync'ed:")
            && let Some(Some(device)) = latest.and_then(|minor| devices.get_mut(&minor))
            && let Link::Connected { percent, .. } = &mut device.link
        {
            *percent = progress.split('.').next().and_then(|whole| whole.trim().parse().ok());
        }
    }
    Ok(devices)
}

/// For example `Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----`.
fn parse_device(state: &str) -> Option<Device> {
    let mut words = state.split_whitespace();
    let connection = words.next()?;
    let (role, _) = words.next()?.strip_prefix("ro:")?.split_once('/')?;
    let (disk, peer_disk) = words.next()?.strip_prefix("ds:")?.split_once('/')?;
    let link = match connection {
        "StandAlone" => Link::Standalone,
        "Disconnecting" | "Unconnected" | "Timeout" | "BrokenPipe" | "NetworkFailure" | "ProtocolError"
        | "TearDown" | "WFConnection" | "WFReportParams" => Link::Waiting,
        _ => Link::Connected { peer_disk: parse_disk(peer_disk)?, percent: None },
    };
    let is_frozen = words.next_back()?.starts_with('s');
    Some(Device { is_primary: role == "Primary", is_frozen, disk: parse_disk(disk)?, link })
}

fn parse_disk(name: &str) -> Option<Disk> {
    Some(match name {
        "Diskless" | "Failed" => Disk::Absent,
        "Attaching" | "Negotiating" | "DUnknown" => Disk::Changing,
        "Inconsistent" => Disk::Inconsistent,
        "Outdated" => Disk::Outdated,
        "Consistent" => Disk::Consistent,
        "UpToDate" => Disk::UpToDate,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_device_has_its_own_state_and_progress() {
        let text = "version: 8.4.11 (api:1/proto:86-101)
srcversion: 1F2E3D4C

 3: cs:Unconfigured

28672: cs:SyncSource ro:Primary/Secondary ds:UpToDate/Inconsistent C r-----
    ns:8192 nr:0 dw:0 dr:8192 al:8 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:57344
\t[=>..................] sync'ed: 12.5% (57344/65536)K
\tfinish: 0:00:07 speed: 8,192 (8,192) K/sec
28673: cs:StandAlone ro:Primary/Unknown ds:UpToDate/DUnknown   s-----
    ns:0 nr:0 dw:0 dr:0 al:8 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:0
28674: cs:Disconnecting ro:Secondary/Unknown ds:Failed/DUnknown C r----s
";
        let device = |is_primary, is_frozen, disk, link| Some(Device { is_primary, is_frozen, disk, link });
        let resync = Link::Connected { peer_disk: Disk::Inconsistent, percent: Some(12) };
        let expected = [
            (3, None),
            (28672, device(true, false, Disk::UpToDate, resync)),
            (28673, device(true, true, Disk::UpToDate, Link::Standalone)),
            (28674, device(false, false, Disk::Absent, Link::Waiting)),
        ];
        assert_eq!(parse(text).unwrap(), Devices::from(expected));
    }

    #[test]
    fn a_state_that_is_not_understood_is_not_guessed() {
        for line in ["0: cs:Connected ro:Primary/Secondary ds:Fine/UpToDate C r-----", "0: cs:Connected"] {
            assert!(matches!(parse(line), Err(Error::UnknownState(_))), "{line}");
        }
    }

    #[test]
    fn both_ends_derive_one_secret_from_both_keys() {
        assert_eq!(secret("a", "b"), secret("b", "a"));
        assert_ne!(secret("a", "b"), secret("a", "c"));
        assert!(secret("a", "b").len() < 64);
    }

    #[test]
    fn addresses_name_their_family() {
        assert_eq!(address("10.42.0.1:28672".parse().unwrap()), "ipv4:10.42.0.1:28672");
        assert_eq!(address("[fd42::1]:28672".parse().unwrap()), "ipv6:[fd42::1]:28672");
    }
}
