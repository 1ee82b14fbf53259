//! One holder for each member.
//!
//! Raft requires that a member is one process whose disk forgets nothing. A copied disk breaks the first condition, and an old
//! image the second. A *holder* is a machine that acts as a member; its tenure orders it among the holders of that member. The
//! records are kept outside the log, because no leader exists when all members have moved.
//!
//! # Safety
//! 1. A member that starts on other hardware or at another address exchanges no Raft message until its claim has succeeded.
//! 2. A claim succeeds when its *witnesses* have synced the new tenure. They are all other voters, or a majority of the other
//!    voters that includes the leader. So every quorum contains a witness, and any two claims share one. The higher tenure wins.
//! 3. A member that learns of a new tenure closes all its connections, discards the responses in flight, and gives up its
//!    campaign. Every handshake carries all tenures. So a leader or candidate stops counting the old holder before it counts a
//!    witness again, and the old holder is in no further quorum.
//! 4. After step 3, each witness reports its term and the end of its log. Their maximum, the *floor*, covers every election and
//!    commit that the old holder took part in. The new holder votes, even for itself, only in a later term and for a log that
//!    reaches the floor, and follows no leader of an earlier term. It thus behaves as if it had forgotten nothing.
//!
//! Timeouts only choose between two holders; safety does not depend on them. A [`Takeover`] replaces step 2 by the
//! administrator's statement that the old holder is gone.
//!
//! An old image on the same machine makes no claim. It is detected because members record how far each peer has synced, and every
//! handshake carries these records too. That fails if the image only meets peers that know nothing newer.
//!
//! | file | what |
//! | --- | --- |
//! | [`ledger`] | the records and their file |
//! | [`gate`] | the checks of handshakes, votes and appends |
//! | [`claim`] | both sides of a claim |
//! | [`takeover`] | the administrator's order |
//! | [`task`] | claims, spreads and saves |

pub(crate) mod claim;
pub(crate) mod gate;
mod ledger;
mod takeover;
pub(crate) mod task;

use serde::{Deserialize, Serialize};

pub(crate) use self::gate::Holders;
pub use self::takeover::Takeover;

/// Whether a process may act as its member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HolderState {
    /// It may.
    Active,
    /// The first attempt of a claim is under way.
    Checking,
    /// Its claim lacks the consent of these members.
    Waiting(Vec<String>),
    /// Not until the administrator acts.
    Refused(Refusal),
}

/// Why a process may not act as its member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The holder was running at this address.
    Duplicate(String),
    /// The disk belongs to other hardware, which had this other name.
    Renamed(String),
    /// Another machine has taken over.
    Retired,
    /// The disk lacks votes or entries that the member has acknowledged.
    Outdated,
    /// The disk is from a time when the member was the only voter, so its log may have diverged.
    PredatesPeers,
}

/// A process that has the identity of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The member's id, and the name and address of the process.
    pub peer: crate::Peer,
    /// Whether it may act as the member.
    pub state: HolderState,
    /// It started on other hardware than the previous holder.
    pub new_hardware: bool,
    /// The address of the previous holder, if that differs.
    pub previous_address: Option<String>,
}
