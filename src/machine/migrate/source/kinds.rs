//! The kinds that a cluster stores, each once, in the version that is best to read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::client::Resource;
use coracle_apimachinery::client::resource::{API_SERVICES, CUSTOM_RESOURCE_DEFINITIONS};
use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::json::{items, text, text_at};
use coracle_apimachinery::ordering::Order;
use coracle_apiserver::kinds::resources::{Resource as Row, builtin, is_builtin_group};
use serde::Deserialize;
use serde_json::Value;

use super::pages::Pages;
use super::{Source, SourceError};

/// The group of Addons and ETCDSnapshotFiles.
pub(crate) const K3S_GROUP: &str = "k3s.cattle.io";
/// Events expire within an hour; the others describe the processes of k3s.
const TRANSIENT: [(&str, &str); 4] = [
    ("", "events"),
    ("events.k8s.io", "events"),
    ("internal.apiserver.k8s.io", "storageversions"),
    ("coordination.k8s.io", "leasecandidates"),
];
/// Built-in kinds that others depend on, in the order in which they are read.
const FIRST: [&str; 7] =
    ["namespaces", "customresourcedefinitions", "services", "deployments", "daemonsets", "jobs", "replicasets"];

#[derive(Clone)]
pub(crate) struct Kind {
    pub resource: Arc<Resource>,
    pub form: Form,
}

#[derive(Clone, Copy)]
pub(crate) enum Form {
    BuiltIn(&'static Row),
    Custom,
    /// An alpha or beta API that Coracle lacks.
    Unsupported,
}

#[derive(Deserialize)]
struct Discovery {
    resources: Vec<Discovered>,
}

#[derive(Deserialize)]
struct Discovered {
    name: String,
    kind: String,
    namespaced: bool,
    verbs: Vec<String>,
}

impl Kind {
    pub fn path(&self) -> String {
        self.resource.collection("")
    }

    /// The lowest needs the least conversion.
    fn distance(&self) -> u8 {
        match self.form {
            Form::BuiltIn(row) => u8::from(row.storage_version != self.resource.version),
            Form::Custom => 0,
            Form::Unsupported => 2,
        }
    }

    fn defined_by(definition: &Value) -> Option<Kind> {
        let field = |pointer| text_at(definition, pointer).to_owned().into();
        let resource = Resource {
            group: field("/spec/group"),
            version: readable_version(definition)
                .filter(|_| is_true_json(definition, "Established"))?
                .to_owned()
                .into(),
            plural: field("/spec/names/plural"),
            kind: field("/spec/names/kind"),
            namespaced: definition["spec"]["scope"] == "Namespaced",
        };
        Some(Kind { resource: Arc::new(resource), form: Form::Custom })
    }

    fn discovered(group: &str, version: &str, found: Discovered) -> Kind {
        let form = match builtin(group, &found.name) {
            Some(row) if row.serves(version) => Form::BuiltIn(row),
            _ if is_builtin_group(group) || group.ends_with(".k8s.io") => Form::Unsupported,
            // Coracle serves some without a definition.
            _ => Form::Custom,
        };
        let resource = Resource {
            group: group.to_owned().into(),
            version: version.to_owned().into(),
            plural: found.name.into(),
            kind: found.kind.into(),
            namespaced: found.namespaced,
        };
        Kind { resource: Arc::new(resource), form }
    }
}

/// The storage version, unless that is not served. Objects in it are readable before their conversion webhook has started.
pub(crate) fn readable_version(definition: &Value) -> Option<&str> {
    let served = items(&definition["spec"]["versions"]).filter(|version| version["served"] == true);
    served.min_by_key(|version| version["storage"] != true).map(|version| text(version, "name"))
}

/// Aggregated servers keep their own data, and are not contacted.
pub(crate) async fn discover(source: &Source) -> Result<Vec<Kind>, SourceError> {
    let mut kinds = BTreeMap::new();
    let mut definitions = Pages::of(source, &CUSTOM_RESOURCE_DEFINITIONS.collection(""));
    while let Some(definition) = definitions.next().await? {
        kinds.extend(Kind::defined_by(&definition).map(|kind| (kind.resource.to_string(), kind)));
    }
    for (group, version) in local_versions(source).await? {
        let path = if group.is_empty() { format!("/api/{version}") } else { format!("/apis/{group}/{version}") };
        let discovery: Discovery = source.client().get(&path).await.map_err(SourceError::at(&path))?;
        for found in discovery.resources {
            if !found.name.contains('/') && found.verbs.iter().any(|verb| verb == "watch") {
                let kind = Kind::discovered(&group, &version, found);
                let known = kinds.entry(kind.resource.to_string()).or_insert_with(|| kind.clone());
                if kind.distance() < known.distance() {
                    *known = kind;
                }
            }
        }
    }
    let mut kinds: Vec<Kind> = kinds.into_values().collect();
    kinds.retain(|Kind { resource, .. }| {
        resource.group != K3S_GROUP && !TRANSIENT.contains(&(&*resource.group, &*resource.plural))
    });
    kinds.order_by_key(|kind| {
        let position = FIRST.iter().position(|plural| *plural == kind.resource.plural);
        (!matches!(kind.form, Form::BuiltIn(_)), position.unwrap_or(FIRST.len()))
    });
    Ok(kinds)
}

async fn local_versions(source: &Source) -> Result<Vec<(String, String)>, SourceError> {
    let (services, mut remote) = (source.list(&API_SERVICES.collection("")).await?, BTreeSet::new());
    for spec in services.iter().map(|service| &service["spec"]).filter(|spec| spec["service"].is_object()) {
        remote.insert((text(spec, "group"), text(spec, "version")));
    }
    let groups: Value = source.client().get("/apis").await.map_err(SourceError::at("/apis"))?;
    let versions = items(&groups["groups"]).flat_map(|group| {
        items(&group["versions"]).map(move |version| (text(group, "name"), text(version, "version")))
    });
    let local = versions.filter(|version| !remote.contains(version)).chain([("", "v1")]);
    Ok(local.map(|(group, version)| (group.to_owned(), version.to_owned())).collect())
}
