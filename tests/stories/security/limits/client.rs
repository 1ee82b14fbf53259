//! Requests with exact bytes, as the administrator or as a tenant.

use crate::harness::{Server, run};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use std::io::Write;
use std::time::Duration;

pub const JSON: &str = "application/json";
pub const CORE: &str = "/api/v1/namespaces/default";
pub const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
pub const NESTS: &str = "/apis/example.com/v1/namespaces/default/nests";

pub struct Client<'s> {
    pub server: &'s Server,
    /// Arguments of curl: credentials and headers.
    arguments: Vec<String>,
}

pub struct Response {
    pub code: u16,
    pub text: String,
    /// From the end of the TLS handshake.
    pub latency: Duration,
}

impl<'s> Client<'s> {
    pub fn administrator(server: &'s Server) -> Client<'s> {
        let file = |field: &str| {
            let path = format!("jsonpath={{.users[0].user.{field}}}");
            let pem = STANDARD.decode(server.kubectl(&["config", "view", "--raw", "-o", &path])).unwrap();
            let file = server.dir.path().join(field);
            std::fs::write(&file, pem).unwrap();
            file.to_string_lossy().into_owned()
        };
        let arguments = vec!["--cert".into(), file("client-certificate-data"), "--key".into(), file("client-key-data")];
        Client { server, arguments }
    }

    /// A new service account that has these rules in the namespace `default`.
    pub fn tenant(&self, name: &str, rules: Value) -> Client<'s> {
        self.server.kubectl(&["create", "serviceaccount", name]);
        self.post(&format!("{RBAC}/roles"), &json!({"metadata": {"name": name}, "rules": rules})).accepted();
        let subject = format!("--serviceaccount=default:{name}");
        self.server.kubectl(&["create", "rolebinding", name, "--role", name, &subject]);
        let header = format!("Authorization: Bearer {}", self.server.kubectl(&["create", "token", name]));
        Client { server: self.server, arguments: vec!["-H".into(), header] }
    }

    pub fn with_header(&self, header: String) -> Client<'s> {
        let more = ["-H".to_owned(), header];
        Client { server: self.server, arguments: self.arguments.iter().cloned().chain(more).collect() }
    }

    pub fn send(&self, method: &str, path: &str, media_type: &str, body: &str) -> Response {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(body.as_bytes()).unwrap();
        let mut curl = self.server.host.command("curl");
        curl.args(["-sSk", "--http1.1", "-X", method, "-w", "\n%{http_code} %{time_appconnect} %{time_total}"]);
        curl.args(&self.arguments).arg(format!("https://127.0.0.1:6443{path}"));
        if !body.is_empty() {
            curl.arg("-H").arg(format!("Content-Type: {media_type}"));
            curl.arg("--data-binary").arg(format!("@{}", file.path().display()));
        }
        let output = String::from_utf8(run(&mut curl).stdout).unwrap();
        let (text, figures) = output.rsplit_once('\n').unwrap();
        let figures: Vec<f64> = figures.split(' ').map(|figure| figure.parse().unwrap()).collect();
        let latency = Duration::from_secs_f64(figures[2] - figures[1]);
        Response { code: figures[0] as u16, text: text.trim_end().to_owned(), latency }
    }

    pub fn get(&self, path: &str) -> Response {
        self.send("GET", path, "", "")
    }

    pub fn post(&self, path: &str, object: &Value) -> Response {
        self.send("POST", path, JSON, &object.to_string())
    }

    pub fn dry_run(&self, path: &str, object: &Value) -> Response {
        self.post(&format!("{path}?dryRun=All"), object)
    }

    /// Defines the kind of [`NESTS`], whose `spec` takes anything.
    pub fn define_nests(&self) {
        let schema = json!({"type": "object", "properties": {"spec": {"x-kubernetes-preserve-unknown-fields": true}}});
        self.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition(&schema)).accepted();
        self.server.kubectl(&["wait", "--for=condition=Established", "crd/nests.example.com"]);
    }
}

impl Response {
    fn excerpt(&self) -> &str {
        &self.text[..self.text.floor_char_boundary(1000)]
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap()
    }

    #[track_caller]
    pub fn accepted(self) -> Response {
        assert!((200..300).contains(&self.code), "{}: {}", self.code, self.excerpt());
        self
    }

    #[track_caller]
    pub fn refused(self, code: u16, text: &str) -> Response {
        assert!(self.code == code && self.text.contains(text), "not {code} {text}: {} {}", self.code, self.excerpt());
        self
    }
}

/// The CustomResourceDefinition of [`NESTS`] with this schema.
pub fn definition(schema: &Value) -> Value {
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    json!({"metadata": {"name": "nests.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "nests", "kind": "Nest"}, "versions": [version]}})
}

/// Objects within each other, as JSON.
pub fn nested(levels: usize) -> String {
    r#"{"a":"#.repeat(levels) + "1" + &"}".repeat(levels)
}

pub fn names(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("n{n:05}")).collect()
}

/// A ConfigMap whose owners all claim to be its controller.
pub fn with_controllers(count: usize) -> Value {
    let owner = |name| json!({"apiVersion": "v1", "kind": "Secret", "name": name, "uid": name, "controller": true});
    json!({"metadata": {"name": "owned", "ownerReferences": names(count).into_iter().map(owner).collect::<Value>()}})
}
