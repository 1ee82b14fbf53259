//! Decides whether a caller is among those of a [route](coracle_common::routes).

use coracle_apimachinery::status::Status;
use coracle_common::routes::Callers::{
    Administrators, Anyone, Masters, Nodes, Operators, Provisioner, Readers, Secret, Servers, Token, Upgrade,
};
use coracle_common::routes::{self, Callers, Entrance};
use http::StatusCode;

use crate::identity::SYSTEM_MASTERS;
use crate::pki::server_name;
use crate::{Attributes, Authorizer, UserInfo};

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
    let found = routes::find(entrance, &method.to_ascii_uppercase(), path);
    found.map(|route| route.callers).ok_or_else(|| Status::new(StatusCode::NOT_FOUND, "NotFound", "unknown endpoint"))
}

/// Decides before authentication, by the subject of a verified client certificate.
pub fn includes_peer(callers: Callers, certified: Option<&UserInfo>) -> bool {
    match callers {
        Anyone | Token | Secret => true,
        Nodes => certified.and_then(UserInfo::as_node).is_some(),
        Servers => certified.and_then(server_name::id_of_user).is_some(),
        Readers | Operators | Provisioner | Administrators | Masters | Upgrade => false,
    }
}

/// Decides for a user whom the authorizers have allowed `request`. That alone is not enough: in upstream a wildcard in
/// `nonResourceURLs` opens no object, so roles for monitoring have one.
pub async fn includes_user(
    callers: Callers,
    authorizer: &Authorizer,
    user: &UserInfo,
    request: &Attributes<'_>,
) -> bool {
    match callers {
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
    use coracle_common::routes::Entrance::{Api, Listener, NodeProxy, Protocol};

    use super::*;

    #[test]
    fn every_row_lies_where_its_callers_are_checked() {
        for route in routes::ROUTES {
            assert_eq!(callers(route.entrance, route.method, route.path).ok(), Some(route.callers), "{route:?}");
            assert!(is_own(route.path) || matches!(route.entrance, Listener | Protocol), "{route:?}");
            let is_join = route.entrance == Listener && route.path.starts_with(routes::JOIN_PREFIX);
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
