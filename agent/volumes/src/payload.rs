//! The files of configMap, secret, downwardAPI and projected volumes, computed from the objects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_common::pod::containers;
use coracle_common::pod::limits::Budget;
use coracle_host::field_ref::{self, NodeFacts};
use k8s_openapi::api::core::v1::{
    ConfigMap, DownwardAPIVolumeFile, KeyToPath, Pod, PodSpec, Secret, Volume, VolumeProjection,
};

use super::VolumeError;
use super::atomic_writer::{File, Payload};
use super::certificates::{Credential, SourceId};
use super::trust_bundles::TrustBundles;

/// Default permission bits of files.
const DEFAULT_MODE: u32 = 0o644;
/// Bytes of the computed files of one pod. Most lie in memory that no limit of the pod covers.
const POD_BYTES: usize = 32 << 20;
/// What a file or folder takes at least.
const BLOCK: usize = 4096;

/// The budget for the computed files of one pod.
pub fn budget() -> Budget {
    Budget::new("the files of the pod's configMap, secret, downwardAPI and projected volumes", POD_BYTES)
}

/// A payload in the making.
struct Files<'a> {
    payload: Payload,
    budget: &'a mut Budget,
}

impl Files<'_> {
    fn add(&mut self, path: String, data: &[u8], mode: u32, owner: Option<u32>) -> Result<(), VolumeError> {
        self.budget.take(data.len().next_multiple_of(BLOCK).max(BLOCK) + path.matches('/').count() * BLOCK)?;
        self.payload.insert(path, File { data: data.to_vec(), mode, owner });
        Ok(())
    }
}

/// A token that a volume projects.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TokenSpec {
    /// Empty: the API server's.
    pub audience: String,
    /// Wanted lifetime.
    pub expiration_seconds: i64,
}

/// What the files are made of, as the API had it; `None` for what does not exist.
#[derive(Debug, Default)]
pub struct Objects {
    /// By name.
    pub config_maps: BTreeMap<String, Option<ConfigMap>>,
    /// By name.
    pub secrets: BTreeMap<String, Option<Secret>>,
    /// Issued tokens.
    pub tokens: BTreeMap<TokenSpec, String>,
    /// Issued certificates.
    pub certificates: BTreeMap<SourceId, Arc<Credential>>,
    /// ClusterTrustBundles.
    pub trust_bundles: TrustBundles,
}

/// What a volume's files refer to.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct References {
    /// Names.
    pub config_maps: BTreeSet<String>,
    /// Names.
    pub secrets: BTreeSet<String>,
    /// Tokens to request.
    pub tokens: BTreeSet<TokenSpec>,
}

/// What `volume` needs from the API; empty for volumes without such files.
pub fn references(volume: &Volume) -> References {
    let mut references = References::default();
    references.config_maps.extend(volume.config_map.as_ref().map(|source| source.name.clone()));
    references.secrets.extend(volume.secret.as_ref().and_then(|source| source.secret_name.clone()));
    for source in sources(volume) {
        references.config_maps.extend(source.config_map.as_ref().map(|source| source.name.clone()));
        references.secrets.extend(source.secret.as_ref().map(|source| source.name.clone()));
        references.tokens.extend(source.service_account_token.as_ref().map(token_spec));
    }
    references
}

/// Those of a projected volume; empty for other volumes.
pub(crate) fn sources(volume: &Volume) -> &[VolumeProjection] {
    volume.projected.as_ref().and_then(|projected| projected.sources.as_deref()).unwrap_or_default()
}

fn token_spec(source: &k8s_openapi::api::core::v1::ServiceAccountTokenProjection) -> TokenSpec {
    TokenSpec {
        audience: source.audience.clone().unwrap_or_default(),
        expiration_seconds: source.expiration_seconds.unwrap_or(3600),
    }
}

/// Whether the volume consists of computed files.
pub fn is_computed(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.downward_api.is_some()
        || volume.projected.is_some()
}

/// Everything a payload follows from.
pub struct Input<'a> {
    /// The pod.
    pub pod: &'a Pod,
    /// What the API has.
    pub objects: &'a Objects,
    /// Addresses, once the sandbox has them.
    pub pod_ips: &'a [IpAddr],
    /// The node.
    pub node: &'a NodeFacts,
}

/// Computes the files of `volume`.
///
/// # Errors
/// When something that is not optional is missing, or the files pass the `budget`.
pub fn payload(volume: &Volume, input: &Input<'_>, budget: &mut Budget) -> Result<Payload, VolumeError> {
    let mut files = Files { payload: Payload::new(), budget };
    if let Some(source) = &volume.config_map {
        let list = List { items: source.items.as_deref(), mode: mode(source.default_mode), optional: source.optional };
        add_config_map(&mut files, input, &source.name, &list)?;
    } else if let Some(source) = &volume.secret {
        let list = List { items: source.items.as_deref(), mode: mode(source.default_mode), optional: source.optional };
        add_secret(&mut files, input, source.secret_name.as_deref().unwrap_or_default(), &list)?;
    } else if let Some(source) = &volume.downward_api {
        add_downward(&mut files, input, source.items.as_deref().unwrap_or_default(), mode(source.default_mode))?;
    } else if let Some(source) = &volume.projected {
        add_projected(&mut files, input, volume, mode(source.default_mode))?;
    }
    Ok(files.payload)
}

/// `./a//b/` is `a/b`.
fn clean(path: &str) -> String {
    path.split('/').filter(|part| !matches!(*part, "" | ".")).collect::<Vec<_>>().join("/")
}

fn mode(bits: Option<i32>) -> u32 {
    bits.and_then(|bits| u32::try_from(bits).ok()).unwrap_or(DEFAULT_MODE) & 0o7777
}

struct List<'a> {
    items: Option<&'a [KeyToPath]>,
    mode: u32,
    optional: Option<bool>,
}

impl List<'_> {
    /// Files from the data of an object: `all` of it, or the chosen items, which `get` finds.
    fn add<'d>(
        &self,
        files: &mut Files<'_>,
        all: impl Iterator<Item = (&'d String, &'d [u8])>,
        get: impl Fn(&str) -> Option<&'d [u8]>,
        kind: &'static str,
    ) -> Result<(), VolumeError> {
        let Some(items) = self.items.filter(|items| !items.is_empty()) else {
            for (key, data) in all {
                files.add(key.clone(), data, self.mode, None)?;
            }
            return Ok(());
        };
        for item in items {
            let Some(data) = get(&item.key) else {
                if self.optional == Some(true) {
                    continue;
                }
                return Err(VolumeError::NoKey { kind, key: item.key.clone() });
            };
            let mode = item.mode.map_or(self.mode, |bits| mode(Some(bits)));
            files.add(clean(&item.path), data, mode, None)?;
        }
        Ok(())
    }

    fn missing(&self, kind: &'static str, name: &str) -> Result<(), VolumeError> {
        if self.optional == Some(true) { Ok(()) } else { Err(VolumeError::NotFound { kind, name: name.to_owned() }) }
    }
}

fn add_config_map(files: &mut Files<'_>, input: &Input<'_>, name: &str, list: &List<'_>) -> Result<(), VolumeError> {
    let Some(object) = input.objects.config_maps.get(name).and_then(Option::as_ref) else {
        return list.missing("configmap", name);
    };
    let texts = object.data.iter().flatten().map(|(key, value)| (key, value.as_bytes()));
    let binary = object.binary_data.iter().flatten().map(|(key, value)| (key, &value.0[..]));
    let get = |key: &str| {
        let binary = object.binary_data.as_ref().and_then(|data| data.get(key));
        binary.map(|value| &value.0[..]).or_else(|| Some(object.data.as_ref()?.get(key)?.as_bytes()))
    };
    list.add(files, texts.chain(binary), get, "config")
}

fn add_secret(files: &mut Files<'_>, input: &Input<'_>, name: &str, list: &List<'_>) -> Result<(), VolumeError> {
    let Some(object) = input.objects.secrets.get(name).and_then(Option::as_ref) else {
        return list.missing("secret", name);
    };
    let all = object.data.iter().flatten().map(|(key, value)| (key, &value.0[..]));
    list.add(files, all, |key| Some(&object.data.as_ref()?.get(key)?.0[..]), "secret")
}

fn add_downward(
    files: &mut Files<'_>,
    input: &Input<'_>,
    items: &[DownwardAPIVolumeFile],
    default: u32,
) -> Result<(), VolumeError> {
    for item in items {
        let value = if let Some(field) = &item.field_ref {
            field_ref::field(input.pod, &field.field_path, input.pod_ips, input.node)?
        } else if let Some(resource) = &item.resource_field_ref {
            field_ref::resource(input.pod, None, resource, input.node)?
        } else {
            continue;
        };
        let mode = item.mode.map_or(default, |bits| mode(Some(bits)));
        files.add(clean(&item.path), value.as_bytes(), mode, None)?;
    }
    Ok(())
}

fn add_projected(files: &mut Files<'_>, input: &Input<'_>, volume: &Volume, default: u32) -> Result<(), VolumeError> {
    let owner = common_user(containers::spec(input.pod));
    let fs_group = containers::spec(input.pod).security_context.as_ref().and_then(|context| context.fs_group);
    // The group gets its bit from the volume's ownership.
    let private = if owner.is_some() || fs_group.is_some() { 0o600 } else { default };
    for (index, source) in sources(volume).iter().enumerate() {
        if let Some(source) = &source.config_map {
            let list = List { items: source.items.as_deref(), mode: default, optional: source.optional };
            add_config_map(files, input, &source.name, &list)?;
        } else if let Some(source) = &source.secret {
            let list = List { items: source.items.as_deref(), mode: default, optional: source.optional };
            add_secret(files, input, &source.name, &list)?;
        } else if let Some(source) = &source.downward_api {
            add_downward(files, input, source.items.as_deref().unwrap_or_default(), default)?;
        } else if let Some(source) = &source.service_account_token {
            let token = input.objects.tokens.get(&token_spec(source)).cloned().unwrap_or_default();
            files.add(clean(&source.path), token.as_bytes(), private, owner)?;
        } else if let Some(source) = &source.cluster_trust_bundle {
            files.add(clean(&source.path), input.objects.trust_bundles.anchors(source)?.as_bytes(), private, owner)?;
        } else if let Some(source) = &source.pod_certificate {
            let issued = input.objects.certificates.get(&(volume.name.clone(), index));
            let issued = issued.ok_or_else(|| VolumeError::NotIssued { signer: source.signer_name.clone() })?;
            let (key, chain) = (&issued.private_key, &issued.chain);
            let bundle = format!("{key}{chain}");
            for (path, text) in [
                (&source.credential_bundle_path, &bundle),
                (&source.key_path, key),
                (&source.certificate_chain_path, chain),
            ] {
                if let Some(path) = path.as_deref().filter(|path| !path.is_empty()) {
                    files.add(clean(path), text.as_bytes(), private, owner)?;
                }
            }
        }
    }
    Ok(())
}

/// The user that all containers run as, when they agree.
fn common_user(spec: &PodSpec) -> Option<u32> {
    let pod = spec.security_context.as_ref().and_then(|context| context.run_as_user);
    let all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut users = all.map(|container| container.security_context.as_ref().and_then(|own| own.run_as_user).or(pod));
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first).and_then(|user| u32::try_from(user).ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn volume(value: serde_json::Value) -> Volume {
        serde_json::from_value(value).unwrap()
    }

    fn objects() -> Objects {
        let map: ConfigMap = serde_json::from_value(json!({"data": {"a": "1"}, "binaryData": {"b": "AAE="}})).unwrap();
        Objects { config_maps: [("m".to_owned(), Some(map))].into(), ..Objects::default() }
    }

    fn compute(volume: &Volume, pod: serde_json::Value) -> Result<Payload, VolumeError> {
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let node = NodeFacts::default();
        payload(volume, &Input { pod: &pod, objects: &objects(), pod_ips: &[], node: &node }, &mut budget())
    }

    #[test]
    fn items_choose_and_rename_keys() {
        let chosen = volume(json!({"name": "v", "configMap": {"name": "m", "defaultMode": 0o400,
            "items": [{"key": "b", "path": "x/y", "mode": 0o777}]}}));
        let files = compute(&chosen, json!({"spec": {"containers": []}})).unwrap();
        assert_eq!(files.len(), 1);
        assert_eq!((files["x/y"].data.as_slice(), files["x/y"].mode), (&[0, 1][..], 0o777));
        let all = volume(json!({"name": "v", "configMap": {"name": "m", "defaultMode": 0o400}}));
        assert_eq!(compute(&all, json!({"spec": {"containers": []}})).unwrap()["a"].mode, 0o400);
    }

    #[test]
    fn what_is_missing_is_named_unless_optional() {
        let of = |optional: bool, name: &str, key: &str| {
            let volume = volume(json!({"name": "v", "configMap": {"name": name, "optional": optional,
                "items": [{"key": key, "path": "x"}]}}));
            compute(&volume, json!({"spec": {"containers": []}}))
        };
        assert_eq!(of(false, "zz", "a").unwrap_err().to_string(), "configmap \"zz\" not found");
        assert_eq!(of(false, "m", "zz").unwrap_err().to_string(), "configmap references non-existent config key: zz");
        assert!(of(true, "zz", "a").unwrap().is_empty());
        assert!(of(true, "m", "zz").unwrap().is_empty());
    }

    #[test]
    fn a_token_belongs_to_the_user_all_containers_run_as() {
        let token = volume(
            json!({"name": "v", "projected": {"defaultMode": 0o644, "sources": [{"serviceAccountToken": {"path": "t"}}]}}),
        );
        let pod = |user: i64| {
            json!({"spec": {"securityContext": {"runAsUser": 7},
                "containers": [{"name": "a"}, {"name": "b", "securityContext": {"runAsUser": user}}]}})
        };
        let file = |user| compute(&token, pod(user)).unwrap().remove("t").unwrap();
        assert_eq!((file(7).owner, file(7).mode), (Some(7), 0o600));
        assert_eq!((file(8).owner, file(8).mode), (None, 0o644));
    }

    #[test]
    fn the_files_of_a_pod_have_a_limit() {
        let copies = |count: usize, path: &str| {
            let items: Vec<_> = (0..count).map(|n| json!({"key": "a", "path": format!("{path}{n}")})).collect();
            let volume = volume(json!({"name": "v", "configMap": {"name": "m", "items": items}}));
            compute(&volume, json!({})).map(|files| files.len()).map_err(|error| error.to_string())
        };
        assert_eq!((copies(8192, ""), copies(4096, "folder/")), (Ok(8192), Ok(4096)));
        assert!(copies(8193, "").unwrap_err().ends_with("exceed the limit of 32 MiB"));
        assert!(copies(4097, "folder/").is_err());
    }
}
