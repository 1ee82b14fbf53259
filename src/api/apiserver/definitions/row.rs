//! From definitions to rows: one row for each version, since versions differ in schema, columns and subresources.

use super::definition::{Definition, versions};
use super::writing;
use crate::kinds::registry::version_rank;
use crate::kinds::resources::{Resource, ScalePaths, Scope, Subresource, SubresourceKind, Text, Types, Verbs, builtin};
use crate::table::{PathColumns, Printing};
use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::json::text;
use serde_json::Value;
use std::sync::Arc;

/// The rows of a definition; none before its names are accepted. Nor for a built-in kind, whatever the status says: both would have
/// the same objects, and those go with the definition.
pub fn rows(definition: &Arc<Definition>, value: &Value) -> Vec<Arc<Resource>> {
    let (group, plural) = (text(&value["spec"], "group"), text(&value["status"]["acceptedNames"], "plural"));
    let is_accepted = is_true_json(value, "Established") || is_true_json(value, "NamesAccepted");
    if !is_accepted || builtin(group, plural).is_some() {
        return Vec::new();
    }
    let storage = versions(value).find(|version| version["storage"] == true);
    let storage = storage.map_or("", |version| text(version, "name"));
    // The objects of a deleted definition are removed through the API.
    let is_closing = is_terminating(value);
    let served =
        versions(value).filter(|version| version["served"] == true || is_closing && version["storage"] == true);
    served.map(|version| Arc::new(row(definition, value, version, storage))).collect()
}

/// A write of the status can remove the condition, but not the timestamp.
fn is_terminating(definition: &Value) -> bool {
    definition["metadata"]["deletionTimestamp"].is_string() || is_true_json(definition, "Terminating")
}

fn row(definition: &Arc<Definition>, value: &Value, version: &Value, storage: &str) -> Resource {
    let spec = &value["spec"];
    // What was accepted is served, also while new names are still being checked.
    let names = &value["status"]["acceptedNames"];
    let owned = |text: &str| Text::Owned(text.to_owned());
    let list = |value: &Value| value.as_array().into_iter().flatten().filter_map(Value::as_str).map(owned).collect();
    let scope = if text(spec, "scope") == "Namespaced" { Scope::Namespaced } else { Scope::Cluster };
    let name = text(version, "name");
    let mut row =
        Resource::new(owned(text(spec, "group")), &[], owned(text(names, "kind")), owned(text(names, "plural")), scope);
    row.versions = vec![owned(name)];
    row.storage_version = owned(storage);
    row.set_storage(None);
    row.singular = owned(text(names, "singular"));
    row.list_kind = owned(text(names, "listKind"));
    row.short_names = list(&names["shortNames"]);
    row.categories = list(&names["categories"]);
    row.types = Types::Defined(definition.clone());
    row.printing = Printing::Paths(Arc::new(PathColumns::read(&version["additionalPrinterColumns"])));
    row.strategy = &writing::CUSTOM;
    row.any_finalizer = true;
    row.is_closing = is_terminating(value);
    let fields = version["selectableFields"].as_array().into_iter().flatten();
    row.fields = fields.map(|field| owned(text(field, "jsonPath").trim_start_matches('.'))).collect();
    if version["deprecated"] == true {
        let default = || deprecation(value, name);
        row.deprecation = Some(version["deprecationWarning"].as_str().map_or_else(default, str::to_owned));
    }
    subresources(&version["subresources"], &mut row);
    row
}

/// The warning of a deprecated version whose definition says nothing: it names the newest version that is not.
fn deprecation(definition: &Value, deprecated: &str) -> String {
    let (group, kind) = (text(&definition["spec"], "group"), text(&definition["spec"]["names"], "kind"));
    let others = versions(definition).filter(|version| version["served"] == true && version["deprecated"] != true);
    let newer =
        others.map(|version| text(version, "name")).filter(|name| version_rank(name) > version_rank(deprecated));
    let instead = newer.max_by_key(|name| version_rank(name)).map(|name| format!("; use {group}/{name} {kind}"));
    format!("{group}/{deprecated} {kind} is deprecated{}", instead.unwrap_or_default())
}

fn subresources(value: &Value, row: &mut Resource) {
    let plain = Subresource {
        name: "status",
        does: SubresourceKind::Status,
        verbs: Verbs::GET_PATCH_UPDATE,
        group: "",
        version: "",
        kind: "",
    };
    let scale = &value["scale"];
    if scale.is_object() {
        let path = |key: &str| text(scale, key).trim_start_matches('.').split('.').map(str::to_owned).collect();
        row.scale = Some(ScalePaths {
            spec: path("specReplicasPath"),
            status: path("statusReplicasPath"),
            selector: scale.get("labelSelectorPath").is_some().then(|| path("labelSelectorPath")),
        });
        let does = SubresourceKind::Scale;
        let (group, version, kind) = ("autoscaling", "v1", "Scale");
        row.subresources.push(Subresource { name: "scale", does, group, version, kind, ..plain.clone() });
    }
    if value["status"].is_object() {
        row.subresources.push(plain);
    }
}
