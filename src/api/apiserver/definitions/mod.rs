//! CustomResourceDefinitions, and the kinds that they define.
//!
//! A definition becomes rows of the registry ([`Index`]): everything else treats custom kinds like built-in ones. Each server
//! reads the definitions in its own store, so that all of them serve the same, also after a restart.
//!
//! # Layout
//! | file | what it holds |
//! | --- | --- |
//! | [`definition`] | one definition; its schema and rules are compiled when they are first needed |
//! | [`bundled`] | definitions in the binary, served while the store has none of their name |
//! | [`conversion`] | webhooks that make versions of each other |
//! | [`changes`] | when a watch has outlived its definition |
//! | `row` | rows of a definition, one for each version |
//! | [`validation`], `approval` | whether a definition can be used |
//! | [`rules`], `cost` | `x-kubernetes-validations` |
//! | [`writing`] | the strategies of definitions and of custom resources |
//!
//! Names are accepted and objects of deleted definitions removed by `coracle_controllers`.

mod approval;
pub mod bundled;
pub mod changes;
pub mod conversion;
mod cost;
pub mod definition;
mod row;
pub mod rules;
pub mod validation;
pub mod writing;

use crate::kinds::resources::Resource;
use coracle_storage::live::Fold;
use coracle_store::KeyValue;
use definition::Definition;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Where definitions are stored.
pub const PREFIX: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";

/// The rows of all definitions in the store.
#[derive(Default)]
pub struct Index {
    kinds: BTreeMap<String, (Arc<Definition>, Vec<Arc<Resource>>)>,
    /// Counts the changes.
    pub generation: u64,
}

impl Index {
    /// The rows of all definitions.
    pub fn rows(&self) -> Vec<Arc<Resource>> {
        self.kinds.values().flat_map(|(_, rows)| rows.iter().cloned()).collect()
    }

    /// Whether the store has a definition of this name whose names are accepted.
    pub fn serves(&self, name: &str) -> bool {
        self.kinds.get(name).is_some_and(|(_, rows)| !rows.is_empty())
    }
}

impl Fold for Index {
    fn successor(&self) -> Index {
        Index { generation: self.generation + 1, ..Index::default() }
    }

    fn put(&mut self, key: &str, stored: &KeyValue) {
        let before = self.kinds.get(key).map(|(definition, _)| definition);
        let (definition, value) = Definition::new(stored.value.clone(), stored.mod_revision);
        // Objects keep their form, and schemas stay compiled, when something else changed.
        let definition = match before.filter(|before| before.shape == definition.shape) {
            Some(before) => before.clone(),
            None => Arc::new(definition.without_metadata()),
        };
        let rows = row::rows(&definition, &value);
        self.kinds.insert(key.to_owned(), (definition, rows));
        self.generation += 1;
    }

    fn delete(&mut self, key: &str) {
        self.generation += u64::from(self.kinds.remove(key).is_some());
    }
}

#[cfg(test)]
mod tests;
