//! Extended attributes that record on the folders of an unpacked layer what only its tar stream showed.
//!
//! They are in overlayfs's namespace, which it hides from containers and does not copy up. No archive can set them.

use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};
use rustix::io::Errno;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// overlayfs's own: the folder hides those of lower layers.
    Opaque,
    /// The layer has no entry for this folder, only for something in it.
    Implied,
    /// The folder contains a whiteout.
    Whiteouts,
    /// On the root: the layer has marks wherever they apply. Stores may also hold layers without any.
    Complete,
    /// On the root: some folder is [`Mark::Implied`].
    AnyImplied,
    /// On the root: some folder has [`Mark::Whiteouts`].
    AnyWhiteouts,
}

impl Mark {
    pub fn set(self, folder: &OwnedFd) -> io::Result<()> {
        match fsetxattr(folder, self.name(), b"y", XattrFlags::empty()) {
            // The layer then lacks `Complete`, too.
            Err(Errno::NOTSUP) if self != Self::Opaque => Ok(()),
            other => Ok(other?),
        }
    }

    pub fn clear(self, folder: &OwnedFd) -> io::Result<()> {
        match fremovexattr(folder, self.name()) {
            Err(Errno::NODATA | Errno::NOTSUP) => Ok(()),
            other => Ok(other?),
        }
    }

    pub fn is_on(self, folder: &OwnedFd) -> io::Result<bool> {
        match fgetxattr(folder, self.name(), &mut [0_u8; 1][..]) {
            Ok(_) => Ok(true),
            Err(Errno::NODATA | Errno::NOTSUP) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Opaque => "trusted.overlay.opaque",
            Self::Implied => "trusted.overlay.coracle.implied",
            Self::Whiteouts => "trusted.overlay.coracle.whiteouts",
            Self::Complete => "trusted.overlay.coracle.v1",
            Self::AnyImplied => "trusted.overlay.coracle.any-i",
            Self::AnyWhiteouts => "trusted.overlay.coracle.any-w",
        }
    }
}
