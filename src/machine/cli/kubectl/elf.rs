//! Checks of a program's ELF headers; see elf(5). All supported architectures are little-endian.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

const MAGIC: &[u8] = b"\x7fELF";
/// `ELFCLASS32` and `ELFCLASS64`, each followed by `ELFDATA2LSB`.
const LITTLE_ENDIAN_32: u64 = 0x0101;
const LITTLE_ENDIAN_64: u64 = 0x0102;
const PT_LOAD: u64 = 1;

/// The size of a file offset, and the positions of the fields that depend on it.
struct Layout {
    word: usize,
    e_phoff: u64,
    e_phentsize: u64,
    e_phnum: u64,
    p_offset: u64,
    p_filesz: u64,
}

const ELF32: Layout = Layout { word: 4, e_phoff: 28, e_phentsize: 42, e_phnum: 44, p_offset: 4, p_filesz: 16 };
const ELF64: Layout = Layout { word: 8, e_phoff: 32, e_phentsize: 54, e_phnum: 56, p_offset: 8, p_filesz: 32 };

/// `e_machine` of an ELF file.
pub(super) fn machine_of(path: &Path) -> Option<[u8; 2]> {
    let mut header = [0; 20];
    File::open(path).and_then(|mut file| file.read_exact(&mut header)).ok()?;
    header.starts_with(MAGIC).then_some([header[18], header[19]])
}

/// Whether the file ends within its ELF headers or a loadable segment. The kernel starts a program with an incomplete segment, which
/// then dies of a signal. Other formats and unreadable files are left to `execve`.
pub(super) fn is_truncated(path: &Path) -> bool {
    File::open(path).and_then(|file| check_length(&file)).is_err_and(|error| error.kind() == ErrorKind::UnexpectedEof)
}

fn check_length(file: &File) -> io::Result<()> {
    let number = |position: u64, size: usize| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes[..size], position).map(|()| u64::from_le_bytes(bytes))
    };
    let mut magic = [0; MAGIC.len()];
    file.read_exact_at(&mut magic, 0)?;
    if magic != MAGIC {
        return Ok(());
    }
    let layout = match number(4, 2)? {
        LITTLE_ENDIAN_32 => ELF32,
        LITTLE_ENDIAN_64 => ELF64,
        _ => return Ok(()),
    };
    let length = file.metadata()?.len();
    // A position beyond the end fails to read either way; the bound keeps the sums below from overflowing.
    let table = number(layout.e_phoff, layout.word)?.min(length);
    let entry_size = number(layout.e_phentsize, 2)?;
    for index in 0..number(layout.e_phnum, 2)? {
        let entry = table + index * entry_size;
        let offset = number(entry + layout.p_offset, layout.word)?;
        let size = number(entry + layout.p_filesz, layout.word)?;
        if number(entry, 4)? == PT_LOAD && size > length.saturating_sub(offset) {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_truncated_until_its_last_segment_is_complete() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let is_refused = |content: &[u8]| {
            std::fs::write(file.path(), content).unwrap();
            is_truncated(file.path())
        };
        // Two program headers at byte 64; the second loads the bytes from 200 to 250.
        let elf32: [(usize, u8); 7] = [(4, 1), (28, 64), (42, 32), (44, 2), (96, 1), (100, 200), (112, 50)];
        let elf64: [(usize, u8); 7] = [(4, 2), (32, 64), (54, 56), (56, 2), (120, 1), (128, 200), (152, 50)];
        for fields in [elf32, elf64] {
            let mut program = b"\x7fELF\0\x01".to_vec();
            program.resize(250, 0);
            for (position, value) in fields {
                program[position] = value;
            }
            assert!(!is_refused(&program));
            for length in [0, 3, 5, 40, 70, 130, 199, 249] {
                assert!(is_refused(&program[..length]), "{length}");
            }
        }
        assert!(!is_refused(b"#!/bin/sh\n"));
        assert!(!is_truncated(&std::env::current_exe().unwrap()));
    }
}
