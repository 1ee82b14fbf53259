//! Every decoder of what peers send and snapshots keep, by name: tests feed them anything.

use std::io;

use bytes::Bytes;

use crate::applied::Applied;
use crate::entry::{Proposal, from_wal};
use crate::holder::claim;
use crate::members::Change;
use crate::peers::{Hello, wire};
use crate::snapshot::{decode_head, decode_row};
use crate::wal::LogId;

/// Reads bytes and forgets what they say.
pub type Decoder = fn(Bytes) -> io::Result<()>;

/// All of them.
pub const DECODERS: [(&str, Decoder); 15] = [
    ("request to append", |bytes| wire::append_request(bytes).map(drop)),
    ("answer to append", |bytes| wire::append_answer(bytes).map(drop)),
    ("request for a vote", |bytes| wire::decode_vote_request(bytes).map(drop)),
    ("vote", |bytes| wire::decode_vote_response(bytes).map(drop)),
    ("transfer of leadership", |bytes| wire::decode_transfer(bytes).map(drop)),
    ("forwarded commands", |bytes| commands(wire::Forwarded::decode(bytes)?.commands)),
    ("greeting", |bytes| serde_json::from_slice::<Hello>(&bytes).map(drop).map_err(Into::into)),
    ("claim", |bytes| serde_json::from_slice::<claim::Request>(&bytes).map(drop).map_err(Into::into)),
    ("response to a claim", |bytes| serde_json::from_slice::<claim::Response>(&bytes).map(drop).map_err(Into::into)),
    ("change of members", |bytes| serde_json::from_slice::<Change>(&bytes).map(drop).map_err(Into::into)),
    ("log entry", |bytes| from_wal(LogId { term: 1, index: 1 }, bytes).map(drop)),
    ("commands", commands),
    ("position", |bytes| Applied::decode(bytes).map(drop)),
    ("head of a snapshot", |bytes| decode_head(bytes).map(drop)),
    ("rows of a snapshot", |mut bytes| {
        while !bytes.is_empty() {
            decode_row(&mut bytes)?;
        }
        Ok(())
    }),
];

fn commands(bytes: Bytes) -> io::Result<()> {
    Proposal::decode(None, bytes)?.decoded().try_for_each(|command| command.map(drop).map_err(io::Error::other))
}
