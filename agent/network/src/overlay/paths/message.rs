//! What two nodes send each other through the relay, to prove it and to agree on a path.

/// Where a node sends the packets for the other one. The numbers are part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Direct = 0,
    Relayed = 1,
    /// It relays, but has proven the direct path and waits for the other node to do so.
    Returning = 2,
}

/// A request or its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message {
    pub is_response: bool,
    /// The family of the pod ranges that it concerns.
    pub is_ipv6: bool,
    /// The mode of its sender.
    pub mode: Mode,
    /// The requester's clock, which the response repeats.
    pub stamp: u32,
}

impl Message {
    pub fn encode(self) -> [u8; 7] {
        let [a, b, c, d] = self.stamp.to_be_bytes();
        [self.is_response.into(), self.is_ipv6.into(), self.mode as u8, a, b, c, d]
    }

    /// Later releases may append bytes.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let [kind @ 0..=1, family @ 0..=1, mode, a, b, c, d] = *bytes.first_chunk::<7>()? else { return None };
        let mode = [Mode::Direct, Mode::Relayed, Mode::Returning].into_iter().find(|known| *known as u8 == mode)?;
        Some(Self { is_response: kind == 1, is_ipv6: family == 1, mode, stamp: u32::from_be_bytes([a, b, c, d]) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_fixed_and_unknown_values_are_ignored() {
        let message = Message { is_response: true, is_ipv6: false, mode: Mode::Returning, stamp: 258 };
        assert_eq!(message.encode(), [1, 0, 2, 0, 0, 1, 2]);
        assert_eq!(Message::decode(&[1, 0, 2, 0, 0, 1, 2, 99]), Some(message));
        for bytes in [&[1, 0, 2, 0, 0, 1][..], &[2, 0, 2, 0, 0, 1, 2], &[1, 0, 3, 0, 0, 1, 2]] {
            assert_eq!(Message::decode(bytes), None, "{bytes:?}");
        }
    }
}
