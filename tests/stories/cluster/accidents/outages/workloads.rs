//! The applications of a site. Each has a Service of its name, and each pod responds with its own name.

use http::Method;
use serde_json::{Value, json};

use super::plan::Shape;
use crate::cluster::accidents::site::Site;
use crate::cluster::accidents::user::NODE_PORT;
use crate::cluster::hosts::Host;
use crate::image::ImageFiles;

pub const PODS: &str = "/api/v1/namespaces/default/pods";
/// No registry listens there.
const LONE_IMAGE: &str = "127.0.0.1:5000/lone:1";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum App {
    /// A DaemonSet with a node port and an Ingress.
    Daemon,
    /// A Deployment with as many replicas as there are nodes.
    Replicated,
    /// A Deployment that may run anywhere, but whose image only one machine has.
    Lone,
    /// A DaemonSet whose pods are deleted after each round.
    Fresh,
}

impl App {
    pub const ALL: [App; 4] = [App::Daemon, App::Replicated, App::Lone, App::Fresh];

    pub fn name(self) -> &'static str {
        match self {
            App::Daemon => "web",
            App::Replicated => "web-replicated",
            App::Lone => "web-lone",
            App::Fresh => "web-fresh",
        }
    }

    pub fn replicas(self, shape: Shape) -> usize {
        if self == App::Lone { 1 } else { shape.nodes().len() }
    }

    fn pod_spec(self, image_owner: &str) -> Value {
        let mut spec = json!({"terminationGracePeriodSeconds": 1,
            "containers": [{"name": self.name(), "image": "coracle.local/hello"}]});
        match self {
            App::Replicated => {
                spec["containers"][0]["readinessProbe"] = json!({"httpGet": {"port": 8080}, "timeoutSeconds": 5});
            }
            App::Lone => {
                let owner = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [image_owner]});
                spec["containers"][0]["image"] = json!(LONE_IMAGE);
                spec["affinity"] = json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution":
                    [{"weight": 100, "preference": {"matchExpressions": [owner]}}]}});
            }
            App::Daemon | App::Fresh => {}
        }
        spec
    }
}

/// What the checks need of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    pub name: String,
    pub app: App,
    pub node: String,
    pub is_ready: bool,
    pub is_deleted: bool,
    /// When its container started, if that runs.
    pub started: Option<String>,
}

impl Pod {
    pub fn of(object: &Value) -> Pod {
        let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).map(str::to_owned);
        Pod {
            name: text("/metadata/name").unwrap(),
            app: App::ALL.into_iter().find(|app| object["spec"]["containers"][0]["name"] == app.name()).unwrap(),
            node: text("/spec/nodeName").unwrap_or_default(),
            is_ready: has_ready_condition(object),
            is_deleted: text("/metadata/deletionTimestamp").is_some(),
            started: text("/status/containerStatuses/0/state/running/startedAt"),
        }
    }
}

pub fn has_ready_condition(object: &Value) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

fn image_owner(site: &Site, shape: Shape) -> &Host {
    &site.cluster.hosts[shape.nodes().end - 1]
}

pub fn import_image(site: &Site, shape: Shape) {
    let files = ImageFiles::shell_in(site.publisher.dir.path().join("image"), &["sh", "hostname", "httpd", "wget"]);
    let script = "hostname >/www/index.html; exec httpd -f -p 8080 -h /www";
    let config = json!({"Env": ["PATH=/bin"], "Cmd": ["sh", "-c", script]});
    files.open_folder("/www").import_into(&[image_owner(site, shape).data_dir()], LONE_IMAGE, config);
}

/// Creates the objects that do not exist yet.
pub fn create(site: &Site, shape: Shape) -> Result<(), String> {
    let post = |group: &str, resource: &str, app: App, spec: Value| {
        let path = format!("/{group}/v1/namespaces/default/{resource}");
        let object = json!({"metadata": {"name": app.name()}, "spec": spec});
        match site.cluster.call(0, Method::POST, &path, Some(&object)) {
            Ok((201 | 409, _)) => Ok(()),
            other => Err(format!("{path}: {other:?}")),
        }
    };
    for app in App::ALL {
        let labels = json!({"app": app.name()});
        let template = json!({"metadata": {"labels": labels}, "spec": app.pod_spec(&image_owner(site, shape).name)});
        let mut spec = json!({"selector": {"matchLabels": labels}, "template": template});
        if matches!(app, App::Daemon | App::Fresh) {
            post("apis/apps", "daemonsets", app, spec)?;
        } else {
            spec["replicas"] = json!(app.replicas(shape));
            post("apis/apps", "deployments", app, spec)?;
        }
        let mut service = json!({"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]});
        if app == App::Daemon {
            // A second attempt would be refused for its node port, and not as a duplicate.
            if matches!(site.cluster.get(0, "/api/v1/namespaces/default/services/web"), Ok((200, _))) {
                continue;
            }
            service["type"] = json!("NodePort");
            service["ports"][0]["nodePort"] = json!(NODE_PORT);
        }
        post("api", "services", app, service)?;
    }
    let path = json!({"path": "/", "pathType": "Prefix",
        "backend": {"service": {"name": App::Daemon.name(), "port": {"number": 80}}}});
    let ingress = json!({"rules": [{"host": "web.test", "http": {"paths": [path]}}]});
    post("apis/networking.k8s.io", "ingresses", App::Daemon, ingress)
}

pub fn delete_fresh_pods(site: &Site) -> Result<(), String> {
    let path = format!("{PODS}?gracePeriodSeconds=0&labelSelector=app%3D{}", App::Fresh.name());
    match site.cluster.call(0, Method::DELETE, &path, None) {
        Ok((200, _)) => Ok(()),
        other => Err(format!("{path}: {other:?}")),
    }
}
