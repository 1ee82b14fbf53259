//! The options of mount(8) that a bind mount can have independently of its source.

use nix::mount::MsFlags;

/// One option, in the forms of both system calls.
pub(crate) struct BindOption {
    pub name: &'static str,
    /// The `MOUNT_ATTR_*` bits that it replaces, and their new value.
    pub attributes: (u64, u64),
    pub flag: MsFlags,
}

/// From Linux 5.10.
const MS_NOSYMFOLLOW: MsFlags = MsFlags::from_bits_retain(256);

static OPTIONS: [BindOption; 8] = [
    BindOption { name: "nosuid", attributes: (0, libc::MOUNT_ATTR_NOSUID), flag: MsFlags::MS_NOSUID },
    BindOption { name: "nodev", attributes: (0, libc::MOUNT_ATTR_NODEV), flag: MsFlags::MS_NODEV },
    BindOption { name: "noexec", attributes: (0, libc::MOUNT_ATTR_NOEXEC), flag: MsFlags::MS_NOEXEC },
    BindOption { name: "nosymfollow", attributes: (0, libc::MOUNT_ATTR_NOSYMFOLLOW), flag: MS_NOSYMFOLLOW },
    BindOption { name: "nodiratime", attributes: (0, libc::MOUNT_ATTR_NODIRATIME), flag: MsFlags::MS_NODIRATIME },
    access_time("noatime", libc::MOUNT_ATTR_NOATIME, MsFlags::MS_NOATIME),
    access_time("relatime", libc::MOUNT_ATTR_RELATIME, MsFlags::MS_RELATIME),
    access_time("strictatime", libc::MOUNT_ATTR_STRICTATIME, MsFlags::MS_STRICTATIME),
];

const fn access_time(name: &'static str, value: u64, flag: MsFlags) -> BindOption {
    BindOption { name, attributes: (libc::MOUNT_ATTR__ATIME, value), flag }
}

/// Those of `names` that a bind mount can have.
pub(crate) fn known(names: &[String]) -> impl Iterator<Item = &'static BindOption> {
    names.iter().filter_map(|name| OPTIONS.iter().find(|option| option.name == name))
}

/// Whether a bind mount can have the option.
pub fn is_known(name: &str) -> bool {
    OPTIONS.iter().any(|option| option.name == name)
}
