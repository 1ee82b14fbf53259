//! Every route of Coracle's own, and who may call it. The listener, the API server and `nodes/proxy` look a request up here before
//! any handler sees it. Without a row the response is 404, from which a newer client concludes that the route does not exist yet.

use coracle_apimachinery::status::Status;
use http::StatusCode;

use crate::identity::SYSTEM_MASTERS;
use crate::pki::server_name;
use crate::{Attributes, Authorizer, UserInfo};
use Callers::{
    Administrators, Anyone, Masters, Nodes, Operators, Provisioner, Readers, Secret, Servers, Token, Upgrade,
};
use Entrance::{Api, Listener, NodeProxy, Protocol};

/// Where a request arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entrance {
    /// The API, after authentication and authorization.
    Api,
    /// The API's port, before authentication: only the client certificate is known.
    Listener,
    /// A TLS connection with the route's path as its ALPN.
    Protocol,
    /// A kubelet, through `nodes/proxy`. Servers themselves use the node's link.
    NodeProxy,
}

/// Who may call a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    Anyone,
    /// Holders of a join token, and nodes. The join handler verifies and grades the token, under its rate limit.
    Token,
    /// Machines that have joined before. The join handler verifies their secret, which is in the body.
    Secret,
    Nodes,
    Servers,
    /// Administrators, and users with a rule whose URL begins with `/coracle/`.
    Readers,
    /// Administrators, and users with a rule that names the path or its last directory. For maintenance that reveals no secret and
    /// grants no right.
    Operators,
    /// Administrators, and the provisioner of `local-path` volumes.
    Provisioner,
    /// Users who may do everything with every resource, such as `cluster-admin`.
    Administrators,
    /// Members of `system:masters`, since the result outlasts any role binding.
    Masters,
    /// No user: servers verify a release before they send it.
    Upgrade,
}

/// A row of [`ROUTES`].
#[derive(Debug)]
pub struct Route {
    pub entrance: Entrance,
    /// `*` for all.
    pub method: &'static str,
    /// `*` matches one segment.
    pub path: &'static str,
    pub callers: Callers,
}

const fn row(entrance: Entrance, method: &'static str, path: &'static str, callers: Callers) -> Route {
    Route { entrance, method, path, callers }
}

/// The table. A handler may be stricter than its row.
pub const ROUTES: &[Route] = &[
    row(Listener, "*", "/ping", Anyone),
    row(Listener, "POST", "/coracle/v1/join/exchange", Anyone),
    row(Listener, "POST", "/coracle/v1/join/succession", Anyone),
    row(Listener, "GET", "/coracle/v1/join/settings", Token),
    row(Listener, "POST", "/coracle/v1/join/agent", Token),
    row(Listener, "POST", "/coracle/v1/join/server", Token),
    row(Listener, "POST", "/coracle/v1/join/agent-token", Token),
    row(Listener, "POST", "/coracle/v1/join/rejoin-agent", Secret),
    row(Listener, "POST", "/coracle/v1/join/rejoin-server", Secret),
    row(Listener, "POST", "/coracle/v1/join/holder", Nodes),
    row(Listener, "GET", "/coracle/v1/peer/alerts", Servers),
    row(Listener, "POST", "/coracle/v1/peer/announce", Servers),
    row(Listener, "GET", "/coracle/v1/peer/api-address/*", Servers),
    row(Listener, "PUT", "/coracle/v1/peer/api-address/*", Servers),
    row(Listener, "GET", "/coracle/v1/peer/evidence", Servers),
    row(Listener, "*", "/coracle/v1/peer/images/*/*/*", Servers),
    row(Listener, "GET", "/coracle/v1/peer/lineage", Servers),
    row(Listener, "GET", "/coracle/v1/peer/offsite", Servers),
    row(Listener, "GET", "/coracle/v1/peer/reseed", Servers),
    row(Listener, "GET", "/coracle/v1/peer/sealing-keys", Servers),
    row(Listener, "GET", "/coracle/v1/peer/state", Servers),
    row(Listener, "POST", "/coracle/v1/peer/upgrade", Servers),
    row(Listener, "POST", "/coracle/v1/peer/upgrade/copy", Servers),
    row(Protocol, "*", "coracle-callback/1", Servers),
    row(Protocol, "*", "coracle-peer/1", Servers),
    row(Protocol, "*", "coracle-link/1", Nodes),
    row(Protocol, "*", "coracle-relay/1", Nodes),
    row(Protocol, "*", "coracle-metered-link/1", Nodes),
    row(Api, "GET", "/coracle/ingress/feed", Nodes),
    row(Api, "POST", "/coracle/kubelet/certificate", Nodes),
    row(Api, "POST", "/coracle/kubelet/namespaces", Nodes),
    row(Api, "POST", "/coracle/kubelet/removed-images", Nodes),
    row(Api, "GET", "/coracle/v1/certificates", Readers),
    row(Api, "GET", "/coracle/v1/certificates/rotation", Readers),
    row(Api, "GET", "/coracle/v1/holder", Readers),
    row(Api, "GET", "/coracle/v1/majority", Readers),
    row(Api, "GET", "/coracle/v1/members", Readers),
    row(Api, "GET", "/coracle/v1/outages", Readers),
    row(Api, "GET", "/coracle/v1/outages/*", Readers),
    row(Api, "GET", "/coracle/v1/secrets-encrypt", Readers),
    row(Api, "GET", "/coracle/v1/snapshots", Readers),
    row(Api, "GET", "/coracle/v1/status", Readers),
    row(Api, "GET", "/coracle/v1/time", Readers),
    row(Api, "GET", "/coracle/v1/upgrade", Readers),
    row(Api, "GET", "/coracle/v1/upgrade/machines", Readers),
    row(Api, "GET", "/coracle/v1/url", Readers),
    row(Api, "GET", "/coracle/v1/kubeconfigs", Administrators),
    row(Api, "GET", "/coracle/v1/nodes/*/secret-hash", Administrators),
    row(Api, "DELETE", "/coracle/v1/members/*", Administrators),
    row(Api, "POST", "/coracle/v1/alerts/test", Administrators),
    row(Api, "POST", "/coracle/v1/alerts/heartbeat", Administrators),
    row(Api, "POST", "/coracle/v1/certificates/rotate", Operators),
    row(Api, "POST", "/coracle/v1/certificates/rotation", Administrators),
    row(Api, "POST", "/coracle/v1/keep/majority", Administrators),
    row(Api, "POST", "/coracle/v1/keep/reset", Administrators),
    row(Api, "POST", "/coracle/v1/kubeconfigs/revoke", Administrators),
    row(Api, "POST", "/coracle/v1/next-start", Administrators),
    row(Api, "POST", "/coracle/v1/nodes/*/revoke", Administrators),
    row(Api, "POST", "/coracle/v1/secrets-encrypt/enable", Administrators),
    row(Api, "POST", "/coracle/v1/secrets-encrypt/rotate-keys", Operators),
    row(Api, "POST", "/coracle/v1/snapshots/delete", Operators),
    row(Api, "POST", "/coracle/v1/snapshots/prune", Operators),
    row(Api, "POST", "/coracle/v1/snapshots/restore", Administrators),
    row(Api, "POST", "/coracle/v1/snapshots/s3", Operators),
    row(Api, "POST", "/coracle/v1/snapshots/save", Operators),
    row(Api, "POST", "/coracle/v1/state-hash", Administrators),
    row(Api, "POST", "/coracle/v1/tokens/rotate", Operators),
    row(Api, "POST", "/coracle/v1/upgrade/begin", Administrators),
    row(Api, "POST", "/coracle/v1/upgrade/check", Administrators),
    row(Api, "POST", "/coracle/v1/upgrade/copy", Administrators),
    row(Api, "POST", "/coracle/v1/upgrade/finalize", Administrators),
    row(Api, "POST", "/coracle/v1/upgrade/rollback", Administrators),
    row(Api, "POST", "/coracle/v1/kubeconfigs", Masters),
    // `/coracle/deleted-pods` has no row: only a server may name the uid of the namespace whose logs are read.
    row(NodeProxy, "*", "/coracle/evidence", Administrators),
    row(NodeProxy, "*", "/coracle/history", Administrators),
    row(NodeProxy, "*", "/coracle/keys/*", Administrators),
    row(NodeProxy, "*", "/coracle/load-balancer", Administrators),
    row(NodeProxy, "*", "/coracle/network", Administrators),
    row(NodeProxy, "*", "/coracle/paths", Administrators),
    row(NodeProxy, "*", "/coracle/peers/*", Administrators),
    row(NodeProxy, "*", "/coracle/usage", Administrators),
    row(NodeProxy, "*", "/coracle/usage/*/*", Administrators),
    row(NodeProxy, "*", "/coracle/local-path/*", Provisioner),
    row(NodeProxy, "*", "/coracle/upgrade", Upgrade),
];

/// Prefixes of upstream's paths that have handlers. RBAC alone decides on them.
const UPSTREAM: [&str; 4] =
    ["/metrics", "/debug/api_priority_and_fairness", "/.well-known/openid-configuration", "/openid/v1/jwks"];
const PROVISIONER: (&str, &str) = ("kube-system", "local-path-provisioner");

/// Whether a path of the API or of a kubelet is Coracle's own.
pub fn is_own(path: &str) -> bool {
    path.trim_start_matches('/').split('/').next() == Some("coracle")
}

/// Whether the API may pass a path to its handler without a row.
pub fn is_upstream(path: &str) -> bool {
    UPSTREAM.iter().any(|prefix| path.starts_with(prefix))
}

/// Who may make a request.
///
/// # Errors
/// 404 without a row.
pub fn callers(entrance: Entrance, method: &str, path: &str) -> Result<Callers, Status> {
    let found = ROUTES.iter().find(|route| route.entrance == entrance && route.matches(method, path));
    found.map(|route| route.callers).ok_or_else(|| Status::new(StatusCode::NOT_FOUND, "NotFound", "unknown endpoint"))
}

impl Route {
    fn matches(&self, method: &str, path: &str) -> bool {
        let mut segments = path.trim_end_matches('/').split('/');
        (self.method == "*" || self.method.eq_ignore_ascii_case(method))
            && self.path.split('/').all(|wanted| segments.next().is_some_and(|found| wanted == "*" || wanted == found))
            && segments.next().is_none()
    }
}

impl Callers {
    /// Decides before authentication, by the subject of a verified client certificate.
    pub fn include_peer(self, certified: Option<&UserInfo>) -> bool {
        match self {
            Anyone | Token | Secret => true,
            Nodes => certified.and_then(UserInfo::as_node).is_some(),
            Servers => certified.and_then(server_name::id_of_user).is_some(),
            Readers | Operators | Provisioner | Administrators | Masters | Upgrade => false,
        }
    }

    /// Decides for a user whom the authorizers have allowed `request`. That alone is not enough: in upstream a wildcard in
    /// `nonResourceURLs` opens no object, so roles for monitoring have one.
    pub async fn include_user(self, authorizer: &Authorizer, user: &UserInfo, request: &Attributes<'_>) -> bool {
        match self {
            Anyone => true,
            Nodes => user.as_node().is_some(),
            Masters => user.in_group(SYSTEM_MASTERS),
            Readers if is_delegated(authorizer, user, request, 2) => true,
            Operators if is_delegated(authorizer, user, request, 4) => true,
            Provisioner if user.as_service_account() == Some(PROVISIONER) => true,
            Readers | Operators | Provisioner | Administrators => authorizer.is_administrator(user).await,
            Token | Secret | Servers | Upgrade => false,
        }
    }

    /// The reason that others are given.
    pub fn refusal(self) -> &'static str {
        match self {
            Anyone | Token | Secret => "only machines that join may call it",
            Nodes => "only nodes may read or write it",
            Servers => "only servers may call it",
            Readers => "it requires cluster-admin, or a rule whose URL begins with /coracle/",
            Operators => "it requires cluster-admin, or a rule that names this URL",
            Provisioner | Administrators => "it requires cluster-admin",
            Masters => "only members of system:masters may call it",
            Upgrade => "only `coracle upgrade` may upgrade a node",
        }
    }
}

/// Whether a rule allows the request by a URL with at least this many segments, of which only the last can be a wildcard.
fn is_delegated(authorizer: &Authorizer, user: &UserInfo, request: &Attributes<'_>, segments: usize) -> bool {
    let Ok((roles, _)) = authorizer.rules_for(user, "") else { return false };
    roles.iter().flat_map(|rules| rules.iter()).filter(|rule| rule.allows(request)).any(|rule| {
        let mut explicit = rule.clone();
        explicit.non_resource_urls.retain(|url| url.matches('/').count() >= segments);
        explicit.allows(request)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_lies_where_its_callers_are_checked() {
        for route in ROUTES {
            assert_eq!(callers(route.entrance, route.method, route.path).ok(), Some(route.callers), "{route:?}");
            assert!(is_own(route.path) || matches!(route.entrance, Listener | Protocol), "{route:?}");
            let is_join = route.entrance == Listener && route.path.starts_with(coracle_common::join::protocol::PREFIX);
            assert!(is_join || !matches!(route.callers, Token | Secret), "{route:?}");
            assert!(route.callers != Readers || route.method == "GET", "{route:?}");
        }
    }

    #[test]
    fn a_row_covers_no_other_method_path_or_entrance() {
        assert_eq!(callers(Api, "get", "/coracle/v1/status/").ok(), Some(Readers));
        for (method, path) in [
            ("POST", "/coracle/v1/status"),
            ("GET", "/coracle/v1/status/../kubeconfigs"),
            ("GET", "/coracle/v1"),
            ("POST", "/coracle/v1/join/succession"),
        ] {
            assert!(callers(Api, method, path).is_err(), "{method} {path}");
        }
    }

    #[test]
    fn the_logs_of_deleted_pods_cannot_be_read_through_the_proxy_of_a_node() {
        for path in ["/coracle/deleted-pods", "/coracle/deleted-pods/uid"] {
            assert!(callers(NodeProxy, "GET", path).is_err(), "{path}");
        }
    }
}
