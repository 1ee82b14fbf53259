//! A snapshot of a member that does not run: its last snapshot with the whole log applied. The commit index on disk may
//! lag behind acknowledged writes, so entries beyond it are included. The member's own sled directory is not touched.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use coracle_store::{Command, Options, Store, Writer};
use openraft::EntryPayload;

use crate::applied::Applied;
use crate::aside;
use crate::entry::{StoredMembership, from_wal};
use crate::node::start::snapshot_dir;
use crate::offline::{JUMP, OfflineError, identity, io_error, open_log};
use crate::snapshot::{self, Reader, SnapshotError};
use crate::wal::{self, Wal};

/// A larger state is rebuilt on disk.
const MAX_IN_MEMORY: u64 = 16 << 20;
const SCRATCH: &str = "export.tmp";

/// Writes the state of a locked directory to `file`, whose contents are durable afterwards. `position` begins a new
/// history: it replaces that of the last entry, and the revision jumps past those that clients saw on other members.
pub(crate) fn write(data_dir: &Path, file: &Path, position: Option<&Applied>) -> Result<(), OfflineError> {
    let scratch = data_dir.join(SCRATCH);
    aside::remove(&scratch).map_err(io_error("removing", &scratch))?;
    // An entry that crashes the server must not prevent the restore that gets rid of it.
    let written = catch_unwind(AssertUnwindSafe(|| rebuild(data_dir, &scratch, file, position)));
    aside::remove(&scratch).map_err(io_error("removing", &scratch))?;
    written.unwrap_or_else(|_| Err(io_error("replaying the log in", data_dir)(io::Error::other("it panicked"))))
}

fn rebuild(data_dir: &Path, scratch: &Path, file: &Path, position: Option<&Applied>) -> Result<(), OfflineError> {
    wal::must_exist(&data_dir.join("wal"))?;
    let (wal, base) = (open_log(data_dir)?, snapshot::newest(&snapshot_dir(data_dir))?);
    if base.is_none() && wal.last().is_none() {
        return Err(OfflineError::NoData(data_dir.to_owned()));
    }
    let is_large = base.as_ref().is_some_and(|base| base.live_bytes > MAX_IN_MEMORY);
    let options = if is_large { Options::sled(scratch) } else { Options::memory() };
    let (_store, mut writer) = Store::open(options).map_err(SnapshotError::from)?;
    let mut applied = Applied::default();
    if let Some(base) = base {
        let reader = Reader::open(&base.path)?;
        writer.restore::<SnapshotError>(reader.meta.clone(), reader)?;
        applied = base.applied;
    }
    applied.cluster = identity(data_dir).and_then(|(_, cluster)| cluster).or(applied.cluster);
    replay(&wal, &mut writer, applied).map_err(io_error("replaying the log in", data_dir))?;
    if let Some(position) = position {
        writer.apply(vec![Command::BumpRevision { by: JUMP }], position.encode()).map_err(SnapshotError::from)?;
    }
    snapshot::write_file(file, &writer.pin())?;
    Ok(())
}

fn replay(wal: &Wal, writer: &mut Writer, mut applied: Applied) -> io::Result<()> {
    let after = |id: Option<wal::LogId>| id.map_or(0, |id| id.index + 1);
    for index in after(applied.last)..after(wal.last()) {
        let (id, payload) = wal.read(index)?.ok_or_else(|| io::Error::other(format!("entry {index} is missing")))?;
        let (entry, mut commands) = (from_wal(id, payload)?, Vec::new());
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) => {
                commands = proposal.decoded().collect::<Result<_, _>>().map_err(io::Error::other)?;
            }
            EntryPayload::Membership(membership) => {
                applied.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
        }
        applied.last = Some(id);
        writer.apply(commands, applied.encode()).map_err(io::Error::other)?;
        while writer.compact_step(1024) {}
    }
    Ok(())
}
