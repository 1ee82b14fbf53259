//! Where a volume goes: the ConfigMap `kube-system/local-path-config` and the parameters of its class.

use std::collections::BTreeMap;

use coracle_apimachinery::client::query_escape;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use serde::Deserialize;

use super::volume::{folder, volume_name};

const OTHER_NODES: &str = "DEFAULT_PATH_FOR_NON_LISTED_NODES";
/// Without a ConfigMap, these values of `nodePath` mean the node's own storage folder.
const DEFAULT_PATHS: [&str; 2] = ["/var/lib/rancher/k3s/storage", "/var/lib/coracle/storage"];
const ALLOW_UNSAFE: &str = "allowUnsafePathPattern";
/// Bytes of an expanded `pathPattern`.
const PATTERN_MAX: usize = 1024;

/// Why a claim has no place.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfigError {
    #[error("config.json of kube-system/local-path-config: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("kube-system/local-path-config lacks {0} {1:?}")]
    Lacks(&'static str, String),
    #[error("kube-system/local-path-config: expected either nodePathMap or sharedFileSystemPath")]
    Ambiguous,
    #[error("kube-system/local-path-config has the path {0:?}: expected an absolute path other than /")]
    Path(String),
    #[error("pathPattern has {0:?}: expected {1}")]
    Pattern(String, &'static str),
}

/// `config.json`, or its part for one class.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Config {
    node_path_map: Vec<NodePaths>,
    shared_file_system_path: String,
    /// Only the part for one class is decoded.
    storage_class_configs: serde_json::Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodePaths {
    node: String,
    paths: Vec<String>,
}

/// The folder of a volume.
#[derive(Debug, PartialEq)]
pub(super) struct Place {
    /// Empty for the node's own storage folder.
    pub base: String,
    pub folder: String,
    /// Either differs from the default.
    pub is_custom: bool,
}

impl Place {
    /// The last segment and the query of a request to the node.
    pub fn target(&self, query: &str) -> String {
        if self.is_custom {
            return format!("custom?base={}&folder={}&{query}", query_escape(&self.base), query_escape(&self.folder));
        }
        format!("{}?{query}", self.folder)
    }
}

impl Config {
    /// Reads the data of the ConfigMap for a class.
    pub fn parse(data: &BTreeMap<String, String>, class: &str) -> Result<Self, ConfigError> {
        let Some(text) = data.get("config.json") else { return Ok(Self::default()) };
        let decode = |text: &str| coracle_apimachinery::json::from_slice::<Self>(text.as_bytes());
        let mut config = decode(text)?;
        if let Some(classes) = config.storage_class_configs.as_object().filter(|classes| !classes.is_empty()) {
            let own = classes.get(class).ok_or_else(|| ConfigError::Lacks("the storage class", class.to_owned()))?;
            config = decode(&own.to_string())?;
        }
        if config.node_path_map.is_empty() != config.is_shared() {
            return Err(ConfigError::Ambiguous);
        }
        Ok(config)
    }

    /// Whether all nodes mount the same file system.
    pub fn is_shared(&self) -> bool {
        !self.shared_file_system_path.is_empty()
    }

    /// The folders in which a node keeps volumes.
    pub fn bases(&self, node: &str) -> Result<Vec<String>, ConfigError> {
        let entry = |name: &str| self.node_path_map.iter().find(|entry| entry.node == name);
        let paths = match entry(node).or_else(|| entry(OTHER_NODES)) {
            _ if self.is_shared() => std::slice::from_ref(&self.shared_file_system_path),
            _ if self.node_path_map.is_empty() => return Ok(vec![String::new()]),
            Some(entry) if !entry.paths.is_empty() => &entry.paths[..],
            _ => return Err(ConfigError::Lacks("a path for the node", node.to_owned())),
        };
        let absolute = |path: &String| Some(format!("/{}", clean(path.strip_prefix('/')?)?));
        paths.iter().map(|path| absolute(path).ok_or_else(|| ConfigError::Path(path.clone()))).collect()
    }

    /// The same for each attempt, so that a retry leaves no folder behind.
    pub fn place(&self, claim: &PersistentVolumeClaim, class: &StorageClass, node: &str) -> Result<Place, ConfigError> {
        let (mut bases, volume) = (self.bases(node)?, volume_name(claim));
        if let Some(path) = entry(&class.parameters, "nodePath").filter(|_| !self.is_shared()) {
            let path = path.trim_end_matches('/');
            bases.retain(|base| base == path || (base.is_empty() && DEFAULT_PATHS.contains(&path)));
            if bases.is_empty() {
                return Err(ConfigError::Lacks("for this node the nodePath", path.to_owned()));
            }
        }
        let base = bases.swap_remove(volume.bytes().map(usize::from).sum::<usize>() % bases.len());
        let [namespace, name] =
            [&claim.metadata.namespace, &claim.metadata.name].map(|text| text.as_deref().unwrap_or_default());
        let Some(pattern) = entry(&class.parameters, "pathPattern") else {
            return Ok(Place { is_custom: !base.is_empty(), base, folder: folder(&volume, namespace, name) });
        };
        let is_unsafe = entry(&class.parameters, ALLOW_UNSAFE).or(entry(&class.metadata.annotations, ALLOW_UNSAFE));
        let is_unsafe = matches!(is_unsafe, Some("1" | "t" | "T" | "true" | "True" | "TRUE"));
        let text = expand(pattern, claim)?;
        let Some(folder) = clean(&text) else { return Err(ConfigError::Pattern(text, "a path without \"..\"")) };
        if !is_unsafe && !folder.split('/').take(2).eq([namespace, name]) {
            return Err(ConfigError::Pattern(
                text,
                "the prefix {{ .PVC.Namespace }}/{{ .PVC.Name }}/, or allowUnsafePathPattern",
            ));
        }
        Ok(Place { base, folder, is_custom: true })
    }
}

/// A parameter, label or annotation, unless it is empty.
pub(super) fn entry<'a>(map: &'a Option<BTreeMap<String, String>>, key: &str) -> Option<&'a str> {
    map.as_ref()?.get(key).map(String::as_str).filter(|value| !value.is_empty())
}

/// A relative path in normal form; `None` unless it leads below its start.
fn clean(path: &str) -> Option<String> {
    let parts: Vec<_> = path.split('/').filter(|part| !["", "."].contains(part)).collect();
    (!parts.is_empty() && !parts.contains(&"..") && !path.contains(char::is_control)).then(|| parts.join("/"))
}

/// Expands the fields and `index` calls of a Go template.
fn expand(pattern: &str, claim: &PersistentVolumeClaim) -> Result<String, ConfigError> {
    let (meta, volume) = (&claim.metadata, volume_name(claim));
    let mut parts = pattern.split("{{");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (action, literal) = part.split_once("}}").unwrap_or_default();
        let words: Vec<_> = action.trim_matches('-').split_whitespace().collect();
        let field = match words[..] {
            [field] => field.to_owned(),
            ["index", map, key] => format!("{map}.{}", key.trim_matches(['"', '`'])),
            _ => String::new(),
        };
        let value = match field.splitn(4, '.').collect::<Vec<_>>()[..] {
            ["", "PVName"] => Some(volume.as_str()),
            ["", "PVC", "Name"] => meta.name.as_deref(),
            ["", "PVC", "Namespace"] => meta.namespace.as_deref(),
            ["", "PVC", "UID"] => meta.uid.as_deref(),
            ["", "PVC", "Labels", key] => entry(&meta.labels, key),
            ["", "PVC", "Annotations", key] => entry(&meta.annotations, key),
            _ => None,
        };
        let invalid = |expected| ConfigError::Pattern(action.to_owned(), expected);
        let value = value.ok_or_else(|| {
            invalid(".PVName, .PVC.Namespace, .PVC.Name, or a label or annotation that the claim has")
        })?;
        if text.len() + value.len() > PATTERN_MAX {
            return Err(invalid("a path of at most 1024 bytes"));
        }
        text.extend([value, literal]);
    }
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn place(config: &Value, parameters: Value, node: &str) -> Result<String, ConfigError> {
        let data = config.is_object().then(|| ("config.json".to_owned(), config.to_string())).into_iter().collect();
        let meta = json!({"name": "db", "namespace": "shop", "uid": "u", "annotations": {"a.io/dir": "x", "up": "../../bank/db"}});
        let claim = serde_json::from_value(json!({"metadata": meta})).unwrap();
        let class =
            serde_json::from_value(json!({"metadata": {}, "provisioner": "p", "parameters": parameters})).unwrap();
        let place = Config::parse(&data, "fast")?.place(&claim, &class, node)?;
        Ok(format!("{} {}", place.base, place.folder))
    }

    #[test]
    fn a_class_selects_only_among_the_paths_of_its_node() {
        let config = json!({"nodePathMap": [
            {"node": OTHER_NODES, "paths": ["/hdd/"]}, {"node": "a", "paths": ["/hdd", "/ssd"]}, {"node": "b"}, {"node": "c", "paths": ["/"]},
        ]});
        assert_eq!(place(&config, json!({}), "z").unwrap(), "/hdd pvc-u_shop_db");
        assert_eq!(place(&config, json!({"nodePath": "/ssd"}), "a").unwrap(), "/ssd pvc-u_shop_db");
        for (config, path, node) in
            [(&config, "/ssd", "z"), (&config, "", "b"), (&config, "", "c"), (&Value::Null, "/etc", "a")]
        {
            assert!(place(config, json!({"nodePath": path}), node).is_err(), "{path} on {node}");
        }
        let classes = json!({"storageClassConfigs": {"fast": {"sharedFileSystemPath": "/nas"}}});
        assert_eq!(place(&classes, json!({}), "a").unwrap(), "/nas pvc-u_shop_db");
    }

    #[test]
    fn a_pattern_stays_in_the_folder_of_its_claim_unless_the_class_allows_more() {
        let of = |pattern: &str, allow: &str| {
            place(&Value::Null, json!({"pathPattern": pattern, ALLOW_UNSAFE: allow}), "a").ok()
        };
        let own = r#"{{ .PVC.Namespace }}/{{.PVC.Name}}/{{ index .PVC.Annotations "a.io/dir" }}/"#;
        assert_eq!(of(own, "").unwrap(), " shop/db/x");
        assert_eq!((of("{{ .PVName }}", ""), of("{{ .PVName }}", "true").as_deref()), (None, Some(" pvc-u")));
        for pattern in
            ["shop/db/{{ .PVC.Annotations.up }}", "a/{{ .PVC.Labels.absent }}", "{{ if .PVName }}", "a{{", "/"]
        {
            assert_eq!(of(pattern, "true"), None, "{pattern}");
        }
    }
}
