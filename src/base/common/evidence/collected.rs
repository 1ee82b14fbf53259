//! The evidence of many machines.

use std::collections::BTreeMap;

use super::{Entry, Evidence};

static NONE: Evidence = Evidence::EMPTY;

/// Evidence by namespace. Each namespace has its own limit, so that none displaces the entries of another.
#[derive(Clone, Debug, Default)]
pub struct Collected {
    namespaces: BTreeMap<String, Evidence>,
}

impl Collected {
    pub fn add(&mut self, evidence: Evidence) {
        evidence.distribute(self);
    }

    /// The entries of one namespace.
    pub fn of(&self, namespace: &str) -> &Evidence {
        self.namespaces.get(namespace).unwrap_or(&NONE)
    }

    /// The entries of each namespace.
    pub fn iter(&self) -> impl Iterator<Item = &Evidence> {
        self.namespaces.values()
    }

    pub fn into_evidence(self) -> Evidence {
        let mut all = Evidence::default();
        for evidence in self.namespaces.into_values() {
            all.merge(evidence);
        }
        all
    }

    pub(super) fn insert<E: Entry>(&mut self, entry: E, list: fn(&mut Evidence) -> &mut Vec<E>) {
        let entries = list(self.namespaces.entry(entry.namespace().to_owned()).or_default());
        let is_absorbed = entries.iter_mut().any(|known| known.absorb(&entry));
        if !is_absorbed && entries.len() < E::NAMESPACE_MAX {
            entries.push(entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::evidence::volume::{FullVolume, NodeVolume};

    fn volumes(namespace: &str, count: usize) -> Evidence {
        let entry = FullVolume { namespace: namespace.to_owned(), ..FullVolume::default() };
        Evidence { volumes: vec![entry; count], ..Evidence::default() }
    }

    #[test]
    fn a_namespace_with_too_many_entries_displaces_no_other() {
        let mut collected = Collected::default();
        collected.add(volumes("noisy", 2 * FullVolume::NAMESPACE_MAX));
        collected.add(volumes("shop", 1));
        assert_eq!(collected.of("noisy").volumes.len(), FullVolume::NAMESPACE_MAX);
        let mut all = collected.into_evidence();
        all.restrict(Some("shop"));
        assert_eq!(all.volumes, volumes("shop", 1).volumes);
    }

    #[test]
    fn kinds_and_fields_of_other_releases_are_accepted() {
        let text = r#"{"future": [1], "volumes": [{"namespace": "shop", "future": 1}]}"#;
        let evidence: Evidence = serde_json::from_str(text).unwrap();
        assert_eq!(evidence.volumes, volumes("shop", 1).volumes);
    }

    #[test]
    fn a_namespace_keeps_the_sizes_of_thousands_of_claims() {
        let mut collected = Collected::default();
        collected.add(Evidence { volume_sizes: vec![NodeVolume::default(); 2048], ..Evidence::default() });
        assert_eq!(collected.into_evidence().volume_sizes.len(), 2048);
    }
}
