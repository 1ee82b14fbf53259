//! k3s preserves the lines that an administrator adds to `NodeHosts` in the ConfigMap `coredns`. They move to `coredns-custom`.

use std::net::IpAddr;

use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::text_at;
use coracle_storage::object::meta;
use serde_json::{Value, json};

use super::{Subject, created, describe};
use crate::report::Report;
use crate::source::{Source, SourceError};

const CUSTOM: &str = "coredns-custom";
const KEY: &str = "k3s-node-hosts.override";

#[derive(Default)]
pub(super) struct Hosts {
    /// Until it is in a ConfigMap.
    directive: Option<String>,
}

impl Hosts {
    pub async fn read(source: &Source, nodes: &[Value], findings: &mut Report) -> Result<Hosts, SourceError> {
        let map = source.get(&CONFIG_MAPS.object(NAMESPACE, "coredns")).await?.unwrap_or_default();
        let entries: String = text_at(&map, "/data/NodeHosts").lines().filter_map(|line| entry(line, nodes)).collect();
        if entries.is_empty() {
            return Ok(Hosts::default());
        }
        let text = format!("your entries in NodeHosts move to the key {KEY} of the ConfigMap {CUSTOM}");
        let remedy = "afterwards, edit them there; a *.server block for their zone needs its own copy";
        findings.differs("node-hosts", describe(&map), text, remedy);
        Ok(Hosts { directive: Some(format!("hosts {{\n{entries}  fallthrough\n}}\n")) })
    }

    pub fn convert(&mut self, subject: &mut Subject<'_>) {
        let is_custom = subject.resource == "configmaps" && subject.is_system() && subject.name() == CUSTOM;
        if let Some(directive) = self.directive.take_if(|_| is_custom) {
            let entry = &mut subject.object["data"][KEY];
            *entry = (directive + entry.as_str().unwrap_or_default()).into();
        }
    }

    /// After the last object: the ConfigMap, if it is needed and the cluster has none.
    pub fn finish(&mut self) -> Option<Value> {
        let data = json!({KEY: self.directive.take()?});
        Some(created(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CUSTOM}, "data": data})))
    }
}

/// The line without a Node's own name, whose address may change, and without words that are syntax in a Corefile.
fn entry(line: &str, nodes: &[Value]) -> Option<String> {
    let mut words = line.split('#').next()?.split_whitespace().peekable();
    let address: IpAddr = words.next()?.parse().ok()?;
    words.next_if(|name| nodes.iter().any(|node| meta(node, "name") == *name));
    let names: Vec<&str> = words.filter(|name| !name.contains(['{', '}', '"', '*'])).collect();
    (!names.is_empty()).then(|| format!("  {address} {}\n", names.join(" ")))
}
