//! Persists the floor of [`coracle_apimachinery::clock`], corrects it from NTP, and reports a wrong system clock.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_apimachinery::clock::{self, EARLIEST, Floor, Reading, TOLERANCE, Trust};
use coracle_common::files;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_tasks::Task;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Below the data directory, also of an agent.
pub const FILE: &str = "server/clock.json";
/// One of these exists once the machine has created or joined a cluster.
const STATE: [&str; 2] = ["server/db/wal", "agent/client.pem"];
const FIRST_START_POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Between two saves, the modification time of a server's log records how long it ran.
const SAVE_INTERVAL: Duration = Duration::from_secs(3600);
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// A shorter jump forward is no finding.
const LARGE_JUMP: SignedDuration = SignedDuration::from_hours(24);
const REMEDY: &str =
    "enable NTP (timedatectl set-ntp true) or set the clock; if it is right, run `coracle clock accept`";

/// Loads the floor of the instance in `data_dir`, whose lock the caller holds, and maintains it until the handle is dropped.
pub fn keep(data_dir: &Path, findings: &Findings) -> AbortOnDropHandle<()> {
    let loaded = load(data_dir);
    clock::update(&mut |floor| *floor = loaded);
    let arguments = (data_dir.to_owned(), findings.clone());
    let task = Task::Clock.owned().run(arguments, |(data_dir, findings)| run(data_dir, findings));
    AbortOnDropHandle::new(coracle_tasks::spawn(task))
}

/// The saved floor as of now. A damaged file counts as none.
#[must_use]
pub fn load(data_dir: &Path) -> Floor {
    let mut floor = restore(read(data_dir), last_write(data_dir), Timestamp::now());
    confirm_if_synchronized(&mut floor);
    floor
}

/// Replaces the saved floor. A running process adopts it and saves it again.
///
/// # Errors
/// The file cannot be written.
pub fn save(data_dir: &Path, floor: &Floor) -> io::Result<()> {
    files::write_durably(&data_dir.join(FILE), &serde_json::to_vec(floor)?, 0o600)
}

/// The floor as it was saved.
#[must_use]
pub fn read(data_dir: &Path) -> Option<Floor> {
    serde_json::from_slice(&std::fs::read(data_dir.join(FILE)).ok()?).ok()
}

/// Whether this reading of the system clock is synchronized. The clock may have been stepped since it was taken.
#[must_use]
pub fn is_synchronized(system: Timestamp) -> bool {
    coracle_agent::ntp::synchronized_time().is_some_and(|time| time.abs_diff(system.as_second()) <= 2)
}

/// The finding about a system clock that is certainly wrong.
#[must_use]
pub fn finding(Reading { system, floor, now, trust }: Reading) -> Option<Finding> {
    let (what, remedy) = match trust {
        Trust::Trusted | Trust::Unconfirmed => return None,
        Trust::Ahead => {
            (format!("is years ahead: it read {system:.0} after {floor:.0}, so credentials count as expired"), REMEDY)
        }
        Trust::Behind => {
            let source = if now > floor { "the time of the other servers" } else { "the last known time" };
            let what = format!(
                "is behind: it read {system:.0} when {source} was {now:.0}; credentials expire by the latter, and \
                 retention is paused"
            );
            let can_be_right = now == floor && system >= EARLIEST;
            (what, if can_be_right { REMEDY } else { "enable NTP (timedatectl set-ntp true) or set the clock" })
        }
    };
    Some(Finding::coded(Code::ClockWrong, format!("the system clock {what}"), remedy))
}

async fn run(data_dir: PathBuf, findings: Findings) {
    let (mut known, mut save_at) = (version(&data_dir), Instant::now());
    let (mut previous, mut reported) = (clock::read(), None);
    loop {
        if version(&data_dir) != known {
            if let Some(mut accepted) = read(&data_dir) {
                accepted.resume(Timestamp::now());
                clock::update(&mut |floor| *floor = accepted);
            }
            reported = None;
        }
        let steps = Some(clock::step_count());
        let floor = clock::update(&mut confirm_if_synchronized);
        let reading = floor.reading();
        let is_changed = std::mem::replace(&mut reported, steps) != steps
            || reading.trust != previous.trust
            || reading.floor.duration_since(previous.floor).abs() > TOLERANCE;
        // The text contains times, and each change of it is a write to the Node.
        if is_changed {
            findings.set(Code::ClockWrong, finding(reading).or_else(|| jump(previous, reading)));
        }
        // A first start that is refused must not bind the next one to its clock.
        let has_state = known.is_some() || STATE.iter().any(|path| data_dir.join(path).exists());
        if has_state && (is_changed || Instant::now() >= save_at) {
            let dir = data_dir.clone();
            let saved = coracle_tasks::spawn_blocking(move || save(&dir, &floor)).await;
            if let Ok(Err(error)) = &saved {
                tracing::warn!(%error, file = FILE, "failed to save the last known time; retrying");
            }
            save_at = Instant::now() + if matches!(saved, Ok(Ok(()))) { SAVE_INTERVAL } else { RETRY_DELAY };
            known = version(&data_dir);
        }
        previous = reading;
        tokio::time::sleep(if has_state { POLL_INTERVAL } else { FIRST_START_POLL_INTERVAL }).await;
        // Counts a step before the next pass compares the count.
        clock::read();
    }
}

/// A jump from a time that was known to be wrong is a correction, and one across a restart is downtime.
fn jump(before: Reading, after: Reading) -> Option<Finding> {
    let (from, to) = (before.system, after.system);
    let is_suspect = before.trust != Trust::Behind && to.duration_since(from.max(after.floor)) > LARGE_JUMP;
    let what =
        format!("the system clock jumped from {from:.0} to {to:.0} without NTP; retention is paused for an hour");
    is_suspect.then(|| Finding::new(what, REMEDY))
}

fn confirm_if_synchronized(floor: &mut Floor) {
    if is_synchronized(floor.reading().system) {
        floor.confirm();
    }
}

fn restore(saved: Option<Floor>, last_write: Option<Timestamp>, system: Timestamp) -> Floor {
    let mut floor = match (saved, last_write) {
        (Some(mut floor), Some(written)) => {
            let ran = written.duration_since(floor.reading().system);
            // Any other distance is a jump that was not saved.
            if Duration::try_from(ran).is_ok_and(|ran| ran <= SAVE_INTERVAL + RETRY_DELAY) {
                floor.advance(written, ran);
            }
            floor
        }
        (Some(floor), None) => floor,
        (None, Some(written)) if system < EARLIEST => Floor::new(written),
        (None, _) => Floor::new(system),
    };
    floor.resume(system);
    floor
}

/// When a server last wrote to its log. Older segments may date from a clock that was ahead.
fn last_write(data_dir: &Path) -> Option<Timestamp> {
    let files = std::fs::read_dir(data_dir.join("server/db/wal")).ok()?.flatten().map(|entry| entry.path());
    let segments = files.filter(|path| path.extension().is_some_and(|extension| extension == "wal"));
    let newest = segments.max_by_key(|path| (path.as_os_str().len(), path.clone()))?;
    newest.metadata().ok()?.modified().ok()?.try_into().ok()
}

fn version(data_dir: &Path) -> Option<(u64, i64, i64)> {
    data_dir.join(FILE).metadata().ok().map(|file| (file.ino(), file.mtime(), file.mtime_nsec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAVED: Timestamp = Timestamp::constant(1_900_000_000, 0);

    #[test]
    fn after_a_power_cut_the_log_adds_the_time_since_the_last_save_but_no_jump() {
        let after = |minutes| SAVED + SignedDuration::from_mins(minutes);
        let now = |saved, minutes| restore(saved, Some(after(minutes)), Timestamp::UNIX_EPOCH).reading().now;
        let saved = Some(Floor::accepted(SAVED));
        assert_eq!([now(saved, 40), now(saved, 4000), now(saved, -40)], [after(40), SAVED, SAVED]);
        assert_eq!(now(None, 40), after(40));
    }

    #[test]
    fn only_an_unsynchronized_jump_from_a_plausible_time_is_a_finding() {
        let is_finding = |from, is_synchronized| {
            let mut floor = Floor::new(from);
            let before = floor.reading();
            floor.advance(SAVED + LARGE_JUMP * 2, SignedDuration::ZERO);
            if is_synchronized {
                floor.confirm();
            }
            jump(before, floor.reading()).is_some()
        };
        assert!(is_finding(SAVED, false));
        assert!(!is_finding(SAVED, true) && !is_finding(Timestamp::UNIX_EPOCH, false));
    }
}
