//! What two nodes send each other to open a direct path for WireGuard.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The start of a probe. WireGuard's own messages start with a byte from 1 to 4.
pub const MAGIC: u16 = 0xc07a;
const MESSAGE_MAX: usize = 1024;

/// Travels through the relay, which authenticates its sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Message {
    /// Requests the endpoint from which the sender's datagrams arrive.
    Query,
    /// The response to a query.
    Observed(SocketAddr),
    /// One step of an attempt.
    Offer(Offer),
}

/// Invites the receiver to probe the sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The number of offers that came before this one in the attempt.
    pub step: u8,
    /// The sender accepts probes with this token.
    pub token: u64,
    /// The sender's endpoints as others have observed them.
    pub endpoints: Vec<SocketAddr>,
}

/// Travels directly between the WireGuard ports. A response is as large as its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    pub is_response: bool,
    /// The token of the receiver. It excludes machines that cannot forward between the two nodes.
    pub token: u64,
    /// A response repeats the stamp of its request.
    pub stamp: u32,
}

impl Message {
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns `None` also for the messages of later releases.
    pub fn decode(payload: &[u8]) -> Option<Self> {
        if payload.len() > MESSAGE_MAX {
            return None;
        }
        serde_json::from_slice(payload).ok()
    }
}

impl Probe {
    pub fn encode(self) -> Vec<u8> {
        let mut payload = MAGIC.to_be_bytes().to_vec();
        payload.push(u8::from(self.is_response));
        payload.extend(self.token.to_be_bytes());
        payload.extend(self.stamp.to_be_bytes());
        payload
    }

    pub fn decode(payload: &[u8]) -> Option<Self> {
        let (kind, rest) = payload.strip_prefix(&MAGIC.to_be_bytes())?.split_first()?;
        let is_response = match kind {
            0 => false,
            1 => true,
            _ => return None,
        };
        let (token, rest) = rest.split_first_chunk()?;
        Some(Self { is_response, token: u64::from_be_bytes(*token), stamp: u32::from_be_bytes(*rest.first_chunk()?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_keeps_its_format_and_a_truncated_one_is_ignored() {
        let probe = Probe { is_response: true, token: 7, stamp: 9 };
        let payload = probe.encode();
        assert_eq!(hex::encode(&payload), "c07a01000000000000000700000009");
        assert_eq!(Probe::decode(&payload), Some(probe));
        for length in 0..payload.len() {
            assert_eq!(Probe::decode(&payload[..length]), None);
        }
    }

    #[test]
    fn messages_keep_their_format_and_unknown_or_long_ones_are_ignored() {
        for text in [
            r#""query""#,
            r#"{"observed":"192.0.2.1:7"}"#,
            r#"{"offer":{"step":1,"token":2,"endpoints":["[fd00::1]:7"]}}"#,
        ] {
            assert_eq!(Message::decode(text.as_bytes()).unwrap().encode(), text.as_bytes());
            assert_eq!(Message::decode(format!("{text:2000}").as_bytes()), None);
        }
        assert_eq!(Message::decode(br#"{"later":1}"#), None);
    }
}
