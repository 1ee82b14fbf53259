//! In which states an order is refused. The kernel's state can change after the report on which an order is based.

use coracle_volume_types::replicated::{ANY_COPY, Action, Disk, Link, Request};

use crate::Error;
use crate::engine::Device;

/// With the prefix and the ID, it fits into the name of a folder.
const VOLUME_MAX: usize = 224;
const TEXT_MAX: usize = 128;

/// Why the state of a copy does not allow an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the copy is not up")]
    Down,
    #[error("the copy is not standalone")]
    NotStandalone,
    #[error("the disk of the copy is {0:?}")]
    Disk(Disk),
    #[error("the copies are not new and connected")]
    NotNew,
    #[error("the copy is frozen")]
    Frozen,
    #[error("the copy is not a primary with data")]
    NotPrimary,
    #[error("the volume is not mounted")]
    NotMounted,
    #[error("a primary cannot discard its data")]
    PrimaryDiscards,
}

/// Checks what becomes a path, an argument or a part of the agent's memory.
pub(crate) fn validate(request: &Request) -> Result<(), Error> {
    let require = |is_valid: bool, field, value: &str, expected| {
        if is_valid { Ok(()) } else { Err(Error::Invalid { field, value: value.to_owned(), expected }) }
    };
    let Request { volume, id, order } = request;
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_name = volume.bytes().next().is_some_and(is_plain)
        && volume.len() <= VOLUME_MAX
        && volume.bytes().all(|byte| is_plain(byte) || b"-.".contains(&byte));
    require(is_name, "volume", volume, "the name of a PersistentVolume, with at most 224 characters")?;
    let is_id = id.len() == 16 && id.bytes().all(|byte| is_plain(byte) && byte.is_ascii_hexdigit());
    require(is_id || (id == ANY_COPY && order.is_none()), "id", id, "16 hexadecimal digits in lower case")?;
    let is_short = |text: &str| (1..=TEXT_MAX).contains(&text.len());
    match order.as_ref().map(|order| &order.action) {
        Some(Action::Connect { peer, .. }) => require(is_short(&peer.key), "peer.key", &peer.key, "1 to 128 bytes"),
        Some(Action::Import { name, .. } | Action::Export { name, .. }) => {
            require(is_short(name), "name", name, "1 to 128 bytes")
        }
        Some(Action::Remove { keeps_for: Some(claim) }) => {
            require(claim.contains('/'), "keepsFor", claim, "NAMESPACE/CLAIM")
        }
        _ => Ok(()),
    }
}

/// Checks an order for a copy that is up.
pub(crate) fn check(action: &Action, device: Device, is_mounted: bool) -> Result<(), Refusal> {
    let is_serving = device.is_primary && device.has_data();
    let is_paired_with =
        |disk| device.disk == disk && device.link == Link::Connected { peer_disk: disk, percent: None };
    match action {
        // A forced promotion and a thaw check nothing themselves.
        Action::ContinueAlone { .. } if device.link != Link::Standalone => Err(Refusal::NotStandalone),
        Action::ContinueAlone { is_new } => match device.disk {
            Disk::UpToDate | Disk::Consistent | Disk::Outdated => Ok(()),
            Disk::Inconsistent if *is_new => Ok(()),
            disk => Err(Refusal::Disk(disk)),
        },
        // On a standalone copy, the same command would forget what its peer lacks.
        Action::Initialize if !is_paired_with(Disk::Inconsistent) && !is_paired_with(Disk::UpToDate) => {
            Err(Refusal::NotNew)
        }
        Action::Connect { discards: true, .. } if device.is_primary => Err(Refusal::PrimaryDiscards),
        Action::Promote { .. } | Action::Demote | Action::Resize | Action::Import { .. } | Action::Export { .. }
            if device.is_frozen =>
        {
            Err(Refusal::Frozen)
        }
        Action::Resize | Action::Import { .. } | Action::Export { .. } if !is_serving => Err(Refusal::NotPrimary),
        Action::Resize | Action::Export { .. } if !is_mounted => Err(Refusal::NotMounted),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALONE: Device = Device { is_primary: false, is_frozen: false, disk: Disk::UpToDate, link: Link::Standalone };

    #[test]
    fn only_a_whole_and_standalone_copy_continues_alone() {
        let continues = |is_new, device| check(&Action::ContinueAlone { is_new }, device, false);
        assert_eq!(continues(false, Device { is_primary: true, is_frozen: true, ..ALONE }), Ok(()));
        assert_eq!(continues(false, Device { disk: Disk::Consistent, ..ALONE }), Ok(()));
        assert_eq!(continues(false, Device { link: Link::Waiting, ..ALONE }), Err(Refusal::NotStandalone));
        for disk in [Disk::Absent, Disk::Changing, Disk::Inconsistent] {
            assert_eq!(continues(false, Device { disk, ..ALONE }), Err(Refusal::Disk(disk)));
            assert_eq!(continues(true, Device { disk, ..ALONE }).is_ok(), disk == Disk::Inconsistent);
        }
    }

    #[test]
    fn a_resync_is_never_declared_complete() {
        let initializes = |disk, link| check(&Action::Initialize, Device { disk, link, ..ALONE }, false).is_ok();
        let connected = |peer_disk| Link::Connected { peer_disk, percent: None };
        assert!(initializes(Disk::Inconsistent, connected(Disk::Inconsistent)));
        assert!(!initializes(Disk::UpToDate, connected(Disk::Inconsistent)));
        assert!(!initializes(Disk::Inconsistent, connected(Disk::UpToDate)));
        assert!(!initializes(Disk::Inconsistent, Link::Standalone));
    }

    #[test]
    fn nothing_touches_the_file_system_of_a_frozen_primary() {
        let frozen = Device { is_primary: true, is_frozen: true, ..ALONE };
        for action in [Action::Promote { is_new: false }, Action::Demote, Action::Resize] {
            assert_eq!(check(&action, frozen, true), Err(Refusal::Frozen));
        }
        assert_eq!(check(&Action::Isolate, frozen, true), Ok(()));
    }

    #[test]
    fn names_cannot_lead_out_of_their_folders() {
        let is_valid =
            |volume: &str, id: &str| validate(&Request { volume: volume.into(), id: id.into(), order: None }).is_ok();
        assert!(is_valid("pvc-1.a", "0123456789abcdef"));
        for volume in ["", "..", "a/b", "-a", "A", &"a".repeat(225)] {
            assert!(!is_valid(volume, "0123456789abcdef"), "{volume}");
        }
        for id in ["", "0123456789abcde", "0123456789ABCDEF", "../../../../../a"] {
            assert!(!is_valid("pvc-1", id), "{id}");
        }
        assert!(crate::backing::folder_name(&"a".repeat(VOLUME_MAX), "0123456789abcdef").len() <= 255);
    }
}
