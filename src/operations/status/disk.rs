//! The part of `coracle status` about the disk of the data directory.

use std::path::Path;
use std::time::{Duration, Instant};

use coracle_common::files::block_size;
use coracle_common::findings::{Code, Finding, Severity};
use coracle_common::status::disk::Disk;

/// A sync that takes longer is worth a warning: every write waits for one.
const SLOW_SYNC: Duration = Duration::from_millis(100);
/// Less than this free is worth a warning.
const LITTLE_SPACE: u64 = 1 << 30;

/// Bytes free and bytes in all. Blocks.
pub fn space(data_dir: &Path) -> (u64, u64) {
    let all = nix::sys::statvfs::statvfs(data_dir);
    all.map_or((0, 0), |all| (all.blocks_available() * block_size(&all), all.blocks() * block_size(&all)))
}

pub fn of_space(free: u64) -> Option<Finding> {
    let what = format!("only {} MiB are free on the disk of the data directory", free >> 20);
    (free < LITTLE_SPACE).then(|| Finding::coded(Code::DiskSpaceLow, what, "free disk space"))
}

pub fn measure_disk(data_dir: &Path) -> Disk {
    let (free, size) = space(data_dir);
    let probe = data_dir.join("server/status.probe");
    let begin = Instant::now();
    let synced = std::fs::File::create(&probe).and_then(|mut file| {
        use std::io::Write;
        file.write_all(&[0; 512])?;
        file.sync_data()
    });
    let took = begin.elapsed();
    // Nothing reads it.
    let _ = std::fs::remove_file(&probe);
    Disk { free, size, sync_microseconds: synced.ok().map(|()| u64::try_from(took.as_micros()).unwrap_or(u64::MAX)) }
}

pub fn of_sync(disk: &Disk) -> Option<Finding> {
    let Some(took) = disk.sync_microseconds.map(Duration::from_micros) else {
        let finding =
            Finding::coded(Code::DiskUnwritable, "the data directory is not writable", "check the disk (dmesg)");
        return Some(finding.with_severity(Severity::Critical));
    };
    let what = format!("a durable write takes {} ms: every write to the API waits for one", took.as_millis());
    let remedy = "use a faster disk for the data directory, or reduce other load on the disk";
    (took > SLOW_SYNC).then(|| Finding::coded(Code::DiskSlow, what, remedy))
}
