//! Requests of service accounts that the API has refused, or whose kind it does not serve.

use serde::{Deserialize, Serialize};

use super::{Entry, Observer};

/// Requests that failed in the same way, and would still fail.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Refusal {
    /// The namespace of the account.
    pub namespace: String,
    pub request: Request,
    /// The API does not serve the kind, so no right would help. Otherwise the authorizer has refused the request.
    pub is_unknown_kind: bool,
    pub count: u64,
    /// Seconds since the last request.
    pub age: u64,
}

/// Who requested what. The requester has chosen all texts but the first two, so they are no valid names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Request {
    pub account: String,
    /// Empty if the token is not bound to a pod.
    pub pod: String,
    pub verb: String,
    pub group: String,
    pub version: String,
    /// Empty for a request to a path, and for the discovery of a group.
    pub resource: String,
    pub subresource: String,
    /// The namespace that the request names; empty for the whole cluster.
    pub scope: String,
    /// Set only if the authorizer has refused a path outside the resources.
    pub path: String,
}

impl Entry for Refusal {
    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn observer(&self) -> Observer<'_> {
        Observer::Server
    }

    fn absorb(&mut self, other: &Self) -> bool {
        let is_same = self.request == other.request;
        if is_same {
            self.count = self.count.saturating_add(other.count);
            self.age = self.age.min(other.age);
        }
        is_same
    }
}
