//! The part of `coracle status` about the disk of the data directory.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use coracle_common::findings::{Code, Finding, Severity};
use coracle_common::room;
use coracle_common::status::disk::Disk;

/// A disk whose syncs all take longer is reported, because every write waits for one.
const SLOW_SYNC: Duration = Duration::from_millis(100);
/// No further sync begins when the repetitions have taken this long together.
const SAMPLING_TIME: Duration = Duration::from_secs(1);

pub fn measure_disk(data_dir: &Path) -> Disk {
    let space = room::measure(data_dir).unwrap_or_default();
    let (free, size) = (space.available.bytes, space.capacity.bytes);
    let probe = data_dir.join("server/status.probe");
    let took = File::create(&probe).and_then(|mut file| {
        fastest(|| {
            let begin = Instant::now();
            file.write_all(&[0; 512])?;
            file.sync_data()?;
            Ok(begin.elapsed())
        })
    });
    // Nothing reads it.
    let _ = std::fs::remove_file(&probe);
    Disk { free, size, sync_microseconds: took.ok().map(|took| u64::try_from(took.as_micros()).unwrap_or(u64::MAX)) }
}

/// Other work can delay any one sync, so a slow one is always repeated.
fn fastest(mut sync: impl FnMut() -> io::Result<Duration>) -> io::Result<Duration> {
    let mut fastest = sync()?;
    let mut spent = Duration::ZERO;
    while fastest > SLOW_SYNC && spent < SAMPLING_TIME {
        let took = sync()?;
        fastest = fastest.min(took);
        spent += took;
    }
    Ok(fastest)
}

/// A slow disk is advice, because the cluster works.
pub fn of_sync(disk: &Disk) -> Option<Finding> {
    let Some(took) = disk.sync_microseconds.map(Duration::from_micros) else {
        let finding =
            Finding::coded(Code::DiskUnwritable, "the data directory is not writable", "check the disk (dmesg)");
        return Some(finding.with_severity(Severity::Critical));
    };
    let what = format!("a durable write takes {} ms: every write to the API waits for one", took.as_millis());
    let remedy = "use a faster disk for the data directory, or reduce other load on the disk";
    (took > SLOW_SYNC).then(|| Finding::coded(Code::DiskSlow, what, remedy).with_severity(Severity::Advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_sync_is_repeated_until_one_is_fast_or_the_time_is_spent() {
        for (samples, expected) in
            [(&[3][..], 3), (&[124, 5], 5), (&[9000, 130, 5], 5), (&[400, 400, 300, 400], 300), (&[9000, 8000], 8000)]
        {
            let mut left = samples.iter();
            let took = fastest(|| Ok(Duration::from_millis(*left.next().unwrap()))).unwrap();
            assert_eq!((took.as_millis(), left.len()), (expected, 0), "{samples:?}");
        }
    }

    #[test]
    fn a_slow_disk_is_advice_and_only_a_failed_write_is_a_problem() {
        let severity = |sync_microseconds| Some(of_sync(&Disk { free: 0, size: 0, sync_microseconds })?.severity);
        let expected = [None, Some(Severity::Advice), Some(Severity::Critical)];
        assert_eq!([Some(100_000), Some(124_000), None].map(severity), expected);
    }
}
