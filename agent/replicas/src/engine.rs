//! The kernel's replication of block devices.

use std::collections::BTreeMap;
use std::path::Path;

use coracle_volume_types::replicated::{Disk, Link};

use crate::Error;
use crate::machine::{Connection, Lock, Session};

/// All devices of the machine by their minor number. One that has neither a disk, a connection nor a role has no state.
pub(crate) type Devices = BTreeMap<u32, Option<Device>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Device {
    pub is_primary: bool,
    pub is_frozen: bool,
    pub disk: Disk,
    pub link: Link,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change<'a> {
    /// Makes a standalone secondary of two block devices.
    Attach {
        image: &'a Path,
        metadata: &'a Path,
    },
    Connect {
        connection: &'a Connection,
        discards: bool,
    },
    /// Without notice to the peer.
    Disconnect(&'a Connection),
    Initialize,
    Promote {
        is_forced: bool,
    },
    Demote,
    Thaw,
    /// Abandons the requests to the disk. After `Thaw`, all I/O fails.
    Detach,
    /// The new part is all zeros in both copies.
    Resize {
        is_connected: bool,
    },
    /// Demotes it, leaves the peer with notice, and removes the device. This fails while it is open.
    Remove,
}

/// All calls but `devices` may wait for a disk.
pub(crate) trait Engine: Send + Sync {
    fn devices(&self) -> Result<Devices, Error>;

    /// Loads the driver, and has it run `helper` when a primary freezes.
    fn load(&self, lock: &Lock, helper: &Path) -> Result<(), Error>;

    /// Has the driver no longer run `helper`.
    fn release(&self, helper: &Path) -> Result<(), Error>;

    /// Writes the metadata of a new copy to a file of zeros.
    fn create_metadata(&self, lock: &Lock, file: &Path) -> Result<(), Error>;

    fn change(&self, lock: &Lock, session: &Session, change: Change<'_>) -> Result<(), Error>;
}

impl Device {
    /// Whether its I/O can succeed, now or after a thaw. A primary that was given up never does again.
    pub fn has_data(&self) -> bool {
        self.disk == Disk::UpToDate || matches!(self.link, Link::Connected { peer_disk: Disk::UpToDate, .. })
    }

    pub fn is_connected(&self) -> bool {
        matches!(self.link, Link::Connected { .. })
    }
}
