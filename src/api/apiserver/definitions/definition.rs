//! One CustomResourceDefinition, and what is made of it when somebody needs it: most definitions of a cluster are hardly used.

use super::bundled;
use super::conversion::Converter;
use super::rules::Rules;
use bytes::Bytes;
use coracle_apimachinery::json::text;
use coracle_schema::Schema;
use coracle_schema::structural::{Structural, Version, compile};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// A definition as it is stored.
pub struct Definition {
    stored: Bytes,
    /// A digest of what says how objects look.
    pub shape: [u8; 32],
    /// The revision of the definition: objects written before may not fit its schema.
    pub revision: u64,
    schema: OnceLock<Schema>,
    /// By version.
    rules: OnceLock<BTreeMap<String, Rules>>,
    converter: OnceLock<Option<Converter>>,
}

impl Definition {
    /// A definition from its JSON in Go form, and that JSON.
    pub fn new(stored: Bytes, revision: u64) -> (Definition, Value) {
        let value: Value = coracle_apimachinery::json::from_slice(&stored).unwrap_or_default();
        let shape = Sha256::digest(value["spec"].to_string()).into();
        let (schema, rules, converter) = (OnceLock::new(), OnceLock::new(), OnceLock::new());
        (Definition { stored, shape, revision, schema, rules, converter }, value)
    }

    /// Frees all but the `spec`. Client-side apply repeats the whole schema in an annotation.
    #[must_use]
    pub fn without_metadata(self) -> Definition {
        let Some(spec) = coracle_apimachinery::scan::find(&self.stored, &["spec"]) else { return self };
        let parts: [&[u8]; 3] = [br#"{"spec":"#, spec, b"}"];
        let stored = parts.concat().into();
        Definition { stored, ..self }
    }

    fn read(&self) -> Value {
        coracle_apimachinery::json::from_slice(&self.stored).unwrap_or_default()
    }

    /// The types of all versions.
    pub fn schema(&self) -> &Schema {
        self.schema.get_or_init(|| {
            let mut definition = self.read();
            bundled::drop_failure_policy_default(&mut definition);
            let spec = &definition["spec"];
            let versions = versions(&definition).map(|version| Version {
                name: text(version, "name").to_owned(),
                schema: Structural::read(&version["schema"]["openAPIV3Schema"]),
            });
            compile(text(spec, "group"), text(&spec["names"], "kind"), versions.collect())
        })
    }

    /// The schema of a version, compiled.
    pub fn structural(&self, version: &str) -> Option<&Structural> {
        let schema = self.schema();
        schema.kinds().find(|(_, known, ..)| *known == version).and_then(|(.., id)| schema.custom(id))
    }

    /// The rules of a version.
    pub fn rules(&self, version: &str) -> Option<&Rules> {
        let rules = self.rules.get_or_init(|| {
            let schema = self.schema();
            let compiled = schema
                .kinds()
                .filter_map(|(_, version, _, id)| Some((version.to_owned(), Rules::compile(schema.custom(id)?)?)));
            compiled.collect()
        });
        rules.get(version)
    }

    /// The webhook that converts objects; none when versions differ only in their names.
    pub fn converter(&self) -> Option<&Converter> {
        self.converter.get_or_init(|| Converter::read(&self.read()["spec"]["conversion"])).as_ref()
    }

    /// The `openAPIV3Schema` of a version, as its author wrote it.
    pub fn open_api(&self, version: &str) -> Value {
        let mut definition = self.read();
        let found = definition["spec"]["versions"].as_array_mut().into_iter().flatten();
        let found = found.into_iter().find(|known| text(known, "name") == version);
        found.map(|version| version["schema"]["openAPIV3Schema"].take()).unwrap_or_default()
    }
}

/// The versions of a definition.
pub fn versions(definition: &Value) -> impl Iterator<Item = &Value> {
    definition["spec"]["versions"].as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_spec_stays_in_memory() {
        let stored = r#"{"metadata":{"annotations":{"spec":"copy"}},"spec":{"group":"g"},"status":{}}"#;
        assert_eq!(Definition::new(stored.into(), 1).0.without_metadata().stored, r#"{"spec":{"group":"g"}}"#);
    }
}
