//! Who may reach which path of a kubelet through `nodes/proxy`. Kubelets trust their link, so that what upstream's kubelet
//! asks of its callers is asked by the API server.

use crate::routing::request::RequestInfo;
use coracle_auth::{Attributes, Authorizer, Decision, Identity};

/// What a path of the kubelet is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    /// Reads; this subresource of the node is enough, where there is one.
    Read(Option<&'static str>),
    /// Everything else may run commands, whatever the method: a WebSocket begins with GET.
    Act,
}

impl Path {
    fn of(path: &str) -> Path {
        match path.trim_start_matches('/').split('/').next().unwrap_or_default() {
            "pods" | "runningpods" => Path::Read(Some("pods")),
            "healthz" => Path::Read(Some("healthz")),
            "configz" | "flagz" => Path::Read(Some("configz")),
            "statusz" => Path::Read(Some("statusz")),
            "stats" => Path::Read(Some("stats")),
            "metrics" => Path::Read(Some("metrics")),
            "logs" => Path::Read(Some("log")),
            "" | "containerLogs" => Path::Read(None),
            _ => Path::Act,
        }
    }
}

/// Whether a path of a kubelet may do more than read.
pub fn acts(path: &str) -> bool {
    Path::of(path) == Path::Act
}

/// Whether a path of a kubelet reads the logs of its machine.
pub fn reads_node_logs(path: &str) -> bool {
    Path::of(path) == Path::Read(Some("log"))
}

/// Decides a request. `nodes/proxy` opens all that reads; `nodes/metrics` and the like open their part of it.
pub async fn authorize(authorizer: &Authorizer, caller: &Identity, info: &RequestInfo<'_>) -> Decision {
    let whole = authorizer.decide(caller.user(), &info.attributes()).await;
    let is_nodes = info.is_resource && info.group.is_empty() && info.resource == "nodes" && info.subresource == "proxy";
    if whole.allowed || whole.denied || !is_nodes {
        return whole;
    }
    let Path::Read(Some(subresource)) = Path::of(info.rest) else { return whole };
    let part = authorizer.decide(caller.user(), &Attributes { subresource, ..info.attributes() }).await;
    if part.allowed { part } else { whole }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_paths_are_for_reading() {
        for (path, subresource) in [
            ("metrics/resource", "metrics"),
            ("/pods/", "pods"),
            ("logs/a", "log"),
            ("healthz", "healthz"),
            ("configz", "configz"),
        ] {
            assert_eq!(Path::of(path), Path::Read(Some(subresource)), "{path}");
        }
        assert_eq!(Path::of("containerLogs/d/p/c"), Path::Read(None));
        for path in ["exec/d/p/c", "//exec/d/p/c", "attach/d/p/c", "run/d/p/c", "portForward/d/p", "metricsx", "new"] {
            assert!(acts(path), "{path}");
        }
    }
}
