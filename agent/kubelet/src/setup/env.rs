//! The environment of a container: `envFrom`, `env` with its sources, Services; later entries win.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::ops::Range;

use coracle_apimachinery::budget;
use coracle_apimachinery::client::ApiError;
use coracle_common::evidence::container::Newline;
use coracle_common::pod::containers;
use coracle_common::pod::expansion::{self, ExpansionError, expand};
use coracle_common::pod::limits::{Budget, Exceeded};
use coracle_host::field_ref::{self, NodeFacts};
use coracle_runtime::KeyValue;
use coracle_volumes::env_file;
use coracle_volumes::reads::Reads;
use k8s_openapi::api::core::v1::{ConfigMap, Container, EnvVarSource, Pod, Secret};

use super::service_env::{self, ServiceFacts, service_environment};

/// Bytes that a variable counts beside its name and value. Every definition counts, also one that a later one replaces.
pub const OVERHEAD: usize = 32;

/// Why the environment cannot be made; the text is the container's waiting message.
#[derive(Debug, thiserror::Error)]
pub enum EnvError {
    /// An object that must exist does not.
    #[error("{kind} {name:?} not found")]
    NotFound {
        /// `configmap` or `secret`.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// An object has no such key.
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    NoKey {
        /// `ConfigMap` or `Secret`.
        kind: &'static str,
        /// The key.
        key: String,
        /// Namespace of the object.
        namespace: String,
        /// Its name.
        name: String,
    },
    /// A field cannot be read.
    #[error(transparent)]
    Field(#[from] field_ref::FieldError),
    /// A value is not text.
    #[error("value of key {key} in {name} is not UTF-8")]
    NotText {
        /// The key.
        key: String,
        /// Name of the object.
        name: String,
    },
    /// A file of variables (`fileKeyRef`) lacks a key.
    #[error("{0}")]
    File(String),
    /// References expand to too much.
    #[error(transparent)]
    Expansion(#[from] ExpansionError),
    /// The variables, or the objects they come from, are too large.
    #[error(transparent)]
    TooLarge(#[from] Exceeded),
    /// The API did not answer.
    #[error(transparent)]
    Api(ApiError),
}

/// ConfigMaps and Secrets a container's environment needs; `None` when they don't exist.
#[derive(Debug, Default)]
pub struct Sources {
    /// By name.
    pub config_maps: HashMap<String, Option<ConfigMap>>,
    /// By name.
    pub secrets: HashMap<String, Option<Secret>>,
    /// Services of the namespace.
    pub services: Vec<ServiceFacts>,
    /// Variables of `fileKeyRef`.
    pub files: env_file::Values,
}

/// Names of the (ConfigMaps, Secrets) that the environment refers to.
pub fn references(container: &Container) -> (BTreeSet<&str>, BTreeSet<&str>) {
    let mut config_maps = BTreeSet::new();
    let mut secrets = BTreeSet::new();
    for source in container.env_from.iter().flatten() {
        config_maps.extend(source.config_map_ref.as_ref().map(|found| found.name.as_str()));
        secrets.extend(source.secret_ref.as_ref().map(|found| found.name.as_str()));
    }
    for source in container.env.iter().flatten().filter_map(|var| var.value_from.as_ref()) {
        config_maps.extend(source.config_map_key_ref.as_ref().map(|found| found.name.as_str()));
        secrets.extend(source.secret_key_ref.as_ref().map(|found| found.name.as_str()));
    }
    (config_maps, secrets)
}

/// Fetches what the environment refers to.
///
/// # Errors
/// When the API does not answer; an object that does not exist is no error here.
pub async fn fetch(reads: &Reads, pod: &Pod, container: &Container) -> Result<Sources, EnvError> {
    let namespace = containers::namespace(pod);
    let (config_maps, secrets) = references(container);
    let (mut sources, mut budget) = (Sources::default(), Budget::of_objects());
    for name in config_maps {
        let object = optional(reads.config_map(namespace, name).await)?;
        sources.config_maps.insert(name.to_owned(), object.map(|map| budget.config_map(map)).transpose()?);
    }
    for name in secrets {
        let object = optional(reads.secret(namespace, name).await)?;
        sources.secrets.insert(name.to_owned(), object.map(|secret| budget.secret(secret)).transpose()?);
    }
    Ok(sources)
}

fn optional<T>(result: Result<T, ApiError>) -> Result<Option<T>, EnvError> {
    match result {
        Ok(object) => Ok(Some(object)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(EnvError::Api(error)),
    }
}

/// An environment and what had to be left out of it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Environment {
    /// In order of definition, each name once.
    pub variables: Vec<KeyValue>,
    /// Messages of `InvalidEnvironmentVariableNames` events.
    pub invalid: Vec<String>,
    /// The variables that have a stray newline from a Secret.
    pub newlines: Vec<Newline>,
    /// Where the variables of Services are.
    services: Range<usize>,
    /// Where each variable is.
    places: HashMap<String, usize>,
}

impl Environment {
    /// The value of a variable.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.places.get(name).and_then(|at| self.variables.get(*at)).map(|variable| variable.value.as_str())
    }

    /// The variables that Services have added.
    pub fn of_services(&self) -> &[KeyValue] {
        self.variables.get(self.services.clone()).unwrap_or_default()
    }

    /// Sets a variable, anew or again.
    pub fn set(&mut self, key: String, value: String) {
        let at = *self.places.entry(key.clone()).or_insert(self.variables.len());
        match self.variables.get_mut(at) {
            Some(variable) => variable.value = value,
            None => self.variables.push(KeyValue { key, value }),
        }
    }
}

/// Computes the environment.
///
/// # Errors
/// When something that is not optional is missing, or the variables pass [`expansion::ROOM`].
pub fn environment(
    pod: &Pod,
    container: &Container,
    sources: &Sources,
    pod_ips: &[IpAddr],
    node: &NodeFacts,
) -> Result<Environment, EnvError> {
    let links = containers::spec(pod).enable_service_links.unwrap_or(true);
    let limit = budget::liftable("environment", expansion::ROOM);
    let mut budget = Budget::new("the environment variables, with those for Services (enableServiceLinks),", limit);
    budget.take(service_env::size(&sources.services))?;
    let services = service_environment(&sources.services, containers::namespace(pod), links);
    let (mut environment, mut room) = (Environment::default(), limit);
    from_objects(pod, container, sources, &mut environment, &mut budget)?;
    for variable in container.env.iter().flatten() {
        let value = match &variable.value_from {
            None => {
                let raw = variable.value.as_deref().unwrap_or_default();
                let lookup = |name: &str| environment.get(name).or_else(|| services.get(name).map(String::as_str));
                Some(expand(raw, &mut room, lookup)?)
            }
            Some(source) => from_source(pod, container, source, sources, pod_ips, node)?,
        };
        if let Some(value) = value {
            budget.take(variable.name.len() + value.len() + OVERHEAD)?;
            environment.set(variable.name.clone(), value);
        }
    }
    let own = environment.variables.len();
    for (key, value) in services {
        if environment.get(&key).is_none() {
            environment.set(key, value);
        }
    }
    environment.services = own..environment.variables.len();
    environment.newlines = crate::evidence::start::newlines(container, sources, &environment);
    Ok(environment)
}

fn from_objects(
    pod: &Pod,
    container: &Container,
    sources: &Sources,
    into: &mut Environment,
    budget: &mut Budget,
) -> Result<(), EnvError> {
    let namespace = containers::namespace(pod);
    for source in container.env_from.iter().flatten() {
        let prefix = source.prefix.as_deref().unwrap_or_default();
        let (kind, name, pairs): (_, _, Vec<(&String, &[u8])>) = if let Some(reference) = &source.config_map_ref {
            let Some(object) = sources.config_maps.get(&reference.name).and_then(Option::as_ref) else {
                missing(reference.optional, "configmap", &reference.name)?;
                continue;
            };
            (
                "configMap",
                &reference.name,
                object.data.iter().flatten().map(|(key, value)| (key, value.as_bytes())).collect(),
            )
        } else if let Some(reference) = &source.secret_ref {
            let Some(object) = sources.secrets.get(&reference.name).and_then(Option::as_ref) else {
                missing(reference.optional, "secret", &reference.name)?;
                continue;
            };
            ("secret", &reference.name, object.data.iter().flatten().map(|(key, value)| (key, &value.0[..])).collect())
        } else {
            continue;
        };
        let mut invalid = Vec::new();
        for (key, value) in pairs {
            budget.take(prefix.len() + key.len() + value.len() + OVERHEAD)?;
            let (value, key) = (text(value, key, name)?, format!("{prefix}{key}"));
            if is_valid_name(&key) { into.set(key, value) } else { invalid.push(key) }
        }
        if !invalid.is_empty() {
            into.invalid.push(format!(
                "Keys [{}] from the EnvFrom {kind} {namespace}/{name} were skipped since they are considered invalid environment variable names.",
                invalid.join(", ")
            ));
        }
    }
    Ok(())
}

/// Printable ASCII without `=`.
fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| (0x20..0x7f).contains(&byte) && byte != b'=')
}

fn missing(optional: Option<bool>, kind: &'static str, name: &str) -> Result<(), EnvError> {
    if optional == Some(true) { Ok(()) } else { Err(EnvError::NotFound { kind, name: name.to_owned() }) }
}

fn text(bytes: &[u8], key: &str, name: &str) -> Result<String, EnvError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| EnvError::NotText { key: key.to_owned(), name: name.to_owned() })
}

fn from_source(
    pod: &Pod,
    container: &Container,
    source: &EnvVarSource,
    sources: &Sources,
    pod_ips: &[IpAddr],
    node: &NodeFacts,
) -> Result<Option<String>, EnvError> {
    let no_key = |optional: Option<bool>, kind: &'static str, key: &str, name: &str| {
        if optional == Some(true) {
            return Ok(None);
        }
        let namespace = containers::namespace(pod).to_owned();
        Err(EnvError::NoKey { kind, key: key.to_owned(), namespace, name: name.to_owned() })
    };
    if let Some(selector) = &source.field_ref {
        return Ok(Some(field_ref::field(pod, &selector.field_path, pod_ips, node)?));
    }
    if let Some(selector) = &source.resource_field_ref {
        return Ok(Some(field_ref::resource(pod, Some(container), selector, node)?));
    }
    if let Some(selector) = &source.config_map_key_ref {
        let Some(object) = sources.config_maps.get(&selector.name).and_then(Option::as_ref) else {
            missing(selector.optional, "configmap", &selector.name)?;
            return Ok(None);
        };
        return match object.data.as_ref().and_then(|data| data.get(&selector.key)) {
            Some(value) => Ok(Some(value.clone())),
            None => no_key(selector.optional, "ConfigMap", &selector.key, &selector.name),
        };
    }
    if let Some(selector) = &source.secret_key_ref {
        let Some(object) = sources.secrets.get(&selector.name).and_then(Option::as_ref) else {
            missing(selector.optional, "secret", &selector.name)?;
            return Ok(None);
        };
        return match object.data.as_ref().and_then(|data| data.get(&selector.key)) {
            Some(value) => Ok(Some(text(&value.0, &selector.key, &selector.name)?)),
            None => no_key(selector.optional, "Secret", &selector.key, &selector.name),
        };
    }
    if let Some(selector) = &source.file_key_ref {
        return match sources.files.get(&env_file::place(selector)) {
            Some(value) => Ok(Some(value.clone())),
            None if selector.optional == Some(true) => Ok(None),
            None => Err(EnvError::File(format!(
                "environment variable key {:?} not found in file {:?}",
                selector.key, selector.path
            ))),
        };
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn container(value: serde_json::Value) -> Container {
        serde_json::from_value(value).unwrap()
    }

    fn pod() -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": []}}))
            .unwrap()
    }

    fn sources() -> Sources {
        let map: ConfigMap =
            serde_json::from_value(json!({"data": {"A": "1", "bad=key": "x", "dash-ed": "2"}})).unwrap();
        Sources { config_maps: [("m".to_owned(), Some(map)), ("none".to_owned(), None)].into(), ..Sources::default() }
    }

    #[test]
    fn later_definitions_win_and_references_see_earlier_ones() {
        let container = container(json!({"name": "c",
            "envFrom": [{"prefix": "P_", "configMapRef": {"name": "m"}}, {"configMapRef": {"name": "none", "optional": true}}],
            "env": [{"name": "P_A", "value": "own"}, {"name": "B", "value": "$(P_A)/$(NOPE)"},
                    {"name": "N", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                    {"name": "K", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "zz", "optional": true}}}]}));
        let environment = environment(&pod(), &container, &sources(), &[], &NodeFacts::default()).unwrap();
        assert_eq!(environment.get("P_A").unwrap(), "own");
        assert_eq!(environment.get("B").unwrap(), "own/$(NOPE)");
        assert_eq!(environment.get("P_dash-ed").unwrap(), "2");
        assert_eq!(environment.get("N").unwrap(), "p");
        assert_eq!(environment.get("K"), None);
        assert_eq!(environment.invalid.len(), 1);
        assert!(environment.invalid[0].starts_with("Keys [P_bad=key] from the EnvFrom configMap n/m"));
    }

    #[test]
    fn a_few_variables_cannot_stand_for_more_than_a_program_can_have() {
        let mut env = vec![json!({"name": "V0", "value": "x".repeat(1000)})];
        env.extend((1..20).map(|n| json!({"name": format!("V{n}"), "value": format!("$(V{})", n - 1).repeat(100)})));
        let container = container(json!({"name": "c", "env": env}));
        let refused = environment(&pod(), &container, &sources(), &[], &NodeFacts::default()).unwrap_err();
        assert!(matches!(refused, EnvError::Expansion(ExpansionError::TooLong)));
    }

    #[test]
    fn what_is_missing_and_not_optional_is_named() {
        let refer = |name: &str, key: &str| {
            container(
                json!({"name": "c", "env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": name, "key": key}}}]}),
            )
        };
        let fail = |container: &Container| {
            environment(&pod(), container, &sources(), &[], &NodeFacts::default()).unwrap_err().to_string()
        };
        assert_eq!(fail(&refer("none", "A")), "configmap \"none\" not found");
        assert_eq!(fail(&refer("m", "zz")), "couldn't find key zz in ConfigMap n/m");
    }

    #[test]
    fn every_source_of_variables_counts_against_the_limit() {
        // With the name `k`, a variable takes one mebibyte.
        let value = "x".repeat((1 << 20) - 1 - OVERHEAD);
        let map = serde_json::from_value(json!({"data": {"k": value}})).unwrap();
        let mut sources = Sources { config_maps: [("m".to_owned(), Some(map))].into(), ..Sources::default() };
        let made = |sources: &Sources, list: &str, entry: &serde_json::Value, count: usize| {
            let container = container(json!({"name": "c", list: vec![entry; count]}));
            environment(&pod(), &container, sources, &[], &NodeFacts::default())
                .map(drop)
                .map_err(|error| error.to_string())
        };
        let whole = json!({"configMapRef": {"name": "m"}});
        let one_key = json!({"name": "k", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "k"}}});
        for (list, entry) in [("envFrom", &whole), ("env", &one_key)] {
            assert_eq!(made(&sources, list, entry, 6), Ok(()));
            assert!(made(&sources, list, entry, 7).unwrap_err().ends_with("exceed the limit of 6 MiB"), "{list}");
        }
        let service = json!({"metadata": {"name": "s", "namespace": "n"}, "spec": {"clusterIP": "10.43.0.2", "ports": [{"port": 80}]}});
        sources.services.push(serde_json::from_value(service).unwrap());
        assert!(made(&sources, "envFrom", &whole, 6).unwrap_err().contains("enableServiceLinks"));
    }
}
