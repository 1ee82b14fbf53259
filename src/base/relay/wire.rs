//! The frames of the protocol `coracle-relay/1`.
//!
//! | bytes | field |
//! | --- | --- |
//! | 1 | kind; a receiver skips kinds that it does not know |
//! | 1 | channel of a datagram |
//! | 1 | length of the node name |
//! | 2 | length of the payload, big-endian |
//! | | node name, then payload |

const HEADER: usize = 5;

const DATAGRAM: u8 = 0;
const PING: u8 = 1;
const PONG: u8 = 2;
const WELCOME: u8 = 3;
const DISABLED: u8 = 4;
const FIND: u8 = 5;
const PRESENT: u8 = 6;
const ABSENT: u8 = 7;
const OBSERVED: u8 = 8;
const RESERVED: u8 = u8::MAX;

/// One message, which borrows from the read buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frame<'a> {
    /// `node` is the destination on the way to the hub, and the sender on the way from it.
    Datagram { node: &'a str, channel: u8, payload: &'a [u8] },
    /// Requests a pong. The number counts the bytes of all earlier datagrams.
    Ping(u64),
    /// Repeats the number of the latest ping.
    Pong(u64),
    /// The hub has admitted the node. It names the server's own node, or nothing.
    Welcome(&'a str),
    /// The hub closes the connection because the cluster's switch is off.
    Disabled,
    /// Asks the hub for a node, which it invites if necessary.
    Find(&'a str),
    /// The node is connected to the hub.
    Present(&'a str),
    /// The node is not connected to the hub.
    Absent(&'a str),
    /// The IP address from which the hub sees the connection, as text in place of a node name.
    Observed(&'a str),
    /// A frame of a later release.
    Unknown,
}

/// A frame that no release sends.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    #[error("a node name is not UTF-8")]
    Name,
    #[error("a ping or pong has {0} bytes instead of 8")]
    Number(usize),
}

impl<'a> Frame<'a> {
    /// The first frame of `bytes` and its length, or `None` while it is incomplete.
    ///
    /// # Errors
    /// The frame is malformed.
    pub fn decode(bytes: &'a [u8]) -> Result<Option<(Self, usize)>, WireError> {
        let Some(&[kind, channel, name_length, high, low]) = bytes.first_chunk::<HEADER>() else { return Ok(None) };
        let length = HEADER + usize::from(name_length) + usize::from(u16::from_be_bytes([high, low]));
        let Some(body) = bytes.get(HEADER..length) else { return Ok(None) };
        let (name, payload) = body.split_at(usize::from(name_length));
        let node = std::str::from_utf8(name).map_err(|_| WireError::Name)?;
        let number = <[u8; 8]>::try_from(payload).map(u64::from_be_bytes).map_err(|_| WireError::Number(payload.len()));
        let frame = match kind {
            DATAGRAM => Self::Datagram { node, channel, payload },
            PING => Self::Ping(number?),
            PONG => Self::Pong(number?),
            WELCOME => Self::Welcome(node),
            DISABLED => Self::Disabled,
            FIND => Self::Find(node),
            PRESENT => Self::Present(node),
            ABSENT => Self::Absent(node),
            OBSERVED => Self::Observed(node),
            _ => Self::Unknown,
        };
        Ok(Some((frame, length)))
    }

    /// The bytes of the frame. There are none if its name or its payload is too long.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        match self {
            Self::Datagram { node, channel, payload } => assemble(DATAGRAM, channel, node, payload),
            Self::Ping(number) => assemble(PING, 0, "", &number.to_be_bytes()),
            Self::Pong(number) => assemble(PONG, 0, "", &number.to_be_bytes()),
            Self::Welcome(node) => assemble(WELCOME, 0, node, &[]),
            Self::Disabled => assemble(DISABLED, 0, "", &[]),
            Self::Find(node) => assemble(FIND, 0, node, &[]),
            Self::Present(node) => assemble(PRESENT, 0, node, &[]),
            Self::Absent(node) => assemble(ABSENT, 0, node, &[]),
            Self::Observed(ip) => assemble(OBSERVED, 0, ip, &[]),
            Self::Unknown => assemble(RESERVED, 0, "", &[]),
        }
    }
}

fn assemble(kind: u8, channel: u8, node: &str, payload: &[u8]) -> Vec<u8> {
    let Ok(name_length) = u8::try_from(node.len()) else { return Vec::new() };
    let Ok([high, low]) = u16::try_from(payload.len()).map(u16::to_be_bytes) else { return Vec::new() };
    [[kind, channel, name_length, high, low].as_slice(), node.as_bytes(), payload].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_keep_their_bytes_and_are_decoded_only_when_complete() {
        let frames: [(Frame, &[u8]); 9] = [
            (Frame::Datagram { node: "a", channel: 3, payload: b"xy" }, b"\0\x03\x01\0\x02axy"),
            (Frame::Ping(258), b"\x01\0\0\0\x08\0\0\0\0\0\0\x01\x02"),
            (Frame::Pong(1), b"\x02\0\0\0\x08\0\0\0\0\0\0\0\x01"),
            (Frame::Welcome("s"), b"\x03\0\x01\0\0s"),
            (Frame::Disabled, b"\x04\0\0\0\0"),
            (Frame::Find("a"), b"\x05\0\x01\0\0a"),
            (Frame::Present("a"), b"\x06\0\x01\0\0a"),
            (Frame::Absent("a"), b"\x07\0\x01\0\0a"),
            (Frame::Observed("::1"), b"\x08\0\x03\0\0::1"),
        ];
        for (frame, bytes) in frames {
            assert_eq!(frame.encode(), bytes);
            assert_eq!(Frame::decode(bytes), Ok(Some((frame, bytes.len()))));
            for length in 0..bytes.len() {
                assert_eq!(Frame::decode(&bytes[..length]), Ok(None));
            }
        }
    }

    #[test]
    fn later_kinds_are_skipped_and_malformed_frames_are_errors() {
        assert_eq!(Frame::decode(b"\x63\0\x01\0\x01ab rest"), Ok(Some((Frame::Unknown, 7))));
        assert_eq!(Frame::decode(b"\x05\0\x01\0\0\xff"), Err(WireError::Name));
        assert_eq!(Frame::decode(b"\x01\0\0\0\x01x"), Err(WireError::Number(1)));
        assert!(Frame::Find(&"n".repeat(256)).encode().is_empty());
    }
}
