//! Reads tar streams as Go's `archive/tar` does, which is what image builders test against.
//!
//! The `tar` crate rejects or misreads streams that occur in images: attribute values that contain a newline (some file
//! capabilities), blank numeric fields, links and folders with a size, sparse files in PAX format, a missing final padding.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use super::bounds::drain;

const BLOCK: usize = 512;
/// Bytes of all headers of one entry: names, attributes and the map of a sparse file.
const MAX_HEADERS: u64 = 1 << 20;
/// Bytes that are written at once.
const WRITE_SIZE: u64 = 256 << 10;

/// Records of a PAX header.
type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// The type of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    File,
    HardLink,
    Symlink,
    CharDevice,
    BlockDevice,
    Folder,
    Fifo,
    /// Any other type flag.
    Other(u8),
}

/// Seconds and nanoseconds since 1970.
pub type Time = (i64, i64);

/// The description of an entry, with all extended headers applied.
#[derive(Debug)]
pub struct Entry {
    pub kind: Kind,
    pub path: PathBuf,
    pub link: PathBuf,
    /// Length of the file, including holes.
    pub size: u64,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub modified: Time,
    pub accessed: Time,
    /// Major and minor number.
    pub device: (u32, u32),
    /// Names and values of extended attributes.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
    /// For a sparse file, offset and length of the parts that have data.
    pub extents: Option<Vec<(u64, u64)>>,
}

/// A tar stream. [`Read`] yields the stored data of the current entry.
pub struct Reader<R> {
    inner: R,
    /// Unread data of the current entry.
    remaining: u64,
    /// Bytes between that data and the next header.
    padding: usize,
    /// For the data of one write.
    buffer: Vec<u8>,
}

impl<R: Read> Reader<R> {
    pub fn new(inner: R) -> Self {
        Self { inner, remaining: 0, padding: 0, buffer: Vec::new() }
    }

    /// Advances to the next entry; `None` at the end of the archive.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        drain(self)?;
        let (mut records, mut long_name, mut long_link) = (Records::new(), Vec::new(), Vec::new());
        let mut budget = MAX_HEADERS;
        loop {
            let Some(block) = self.header()? else { return Ok(None) };
            if !matches!(block[156], b'x' | b'g' | b'L' | b'K') {
                return self.entry(&block, &records, &long_name, &long_link, budget).map(Some);
            }
            let size = unsigned(number(&block[124..136])?)?;
            spend(&mut budget, size + BLOCK as u64)?;
            self.begin_data(size);
            let mut data = Vec::new();
            self.read_to_end(&mut data)?;
            match block[156] {
                b'x' => records = parse_records(&data)?,
                b'L' => long_name = text(&data).to_vec(),
                b'K' => long_link = text(&data).to_vec(),
                // Go does not apply global headers to the entries that follow.
                _ => (records, long_name, long_link) = Default::default(),
            }
        }
    }

    /// Writes the content of the current entry to an empty file. Holes stay holes.
    pub fn copy_to(&mut self, entry: &Entry, file: &mut File) -> io::Result<()> {
        let Some(extents) = &entry.extents else { return self.write_data(file) };
        for &(offset, length) in extents {
            file.seek(SeekFrom::Start(offset))?;
            io::copy(&mut self.by_ref().take(length), file)?;
        }
        file.set_len(entry.size)
    }

    fn write_data(&mut self, file: &mut File) -> io::Result<()> {
        while self.remaining > 0 {
            let wanted = self.remaining.min(WRITE_SIZE) as usize;
            if self.buffer.len() < wanted {
                self.buffer.resize(wanted, 0);
            }
            let mut buffer = std::mem::take(&mut self.buffer);
            let result = self.read_exact(&mut buffer[..wanted]).and_then(|()| file.write_all(&buffer[..wanted]));
            self.buffer = buffer;
            result?;
        }
        Ok(())
    }

    /// The next header. The stream may end anywhere between the last entry's data and the end of the two zero blocks.
    fn header(&mut self) -> io::Result<Option<[u8; BLOCK]>> {
        let mut block = [0; BLOCK];
        let padding = std::mem::take(&mut self.padding);
        fill(&mut self.inner, &mut block[..padding])?;
        block.fill(0);
        let length = fill(&mut self.inner, &mut block)?;
        if block == [0; BLOCK] {
            fill(&mut self.inner, &mut block)?;
            return if block == [0; BLOCK] { Ok(None) } else { Err(invalid("a header follows a block of zeros")) };
        }
        if length < BLOCK {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "a header is truncated"));
        }
        // Some old programs add the bytes up as signed numbers.
        let bytes = || block[..148].iter().chain(b"        ").chain(&block[156..]);
        let sums: [i64; 2] = [bytes().map(|&b| i64::from(b)).sum(), bytes().map(|&b| i64::from(b as i8)).sum()];
        if !number(&block[148..156]).is_ok_and(|sum| sums.contains(&sum)) {
            return Err(invalid("a header has an invalid checksum"));
        }
        Ok(Some(block))
    }

    fn begin_data(&mut self, size: u64) {
        self.remaining = size;
        self.padding = (size.wrapping_neg() % BLOCK as u64) as usize;
    }

    fn entry(
        &mut self,
        block: &[u8; BLOCK],
        records: &Records,
        long_name: &[u8],
        long_link: &[u8],
        budget: u64,
    ) -> io::Result<Entry> {
        let numeric = |key, field: &[u8]| record(records, key).map_or_else(|| number(field), decimal);
        let first = |long: &[u8], key, short: &[u8]| {
            let name = if long.is_empty() { record(records, key).unwrap_or(short) } else { long };
            PathBuf::from(OsStr::from_bytes(name))
        };
        let path = first(long_name, "path", &name_in(block));
        let kind = match block[156] {
            0 if path.as_os_str().as_bytes().ends_with(b"/") => Kind::Folder,
            0 | b'0' | b'7' => Kind::File,
            b'1' => Kind::HardLink,
            b'2' => Kind::Symlink,
            b'3' => Kind::CharDevice,
            b'4' => Kind::BlockDevice,
            b'5' => Kind::Folder,
            b'6' => Kind::Fifo,
            // containerd refuses these, too.
            b'S' => return Err(invalid("sparse files in GNU format are not supported; use tar --format=pax")),
            other => Kind::Other(other),
        };
        // Only files have data, whatever size the header states.
        let has_data = matches!(kind, Kind::File | Kind::Other(_));
        let size = if has_data { unsigned(numeric("size", &block[124..136])?)? } else { 0 };
        self.begin_data(size);
        let device = |field: &[u8]| match kind {
            Kind::CharDevice | Kind::BlockDevice => {
                u32::try_from(number(field)?).map_err(|_| invalid("a device number is out of range"))
            }
            _ => Ok(0),
        };
        let attributes = records
            .iter()
            .filter_map(|(key, value)| Some((key.strip_prefix(b"SCHILY.xattr.")?.to_vec(), value.clone())));
        let mut entry = Entry {
            kind,
            path,
            link: first(long_link, "linkpath", text(&block[157..257])),
            size,
            mode: (number(&block[100..108])? & 0o7777) as u32,
            // Truncated, as chown(2) does with what Go passes to it.
            uid: numeric("uid", &block[108..116])? as u32,
            gid: numeric("gid", &block[116..124])? as u32,
            modified: record(records, "mtime").map_or_else(|| Ok((number(&block[136..148])?, 0)), time)?,
            accessed: record(records, "atime").map_or(Ok((0, 0)), time)?,
            device: (device(&block[329..337])?, device(&block[337..345])?),
            attributes: attributes.collect(),
            extents: None,
        };
        self.read_extents(&mut entry, records, budget)?;
        Ok(entry)
    }

    /// Applies the sparse formats 0.0, 0.1 and 1.0 of GNU tar (its manual, "Storing Sparse Files").
    fn read_extents(&mut self, entry: &mut Entry, records: &Records, budget: u64) -> io::Result<()> {
        let get = |key| record(records, key);
        let numbers = match (get("GNU.sparse.major"), get("GNU.sparse.minor"), get("GNU.sparse.map")) {
            (Some(b"1"), Some(b"0"), _) => self.read_sparse_map(budget)?,
            (Some(b"0"), Some(b"0" | b"1"), None) => Vec::new(),
            (Some(b"0"), Some(b"0" | b"1"), Some(map)) | (None, None, Some(map)) => {
                map.split(|&byte| byte == b',').map(|part| unsigned(decimal(part)?)).collect::<io::Result<_>>()?
            }
            _ => return Ok(()),
        };
        if let Some(name) = get("GNU.sparse.name") {
            entry.path = OsStr::from_bytes(name).into();
        }
        if let Some(size) = get("GNU.sparse.size").or_else(|| get("GNU.sparse.realsize")) {
            entry.size = unsigned(decimal(size)?)?;
        }
        let extents: Vec<(u64, u64)> = numbers.as_chunks().0.iter().map(|&[offset, length]| (offset, length)).collect();
        // Each number is below 2^63, and extents in order do not overlap: no sum overflows.
        let end = extents.iter().try_fold(0, |end, &(offset, length)| (offset >= end).then_some(offset + length));
        let fits = end.is_some_and(|end| end <= entry.size)
            && extents.iter().map(|(_, length)| length).sum::<u64>() == self.remaining;
        if !fits || entry.kind != Kind::File || extents.len() * 2 != numbers.len() {
            return Err(invalid("the map of a sparse file does not match its data"));
        }
        entry.extents = Some(extents);
        Ok(())
    }

    /// Format 1.0 starts the data with whole blocks of lines: a count, then offset and length of each extent.
    fn read_sparse_map(&mut self, mut budget: u64) -> io::Result<Vec<u64>> {
        let (mut numbers, mut line) = (Vec::new(), Vec::new());
        loop {
            spend(&mut budget, BLOCK as u64)?;
            let mut block = [0; BLOCK];
            self.read_exact(&mut block)?;
            for byte in block {
                if byte != b'\n' {
                    line.push(byte);
                    continue;
                }
                numbers.push(unsigned(decimal(&line)?)?);
                line.clear();
                if numbers.len() as u64 - 1 == numbers[0] * 2 {
                    return Ok(numbers.split_off(1));
                }
            }
        }
    }
}

impl<R: Seek> Reader<R> {
    /// Skips the data of the current entry without reading it, and returns its offset and length in the stream.
    pub fn seek_over_data(&mut self) -> io::Result<(u64, u64)> {
        let (start, length) = (self.inner.stream_position()?, std::mem::take(&mut self.remaining));
        self.inner.seek(SeekFrom::Start(start.saturating_add(length)))?;
        Ok((start, length))
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        if wanted == 0 {
            return Ok(0);
        }
        let length = self.inner.read(&mut buffer[..wanted])?;
        if length == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "an entry's data is truncated"));
        }
        self.remaining -= length as u64;
        Ok(length)
    }
}

/// The path relative to the archive's root, without `.` and `..`. As in a chroot, `..` of the root is the root.
pub fn clean(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => drop(clean.pop()),
            _ => {}
        }
    }
    clean
}

/// Reads until the buffer is full or the stream ends.
fn fill(source: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match source.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(length) => filled += length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

fn spend(budget: &mut u64, bytes: u64) -> io::Result<()> {
    *budget = budget.checked_sub(bytes).ok_or_else(|| invalid("an entry's name or attributes are too long"))?;
    Ok(())
}

/// The name in a header, joined with the prefix that some formats have.
fn name_in(block: &[u8; BLOCK]) -> Vec<u8> {
    let prefix = match &block[257..263] {
        b"ustar\0" if block.ends_with(b"tar\0") => text(&block[345..476]),
        b"ustar\0" => text(&block[345..500]),
        // Go before 1.8 wrote a prefix where GNU's format has two times.
        b"ustar " if block[345..369].chunks(12).any(|time| time[0] != 0 && number(time).is_err()) => {
            Some(text(&block[345..500])).filter(|prefix| prefix.is_ascii()).unwrap_or_default()
        }
        _ => &[],
    };
    let name = text(&block[..100]);
    if prefix.is_empty() { name.to_vec() } else { [prefix, b"/", name].concat() }
}

/// Parses records of the form `LENGTH KEY=VALUE\n`. Only the length delimits a value, which may hold any byte.
fn parse_records(mut data: &[u8]) -> io::Result<Records> {
    fn split(data: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
        let space = data.iter().position(|&byte| byte == b' ')?;
        let (whole, rest) = data.split_at_checked(usize::try_from(decimal(&data[..space]).ok()?).ok()?)?;
        let pair = whole.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = pair.iter().position(|&byte| byte == b'=').filter(|&at| at > 0)?;
        Some((&pair[..equals], &pair[equals + 1..], rest))
    }
    let (mut records, mut map) = (Records::new(), Vec::new());
    while !data.is_empty() {
        let (key, value, rest) = split(data).ok_or_else(|| invalid("a PAX header is malformed"))?;
        match key {
            // Sparse format 0.0 repeats these two; together they are the map of format 0.1.
            b"GNU.sparse.offset" | b"GNU.sparse.numbytes" => map.push(value),
            _ => drop(records.insert(key.to_vec(), value.to_vec())),
        }
        data = rest;
    }
    if !map.is_empty() {
        records.insert(b"GNU.sparse.map".to_vec(), map.join(&b','));
    }
    Ok(records)
}

/// An empty record leaves the header's own field in force.
fn record<'a>(records: &'a Records, key: &str) -> Option<&'a [u8]> {
    records.get(key.as_bytes()).map(Vec::as_slice).filter(|value| !value.is_empty())
}

fn text(field: &[u8]) -> &[u8] {
    field.split(|&byte| byte == 0).next().unwrap_or_default()
}

/// A numeric field: octal digits between any spaces and NULs, or, if the first bit is set, a binary number with a sign.
fn number(field: &[u8]) -> io::Result<i64> {
    let value = match field {
        [first @ 0x80..=0xff, rest @ ..] => {
            let high = i128::from((first << 1) as i8 >> 1);
            i64::try_from(rest.iter().fold(high, |value, &byte| (value << 8) | i128::from(byte))).ok()
        }
        _ => {
            let start = field.iter().position(|byte| !matches!(byte, b' ' | 0)).unwrap_or(field.len());
            let mut digits = text(&field[start..]).trim_ascii_end().iter();
            digits.try_fold(0, |value, digit| matches!(digit, b'0'..=b'7').then(|| value * 8 + i64::from(digit - b'0')))
        }
    };
    value.ok_or_else(|| invalid("a header has an invalid number"))
}

fn decimal(digits: &[u8]) -> io::Result<i64> {
    let value = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
    value.ok_or_else(|| invalid("a PAX header has an invalid number"))
}

fn unsigned(size: i64) -> io::Result<u64> {
    u64::try_from(size).map_err(|_| invalid("a header has a negative size"))
}

/// Seconds with an optional fraction. Times before 1970 lose the fraction; they are never set on a file.
fn time(value: &[u8]) -> io::Result<Time> {
    let mut parts = value.splitn(2, |&byte| byte == b'.');
    let (seconds, fraction) = (decimal(parts.next().unwrap_or_default())?, parts.next().unwrap_or_default());
    if !fraction.iter().all(u8::is_ascii_digit) {
        return Err(invalid("a PAX header has an invalid time"));
    }
    let digits = fraction.iter().chain(&[b'0'; 9]).take(9);
    let nanoseconds = digits.fold(0, |value, digit| value * 10 + i64::from(digit - b'0'));
    Ok((seconds, if value.starts_with(b"-") { 0 } else { nanoseconds }))
}

pub fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}
