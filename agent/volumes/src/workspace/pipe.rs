//! Passes the parts of a stream between the thread that copies and the leader's requests.

use std::collections::VecDeque;
use std::io::{self, Read, Write};

use coracle_volume_types::PART_MAX;
use parking_lot::{Condvar, Mutex};

use super::POLL_INTERVAL;

/// Parts that wait, so that disk and network work at the same time.
const PARTS_MAX: usize = 2;

/// Ends a wait with its error.
type Check<'a> = &'a dyn Fn() -> io::Result<()>;

/// Each part begins with a byte that is 1 for the last of a pass.
#[derive(Default)]
pub(super) struct Pipe {
    parts: Mutex<VecDeque<Vec<u8>>>,
    changed: Condvar,
}

pub(super) struct Writer<'a> {
    pipe: &'a Pipe,
    check: Check<'a>,
    part: Vec<u8>,
}

pub(super) struct Reader<'a> {
    pipe: &'a Pipe,
    check: Check<'a>,
    part: io::Cursor<Vec<u8>>,
}

impl Pipe {
    pub fn put(&self, part: Vec<u8>, check: Check<'_>) -> io::Result<()> {
        let mut parts = self.parts.lock();
        while parts.len() >= PARTS_MAX {
            check()?;
            self.changed.wait_for(&mut parts, POLL_INTERVAL);
        }
        parts.push_back(part);
        self.changed.notify_all();
        Ok(())
    }

    pub fn take(&self, check: Check<'_>) -> io::Result<Vec<u8>> {
        let mut parts = self.parts.lock();
        loop {
            if let Some(part) = parts.pop_front() {
                self.changed.notify_all();
                return Ok(part);
            }
            check()?;
            self.changed.wait_for(&mut parts, POLL_INTERVAL);
        }
    }

    pub fn writer<'a>(&'a self, check: Check<'a>) -> Writer<'a> {
        Writer { pipe: self, check, part: vec![0] }
    }

    pub fn reader<'a>(&'a self, check: Check<'a>) -> Reader<'a> {
        Reader { pipe: self, check, part: io::Cursor::default() }
    }
}

impl Writer<'_> {
    pub fn finish(mut self) -> io::Result<()> {
        self.part[0] = 1;
        self.pipe.put(self.part, self.check)
    }
}

impl Write for Writer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() == PART_MAX {
            self.pipe.put(std::mem::replace(&mut self.part, vec![0]), self.check)?;
        }
        let count = bytes.len().min(PART_MAX - self.part.len());
        self.part.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.part.read(buffer)?;
            if count > 0 || buffer.is_empty() || self.part.get_ref().first() == Some(&1) {
                return Ok(count);
            }
            self.part = io::Cursor::new(self.pipe.take(self.check)?);
            self.part.set_position(1);
        }
    }
}
