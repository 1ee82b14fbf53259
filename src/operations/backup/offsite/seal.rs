//! A snapshot and the cluster key in one file, encrypted with a passphrase. One object cannot lose or outlive its key, and storage
//! that is not trusted can neither read nor alter it.
//!
//! ```text
//! 8    "CORASLD1"
//! 4    iterations of PBKDF2-HMAC-SHA256, big-endian
//! 32   random salt
//! 16   AES-256-GCM tag over the bytes before: fails with a wrong passphrase
//! 4    start of the SHA-256 of the bytes before: tells a damaged header from a wrong passphrase
//! then chunks of 64 KiB, each with its tag; the last is shorter, possibly empty
//! ```
//! The plaintext is a u16 length, the text of the cluster key, and the snapshot. A nonce holds the number of its chunk and whether
//! that is the last (the STREAM construction), so chunks cannot be reordered or cut off. The salt gives each file its own key.

use std::io::{self, Cursor, Read, Write};
use std::num::NonZeroU32;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::pbkdf2;
use ring::rand::{SecureRandom, SystemRandom};

pub(super) const MAGIC: &[u8; 8] = b"CORASLD1";
/// OWASP's recommendation for PBKDF2-HMAC-SHA256.
pub(super) const ITERATIONS: u32 = 600_000;
/// Bounds the work that a file can demand.
const MAX_ITERATIONS: u32 = 10_000_000;
/// Whoever has a copy can guess offline.
const MIN_PASSPHRASE: usize = 12;
const SALT: usize = 32;
const TAG: usize = 16;
const CHECKSUM: usize = 4;
/// Magic, iterations and salt.
const PARAMETERS: usize = MAGIC.len() + 4 + SALT;
const CHUNK: usize = 64 << 10;

/// Why a file cannot be sealed or opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum SealError {
    #[error(
        "the snapshot passphrase has fewer than {MIN_PASSPHRASE} characters; generate one with `head -c 24 \
         /dev/urandom | base64`"
    )]
    ShortPassphrase,
    #[error(
        "the passphrase is wrong; use the one that was configured when the snapshot was uploaded, or if there was none, \
         the server token of that time"
    )]
    WrongPassphrase,
    #[error("it is damaged or truncated")]
    Damaged,
    #[error("encryption failed")]
    Crypto,
    #[error(transparent)]
    Io(#[from] io::Error),
}

#[derive(Clone, Copy)]
enum Kind {
    Chunk = 0,
    LastChunk = 1,
    Header = 2,
}

fn nonce(index: u64, kind: Kind) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&index.to_be_bytes());
    nonce[NONCE_LEN - 1] = kind as u8;
    Nonce::assume_unique_for_key(nonce)
}

fn derive_key(passphrase: &str, iterations: u32, salt: &[u8]) -> Result<LessSafeKey, SealError> {
    let iterations = NonZeroU32::new(iterations).filter(|count| count.get() <= MAX_ITERATIONS);
    let mut key = [0; 32];
    let iterations = iterations.ok_or(SealError::Damaged)?;
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, passphrase.as_bytes(), &mut key);
    Ok(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).map_err(|_| SealError::Crypto)?))
}

pub(super) fn check_strength(passphrase: &str) -> Result<(), SealError> {
    if passphrase.chars().count() < MIN_PASSPHRASE { Err(SealError::ShortPassphrase) } else { Ok(()) }
}

/// Fewer than `length` bytes only at the end of the input.
fn read_up_to(input: &mut impl Read, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length + TAG);
    input.by_ref().take(length as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads as the sealed file.
pub(super) struct Sealer<R> {
    key: LessSafeKey,
    plain: io::Chain<Cursor<Vec<u8>>, R>,
    pending: Cursor<Vec<u8>>,
    /// The number of the next chunk; `None` after the last.
    next: Option<u64>,
}

impl<R: Read> Sealer<R> {
    /// Blocks while it derives the key.
    pub(super) fn new(passphrase: &str, iterations: u32, cluster_key: &str, snapshot: R) -> Result<Self, SealError> {
        let mut salt = [0; SALT];
        SystemRandom::new().fill(&mut salt).map_err(|_| SealError::Crypto)?;
        let key = derive_key(passphrase, iterations, &salt)?;
        let mut header = [MAGIC.as_slice(), &iterations.to_be_bytes(), &salt].concat();
        let tag = key.seal_in_place_separate_tag(nonce(0, Kind::Header), Aad::from(&header), &mut []);
        header.extend_from_slice(tag.map_err(|_| SealError::Crypto)?.as_ref());
        let checksum = digest(&SHA256, &header);
        header.extend_from_slice(&checksum.as_ref()[..CHECKSUM]);
        let length = u16::try_from(cluster_key.len()).map_err(|_| SealError::Crypto)?;
        let start = [length.to_be_bytes().as_slice(), cluster_key.as_bytes()].concat();
        Ok(Sealer { key, plain: Cursor::new(start).chain(snapshot), pending: Cursor::new(header), next: Some(0) })
    }
}

impl<R: Read> Read for Sealer<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_drained = self.pending.position() == self.pending.get_ref().len() as u64;
        if let Some(index) = self.next.filter(|_| is_drained) {
            let mut chunk = read_up_to(&mut self.plain, CHUNK)?;
            self.next = (chunk.len() == CHUNK).then_some(index + 1);
            let kind = if self.next.is_some() { Kind::Chunk } else { Kind::LastChunk };
            let sealed = self.key.seal_in_place_append_tag(nonce(index, kind), Aad::empty(), &mut chunk);
            sealed.map_err(|_| io::Error::other(SealError::Crypto))?;
            self.pending = Cursor::new(chunk);
        }
        self.pending.read(buffer)
    }
}

/// Writes the snapshot to `output` and returns the text of the cluster key. After an error the output must be discarded. Blocks.
pub(super) fn open(passphrase: &str, mut input: impl Read, mut output: impl Write) -> Result<String, SealError> {
    let header = read_up_to(&mut input, PARAMETERS + TAG + CHECKSUM)?;
    let (checked, checksum) = header.split_at_checked(PARAMETERS + TAG).ok_or(SealError::Damaged)?;
    if digest(&SHA256, checked).as_ref()[..CHECKSUM] != *checksum {
        return Err(SealError::Damaged);
    }
    let (parameters, tag) = checked.split_at(PARAMETERS);
    let fields = parameters.strip_prefix(MAGIC.as_slice()).and_then(<[u8]>::split_first_chunk::<4>);
    let (iterations, salt) = fields.ok_or(SealError::Damaged)?;
    let key = derive_key(passphrase, u32::from_be_bytes(*iterations), salt)?;
    if key.open_in_place(nonce(0, Kind::Header), Aad::from(parameters), &mut tag.to_vec()).is_err() {
        return Err(SealError::WrongPassphrase);
    }
    let (mut cluster_key, mut index) = (String::new(), 0);
    loop {
        let mut chunk = read_up_to(&mut input, CHUNK + TAG)?;
        let is_last = chunk.len() < CHUNK + TAG;
        let nonce = nonce(index, if is_last { Kind::LastChunk } else { Kind::Chunk });
        let mut plain: &[u8] = key.open_in_place(nonce, Aad::empty(), &mut chunk).map_err(|_| SealError::Damaged)?;
        if index == 0 {
            let (length, rest) = plain.split_first_chunk::<2>().ok_or(SealError::Damaged)?;
            let (text, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into()).ok_or(SealError::Damaged)?;
            (cluster_key, plain) = (String::from_utf8_lossy(text).into_owned(), rest);
        }
        output.write_all(plain)?;
        if is_last {
            return Ok(cluster_key);
        }
        index += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSPHRASE: &str = "correct horse battery";
    const HEADER: usize = PARAMETERS + TAG + CHECKSUM;

    fn sealed(snapshot: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::new();
        Sealer::new(PASSPHRASE, 2, "the key", snapshot).unwrap().read_to_end(&mut sealed).unwrap();
        sealed
    }

    fn is_damaged(sealed: &[u8]) -> bool {
        matches!(open(PASSPHRASE, sealed, io::sink()), Err(SealError::Damaged))
    }

    #[test]
    fn a_sealed_file_returns_key_and_snapshot_only_for_its_passphrase() {
        // The key and its length take 9 bytes of the first chunk.
        for length in [0, 1, CHUNK - 10, CHUNK - 9, CHUNK - 8, 3 * CHUNK] {
            let snapshot: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
            let (sealed, mut opened) = (sealed(&snapshot), Vec::new());
            assert_eq!(open(PASSPHRASE, &sealed[..], &mut opened).unwrap(), "the key");
            assert!(opened == snapshot && !sealed.windows(7).any(|window| window == b"the key"), "{length}");
            assert!(matches!(open("another passphrase", &sealed[..], io::sink()), Err(SealError::WrongPassphrase)));
        }
        assert_ne!(sealed(b"x")[HEADER..], sealed(b"x")[HEADER..]);
        assert!(matches!(check_strength("short"), Err(SealError::ShortPassphrase)));
    }

    #[test]
    fn every_change_of_a_sealed_file_is_detected() {
        let small = sealed(b"snapshot");
        for at in 0..small.len() {
            let mut altered = small.clone();
            altered[at] ^= 1;
            assert!(is_damaged(&altered) && is_damaged(&small[..at]), "byte {at}");
        }
        assert!(is_damaged(&[&small[..], b"x"].concat()));
        let large = sealed(&vec![7; 3 * CHUNK]);
        let end = |chunks: usize| HEADER + chunks * (CHUNK + TAG);
        assert!(is_damaged(&large[..end(2)]));
        let swapped = [&large[..end(1)], &large[end(2)..end(3)], &large[end(1)..end(2)], &large[end(3)..]];
        assert!(is_damaged(&swapped.concat()));
    }

    #[test]
    fn a_header_cannot_demand_unbounded_work() {
        let mut header = [MAGIC.as_slice(), &u32::MAX.to_be_bytes(), &[0; SALT + TAG]].concat();
        let checksum = digest(&SHA256, &header);
        header.extend_from_slice(&checksum.as_ref()[..CHECKSUM]);
        assert!(is_damaged(&header));
    }
}
