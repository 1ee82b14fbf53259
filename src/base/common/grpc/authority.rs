//! Many gRPC clients, among them most device plug-ins, send the path of a Unix socket as `:authority`. The h2 crate resets such
//! requests, so the value is overwritten before it sees them.
//!
//! The replacement is as long as the encoded value, so frames keep their length, and entries of the HPACK table (RFC 7541) do
//! not grow: every index that the client uses stays valid.

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::StreamReader;

/// Sizes, a frame type and flags of RFC 9113.
const PREFACE: usize = 24;
const FRAME_HEADER: usize = 9;
const MAX_FRAME: usize = 16 << 10;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// The index of `:authority` in the static table, and the name as a plain and as a Huffman-coded literal.
const INDEX: usize = 1;
const NAMES: [&[u8]; 2] = [b":authority", b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f"];

/// The connection of a client, with a valid `:authority` in every request.
pub(super) fn mask(stream: UnixStream) -> impl AsyncRead + AsyncWrite + Unpin + Send + 'static {
    let (reader, writer) = stream.into_split();
    tokio::io::join(StreamReader::new(FramedRead::new(reader, Frames { after_preface: false })), writer)
}

struct Frames {
    after_preface: bool,
}

impl Decoder for Frames {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
        if !self.after_preface {
            self.after_preface = buffer.len() >= PREFACE;
            return Ok(self.after_preface.then(|| buffer.split_to(PREFACE).freeze()));
        }
        let Some(&[high, middle, low, kind, flags, ..]) = buffer.first_chunk::<FRAME_HEADER>() else { return Ok(None) };
        let length = (usize::from(high) << 16) | (usize::from(middle) << 8) | usize::from(low);
        if length > MAX_FRAME {
            return Err(io::ErrorKind::InvalidData.into());
        }
        if buffer.len() < FRAME_HEADER + length {
            return Ok(None);
        }
        let mut frame = buffer.split_to(FRAME_HEADER + length);
        let block = FRAME_HEADER + usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
        if kind == HEADERS {
            frame.get_mut(block..).and_then(overwrite);
        }
        Ok(Some(frame.freeze()))
    }
}

/// Overwrites the first literal `:authority` of a header block; `None` if there is none.
fn overwrite(block: &mut [u8]) -> Option<()> {
    let mut at = 0;
    loop {
        let (bits, is_literal) = match block.get(at)? {
            0x80.. => (7, false),
            0x40..=0x7f => (6, true),
            0x20..=0x3f => (5, false),
            _ => (4, true),
        };
        let index = integer(block, &mut at, bits)?;
        if !is_literal {
            continue;
        }
        let is_authority = if index == 0 { NAMES.contains(&&*string(block, &mut at)?) } else { index == INDEX };
        let start = at;
        let value = string(block, &mut at)?;
        if is_authority {
            value.fill(b'x');
            // The flag of Huffman coding.
            block[start] &= 0x7f;
            return Some(());
        }
    }
}

/// An integer with a prefix of `bits` bits and at most three further bytes.
fn integer(block: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let mut next = || block.get(*at).map(|byte| usize::from(*byte)).inspect(|_| *at += 1);
    let full = (1 << bits) - 1;
    let mut value = next()? & full;
    if value < full {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn string<'a>(block: &'a mut [u8], at: &mut usize) -> Option<&'a mut [u8]> {
    let length = integer(block, at, 7)?;
    *at += length;
    block.get_mut(*at - length..*at)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overwritten(block: &[u8]) -> Vec<u8> {
        let mut block = block.to_vec();
        overwrite(&mut block);
        block
    }

    #[test]
    fn only_the_authority_is_overwritten() {
        assert_eq!(overwritten(b"\x83\x45\x02/a\x41\x83abc\x5f\x01z"), b"\x83\x45\x02/a\x41\x03xxx\x5f\x01z");
        assert_eq!(overwritten(b"\x3f\xe1\x1f\x40\x0a:authority\x02/s"), b"\x3f\xe1\x1f\x40\x0a:authority\x02xx");
    }

    #[test]
    fn a_truncated_block_is_left_alone() {
        let block = b"\x83\x00\x01a\x01b\x41\x7f\x01abc";
        for length in 0..=block.len() {
            assert_eq!(overwritten(&block[..length]), block[..length]);
        }
    }
}
