//! The part of `coracle status` about the disk of the data directory.

use std::path::Path;
use std::time::{Duration, Instant};

use coracle_common::findings::{Code, Finding, Severity};
use coracle_common::room;
use coracle_common::status::disk::Disk;

/// A sync that takes longer is worth a warning: every write waits for one.
const SLOW_SYNC: Duration = Duration::from_millis(100);

pub fn measure_disk(data_dir: &Path) -> Disk {
    let space = room::measure(data_dir).unwrap_or_default();
    let (free, size) = (space.available.bytes, space.capacity.bytes);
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
