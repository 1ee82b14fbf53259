//! The modes of constrained impersonation (KEP-5284).

use coracle_apimachinery::names;

use super::headers::has_only_name;
use crate::UserInfo;
use crate::token_nodes::NODE_NAME;

const REQUEST_VERB_PREFIX: &str = "impersonate-on:";

/// Whom a caller impersonates. Each mode has its own verbs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The node of the pod to which the caller's token is bound.
    AssociatedNode,
    ArbitraryNode,
    ServiceAccount,
    /// A user that is neither a node nor a ServiceAccount.
    UserInfo,
}

impl Mode {
    /// In the order in which they are tried.
    pub(super) const ALL: [Mode; 4] = [Mode::AssociatedNode, Mode::ArbitraryNode, Mode::ServiceAccount, Mode::UserInfo];

    /// The verb that is required for each attribute of the impersonated user.
    pub fn verb(self) -> &'static str {
        match self {
            Mode::AssociatedNode => "impersonate:associated-node",
            Mode::ArbitraryNode => "impersonate:arbitrary-node",
            Mode::ServiceAccount => "impersonate:serviceaccount",
            Mode::UserInfo => "impersonate:user-info",
        }
    }

    /// The verb that is required for a request with the verb `verb`.
    pub(super) fn request_verb(self, verb: &str) -> String {
        format!("{REQUEST_VERB_PREFIX}{}:{verb}", self.verb().trim_start_matches("impersonate:"))
    }

    pub(super) fn applies(self, caller: &UserInfo, wanted: &UserInfo) -> bool {
        let (node, is_account) = (node_name(wanted), wanted.as_service_account().is_some());
        match self {
            // The node authorizer also accepts names that no Node can have.
            Mode::UserInfo => node.is_none() && wanted.as_node().is_none() && !is_account,
            _ if !has_only_name(wanted) => false,
            Mode::ServiceAccount => is_account,
            Mode::ArbitraryNode => node.is_some(),
            Mode::AssociatedNode => {
                let bound = caller.extra.get(NODE_NAME).map(Vec::as_slice);
                caller.as_service_account().is_some() && matches!(bound, Some([name]) if Some(name.as_str()) == node)
            }
        }
    }
}

/// The verb of the request that an `impersonate-on` verb is about. Other verbs are returned as they are.
pub(crate) fn underlying_verb(verb: &str) -> &str {
    verb.strip_prefix(REQUEST_VERB_PREFIX).and_then(|rest| rest.split_once(':')).map_or(verb, |(_, verb)| verb)
}

/// The node that a user name stands for, whatever the groups are.
pub(super) fn node_name(user: &UserInfo) -> Option<&str> {
    user.name.strip_prefix("system:node:").filter(|name| names::dns1123_subdomain(name).is_empty())
}
