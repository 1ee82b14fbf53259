//! The servers and their health.

use serde::{Deserialize, Serialize};

/// The result of probing a server. It is one string in JSON, which scripts and other versions of the command line read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Health {
    /// Its readiness checks pass.
    Ready,
    /// It responds, and these readiness checks fail.
    NotReady(String),
    /// The probe failed with this error.
    Unreachable(String),
    /// It was not probed, or another version reported this state.
    Other(String),
}

impl Health {
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable(_))
    }
}

impl std::fmt::Display for Health {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Ready => f.write_str("ready"),
            Self::NotReady(checks) => write!(f, "not ready: {checks}"),
            Self::Unreachable(error) => write!(f, "unreachable: {error}"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

impl From<Health> for String {
    fn from(health: Health) -> Self {
        health.to_string()
    }
}

impl From<String> for Health {
    fn from(text: String) -> Self {
        match text.split_once(": ") {
            None if text == "ready" => Self::Ready,
            Some(("not ready", checks)) => Self::NotReady(checks.to_owned()),
            Some(("unreachable", error)) => Self::Unreachable(error.to_owned()),
            _ => Self::Other(text),
        }
    }
}

/// A server; the first five fields are promised to scripts, in this order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    /// Name of the server's node.
    pub name: String,
    /// 16 hexadecimal digits.
    pub id: String,
    /// URL of its API.
    pub address: String,
    /// It leads, as far as the server asked knows.
    pub leader: bool,
    /// It is catching up and has no vote yet.
    pub learner: bool,
    /// Log entries it lacks; only the leader knows of the others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// Whether it answered lately; only the leader knows of the others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reachable: Option<bool>,
    /// It only votes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

impl MemberView {
    /// For tables.
    pub fn role(&self) -> &'static str {
        match (self.leader, self.learner, self.witness) {
            (true, ..) => "leader",
            (_, true, _) => "learner",
            (.., true) => "witness",
            _ => "follower",
        }
    }
}

/// A server and whether it is well.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberHealth {
    /// Who.
    #[serde(flatten)]
    pub member: MemberView,
    /// The result of its probe.
    pub health: Health,
    /// How far its clock is ahead of this machine's, in seconds.
    pub clock_ahead: Option<i64>,
    /// Version of its program; none when it is not reachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The IDs of the servers to which it has no path.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cannot_reach: Vec<String>,
}

impl MemberHealth {
    /// A server that has reported nothing about itself.
    pub fn new(member: MemberView, health: Health) -> Self {
        Self { member, health, clock_ahead: None, version: None, cannot_reach: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_is_one_string_in_json() {
        for (health, text) in [
            (Health::Ready, "ready"),
            (Health::NotReady("store: no leader".into()), "not ready: store: no leader"),
            (Health::Unreachable("timed out".into()), "unreachable: timed out"),
            (Health::Other("draining: 40%".into()), "draining: 40%"),
        ] {
            assert_eq!(serde_json::to_value(&health).unwrap(), text);
            assert_eq!(serde_json::from_value::<Health>(serde_json::json!(text)).unwrap(), health);
        }
    }
}
