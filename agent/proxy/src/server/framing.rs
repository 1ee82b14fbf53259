//! Follows the message boundaries of an HTTP/1 connection.
//!
//! hyper drops `Content-Length` from a request that also has `Transfer-Encoding`, so a service cannot refuse it (RFC 9112, 6.1). This
//! observer reports such a request. It never decides where a message ends: hyper does, and frames it anew for the backend.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Enough of a line for a header's name and a length.
const LINE_PREFIX: usize = 48;

/// Shared by the observer and the service of a connection.
#[derive(Default)]
pub(crate) struct Signals {
    /// A request had both lengths, or a length with so much padding that later requests cannot be checked.
    pub ambiguous: AtomicBool,
    /// The path of a request had a `#`, at which hyper cuts it short.
    pub fragment: AtomicBool,
    /// The connection no longer carries HTTP.
    pub upgraded: AtomicBool,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Start,
    Headers { length: Option<u64>, chunked: bool },
    ChunkSize,
    Trailers,
}

pub(super) struct Framing {
    signals: Arc<Signals>,
    state: State,
    /// Bytes of a body or chunk that precede the next line.
    skip: u64,
    /// The beginning of a line that spans reads.
    partial: Vec<u8>,
    is_after_path: bool,
}

impl Framing {
    pub(super) fn new(signals: Arc<Signals>) -> Self {
        Self { signals, state: State::Start, skip: 0, partial: Vec::new(), is_after_path: false }
    }

    pub(super) fn is_inside_request(&self) -> bool {
        (self.state != State::Start || self.skip > 0 || !self.partial.is_empty())
            && !self.signals.upgraded.load(Relaxed)
    }

    pub(super) fn observe(&mut self, mut data: &[u8]) {
        if self.signals.upgraded.load(Relaxed) {
            return;
        }
        while !data.is_empty() {
            let skipped = usize::try_from(self.skip).unwrap_or(usize::MAX).min(data.len());
            self.skip -= skipped as u64;
            data = &data[skipped..];
            let end = memchr::memchr(b'\n', data);
            if self.state == State::Start
                && !self.is_after_path
                && let Some(at) = memchr::memchr2(b'?', b'#', &data[..end.unwrap_or(data.len())])
            {
                self.is_after_path = true;
                self.signals.fragment.fetch_or(data[at] == b'#', Relaxed);
            }
            let line = &data[..end.unwrap_or(data.len()).min(LINE_PREFIX - self.partial.len())];
            let Some(end) = end else { return self.partial.extend_from_slice(line) };
            if self.partial.is_empty() {
                self.line(line);
            } else {
                let mut whole = std::mem::take(&mut self.partial);
                whole.extend_from_slice(line);
                self.line(&whole);
            }
            data = &data[end + 1..];
        }
    }

    fn line(&mut self, line: &[u8]) {
        self.is_after_path = false;
        if line.len() == LINE_PREFIX {
            let length = if self.state == State::ChunkSize { Some(line) } else { value(line, b"content-length:") };
            if length.is_some_and(|text| text.trim_ascii_start().iter().all(u8::is_ascii_hexdigit)) {
                self.signals.ambiguous.store(true, Relaxed);
            }
        }
        let is_empty = matches!(line, b"" | b"\r");
        self.state = match self.state {
            State::Start | State::Trailers if is_empty => State::Start,
            State::Start => State::Headers { length: None, chunked: false },
            State::Trailers => State::Trailers,
            State::Headers { length, chunked: true } if is_empty => {
                self.signals.ambiguous.fetch_or(length.is_some(), Relaxed);
                State::ChunkSize
            }
            State::Headers { length, .. } if is_empty => {
                self.skip = length.unwrap_or(0);
                State::Start
            }
            State::Headers { length, chunked } => State::Headers {
                length: value(line, b"content-length:").map(|text| number(text, 10)).or(length),
                chunked: chunked || value(line, b"transfer-encoding:").is_some(),
            },
            State::ChunkSize => match number(line, 16) {
                0 => State::Trailers,
                size => {
                    self.skip = size.saturating_add(2);
                    State::ChunkSize
                }
            },
        };
    }
}

fn value<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    line.split_at_checked(name.len()).filter(|(start, _)| start.eq_ignore_ascii_case(name)).map(|(_, rest)| rest)
}

fn number(text: &[u8], radix: u32) -> u64 {
    let digits = text.trim_ascii_start().iter().map_while(|byte| char::from(*byte).to_digit(radix));
    digits.fold(0, |sum: u64, digit| sum.saturating_mul(radix.into()).saturating_add(digit.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::mutation::variations;

    #[test]
    fn two_lengths_are_found_in_heads_only_however_the_bytes_arrive() {
        let both = "POST / HTTP/1.1\r\nContent-Length: 1\r\nTRANSFER-ENCODING: chunked\r\n\r\n";
        let sized = format!("POST / HTTP/1.1\r\ncontent-length: {}\r\n\r\n{both}", both.len());
        let chunked = format!(
            "POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n{:x};a\r\n{both}\r\n0\r\nA: b\r\n\r\n",
            both.len()
        );
        for size in 1..200 {
            let mut framing = Framing::new(Arc::default());
            format!("{sized}{chunked}\r\n{sized}").as_bytes().chunks(size).for_each(|part| framing.observe(part));
            assert!(!framing.signals.ambiguous.load(Relaxed) && !framing.is_inside_request(), "{size}");
            both.as_bytes().chunks(size).for_each(|part| framing.observe(part));
            assert!(framing.signals.ambiguous.load(Relaxed) && framing.is_inside_request(), "{size}");
        }
    }

    #[test]
    fn a_padded_length_cannot_hide_a_later_request() {
        let decoy = "\r\nPOST / HTTP/1.1\r\nContent-Length: 9999\r\n\r\n";
        for count in 0..2 * LINE_PREFIX {
            let (zeros, spaces, length) = ("0".repeat(count), " ".repeat(count), decoy.len());
            for rest in [
                format!("Content-Length:{zeros}{length}\r\n\r\n{decoy}"),
                format!("Content-Length:{spaces}{length}\r\n\r\n{decoy}"),
                format!("Transfer-Encoding: chunked\r\n\r\n{zeros}{length:x}\r\n{decoy}\r\n0\r\n\r\n"),
            ] {
                let mut framing = Framing::new(Arc::default());
                framing.observe(format!("POST / HTTP/1.1\r\n{rest}").as_bytes());
                assert!(count > 24 || !framing.signals.ambiguous.load(Relaxed), "{rest}");
                framing.observe(b"POST / HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n");
                assert!(framing.signals.ambiguous.load(Relaxed), "{rest}");
            }
        }
    }

    fn mutated_requests() -> Vec<Vec<u8>> {
        let inputs: [&[u8]; 3] = [
            b"PUT / HTTP/1.1\r\nContent-Length: 2\r\n\r\nhiGET / HTTP/1.1\r\n\r\n",
            b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n2;a=b\r\nhi\r\n0\r\nA: b\r\n\r\n",
            b"PUT / HTTP/1.1\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        ];
        variations(&inputs, &["\r\n", "\n", "content-length:", "transfer-encoding:", "ffffffffffffffff"], 256)
    }

    #[test]
    fn the_state_does_not_depend_on_how_mutated_requests_arrive() {
        for (index, data) in mutated_requests().iter().enumerate() {
            let after = |size: usize| {
                let mut framing = Framing::new(Arc::default());
                data.chunks(size).for_each(|part| framing.observe(part));
                assert!(framing.partial.len() <= LINE_PREFIX);
                (framing.signals.ambiguous.load(Relaxed), framing.state, framing.skip, framing.partial)
            };
            assert!(after(usize::MAX) == after(1 + index % 60), "{}", data.escape_ascii());
        }
    }

    #[test]
    fn no_body_is_taken_for_a_request() {
        let mut framing = Framing::new(Arc::default());
        for body in mutated_requests().iter().filter(|body| !body.is_empty()) {
            let sized = format!("PUT / HTTP/1.1\r\nContent-Length: {}\r\n\r\n", body.len());
            let chunked = format!("PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n", body.len());
            for (head, end) in [(sized, ""), (chunked, "\r\n0\r\n\r\n")] {
                framing.observe(&[head.as_bytes(), body.as_slice(), end.as_bytes()].concat());
                let is_clear = !framing.signals.ambiguous.load(Relaxed) && !framing.is_inside_request();
                assert!(is_clear, "{}", body.escape_ascii());
            }
        }
    }
}
