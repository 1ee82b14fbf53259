//! Unknown fields. k3s creates and patches, which drops them, whereas a server-side apply fails.
//!
//! A misspelt or misindented field is never dropped: without its `persistentVolumeClaim`, a volume is an empty directory.

use std::collections::BTreeSet;

use coracle_apiserver::ApiServer;
use coracle_apiserver::encoding::codec;
use coracle_schema::managed::remove_undeclared;
use coracle_schema::text::resembles;
use coracle_schema::{Schema, TypeId};
use serde_json::Value;

use super::MAX_ERRORS;
use super::document::ObjectRef;
use super::message::marked_path;

/// Returns the paths of the first ones, if there were any, and the fault if one of them is a slip.
pub(super) fn remove_unknown(
    api: &ApiServer,
    place: &ObjectRef,
    object: &mut Value,
) -> Option<(String, Option<String>)> {
    let (group, version) = place.api_version.rsplit_once('/').unwrap_or(("", &place.api_version));
    let registry = api.registry().snapshot();
    let kind = registry.find(group, version, &place.plural)?.in_version(version);
    let id = codec::type_of(kind).ok()?;
    let (mut paths, mut slip, mut names) = (Vec::new(), None, None);
    remove_undeclared(kind.schema, id, object, &mut |path, name| {
        let path = marked_path(&path.to_string());
        if slip.is_none() {
            let remedy = remedy(name, names.get_or_insert_with(|| field_names(kind.schema, id)));
            slip = remedy.map(|remedy| format!("{path}: field not declared in schema; {remedy}"));
        }
        if paths.len() < MAX_ERRORS {
            paths.push(path);
        }
    });
    (!paths.is_empty()).then(|| (paths.join(", "), slip))
}

/// None for a field that has nothing to do with the `known` ones, as that of another version of Kubernetes.
fn remedy(name: &str, known: &BTreeSet<&str>) -> Option<String> {
    if known.contains(name) {
        return Some("check its indentation".to_owned());
    }
    if name.contains([':', '=', ' ']) {
        return Some("a key ends with a colon and a space".to_owned());
    }
    known.iter().find(|known| resembles(name, known)).map(|known| format!("the nearest is {known}"))
}

/// The names of the fields of a type, at any depth.
fn field_names(schema: &Schema, root: TypeId) -> BTreeSet<&str> {
    let (mut names, mut seen, mut pending) = (BTreeSet::new(), BTreeSet::new(), vec![root]);
    while let Some(id) = pending.pop() {
        if seen.insert(id) {
            names.extend(schema.fields(id).iter().map(|field| schema.field_name(field)));
            pending.extend(schema.fields(id).iter().map(|field| field.node).chain(schema.item(id)));
        }
    }
    names
}
