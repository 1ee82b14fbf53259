//! The test of a pod's port by a server. The server only opens a connection and closes it, because any byte may be a command.

use serde::{Deserialize, Serialize};

/// `/NAMESPACE/POD:PORT` follows it. A GET is authorized as one of `pods/proxy`, and returns a [`PortState`].
pub const PATH: &str = "/coracle/ports";

/// What the connection has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PortState {
    Open,
    Refused,
    /// A server outside the pod network has the pod's node connect, which does not report why that failed.
    FailedAtNode,
    Unknown,
}
