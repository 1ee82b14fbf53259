//! The file that names the work in execution: a header, then slots of a fixed size.
//!
//! A slot holds its [`Stage`], the count of deaths, and component, key and version, each ended by a zero.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::Work;

/// The first byte of the file after the process has aborted.
pub const ABORTED: u8 = b'A';
/// Bytes of the header and of a slot: enough for the longest name in the longest namespace.
const SLOT: usize = 512;

/// How work is executing. A free slot has zero here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Executing = 1,
    OnTrial = 2,
    /// On trial, with evidence against it.
    Harmful = 3,
}

/// Work that was executing.
#[derive(Debug)]
pub(super) struct Mark {
    pub stage: Stage,
    pub deaths: u8,
    pub component: String,
    pub key: String,
    pub version: String,
}

pub(super) struct Marks {
    path: PathBuf,
    file: File,
    /// One bit for each slot in use.
    taken: AtomicU64,
}

impl Marks {
    pub(super) fn create(path: PathBuf) -> io::Result<Marks> {
        Ok(Marks { file: create(&path)?, path, taken: AtomicU64::new(0) })
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    pub(super) fn remove(&self) {
        // Without the state's `running` a file that stays is not read.
        let _ = std::fs::remove_file(&self.path);
    }

    /// None when more threads execute marked work than there are slots.
    pub(super) fn take_slot(&self) -> Option<usize> {
        let take = |taken: u64| Some(taken | 1_u64.checked_shl(taken.trailing_ones())?);
        let before = self.taken.try_update(Ordering::Acquire, Ordering::Relaxed, take).ok()?;
        Some(before.trailing_ones() as usize)
    }

    pub(super) fn release_slot(&self, slot: usize) {
        self.put(slot, &[0]);
        self.taken.fetch_and(!(1 << slot), Ordering::Release);
    }

    pub(super) fn write(&self, slot: usize, stage: Stage, deaths: u8, work: Work<'_>, version: &str) {
        let mut bytes = [0; SLOT];
        let mut rest = &mut bytes[..];
        let fits = rest.write_all(&[stage as u8, deaths]).is_ok()
            && write!(rest, "{}\0{}\0{version}\0", work.component, work.key).is_ok();
        // No object has a longer key.
        if fits {
            self.put(slot, &bytes);
        }
    }

    pub(super) fn set_stage(&self, slot: usize, stage: Stage) {
        self.put(slot, &[stage as u8]);
    }

    fn put(&self, slot: usize, bytes: &[u8]) {
        // Work must go on when the file system is full.
        let _ = self.file.write_all_at(bytes, ((slot + 1) * SLOT) as u64);
    }
}

/// The marks that a process left. An abort is evidence against the suspect on trial.
pub(super) fn read(path: &Path) -> Vec<Mark> {
    let bytes = std::fs::read(path).unwrap_or_default();
    let has_aborted = bytes.first() == Some(&ABORTED);
    let mark = |slot: &[u8]| {
        let ([stage, deaths], text) = slot.split_first_chunk()?;
        let stage = match stage {
            1 => Stage::Executing,
            2 if !has_aborted => Stage::OnTrial,
            2 | 3 => Stage::Harmful,
            _ => return None,
        };
        let mut texts = text.split(|byte| *byte == 0).map(|text| String::from_utf8_lossy(text).into_owned());
        Some(Mark { stage, deaths: *deaths, component: texts.next()?, key: texts.next()?, version: texts.next()? })
    };
    bytes.chunks(SLOT).skip(1).filter_map(mark).collect()
}

/// Replaces a file as a whole.
pub(super) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    create(&temporary)?.write_all(bytes)?;
    std::fs::rename(temporary, path)
}

fn create(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}
