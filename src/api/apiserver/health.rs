//! `/livez`, `/readyz`, `/healthz`, `/ping`, `/version`.

use crate::routing::query::Query;
use crate::transport::protocols::Protocols;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::kubernetes::{GIT_VERSION, MINOR};
use coracle_apimachinery::metrics::{HEALTH_ENDPOINTS, Text};
use coracle_http::server::respond;
use http::{HeaderValue, Response, StatusCode, header};
use parking_lot::RwLock;
use serde_json::json;
use std::sync::Arc;

/// A named check; an error says why it fails, to everybody who asks: it must hold no secret and name no object.
pub type Check = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// The checks of one server.
#[derive(Default)]
pub struct Health {
    ready: RwLock<Vec<(String, Check)>>,
}

impl Health {
    /// Adds a check that must pass for the server to be ready.
    pub fn add_ready(&self, name: &str, check: Check) {
        self.ready.write().push((name.to_owned(), check));
    }

    fn checks(&self, endpoint: &str) -> Option<Vec<(String, Check)>> {
        let mut checks: Vec<(String, Check)> = vec![("ping".to_owned(), Arc::new(|| Ok(())))];
        match endpoint {
            "livez" => {}
            "readyz" | "healthz" => checks.extend(self.ready.read().iter().cloned()),
            _ => return None,
        }
        Some(checks)
    }

    /// The first readiness check that fails, with its reason.
    pub fn unready(&self) -> Option<String> {
        self.checks("readyz")?.into_iter().find_map(|(name, check)| Some(format!("{name}: {}", check().err()?)))
    }

    /// The paths of the endpoints and of their single checks.
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        for endpoint in HEALTH_ENDPOINTS {
            paths.push(format!("/{endpoint}"));
            paths.extend(self.checks(endpoint).into_iter().flatten().map(|(name, _)| format!("/{endpoint}/{name}")));
        }
        paths
    }

    /// Runs all checks for `/metrics/slis`.
    pub fn write_metrics(&self, text: &mut Text) {
        text.health_checks(&|endpoint| {
            self.checks(endpoint).into_iter().flatten().map(|(name, check)| (name, check().is_ok())).collect()
        });
    }

    /// Answers a health path; none when it is no such path.
    pub fn answer(&self, path: &str, query: &Query<'_>) -> Option<Response<Body>> {
        let path = path.trim_end_matches('/');
        let (endpoint, one) = match path.trim_start_matches('/').split_once('/') {
            Some((endpoint, check)) => (endpoint, Some(check)),
            None => (path.trim_start_matches('/'), None),
        };
        let mut checks = self.checks(endpoint)?;
        if let Some(one) = one {
            checks.retain(|(name, _)| name == one);
            if checks.is_empty() {
                return Some(text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned()));
            }
        }
        let excluded: Vec<&str> = query.all("exclude").collect();
        let mut report = String::new();
        let mut failed = Vec::new();
        for (name, check) in &checks {
            if excluded.contains(&name.as_str()) {
                report.push_str(&format!("[+]{name} excluded: ok\n"));
            } else if let Err(why) = check() {
                tracing::debug!(check = %name, why, "health check failed");
                report.push_str(&format!("[-]{name} failed: {why}\n"));
                failed.push(name.clone());
            } else {
                report.push_str(&format!("[+]{name} ok\n"));
            }
        }
        if !failed.is_empty() {
            return Some(text(StatusCode::INTERNAL_SERVER_ERROR, format!("{report}{endpoint} check failed\n")));
        }
        Some(match query.get("verbose") {
            Some(_) => text(StatusCode::OK, format!("{report}{endpoint} check passed\n")),
            None => text(StatusCode::OK, "ok".to_owned()),
        })
    }
}

/// Serves k3s's `/ping`, which load balancers and playbooks poll: without credentials, and as soon as the port is open.
pub fn serve_ping(protocols: &Protocols) {
    const PATH: &str = "/ping";
    let handler = |_, _, _| -> futures::future::BoxFuture<'static, Response<Body>> {
        Box::pin(std::future::ready(text(StatusCode::OK, "pong".to_owned())))
    };
    protocols.on_path(PATH, Arc::new(handler));
}

fn text(code: StatusCode, body: String) -> Response<Body> {
    let mut response = respond(code, "text/plain; charset=utf-8", body.into());
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Go's name of the processor architecture.
fn go_arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// `/version`.
pub fn version() -> Response<Body> {
    let version = json!({
        "major": "1",
        "minor": MINOR.to_string(),
        "emulationMajor": "1",
        "emulationMinor": MINOR.to_string(),
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": (MINOR - 1).to_string(),
        "gitVersion": GIT_VERSION,
        "gitCommit": option_env!("CORACLE_GIT_COMMIT").unwrap_or_default(),
        "gitTreeState": "clean",
        "buildDate": option_env!("CORACLE_BUILD_DATE").unwrap_or("1970-01-01T00:00:00Z"),
        "goVersion": "",
        "compiler": "rustc",
        "platform": format!("linux/{}", go_arch()),
    });
    respond(StatusCode::OK, "application/json", version.to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_failing_check_makes_it_unready_but_not_dead() {
        let health = Health::default();
        health.add_ready("etcd", Arc::new(|| Err("down".to_owned())));
        let code = |path: &str| health.answer(path, &Query::default()).unwrap().status();
        assert_eq!(code("/livez"), 200);
        assert_eq!(code("/readyz"), 500);
        assert_eq!(code("/readyz/ping"), 200);
        assert_eq!(code("/readyz/x"), 404);
        assert!(health.answer("/version", &Query::default()).is_none());
    }
}
