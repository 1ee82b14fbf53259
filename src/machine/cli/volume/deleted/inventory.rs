//! The deleted volumes of all nodes, and which of them an argument means.

use std::fmt;

use anyhow::{anyhow, bail, ensure};
use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::{conditions, names};
use coracle_volume_types::deleted::{DeletedVolume, PATH};
use http::Method;
use serde::Serialize;
use serde_json::Value;

use crate::cli::client::{Client, Refused};
use crate::cli::snapshot::size;
use crate::cli::volume::{checked, claims};

/// A deleted volume and its node.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Found {
    pub node: String,
    #[serde(flatten)]
    pub volume: DeletedVolume,
}

#[derive(Default)]
pub(super) struct Inventory {
    all: Vec<Found>,
    /// The nodes that have sent no list, each with the cause.
    silent: Vec<String>,
    /// `--namespace`.
    namespace: Option<String>,
}

impl Found {
    /// Where its node takes requests about it.
    pub fn path(&self) -> String {
        format!("{}?id={}", path(&self.node), self.volume.id)
    }
}

impl fmt::Display for Found {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DeletedVolume { id, origin, bytes, .. } = &self.volume;
        write!(out, "{}/{} ({id}, {} on node {})", origin.namespace, origin.claim, size(*bytes), self.node)
    }
}

impl Inventory {
    pub fn read(client: &Client, namespace: Option<&str>) -> anyhow::Result<Self> {
        let mut nodes = Vec::new();
        client.scan(&NODES.collection(""), &mut |json| {
            let node: Value = coracle_apimachinery::json::from_slice(json)?;
            let name = node["metadata"]["name"].as_str().unwrap_or_default();
            nodes.push((name.to_owned(), conditions::is_true_json(&node, "Ready")));
            Ok(())
        })?;
        let mut inventory = Self { namespace: namespace.map(str::to_owned), ..Self::default() };
        for (name, is_ready) in &nodes {
            let listed = if *is_ready { list(client, name) } else { Err(anyhow!("it is not ready")) };
            match listed {
                Ok(all) => inventory.all.extend(all.into_iter().map(|volume| Found { node: name.to_owned(), volume })),
                Err(error) => inventory.silent.push(format!("node {name} ({error:#})")),
            }
        }
        inventory.all.sort_by_key(|found| found.volume.deleted_at);
        Ok(inventory)
    }

    pub fn in_namespace(&self) -> Vec<&Found> {
        let is_wanted = |found: &&Found| self.namespace.as_ref().is_none_or(|it| *it == found.volume.origin.namespace);
        self.all.iter().filter(is_wanted).collect()
    }

    pub fn require_complete(&self) -> anyhow::Result<()> {
        ensure!(self.silent.is_empty(), "the deleted volumes of {} are unknown", self.silent.join(", "));
        Ok(())
    }

    /// Without repetitions.
    pub fn select(&self, texts: &[String]) -> anyhow::Result<Vec<&Found>> {
        let mut chosen = Vec::new();
        for text in texts {
            let found = self.find(text)?;
            if !chosen.contains(&found) {
                chosen.push(found);
            }
        }
        Ok(chosen)
    }

    /// Never guesses: the newest volume of a name is often the empty successor of the one that is missed.
    fn find(&self, text: &str) -> anyhow::Result<&Found> {
        let mut matches = self.in_namespace();
        matches.retain(|found| found.volume.id == text);
        if matches.is_empty() {
            for claim in claims(&[text.to_owned()], self.namespace.as_deref().unwrap_or("default"))? {
                matches.extend(self.all.iter().filter(|found| {
                    found.volume.origin.namespace == claim.namespace && found.volume.origin.claim == claim.name
                }));
            }
            if let Err(error) = self.require_complete() {
                bail!("{text:?}: {error}; specify an ID that `coracle volume deleted` shows");
            }
        }
        match matches[..] {
            [] => bail!(
                "{text:?}: no such deleted volume; expected NAMESPACE/CLAIM or an ID that `coracle volume deleted` shows"
            ),
            [only] => Ok(only),
            _ => {
                let all: Vec<_> = matches.iter().map(ToString::to_string).collect();
                bail!("{text:?} was deleted more than once; specify an ID. The oldest is first: {}", all.join(", "))
            }
        }
    }
}

fn path(node: &str) -> String {
    format!("{}/proxy/coracle/local-path/{PATH}", NODES.object("", node))
}

fn list(client: &Client, node: &str) -> anyhow::Result<Vec<DeletedVolume>> {
    let all: Vec<DeletedVolume> = match client.call(Method::GET, &path(node), &()) {
        // Other kubelets keep nothing.
        Err(error) if matches!(error.downcast_ref(), Some(Refused { code: 404 | 405, .. })) => Vec::new(),
        listed => listed?,
    };
    // Responses are untrusted, and these become parts of an administrator's requests.
    for DeletedVolume { id, origin, .. } in &all {
        checked("ID", id, names::dns1123_label)?;
        checked("namespace", &origin.namespace, names::dns1123_label)?;
        checked("claim", &origin.claim, names::dns1123_subdomain)?;
        if !origin.storage_class.is_empty() {
            checked("storage class", &origin.storage_class, names::dns1123_subdomain)?;
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use coracle_volume_types::deleted::Origin;

    use super::*;

    #[test]
    fn a_name_selects_a_volume_only_if_no_other_can_be_meant() {
        let all = [("a1", "shop"), ("b2", "shop"), ("c3", "blog")].map(|(id, namespace)| {
            let origin = Origin { namespace: namespace.into(), claim: "db".into(), ..Origin::default() };
            Found { node: "n1".into(), volume: DeletedVolume { id: id.into(), origin, ..DeletedVolume::default() } }
        });
        let mut inventory = Inventory { all: all.into(), ..Inventory::default() };
        assert_eq!(inventory.find("blog/db").unwrap().volume.id, "c3");
        assert!(inventory.find("db").unwrap_err().to_string().contains("no such"));
        assert!(inventory.find("shop/db").unwrap_err().to_string().contains("more than once"));
        inventory.silent.push("node n2".into());
        assert!(inventory.find("blog/db").unwrap_err().to_string().contains("node n2"));
        assert_eq!(inventory.find("b2").unwrap().volume.id, "b2");
    }
}
