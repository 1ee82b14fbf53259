//! What was peculiar when a container was created. It is kept in an annotation of the runtime's container, so it outlives the
//! agent and goes with the container.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::time::SystemTime;

use coracle_apimachinery::ordering::Order;
use coracle_common::evidence::container::{Complaint, Newline, OfContainer, Start, rejected_words};
use coracle_image_format::ImageConfig;
use coracle_runtime::{ContainerStatus, KeyValue, labels};
use k8s_openapi::api::core::v1::Container;

use crate::pod_span;
use crate::setup::env::{Environment, Sources};
use crate::setup::files;

const ANNOTATION: &str = "coracle.dev/start";
/// Variables in each list, and the bytes of a name that is listed.
const LISTED: usize = 4;
const NAME_MAX: usize = 253;
/// Bytes at the end of the previous run's log that are searched. A long stack trace may follow the error.
const LOG_WINDOW: u64 = 32 << 10;

/// Adds the annotation to those of a new container, unless nothing is peculiar.
pub(crate) async fn annotate(
    annotations: &mut BTreeMap<String, String>,
    image: &ImageConfig,
    environment: &Environment,
    previous_log: Option<PathBuf>,
) {
    let output = match previous_log {
        Some(path) => pod_span::spawn_blocking(move || files::log_lines(&path, LOG_WINDOW).concat()).await.ok(),
        None => None,
    };
    let start = examine(image, environment, &output.unwrap_or_default());
    if start != Start::default() {
        annotations.insert(ANNOTATION.to_owned(), serde_json::json!(start).to_string());
    }
}

fn examine(image: &ImageConfig, environment: &Environment, output: &str) -> Start {
    let of_image: HashSet<&str> = image.env.iter().filter_map(|entry| Some(entry.split_once('=')?.0)).collect();
    let words: HashSet<&str> = rejected_words(output).collect();
    let names = |is_listed: &dyn Fn(&KeyValue) -> bool| {
        let of_services = environment.of_services().iter().filter(|it| !it.key.starts_with("KUBERNETES_"));
        of_services.filter(|it| is_listed(it)).take(LISTED).map(|it| it.key.clone()).collect()
    };
    // An image that has a default for the other variables, such as `WEB_SERVICE_HOST`, expects those of a Service.
    let is_address = |it: &KeyValue| it.key.ends_with("_PORT") && it.value.contains("://");
    Start {
        foreign_platform: image.foreign_platform.clone(),
        overridden: names(&|it| is_address(it) && of_image.contains(it.key.as_str())),
        rejected: names(&|it| words.contains(it.key.as_str()) || (is_address(it) && words.contains(it.value.as_str()))),
        newlines: environment.newlines.clone(),
        complaints: Complaint::all_in(output),
    }
}

/// The variables of a container that have one line of a Secret as their value, with a newline at its end.
pub(crate) fn newlines(container: &Container, sources: &Sources, environment: &Environment) -> Vec<Newline> {
    let data = |secret: &str| sources.secrets.get(secret)?.as_ref()?.data.as_ref();
    let mut found: Vec<Newline> = Vec::new();
    let mut check = |variable: String, secret: &str, key: &str, value: &[u8]| {
        let is_new =
            found.len() < LISTED && variable.len() <= NAME_MAX && found.iter().all(|it| it.variable != variable);
        if is_new && has_stray_newline(value) && environment.get(&variable).map(str::as_bytes) == Some(value) {
            found.push(Newline { variable, secret: secret.to_owned(), key: key.to_owned() });
        }
    };
    for variable in container.env.iter().flatten() {
        if let Some(selector) = variable.value_from.as_ref().and_then(|from| from.secret_key_ref.as_ref())
            && let Some(value) = data(&selector.name).and_then(|data| data.get(&selector.key))
        {
            check(variable.name.clone(), &selector.name, &selector.key, &value.0);
        }
    }
    for source in container.env_from.iter().flatten() {
        let Some(secret) = &source.secret_ref else { continue };
        for (key, value) in data(&secret.name).into_iter().flatten() {
            check(format!("{}{key}", source.prefix.as_deref().unwrap_or_default()), &secret.name, key, &value.0);
        }
    }
    found
}

/// A document, such as a certificate, JSON or an SSH key, ends with a newline as any file does.
fn has_stray_newline(value: &[u8]) -> bool {
    let is_document = |line: &[u8]| {
        line.contains(&b'\n') || ["{", "[", "ssh-", "ecdsa-"].iter().any(|start| line.starts_with(start.as_bytes()))
    };
    value.strip_suffix(b"\n").is_some_and(|line| !is_document(line))
}

/// The entries of each container's latest run, the newest first.
pub(super) fn entries(containers: &[ContainerStatus], now: SystemTime) -> Vec<OfContainer<Start>> {
    let mut newest: Vec<&ContainerStatus> = containers.iter().collect();
    newest.order_by_key(|it| std::cmp::Reverse((it.created_at, it.metadata.attempt)));
    let mut seen = HashSet::new();
    let mut entries = Vec::new();
    for status in newest {
        let label = |name: &str| status.labels.get(name).map_or("", String::as_str);
        let (namespace, pod) = (label(labels::POD_NAMESPACE), label(labels::POD_NAME));
        let container = label(labels::CONTAINER_NAME);
        if seen.insert((namespace, pod, container))
            && let Some(observed) = status.annotations.get(ANNOTATION).and_then(|it| serde_json::from_str(it).ok())
        {
            let age = now.duration_since(status.created_at).unwrap_or_default().as_secs();
            let (namespace, pod, container) = (namespace.to_owned(), pod.to_owned(), container.to_owned());
            entries.push(OfContainer { namespace, pod, container, age, observed });
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use coracle_host::field_ref::NodeFacts;
    use k8s_openapi::ByteString;
    use k8s_openapi::api::core::v1::Secret;
    use serde_json::{Value, json};

    use super::*;
    use crate::setup::env;

    /// The container runs next to the Service `web` and the Secret `db`.
    fn started(container: Value, image_env: &[&str], output: &str) -> Start {
        let pod = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": []}});
        let service = json!({"metadata": {"name": "web", "namespace": "n"},
            "spec": {"clusterIP": "10.43.0.5", "ports": [{"port": 80}]}});
        let values = [("PASSWORD", "hunter2\n"), ("USER", "app"), ("CERT", "a\nb\n"), ("JSON", "{}\n")];
        let data = values.map(|(key, value)| (key.to_owned(), ByteString(value.into())));
        let sources = Sources {
            secrets: [("db".to_owned(), Some(Secret { data: Some(data.into()), ..Secret::default() }))].into(),
            services: vec![serde_json::from_value(service).unwrap()],
            ..Sources::default()
        };
        let (pod, container) = (serde_json::from_value(pod).unwrap(), serde_json::from_value(container).unwrap());
        let environment = env::environment(&pod, &container, &sources, &[], &NodeFacts::default()).unwrap();
        let image = ImageConfig { env: image_env.iter().map(ToString::to_string).collect(), ..ImageConfig::default() };
        examine(&image, &environment, output)
    }

    #[test]
    fn a_variable_of_a_service_is_noted_if_it_replaces_that_of_the_image_or_is_rejected() {
        let (plain, error) = (json!({"name": "c"}), "invalid port \"tcp://10.43.0.5:80\"");
        assert_eq!(started(plain.clone(), &["WEB_SERVICE_HOST=localhost"], "error: no database"), Start::default());
        assert_eq!(started(plain.clone(), &["WEB_PORT=8080"], "").overridden, ["WEB_PORT"]);
        assert_eq!(started(plain, &[], error).rejected, ["WEB_PORT"]);
        let own = json!({"name": "c", "env": [{"name": "WEB_PORT", "value": "x"}]});
        assert_eq!(started(own, &["WEB_PORT=8080"], "error: WEB_PORT is invalid"), Start::default());
    }

    #[test]
    fn a_newline_after_one_line_of_a_secret_is_noted_without_the_value() {
        let container = json!({"name": "c",
            "envFrom": [{"prefix": "DB_", "secretRef": {"name": "db"}}, {"secretRef": {"name": "db"}}],
            "env": [{"name": "PASSWORD", "value": "own"},
                    {"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "db", "key": "PASSWORD"}}}]});
        let newline = |variable: &str| json!({"variable": variable, "secret": "db", "key": "PASSWORD"});
        let expected = json!({"newlines": [newline("KEY"), newline("DB_PASSWORD")], "complaints": ["value"]});
        assert_eq!(json!(started(container, &[], "Access denied for hunter2")), expected);
    }
}
