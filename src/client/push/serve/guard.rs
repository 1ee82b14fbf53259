//! Keeps other users, web pages and the tenants of a local node from using the rights of the kubeconfig.

use std::net::IpAddr;

use coracle_common::cluster_images::{DOMAIN, Route, Target};
use coracle_http::origin::{Foreign, Links, require_own};
use http::request::Parts;
use http::{HeaderMap, Method, StatusCode, header};

use super::Rejection;
use crate::remote::text;

/// The user agents of a node's pulls, probes and hooks. A node runs as root, and acts for every tenant.
/// This stops pulls. A probe can set another user agent and so learn which images exist, and root in a pod with `hostNetwork` is root.
const NODE_AGENTS: [&str; 3] = ["coracle/", "kube-lifecycle/", "kube-probe/"];
/// The user agents of CRI runtimes. Tools such as nerdctl push with them too, which needs no GET.
const RUNTIME_AGENTS: [&str; 2] = ["containerd/", "cri-o/"];

/// What is known about a connection before its first request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connection {
    pub local: IpAddr,
    /// Whether its other end belongs to root or to a user of the registry.
    pub is_admitted: bool,
}

pub(super) fn check(headers: &HeaderMap, connection: Connection) -> Result<(), Rejection> {
    if !connection.is_admitted {
        return Err(denied("this registry admits only root and the user who runs `coracle images serve`".to_owned()));
    }
    require_own(headers, connection.local, None, Links::Refused).map_err(|foreign| match foreign {
        Foreign::Host(host) => {
            denied(format!("this registry does not respond under the host name {host:?}; use localhost"))
        }
        Foreign::Page { .. } => denied("this registry does not accept requests from web pages".to_owned()),
    })
}

/// `route` is absent for the catalog.
pub(super) fn refuse_nodes(request: &Parts, route: Option<&Route<'_>>) -> Result<(), Rejection> {
    let agent = text(&request.headers, header::USER_AGENT.as_str()).unwrap_or_default();
    let is_among = |prefixes: &[&str]| prefixes.iter().any(|prefix| agent.starts_with(prefix));
    let is_node = is_among(&NODE_AGENTS) || (is_among(&RUNTIME_AGENTS) && request.method == Method::GET);
    if !is_node {
        return Ok(());
    }
    let Some(Route { namespace, repository, target }) = route else {
        return Err(denied("this registry does not serve nodes".to_owned()));
    };
    let suffix = match target {
        Target::Manifest(digest) if digest.contains(':') => format!("@{digest}"),
        Target::Manifest(tag) => format!(":{tag}"),
        _ => String::new(),
    };
    Err(denied(format!(
        "nodes do not pull from `coracle images serve`; use the image {DOMAIN}/{namespace}/{repository}{suffix}"
    )))
}

fn denied(message: String) -> Rejection {
    Rejection::new(StatusCode::FORBIDDEN, "DENIED", message)
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn passes(headers: &[(&'static str, &str)], is_admitted: bool) -> bool {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        check(&headers, Connection { local: [127, 0, 0, 1].into(), is_admitted }).is_ok()
    }

    #[test]
    fn other_users_hosts_and_pages_are_refused() {
        let host = ("host", "localhost:5000");
        assert!(passes(&[host], true));
        assert!(!passes(&[host], false));
        assert!(!passes(&[], true));
        assert!(!passes(&[("host", "rebound.example:5000")], true));
        assert!(!passes(&[host, ("origin", "http://localhost:3000")], true));
        let link =
            [host, ("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate"), ("sec-fetch-dest", "document")];
        assert!(!passes(&link, true));
    }

    #[test]
    fn a_node_is_given_the_name_in_the_cluster() {
        let route = Route { namespace: "shop", repository: "web", target: Target::Manifest("1") };
        let refusal = |method, agent| {
            let request = Request::builder().method(method).header("user-agent", agent).body(()).unwrap();
            refuse_nodes(&request.into_parts().0, Some(&route)).err().map(|rejection| rejection.error.message)
        };
        assert!(refusal(Method::HEAD, "coracle/0.1.0").unwrap().ends_with(" cluster.coracle.local/shop/web:1"));
        assert!(refusal(Method::GET, "containerd/2.1").is_some());
        assert_eq!(refusal(Method::HEAD, "containerd/2.1"), None);
        assert_eq!(refusal(Method::GET, "docker/28.0 containerd-client/2.1"), None);
    }
}
