//! The objects in the files of a directory: decoded strictly, with defaults, and valid without anything from the API.

use std::collections::BTreeMap;
use std::path::PathBuf;

use coracle_apimachinery::json::text_at;
use coracle_schema::text::{self, Error};
use coracle_schema::{builtin, default, typed, yaml};
use serde_json::Value;

use super::{SUFFIX, Validate};
use crate::configurations::Configured;
use crate::matching::CONFIGURATION_GROUP;

const API_VERSION: &str = "admissionregistration.k8s.io/v1";

/// Kinds that a directory may hold, with their plurals.
type Kinds = &'static [(&'static str, &'static str)];

struct Loader {
    kinds: Kinds,
    validate: Validate,
    /// By `plural/name`.
    objects: BTreeMap<String, Value>,
}

/// What the files configure. One fault in any of them refuses all.
pub fn load(files: &[(PathBuf, Vec<u8>)], kinds: Kinds, validate: Validate) -> Result<Configured, Error> {
    let mut loader = Loader { kinds, validate, objects: BTreeMap::new() };
    for (path, bytes) in files {
        loader.file(bytes).map_err(|error| error.in_file(path))?;
    }
    for (key, object) in &loader.objects {
        let Some((prefix, name)) = key.split_once("policybindings/") else { continue };
        let policy = text_at(object, "/spec/policyName");
        if !loader.objects.contains_key(&format!("{prefix}policies/{policy}")) {
            let why = "which does not exist in the manifest directory";
            return Err(Error::new(format!("binding {name:?} references policy {policy:?} {why}")));
        }
    }
    Ok(Configured::of(&loader.objects))
}

impl Loader {
    fn file(&mut self, bytes: &[u8]) -> Result<(), Error> {
        for document in yaml::documents(&text::decode(bytes)?)? {
            document.refuse_duplicates()?;
            self.document(document.to_value()).map_err(|error| error.at_line(document.line))?;
        }
        Ok(())
    }

    fn document(&mut self, mut value: Value) -> Result<(), Error> {
        let kind = text_at(&value, "/kind").to_owned();
        let is_served = text_at(&value, "/apiVersion") == API_VERSION;
        let item_kind = kind.strip_suffix("List");
        let wanted = item_kind.unwrap_or(&kind);
        let known = self.kinds.iter().copied().find(|(own, _)| is_served && *own == wanted);
        match (known, item_kind) {
            (Some(known), None) => self.object(known, value),
            // The items of a list of one kind need not repeat it.
            (Some(known), Some(_)) => items(&mut value)?.into_iter().try_for_each(|item| self.object(known, item)),
            (None, Some("")) => items(&mut value)?.into_iter().try_for_each(|item| self.document(item)),
            (None, _) => {
                let kinds: Vec<&str> = self.kinds.iter().map(|(own, _)| *own).collect();
                let (found, kinds) = (text_at(&value, "/apiVersion"), kinds.join(" or "));
                Err(Error::new(format!("unsupported kind {kind:?} of {found:?}: expected {kinds} of {API_VERSION}")))
            }
        }
    }

    fn object(&mut self, (kind, plural): (&str, &str), value: Value) -> Result<(), Error> {
        let name = text_at(&value, "/metadata/name").to_owned();
        let wrong = |why: &str| Error::new(format!("{kind} {name:?}: {why}"));
        let id = builtin().by_gvk(CONFIGURATION_GROUP, "v1", kind).ok_or_else(|| wrong("its type is unknown"))?;
        let (mut object, findings) = typed::decode(builtin(), id, true, value).map_err(|e| wrong(&e.to_string()))?;
        if let Some(why) = findings.error {
            return Err(wrong(&why));
        }
        if !findings.strict.is_empty() {
            return Err(wrong(&format!("strict decoding error: {}", findings.strict.join(", "))));
        }
        default::apply(builtin(), id, &mut object);
        object["kind"] = Value::from(kind);
        if !name.ends_with(SUFFIX) {
            return Err(wrong(&format!("must have a name ending with {SUFFIX:?}")));
        }
        let errors: Vec<String> = (self.validate)(&object).iter().map(ToString::to_string).collect();
        if !errors.is_empty() {
            return Err(wrong(&errors.join(", ")));
        }
        if let Some(why) = reference_to_api(&object) {
            return Err(wrong(why));
        }
        match self.objects.insert(format!("{plural}/{name}"), object) {
            None => Ok(()),
            Some(_) => Err(wrong("duplicate name")),
        }
    }
}

/// The items of a list. A misspelled key must not pass for an empty list.
fn items(list: &mut Value) -> Result<Vec<Value>, Error> {
    match list.get_mut("items").map(Value::take) {
        Some(Value::Array(items)) => Ok(items),
        Some(Value::Null) => Ok(Vec::new()),
        _ => Err(Error::new("items: expected a list")),
    }
}

/// What makes an object depend on others that clients of the API can change.
fn reference_to_api(object: &Value) -> Option<&'static str> {
    let mut webhooks = object["webhooks"].as_array().into_iter().flatten();
    if webhooks.any(|webhook| webhook["clientConfig"]["service"].is_object()) {
        Some("clientConfig.service is not supported for static manifests; use clientConfig.url instead")
    } else if object["spec"]["paramKind"].is_object() {
        Some("spec.paramKind is not supported for static manifests")
    } else if object["spec"]["paramRef"].is_object() {
        Some("spec.paramRef is not supported for static manifests")
    } else {
        None
    }
}
