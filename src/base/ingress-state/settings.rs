//! Digests what the cluster's settings come from into the object of [`coracle_routes::Kind::Settings`].

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::client::watch::Target;
use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::{self, canonical_base64, items, text};
use coracle_apimachinery::names;
use coracle_routes::cluster::{self, InvalidValue, NAME};
use coracle_routes::table::Name;
use serde_json::{Value, json};

/// Each takes a watch.
const SECRETS_MAX: usize = 8;
/// The Secret with the last valid digest, for a server that starts while the values are invalid.
const RECORD: &str = "coracle-traefik-values";

/// One watch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Input {
    Config,
    Namespace,
    /// This and the next show a real Traefik.
    Chart,
    Pods,
    /// An entry of `valuesSecrets`.
    Secret(String),
    /// The Secret [`RECORD`].
    Record,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{0} must be a map in YAML: {1:.200}")]
    Syntax(String, String),
    #[error("valuesSecrets: Secret {0:.100} with the key {1:.100} must exist and be among the first {SECRETS_MAX}")]
    NoSecret(String, String),
    #[error("{0}")]
    Value(InvalidValue),
}

#[derive(Default)]
pub(crate) struct Settings {
    objects: BTreeMap<(Input, Name), Value>,
    /// The last valid digest, which stays in effect while the values are invalid.
    valid: Option<Value>,
    /// The Secret [`RECORD`], while the stored one differs.
    pub unsaved: Option<Value>,
    pub watched: Vec<Input>,
    pub is_current: bool,
    /// Whether anything has led to Traefik's metrics. It stays set, so that no monitor can have all routes compiled repeatedly.
    pub is_scraped: bool,
}

impl Input {
    pub(crate) fn target(&self) -> Target {
        const HELM: &str = "/apis/helm.cattle.io/v1";
        let all = |root: &str, plural: &str| Target::all(format!("{root}/namespaces/{NAMESPACE}/{plural}"));
        let one = |target: Target, name: &str| target.with_fields(format!("metadata.name={name}"));
        match self {
            Self::Config => one(all(HELM, "helmchartconfigs"), NAME),
            Self::Namespace => one(Target::all("/api/v1/namespaces"), NAMESPACE),
            Self::Chart => one(all(HELM, "helmcharts"), NAME),
            Self::Pods => all("/api/v1", "pods").with_labels(format!("app.kubernetes.io/name={NAME}")),
            Self::Secret(name) => one(all("/api/v1", "secrets"), name),
            Self::Record => one(all("/api/v1", "secrets"), RECORD),
        }
    }
}

/// Any node can create a mirror pod with Traefik's label, which must not switch off the Services of the built-in proxy.
fn is_mirror(pod: &[u8]) -> bool {
    let pod: Value = json::from_slice(pod).unwrap_or_default();
    pod["metadata"]["annotations"]["kubernetes.io/config.mirror"].is_string()
}

fn record(uid: &Value, digest: &Value) -> Value {
    let owner = json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig", "name": NAME, "uid": uid});
    let metadata = json!({"namespace": NAMESPACE, "name": RECORD, "ownerReferences": [owner]});
    let data = json!({"digest": STANDARD.encode(digest.to_string())});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data})
}

/// The object of a cluster that is not watched, from `kube-system`, Traefik's HelmChartConfig (or null) and its Secrets.
pub fn settings_of(system: Value, config: Value, secrets: Vec<Value>, has_traefik: bool) -> Option<Value> {
    let mut settings = Settings { watched: vec![Input::Namespace], ..Settings::default() };
    let secrets = secrets.into_iter().take(SECRETS_MAX);
    let secrets = secrets.map(|secret| (Input::Secret(text(&secret["metadata"], "name").to_owned()), secret));
    let others = [(Input::Namespace, system), (Input::Config, config), (Input::Chart, has_traefik.into())];
    for (input, object) in secrets.chain(others) {
        settings.objects.insert((input, Name::new("", "")), object);
    }
    settings.digest()
}

impl Settings {
    pub(crate) fn names(&self, input: &Input) -> BTreeSet<Name> {
        self.objects.keys().filter(|(other, _)| other == input).map(|(_, name)| name.clone()).collect()
    }

    pub(crate) fn set(&mut self, input: &Input, name: Name, json: Option<&[u8]>) {
        let key = (input.clone(), name);
        match json {
            None => self.objects.remove(&key),
            Some(json) if *input == Input::Pods && is_mirror(json) => self.objects.remove(&key),
            Some(_) if matches!(input, Input::Chart | Input::Pods) => self.objects.insert(key, true.into()),
            Some(json) => self.objects.insert(key, json::from_slice(json).unwrap_or_default()),
        };
        self.is_current = false;
    }

    /// What must be watched, given whether any controller has routes.
    pub(crate) fn inputs(&self, has_routes: bool) -> Vec<Input> {
        let config = self.get(&Input::Config);
        if config.is_null() && !has_routes {
            return vec![Input::Config];
        }
        let mut inputs = vec![Input::Config, Input::Namespace, Input::Chart, Input::Pods];
        if !config.is_null() {
            let secrets = items(&config["spec"]["valuesSecrets"]).take(SECRETS_MAX).map(|entry| text(entry, "name"));
            let secrets = secrets.filter(|name| names::dns1123_subdomain(name).is_empty());
            inputs.extend(secrets.map(|name| Input::Secret(name.to_owned())).chain([Input::Record]));
        }
        inputs
    }

    /// The object, once all inputs have been listed. Beside those of [`cluster::digest`] it has the field `error`.
    pub(crate) fn digest(&mut self) -> Option<Value> {
        self.is_current = true;
        if !self.watched.contains(&Input::Namespace) {
            // Nothing is served, so invalid values that come next have no predecessor to fall back on.
            (self.valid, self.unsaved) = (None, None);
            return None;
        }
        let config = self.get(&Input::Config);
        let (uid, applies) = (config["metadata"]["uid"].clone(), !config.is_null());
        let digest = match applies {
            true => self.values(&config["spec"]).and_then(|values| cluster::digest(&values).map_err(Error::Value)),
            false => Ok(json!({})),
        };
        let error = digest.map(|digest| self.valid = Some(digest)).err();
        let recorded = self.recorded(&uid);
        self.unsaved = self.valid.as_ref().filter(|_| applies && self.valid != recorded).map(|it| record(&uid, it));
        self.valid = self.valid.take().or(recorded);
        let mut object = self.valid.clone().unwrap_or_else(|| json!({"spec": {"isBroken": true}}));
        object["metadata"] = json!({"namespace": NAMESPACE, "name": NAME, "uid": uid});
        object["error"] = error.map(|error| error.to_string()).into();
        object["spec"]["isScraped"] = self.is_scraped.into();
        object["spec"]["hasTraefik"] = [Input::Chart, Input::Pods].iter().any(|it| *self.get(it) == true).into();
        object["spec"]["defaults"] = cluster::switches(|switch| switch.is_on_in(self.get(&Input::Namespace)));
        Some(object)
    }

    /// The stored digest of the HelmChartConfig with this UID.
    fn recorded(&self, uid: &Value) -> Option<Value> {
        let secret = self.get(&Input::Record);
        let digest: Value = json::from_slice(&STANDARD.decode(text(&secret["data"], "digest")).ok()?).ok()?;
        let is_well_formed =
            digest.is_object() && digest.get("spec").is_none_or(|it| it.is_object() && it["defaults"].is_null());
        (is_well_formed && secret["metadata"]["ownerReferences"][0]["uid"] == *uid).then_some(digest)
    }

    /// In the order in which the Helm controller passes them.
    fn values(&self, spec: &Value) -> Result<Value, Error> {
        let mut values = json!({});
        let mut add = |source: &str, yaml: &[u8]| {
            let invalid = |reason| Error::Syntax(source.to_owned(), reason);
            match coracle_schema::yaml::to_json(yaml).map_err(invalid)?.0 {
                Value::Null => {}
                map @ Value::Object(_) => cluster::merge(&mut values, &map),
                _ => return Err(invalid("it is a list or a single value".to_owned())),
            }
            Ok(())
        };
        add("valuesContent", text(spec, "valuesContent").as_bytes())?;
        add("values", spec["values"].to_string().as_bytes())?;
        for entry in items(&spec["valuesSecrets"]) {
            let name = text(entry, "name");
            let secret = self.get(&Input::Secret(name.to_owned()));
            for key in items(&entry["keys"]).filter_map(Value::as_str).take(64) {
                match secret["data"][key].as_str().and_then(|data| STANDARD.decode(&*canonical_base64(data)).ok()) {
                    Some(yaml) => add(&format!("Secret {name}"), &yaml)?,
                    None if entry["ignoreUpdates"] == true => {}
                    None => return Err(Error::NoSecret(name.to_owned(), key.to_owned())),
                }
            }
        }
        Ok(values)
    }

    fn get(&self, input: &Input) -> &Value {
        self.objects.iter().find(|((other, _), _)| other == input).map_or(&Value::Null, |(_, object)| object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_pod_does_not_count_as_traefik() {
        let mut settings = Settings { watched: vec![Input::Namespace], ..Settings::default() };
        for (annotation, counts) in [("kubernetes.io/config.mirror", false), ("other", true)] {
            let pod = json!({"metadata": {"annotations": {annotation: ""}}}).to_string();
            settings.set(&Input::Pods, Name::new(NAMESPACE, "pod"), Some(pod.as_bytes()));
            assert_eq!(settings.digest().unwrap()["spec"]["hasTraefik"], counts);
        }
    }
}
