//! A log file that is put aside when it is full. Names and limits are those of upstream's log files, so that whatever collects
//! these finds ours: `audit.log` becomes `audit-2026-01-02T03-04-05.678.log`, with `.gz` behind it when compressed.

use coracle_apimachinery::clock;
use coracle_apimachinery::ordering::Order;
use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const TIME: &str = "%Y-%m-%dT%H-%M-%S";
const COMPRESSED: &str = ".gz";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// When a file is put aside, and which old ones are kept.
#[derive(Clone, Debug)]
pub struct Rotation {
    /// In bytes.
    pub size_max: u64,
    /// 0: whatever their age.
    pub age_max_days: u32,
    /// 0: all.
    pub backups_max: usize,
    pub compress: bool,
}

/// The file that is written to.
pub struct LogFile {
    path: PathBuf,
    rotation: Rotation,
    /// None after it failed; it is opened again before the next write.
    file: Option<File>,
    size: u64,
    tidying: Option<std::thread::JoinHandle<()>>,
}

impl LogFile {
    /// Opens the file to append to it; makes it and its folder readable by their owner alone.
    ///
    /// # Errors
    /// The file cannot be opened or made.
    pub fn open(path: PathBuf, rotation: Rotation) -> std::io::Result<LogFile> {
        let mut log = LogFile { path, rotation, file: None, size: 0, tidying: None };
        log.file = Some(log.reopen()?);
        log.tidy();
        Ok(log)
    }

    /// Whether so many bytes more fit before the file is full. An empty one takes a line of any length.
    pub fn has_room(&self, bytes: usize) -> bool {
        self.size + bytes as u64 <= self.rotation.size_max
    }

    /// Adds whole lines, in a new file when this one is full; either all of them or none.
    ///
    /// # Errors
    /// The disk is full, or anything else keeps the lines from being written.
    pub fn append(&mut self, lines: &[u8]) -> std::io::Result<()> {
        if self.size > 0 && !self.has_room(lines.len()) {
            self.rotate()?;
        }
        // Put back once it has worked.
        let mut file = match self.file.take() {
            Some(file) => file,
            None => self.reopen()?,
        };
        if let Err(error) = file.write_all(lines) {
            // Half a line would spoil the next one. Where it cannot be cut off, nothing better can be done.
            let _ = file.set_len(self.size);
            return Err(error);
        }
        self.size += lines.len() as u64;
        self.file = Some(file);
        Ok(())
    }

    fn reopen(&mut self) -> std::io::Result<File> {
        if let Some(folder) = self.path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        }
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&self.path)?;
        self.size = file.metadata()?.len();
        Ok(file)
    }

    fn rotate(&mut self) -> std::io::Result<()> {
        let mut now = clock::timestamp();
        let backup = loop {
            let backup = backup_path(&self.path, now);
            if !backup.exists() && !with_suffix(&backup, COMPRESSED).exists() {
                break backup;
            }
            now += Duration::from_millis(1);
        };
        match std::fs::rename(&self.path, backup) {
            // Somebody else has moved it away.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        (self.file, self.size) = (None, 0);
        self.tidy();
        Ok(())
    }

    /// Removes and compresses old files in a thread of its own; what comes meanwhile waits for the next time.
    fn tidy(&mut self) {
        if self.tidying.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let (path, mut rotation) = (self.path.clone(), self.rotation.clone());
        if clock::may_be_ahead() {
            rotation.age_max_days = 0;
        }
        let thread = std::thread::Builder::new().name("audit-tidy".to_owned()).spawn(move || {
            if let Err(error) = tidy(&path, &rotation, clock::timestamp()) {
                tracing::warn!(path = %path.display(), %error, "old audit logs could not be removed or compressed");
            }
        });
        self.tidying = thread.ok();
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        if let Some(thread) = self.tidying.take() {
            let _ = thread.join();
        }
    }
}

/// `folder/audit` and `.log`.
fn stem(path: &Path) -> (String, String) {
    let extension = path.extension().map_or(String::new(), |text| format!(".{}", text.to_string_lossy()));
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    (name.strip_suffix(&extension).unwrap_or(&name).to_owned(), extension)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn backup_path(path: &Path, at: Timestamp) -> PathBuf {
    let (name, extension) = stem(path);
    let at = format!("{}.{:03}", at.strftime(TIME), at.subsec_millisecond());
    path.with_file_name(format!("{name}-{at}{extension}"))
}

/// When a file was put aside; none when it is no backup of this log.
fn time_of(path: &Path, file_name: &str) -> Option<Timestamp> {
    let (name, extension) = stem(path);
    let at = file_name.strip_suffix(COMPRESSED).unwrap_or(file_name);
    let at = at.strip_prefix(&format!("{name}-"))?.strip_suffix(&extension)?;
    let (at, _milliseconds) = at.split_once('.')?;
    DateTime::strptime(TIME, at).ok()?.to_zoned(TimeZone::UTC).ok().map(|at| at.timestamp())
}

/// Removes old files beyond the limits, and compresses the others if they should be.
fn tidy(path: &Path, rotation: &Rotation, now: Timestamp) -> std::io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut backups: Vec<(Timestamp, PathBuf)> = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if let Some(at) = time_of(path, &entry.file_name().to_string_lossy()) {
            backups.push((at, entry.path()));
        }
    }
    // Files from a clock that was ahead count as the oldest, or they would displace every later one.
    backups.order_by_key(|(at, path)| std::cmp::Reverse((clock::unless_future(*at, now), path.clone())));
    let keeps = |index: usize, at: Timestamp| {
        let young =
            rotation.age_max_days == 0 || now.duration_since(at.min(now)).unsigned_abs() <= DAY * rotation.age_max_days;
        young && (rotation.backups_max == 0 || index < rotation.backups_max)
    };
    for (index, (at, backup)) in backups.iter().enumerate() {
        if !keeps(index, *at) {
            std::fs::remove_file(backup)?;
        } else if rotation.compress && backup.extension().is_none_or(|extension| extension != "gz") {
            compress(backup)?;
        }
    }
    Ok(())
}

fn compress(path: &Path) -> std::io::Result<()> {
    let (done, unfinished) = (with_suffix(path, COMPRESSED), with_suffix(path, ".tmp"));
    let out = OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(&unfinished)?;
    let mut encoder = GzEncoder::new(out, Compression::default());
    let written = std::io::copy(&mut File::open(path)?, &mut encoder).and_then(|_| encoder.finish()?.sync_all());
    if let Err(error) = written {
        let _ = std::fs::remove_file(&unfinished);
        return Err(error);
    }
    std::fs::rename(&unfinished, &done)?;
    std::fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::fs::PermissionsExt;

    fn rotation(size_max: u64, backups_max: usize) -> Rotation {
        Rotation { size_max, age_max_days: 0, backups_max, compress: false }
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> =
            std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_full_file_is_put_aside_and_only_so_many_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        std::fs::write(dir.path().join("audit-other.log"), "not ours").unwrap();
        let mut log = LogFile::open(path.clone(), rotation(10, 2)).unwrap();
        for line in ["1234\n", "5678\n", "abcd\n", "longer than a whole file\n", "x\n", "y\n", "z\n"] {
            log.append(line.as_bytes()).unwrap();
        }
        drop(log);
        // What was put aside while others were removed goes the next time.
        drop(LogFile::open(path.clone(), rotation(10, 2)).unwrap());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "x\ny\nz\n");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let found = names(dir.path());
        assert_eq!(found.len(), 4, "{found:?}");
        assert_eq!(std::fs::read_to_string(dir.path().join(&found[1])).unwrap(), "longer than a whole file\n");
        assert_eq!(std::fs::read_to_string(dir.path().join(&found[0])).unwrap(), "abcd\n");
    }

    #[test]
    fn names_are_upstreams_and_say_the_age() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let at: Timestamp = "2026-01-02T03:04:05.678Z".parse().unwrap();
        let old = backup_path(&path, at);
        assert_eq!(old.file_name().unwrap(), "audit-2026-01-02T03-04-05.678.log");
        std::fs::write(&old, "old").unwrap();
        std::fs::write(backup_path(&path, at + 10 * DAY), "young").unwrap();
        let keep = Rotation { size_max: 1, age_max_days: 5, backups_max: 0, compress: true };
        tidy(&path, &keep, at + 12 * DAY).unwrap();
        assert_eq!(names(dir.path()), ["audit-2026-01-12T03-04-05.678.log.gz"]);
        let mut text = String::new();
        let packed = File::open(dir.path().join("audit-2026-01-12T03-04-05.678.log.gz")).unwrap();
        flate2::read::GzDecoder::new(packed).read_to_string(&mut text).unwrap();
        assert_eq!(text, "young");
    }
}
