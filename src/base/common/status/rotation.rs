//! The part of `coracle status` about the replacement of the cluster's keys.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// How far a rotation is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// The servers get the new sealing key.
    Seal,
    /// The new authorities are there and trusted, but sign nothing yet.
    Trust,
    /// The new authorities sign; the old ones are still trusted.
    Issue,
}

/// How far one server or node has followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Progress {
    /// As far as the rotation is.
    Followed,
    /// It answers, but is not there yet.
    Behind,
    /// It does not answer.
    Away,
}

/// What follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Kind {
    /// A server: it trusts, signs and shows what the phase asks for.
    Server,
    /// A node: its certificate and its pods' tokens are by the new keys.
    Node,
}

/// One that follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follower {
    /// What it is.
    pub kind: Kind,
    /// Its name.
    pub name: String,
    /// How far it is.
    pub progress: Progress,
}

/// A rotation as people see it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RotationView {
    /// How often the CAs have been replaced.
    pub generation: u64,
    /// How far a rotation is; none when none is under way.
    pub phase: Option<Phase>,
    /// When it began.
    pub started: Option<Timestamp>,
    /// When the old ones end, if that is known yet.
    pub ends: Option<Timestamp>,
    /// They end earlier, once everybody has followed.
    pub early: bool,
    /// Who follows, and how far.
    pub followers: Vec<Follower>,
}
