//! The records in which one machine sends a folder to another, and the digest of a file's content.
//!
//! A pass is the entries of the top folder, followed by `Leave`. It names every entry, so the receiver removes what it lacks.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;

use rustix::fs::{Timespec, Timestamps};
use sha2::{Digest, Sha256};

use super::attributes::{Attributes, XATTR_MAX, XATTRS_MAX};
use super::content::next_data;

/// Files are compared in aligned windows of this many bytes.
pub(super) const WINDOW: usize = 1 << 20;
/// Of a link's target, and of the first name of a file with several.
const PATH_MAX: usize = 128 << 10;
const NAME_MAX: usize = 255;

pub(super) type Hash = [u8; 32];
/// Gets the offset, the content and the hash of a window.
type Visit<'a> = &'a mut dyn FnMut(u64, &[u8], Hash) -> io::Result<()>;

#[derive(Debug)]
pub(super) enum Record {
    /// The following entries lie in this folder.
    Enter(CString),
    Leave(Attributes),
    /// The entry is as in the last pass.
    Keep(CString),
    /// A regular file, whose `Clear` and `Data` follow until `End`. An update changes that of the last pass.
    File {
        name: CString,
        size: u64,
        is_update: bool,
    },
    /// Makes the window at this offset a hole.
    Clear(u64),
    Data(u64, Vec<u8>),
    End(Hash, Attributes),
    /// Another name of the file with this path.
    Link(CString, Vec<u8>),
    /// A symbolic link with its target, or a special file with its device number.
    Other {
        name: CString,
        target: Vec<u8>,
        device: u64,
        attributes: Attributes,
    },
}

impl Record {
    pub fn write(&self, output: &mut dyn Write) -> io::Result<()> {
        let mut out = Encoder(output);
        match self {
            Self::Enter(name) => out.number(0)?.bytes(name.to_bytes())?,
            Self::Leave(attributes) => out.number(1)?.attributes(attributes)?,
            Self::Keep(name) => out.number(2)?.bytes(name.to_bytes())?,
            Self::File { name, size, is_update } => {
                out.number(3)?.bytes(name.to_bytes())?.number(*size)?.number((*is_update).into())?
            }
            Self::Clear(offset) => out.number(4)?.number(*offset)?,
            Self::Data(offset, data) => out.number(5)?.number(*offset)?.bytes(data)?,
            Self::End(hash, attributes) => out.number(6)?.bytes(hash)?.attributes(attributes)?,
            Self::Link(name, first) => out.number(7)?.bytes(name.to_bytes())?.bytes(first)?,
            Self::Other { name, target, device, attributes } => {
                out.number(8)?.bytes(name.to_bytes())?.bytes(target)?.number(*device)?.attributes(attributes)?
            }
        };
        Ok(())
    }

    /// The input is untrusted: names are single ones, and every length has a bound.
    pub fn read(input: &mut dyn Read) -> io::Result<Self> {
        let mut from = Decoder(input);
        Ok(match from.number()? {
            0 => Self::Enter(from.name()?),
            1 => Self::Leave(from.attributes()?),
            2 => Self::Keep(from.name()?),
            3 => Self::File { name: from.name()?, size: from.number()?, is_update: from.number()? != 0 },
            4 => Self::Clear(from.number()?),
            5 => Self::Data(from.number()?, from.bytes(WINDOW)?),
            6 => Self::End(from.bytes(32)?.try_into().map_err(|_| malformed())?, from.attributes()?),
            7 => Self::Link(from.name()?, from.bytes(PATH_MAX)?),
            8 => Self::Other {
                name: from.name()?,
                target: from.bytes(PATH_MAX)?,
                device: from.number()?,
                attributes: from.attributes()?,
            },
            _ => return Err(malformed()),
        })
    }
}

struct Encoder<'a>(&'a mut dyn Write);

impl Encoder<'_> {
    fn number(&mut self, number: u64) -> io::Result<&mut Self> {
        self.0.write_all(&number.to_le_bytes()).map(|()| self)
    }

    fn bytes(&mut self, bytes: &[u8]) -> io::Result<&mut Self> {
        self.number(bytes.len() as u64)?.0.write_all(bytes).map(|()| self)
    }

    fn attributes(&mut self, Attributes { mode, uid, gid, times, xattrs }: &Attributes) -> io::Result<&mut Self> {
        self.number((*mode).into())?.number((*uid).into())?.number((*gid).into())?;
        for time in [times.last_access, times.last_modification] {
            self.number(time.tv_sec.cast_unsigned())?.number(time.tv_nsec as u64)?;
        }
        self.number(xattrs.len() as u64)?;
        for (name, value) in xattrs {
            self.bytes(name.to_bytes())?.bytes(value)?;
        }
        Ok(self)
    }
}

struct Decoder<'a>(&'a mut dyn Read);

impl Decoder<'_> {
    fn number(&mut self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.0.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
    }

    fn small(&mut self) -> io::Result<u32> {
        self.number()?.try_into().map_err(|_| malformed())
    }

    fn bytes(&mut self, most: usize) -> io::Result<Vec<u8>> {
        let length = usize::try_from(self.number()?).ok().filter(|length| *length <= most).ok_or_else(malformed)?;
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes).map(|()| bytes)
    }

    fn name(&mut self) -> io::Result<CString> {
        let name = self.bytes(NAME_MAX)?;
        if is_name(&name) { Ok(CString::new(name)?) } else { Err(malformed()) }
    }

    fn time(&mut self) -> io::Result<Timespec> {
        Ok(Timespec { tv_sec: self.number()?.cast_signed(), tv_nsec: self.small()? as _ })
    }

    fn attributes(&mut self) -> io::Result<Attributes> {
        let (mode, uid, gid) = (self.small()?, self.small()?, self.small()?);
        let times = Timestamps { last_access: self.time()?, last_modification: self.time()? };
        let (count, mut xattrs, mut size) = (self.number()?, Vec::new(), 0);
        for _ in 0..count {
            let (name, value) = (self.bytes(NAME_MAX)?, self.bytes(XATTR_MAX)?);
            size += name.len() + value.len();
            if size > XATTRS_MAX || xattrs.len() >= XATTR_MAX {
                return Err(malformed());
            }
            xattrs.push((CString::new(name)?, value));
        }
        Ok(Attributes { mode, uid, gid, times, xattrs })
    }
}

pub(super) fn is_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/')
}

pub(super) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the other node has sent a malformed record")
}

/// Visits each window that has data, and returns the digest of the file. Windows of
/// zeros do not count for it, since file systems differ in what they make a hole.
pub(super) fn windows(file: &File, size: u64, visit: Visit<'_>) -> io::Result<Hash> {
    let (mut whole, mut buffer, mut at) = (Sha256::new(), Vec::new(), 0);
    while at < size {
        at = next_data(file, at)?;
        if at >= size {
            break;
        }
        at -= at % WINDOW as u64;
        buffer.clear();
        buffer.resize((size - at).min(WINDOW as u64) as usize, 0);
        let mut filled = 0;
        // A file that shrinks meanwhile reads as zeros.
        while filled < buffer.len() {
            match file.read_at(&mut buffer[filled..], at + filled as u64)? {
                0 => break,
                count => filled += count,
            }
        }
        let hash: Hash = Sha256::digest(&buffer).into();
        if buffer.iter().any(|byte| *byte != 0) {
            whole.update(at.to_le_bytes());
            whole.update(hash);
        }
        visit(at, &buffer, hash)?;
        at += WINDOW as u64;
    }
    Ok(whole.chain_update(size.to_le_bytes()).finalize().into())
}
