//! The parts and the end of a response's body (RFC 9112, 6.3 and 7.1).

use bytes::{Buf, Bytes, BytesMut};
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, Response, Version};
use http_body::Frame;

use super::Malformed;
use super::head::{append_trailer, take_line};
use crate::headers;

/// hyper, which frames the body anew for the client, reserves the two larger numbers.
const MAX_LENGTH: u64 = u64::MAX - 2;

/// What is expected next.
pub(super) enum Decoder {
    /// This many bytes, which end the body.
    Sized(u64),
    UntilClosed,
    ChunkSize,
    /// This many bytes, and the line end after them.
    Chunk(u64),
    Trailers {
        fields: HeaderMap,
        size: usize,
    },
}

impl Decoder {
    pub(super) const EMPTY: Self = Self::Sized(0);

    pub(super) fn new(head: &Response<()>, is_for_head: bool) -> Result<Self, Malformed> {
        if is_for_head || matches!(head.status().as_u16(), 101 | 204 | 304) {
            return Ok(Self::EMPTY);
        }
        match headers::list(head.headers(), &TRANSFER_ENCODING).next_back() {
            Some(_) if head.version() == Version::HTTP_10 => return Err(Malformed::Coding),
            Some(coding) if coding.eq_ignore_ascii_case(b"chunked") => return Ok(Self::ChunkSize),
            // RFC 2616 had this name for the absence of a coding.
            Some(coding) if coding.eq_ignore_ascii_case(b"identity") => {}
            Some(_) => return Ok(Self::UntilClosed),
            None => {}
        }
        let mut lengths = headers::list(head.headers(), &CONTENT_LENGTH).map(|text| number(text, 10));
        match lengths.next() {
            None => Ok(Self::UntilClosed),
            Some(Some(length @ ..=MAX_LENGTH)) if lengths.all(|other| other == Some(length)) => Ok(Self::Sized(length)),
            Some(_) => Err(Malformed::Length),
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self, Self::Sized(0))
    }

    pub(super) fn ends_with_connection(&self) -> bool {
        matches!(self, Self::UntilClosed)
    }

    pub(super) fn remaining(&self) -> Option<u64> {
        if let Self::Sized(remaining) = self { Some(*remaining) } else { None }
    }

    /// Returns `None` if the body has ended or more bytes are needed.
    pub(super) fn decode(&mut self, buffer: &mut BytesMut) -> Result<Option<Frame<Bytes>>, Malformed> {
        while !buffer.is_empty() {
            match self {
                Self::Sized(0) => break,
                Self::Chunk(0) if buffer[..] == *b"\r" => break,
                Self::Chunk(0) if buffer.starts_with(b"\r\n") => {
                    buffer.advance(2);
                    *self = Self::ChunkSize;
                }
                Self::Chunk(0) => return Err(Malformed::Chunk),
                Self::Sized(remaining) | Self::Chunk(remaining) => {
                    let count = usize::try_from(*remaining).unwrap_or(usize::MAX).min(buffer.len());
                    *remaining -= count as u64;
                    return Ok(Some(Frame::data(buffer.split_to(count).freeze())));
                }
                Self::UntilClosed => return Ok(Some(Frame::data(buffer.split().freeze()))),
                Self::ChunkSize => {
                    let Some(line) = take_strict_line(buffer, &mut 0)? else { break };
                    *self = match chunk_size(&line).ok_or(Malformed::Chunk)? {
                        0 => Self::Trailers { fields: HeaderMap::new(), size: 0 },
                        size => Self::Chunk(size),
                    };
                }
                Self::Trailers { fields, size } => {
                    let Some(line) = take_strict_line(buffer, size)? else { break };
                    if !line.is_empty() {
                        append_trailer(fields, line)?;
                        continue;
                    }
                    let fields = std::mem::take(fields);
                    *self = Self::EMPTY;
                    return Ok((!fields.is_empty()).then(|| Frame::trailers(fields)));
                }
            }
        }
        Ok(None)
    }
}

/// Unlike those of a head, these lines must end with CRLF, and have no other CR.
fn take_strict_line(buffer: &mut BytesMut, size: &mut usize) -> Result<Option<Bytes>, Malformed> {
    let Some(mut line) = take_line(buffer, size)? else { return Ok(None) };
    let end = memchr::memchr(b'\r', &line).filter(|end| end + 1 == line.len()).ok_or(Malformed::Chunk)?;
    line.truncate(end);
    Ok(Some(line))
}

/// Extensions are ignored.
fn chunk_size(line: &[u8]) -> Option<u64> {
    let (digits, rest) = line.split_at(line.iter().take_while(|byte| byte.is_ascii_hexdigit()).count());
    match rest.iter().find(|byte| !matches!(byte, b' ' | b'\t')) {
        None | Some(b';') => number(digits, 16),
        Some(_) => None,
    }
}

/// Accepts only digits, and at least one.
fn number(text: &[u8], radix: u32) -> Option<u64> {
    if text.is_empty() {
        return None;
    }
    let append =
        |sum: u64, byte: &u8| sum.checked_mul(radix.into())?.checked_add(char::from(*byte).to_digit(radix)?.into());
    text.iter().try_fold(0, append)
}
