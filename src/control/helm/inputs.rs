//! The files that helm reads: values, the chart's archive, credentials and CA certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::json::{canonical_base64, items, text, text_at};
use coracle_apimachinery::ordering::Gather;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::Refusal;
use crate::chart::Chart;
use crate::source::Source;

/// Where the Job's containers find the files.
pub const DIRECTORY: &str = "/var/run/helm";
pub const ARCHIVE: &str = "chart.tgz";
pub const CA: &str = "ca.pem";
pub const CERTIFICATE: &str = "tls.crt";
pub const KEY: &str = "tls.key";
pub const REGISTRIES: &str = "registries.json";
pub const REPOSITORIES: &str = "repositories.yaml";
/// The name of the one repository in [`REPOSITORIES`].
pub const REPOSITORY: &str = "repository";
/// The files go into one Secret, beside the proxy variables.
const SIZE_MAX: usize = 1000 * 1024;
const FILES_MAX: usize = 100;

/// The Secrets and ConfigMaps that a chart names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reference {
    Secret(String),
    ConfigMap(String),
}

/// The `data` of those that exist.
pub type Referenced = BTreeMap<Reference, Value>;

pub fn references(chart: &Chart) -> BTreeSet<Reference> {
    let values = [chart.spec(), &chart.config].into_iter().flat_map(|spec| items(&spec["valuesSecrets"]));
    let credentials = [&chart.spec()["authSecret"], &chart.spec()["dockerRegistrySecret"]];
    let secrets = credentials.into_iter().chain(values.filter(|entry| items(&entry["keys"]).next().is_some()));
    let names = secrets.take(FILES_MAX + 2).map(|entry| text(entry, "name")).filter(|name| !name.is_empty());
    let ca = Some(text_at(chart.spec(), "/repoCAConfigMap/name")).filter(|name| !name.is_empty());
    names.map(|name| Reference::Secret(name.into())).chain(ca.map(|name| Reference::ConfigMap(name.into()))).gather()
}

/// A hash of several parts, as hexadecimal digits.
pub fn digest(parts: &[&[u8]]) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hex::encode(&hash.finalize()[..16])
}

/// Reads a file of the static directory, or enough of it to exceed the limit. Blocks.
pub fn read_static(path: &Path) -> Result<Vec<u8>, Refusal> {
    let mut archive = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(SIZE_MAX as u64 + 1).read_to_end(&mut archive));
    let remedy = "put the archive there on every server";
    read.map_err(|error| Refusal::missing(format!("spec.chart: {}: {error}; {remedy}", path.display())))?;
    Ok(archive)
}

#[derive(Debug, Default)]
pub struct Inputs {
    pub files: BTreeMap<String, Vec<u8>>,
    /// The files with values; later ones override earlier ones.
    pub values: Vec<String>,
    /// Of what determines the release: a change is an upgrade.
    pub release_digest: String,
    /// Of everything, also credentials: a change restarts an installation that has not succeeded.
    pub attempt_digest: String,
}

impl Inputs {
    /// `archive` is the file of a [`Source::Static`].
    pub fn new(chart: &Chart, source: &Source, archive: Vec<u8>, referenced: &Referenced) -> Result<Inputs, Refusal> {
        let fields = ["chart", "repo", "version", "targetNamespace", "driver", "set", "takeOwnership"];
        let settings = fields.iter().chain(&["serverSide", "forceConflicts"]).map(|field| chart.overridden(field));
        // The uid salts the digests, which cover Secrets.
        let settings = json!([chart.object["metadata"]["uid"], settings.collect::<Vec<_>>()]).to_string();
        let mut inputs = Inputs { release_digest: digest(&[settings.as_bytes()]), ..Inputs::default() };
        match source {
            Source::Content => inputs.add(ARCHIVE, decode_archive(chart.text("chartContent"))?, true)?,
            Source::Static(_) => inputs.add(ARCHIVE, archive, true)?,
            _ => {}
        }
        inputs.add_values(chart.spec(), referenced)?;
        inputs.add_values(&chart.config, referenced)?;
        if !inputs.files.contains_key(ARCHIVE) {
            inputs.add_ca(chart, referenced)?;
            inputs.add_credentials(chart, source, referenced)?;
        }
        let specs = json!([inputs.release_digest, chart.spec(), chart.config]).to_string();
        let parts: Vec<&[u8]> = inputs.files.values().map(Vec::as_slice).chain([specs.as_bytes()]).collect();
        inputs.attempt_digest = digest(&parts);
        Ok(inputs)
    }

    /// The path of a file in the Job, if there is such a file.
    pub fn path(&self, name: &str) -> Option<String> {
        self.files.contains_key(name).then(|| format!("{DIRECTORY}/{name}"))
    }

    fn add(&mut self, name: &str, content: Vec<u8>, causes_upgrade: bool) -> Result<(), Refusal> {
        if causes_upgrade {
            self.release_digest = digest(&[self.release_digest.as_bytes(), &content]);
        }
        self.files.insert(name.to_owned(), content);
        if self.files.len() > FILES_MAX || self.files.values().map(Vec::len).sum::<usize>() > SIZE_MAX {
            return Err(Refusal::invalid(format!(
                "the chart's archive, values and credentials exceed {} KiB or {FILES_MAX} files; \
                 serve a large chart from a repository or registry",
                SIZE_MAX / 1024
            )));
        }
        Ok(())
    }

    fn add_values_file(&mut self, content: Vec<u8>, causes_upgrade: bool) -> Result<(), Refusal> {
        let name = format!("values-{}.yaml", self.values.len() + 1);
        self.add(&name, content, causes_upgrade)?;
        self.values.push(name);
        Ok(())
    }

    fn add_values(&mut self, spec: &Value, referenced: &Referenced) -> Result<(), Refusal> {
        if !text(spec, "valuesContent").is_empty() {
            self.add_values_file(text(spec, "valuesContent").into(), true)?;
        }
        match &spec["values"] {
            Value::Null => {}
            Value::Object(_) => self.add_values_file(spec["values"].to_string().into(), true)?,
            _ => return Err(Refusal::invalid("spec.values: expected an object; put YAML text in spec.valuesContent")),
        }
        if items(&spec["valuesSecrets"]).count() > FILES_MAX / 2 {
            return Err(Refusal::invalid(format!("spec.valuesSecrets: expected at most {} items", FILES_MAX / 2)));
        }
        for entry in items(&spec["valuesSecrets"]) {
            let is_optional = entry["ignoreUpdates"] == true;
            for key in items(&entry["keys"]).filter_map(Value::as_str) {
                match secret_key(referenced, "valuesSecrets", text(entry, "name"), key) {
                    Err(_) if is_optional => {}
                    content => self.add_values_file(content?, !is_optional)?,
                }
            }
        }
        Ok(())
    }

    fn add_ca(&mut self, chart: &Chart, referenced: &Referenced) -> Result<(), Refusal> {
        let mut bundle = chart.text("repoCA").to_owned();
        let name = text_at(chart.spec(), "/repoCAConfigMap/name");
        if !name.is_empty() {
            let data = referenced.get(&Reference::ConfigMap(name.to_owned())).and_then(Value::as_object);
            let missing = || Refusal::missing(format!("spec.repoCAConfigMap: ConfigMap {name:?} is missing or empty"));
            bundle.extend(data.ok_or_else(missing)?.values().filter_map(Value::as_str).flat_map(|pem| ["\n", pem]));
        }
        if bundle.is_empty() { Ok(()) } else { self.add(CA, bundle.into(), false) }
    }

    /// Passwords go into helm's configuration files, because arguments are visible to every user of the node.
    fn add_credentials(&mut self, chart: &Chart, source: &Source, referenced: &Referenced) -> Result<(), Refusal> {
        let name = text_at(chart.spec(), "/authSecret/name");
        let key = |key| secret_key(referenced, "authSecret", name, key);
        let line = |content: Vec<u8>| String::from_utf8_lossy(&content).trim_end_matches(['\r', '\n']).to_owned();
        let mut login = None;
        if let Ok(certificate) = key(CERTIFICATE) {
            self.add(CERTIFICATE, certificate, false)?;
            self.add(KEY, key(KEY)?, false)?;
        }
        if !name.is_empty() && (key("username").is_ok() || !self.files.contains_key(KEY)) {
            login = Some((line(key("username")?), line(key("password")?)));
        }
        let docker = text_at(chart.spec(), "/dockerRegistrySecret/name");
        if !docker.is_empty() {
            self.add(REGISTRIES, secret_key(referenced, "dockerRegistrySecret", docker, ".dockerconfigjson")?, false)?;
        }
        match (source, login) {
            (Source::Repository { url, .. }, login) => {
                let (username, password) = login.unwrap_or_default();
                let repository = json!({
                    "name": REPOSITORY, "url": url, "username": username, "password": password,
                    "caFile": self.path(CA), "certFile": self.path(CERTIFICATE), "keyFile": self.path(KEY),
                    "pass_credentials_all": chart.is_set("authPassCredentials"),
                });
                self.add(REPOSITORIES, json!({ "repositories": [repository] }).to_string().into(), false)
            }
            (Source::Oci(reference), Some((username, password))) if docker.is_empty() => {
                let host = match reference.split('/').nth(2).unwrap_or_default() {
                    "docker.io" | "registry-1.docker.io" => "https://index.docker.io/v1/",
                    host => host,
                };
                let auth = STANDARD.encode(format!("{username}:{password}"));
                self.add(REGISTRIES, json!({ "auths": { host: { "auth": auth } } }).to_string().into(), false)
            }
            (Source::Direct(_), Some(_)) => Err(Refusal::invalid(
                "spec.authSecret: a password cannot be used with the URL of an archive; name the chart and its spec.repo",
            )),
            _ => Ok(()),
        }
    }
}

fn secret_key(referenced: &Referenced, field: &str, name: &str, key: &str) -> Result<Vec<u8>, Refusal> {
    let missing = |what: String| Refusal::missing(format!("spec.{field}: Secret {name:?} {what}"));
    let data = referenced.get(&Reference::Secret(name.to_owned()));
    let data = data.ok_or_else(|| missing("does not exist in the namespace of the HelmChart".to_owned()))?;
    data[key]
        .as_str()
        .and_then(|text| STANDARD.decode(&*canonical_base64(text)).ok())
        .ok_or_else(|| missing(format!("has no key {key:?}")))
}

/// `base64` wraps its output in lines.
fn decode_archive(content: &str) -> Result<Vec<u8>, Refusal> {
    let content: Vec<u8> = content.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
    let archive = STANDARD.decode(content).ok().filter(|archive| archive.starts_with(b"\x1f\x8b"));
    archive.ok_or_else(|| Refusal::invalid("spec.chartContent: expected the output of `helm package` in base64"))
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::chart::tests::chart;

    /// With the Secret `s`, which has these keys, and the ConfigMap `ca`.
    pub fn inputs(chart: &Chart, secret: &[(&str, &str)]) -> Result<Inputs, Refusal> {
        let data: Value = secret.iter().map(|(key, text)| (*key, STANDARD.encode(text))).collect();
        let existing = Referenced::from([
            (Reference::Secret("s".into()), data),
            (Reference::ConfigMap("ca".into()), json!({"a": "TWO"})),
        ]);
        let named = references(chart);
        let referenced = existing.into_iter().filter(|(reference, _)| named.contains(reference)).collect();
        Inputs::new(chart, &Source::of(chart)?, Vec::new(), &referenced)
    }

    fn file(inputs: &Inputs, name: &str) -> String {
        String::from_utf8(inputs.files[name].clone()).unwrap()
    }

    #[test]
    fn values_are_ordered_as_in_k3s() {
        let secrets =
            json!([{"name": "s", "keys": ["b", "a"]}, {"name": "absent", "keys": ["a"], "ignoreUpdates": true}]);
        let mut chart =
            chart(json!({"chart": "oci://r/c", "valuesContent": "1", "values": {"n": 2}, "valuesSecrets": secrets}));
        chart.config = json!({"valuesContent": "5", "valuesSecrets": [{"name": "s", "keys": ["c"]}]});
        let inputs = inputs(&chart, &[("a", "4"), ("b", "3"), ("c", "6")]).unwrap();
        let contents: Vec<String> = inputs.values.iter().map(|name| file(&inputs, name)).collect();
        assert_eq!(contents, ["1", r#"{"n":2}"#, "3", "4", "5", "6"]);
    }

    #[test]
    fn values_cause_an_upgrade_but_credentials_and_ignored_secrets_do_not() {
        let secrets = json!([{"name": "s", "keys": ["a"]}, {"name": "s", "keys": ["b"], "ignoreUpdates": true}]);
        let chart = chart(json!({"chart": "oci://r/c", "valuesSecrets": secrets, "authSecret": {"name": "s"}}));
        let of =
            |a, b, password| inputs(&chart, &[("a", a), ("b", b), ("username", "u"), ("password", password)]).unwrap();
        let first = of("1", "1", "1");
        for (other, upgrades) in [(of("2", "1", "1"), true), (of("1", "2", "1"), false), (of("1", "1", "2"), false)] {
            assert_eq!(other.release_digest != first.release_digest, upgrades);
            assert_ne!(other.attempt_digest, first.attempt_digest);
        }
    }

    #[test]
    fn credentials_and_certificates_go_into_helms_configuration() {
        let login = [("username", "u"), ("password", "p\n")];
        let spec = json!({"chart": "c", "repo": "https://r", "authSecret": {"name": "s"}, "repoCA": "ONE",
            "repoCAConfigMap": {"name": "ca"}, "authPassCredentials": true});
        let found = inputs(&chart(spec.clone()), &login).unwrap();
        let repository = serde_json::from_str::<Value>(&file(&found, REPOSITORIES)).unwrap()["repositories"][0].take();
        assert_eq!((text(&repository, "password"), text(&repository, "caFile")), ("p", "/var/run/helm/ca.pem"));
        assert_eq!((file(&found, CA).as_str(), &repository["pass_credentials_all"]), ("ONE\nTWO", &json!(true)));
        let found = inputs(&chart(spec), &[(CERTIFICATE, "C"), (KEY, "K")]).unwrap();
        assert!(file(&found, REPOSITORIES).contains(r#""keyFile":"/var/run/helm/tls.key""#));
        let found = inputs(&chart(json!({"chart": "oci://r:5000/c", "authSecret": {"name": "s"}})), &login).unwrap();
        assert_eq!(file(&found, REGISTRIES), r#"{"auths":{"r:5000":{"auth":"dTpw"}}}"#);
    }

    #[test]
    fn missing_and_oversized_inputs_are_refused() {
        let large = "x".repeat(SIZE_MAX / 2 + 1);
        for (field, value, expected) in [
            ("valuesSecrets", json!([{"name": "t", "keys": ["a"]}]), "Secret \"t\" does not exist"),
            ("valuesSecrets", json!([{"name": "s", "keys": ["z"]}]), "has no key \"z\""),
            ("valuesSecrets", json!([{"name": "s", "keys": ["large", "large"]}]), "exceed 1000 KiB"),
            ("valuesSecrets", json!([{"name": "s", "keys": vec!["username"; 101]}]), "or 100 files"),
            ("valuesSecrets", json!(vec![json!({}); 51]), "at most 50 items"),
            ("dockerRegistrySecret", json!({"name": "s"}), "has no key \".dockerconfigjson\""),
            ("authSecret", json!({"name": "s"}), "cannot be used with the URL"),
            ("repoCAConfigMap", json!({"name": "t"}), "ConfigMap \"t\" is missing"),
            ("chartContent", json!("aGVsbG8="), "helm package"),
            ("values", json!("a: b"), "expected an object"),
        ] {
            let chart = chart(json!({"chart": "https://r/c.tgz", field: value}));
            let message =
                inputs(&chart, &[("large", &large), ("username", "u"), ("password", "p")]).unwrap_err().message;
            assert!(message.contains(expected), "{message}");
        }
        assert_eq!(decode_archive("H4\n sI\n"), Ok(b"\x1f\x8b\x08".to_vec()));
    }
}
