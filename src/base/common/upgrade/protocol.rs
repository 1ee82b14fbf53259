//! What a server sends to a machine that it upgrades. The two run different releases, so fields are only ever added.
//!
//! A request is one line of JSON, which [`Request::Receive`] follows with bytes. The response is the machine's [`State`].

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::release::ClusterVersions;
use serde::{Deserialize, Serialize};

use super::release::{Binary, Signed};

/// Bytes of a binary in one request.
pub const CHUNK: u64 = 256 << 10;
/// The longest trial, in seconds.
pub const MAX_TIMEOUT: u64 = 24 * 60 * 60;
/// The largest request, in bytes.
pub const MAX_REQUEST: usize = 1 << 20;

/// How the reason of a [`Failure`] ends when the machine had no steady link, so that the trial proves nothing about the binary.
pub const CUT_OFF: &str = "the leader has not reached it";

/// What a machine is to do. Every request can be repeated.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "camelCase")]
pub enum Request {
    /// Nothing.
    State,
    /// Report what prevents it from installing the release and from holding the binaries of these architectures.
    Check {
        /// The release.
        release: Signed,
        /// Besides its own.
        architectures: Vec<String>,
    },
    /// Report whether its current settings would prevent a start. Earlier releases refuse this request.
    CheckSettings {
        /// Checked with the running binary, and with this release's if that has arrived. None: with the previous binary.
        release: Option<Signed>,
    },
    /// Store a part of a binary.
    Receive {
        /// The release.
        release: Signed,
        /// Which of its binaries.
        architecture: String,
        /// Where the bytes belong.
        offset: u64,
    },
    /// Begin the trial of the release.
    Install {
        /// The release.
        release: Signed,
        /// The id of the plan.
        plan: String,
        /// The terms of the trial.
        attempt: Attempt,
    },
    /// Begin the trial of the previous binary.
    Revert {
        /// The terms of the trial.
        attempt: Attempt,
    },
}

/// The terms of a trial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// Distinguishes its failure from earlier ones.
    pub id: String,
    /// Seconds that the binary has to become healthy.
    pub timeout: u64,
}

/// A machine as it describes itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    /// The version that runs.
    pub version: String,
    /// As releases name it.
    pub architecture: String,
    /// Those that the running binary supports.
    pub cluster_versions: ClusterVersions,
    /// The failing readiness checks of a server.
    pub unready: Option<String>,
    /// Whether its node is Ready; none without a node.
    pub node_ready: Option<bool>,
    /// A trial is being prepared or under way.
    pub busy: bool,
    /// Why it cannot take the release of the request.
    pub obstacle: Option<String>,
    /// Bytes that it has of that release's incomplete binaries, by architecture.
    pub partial: BTreeMap<String, u64>,
    /// The architectures whose binaries it has verified.
    pub complete: BTreeSet<String>,
    /// What it can go back to.
    pub previous: Option<Previous>,
    /// The last trial, if that failed.
    pub failure: Option<Failure>,
}

/// The binary that an upgrade replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Previous {
    /// Its version.
    pub version: String,
    /// Those that it supports.
    pub cluster_versions: ClusterVersions,
    /// Its copy.
    pub binary: Binary,
    /// The version that replaced it.
    pub successor: String,
    /// The id of that plan.
    pub plan: String,
}

/// A trial that failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// [`Attempt::id`].
    pub attempt: String,
    /// The cause.
    pub reason: String,
}

impl Request {
    /// The body that carries the request and these bytes.
    ///
    /// # Errors
    /// It cannot be serialized.
    pub fn encode(&self, bytes: &[u8]) -> serde_json::Result<Vec<u8>> {
        Ok([&serde_json::to_vec(self)?[..], b"\n", bytes].concat())
    }

    /// The reverse of [`Request::encode`].
    ///
    /// # Errors
    /// The first line is not a request.
    pub fn decode(body: &[u8]) -> serde_json::Result<(Request, &[u8])> {
        let mut parts = body.splitn(2, |byte| *byte == b'\n');
        Ok((serde_json::from_slice(parts.next().unwrap_or_default())?, parts.next().unwrap_or_default()))
    }
}

impl State {
    /// Why the machine is not healthy.
    pub fn why_unhealthy(&self) -> Option<&str> {
        self.unready.as_deref().or((self.node_ready == Some(false)).then_some("its node is not Ready"))
    }
}
