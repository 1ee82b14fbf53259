//! A `KubeletConfiguration` as flags of the kubelet, so that one table decides about both.

use std::collections::BTreeMap;
use std::path::Path;

use coracle_schema::text::Error;
use coracle_schema::yaml::{self, Content, Node};

/// Fields whose flag is not their name with hyphens.
const RENAMED: [(&str, &str); 8] = [
    ("crashLoopBackOff.maxContainerRestartPeriod", "max-container-restart-period"),
    ("failCgroupV1", "fail-cgroupv1"),
    ("imageGCHighThresholdPercent", "image-gc-high-threshold"),
    ("imageGCLowThresholdPercent", "image-gc-low-threshold"),
    ("imageMinimumGCAge", "minimum-image-ttl-duration"),
    ("makeIPTablesUtilChains", "make-iptables-util-chains"),
    ("podPidsLimit", "pod-max-pids"),
    ("staticPodPath", "pod-manifest-path"),
];

/// A field whose members are settings of their own.
const SECTION: &str = "crashLoopBackOff";

/// The fields that the kubelet merges key by key, with their values in k3s's own drop-in.
const MAPS: [(&str, &str); 6] = [
    ("evictionHard", "imagefs.available<5%,nodefs.available<5%"),
    ("evictionMinimumReclaim", "imagefs.available=10%,nodefs.available=10%"),
    ("evictionSoft", ""),
    ("evictionSoftGracePeriod", ""),
    ("kubeReserved", ""),
    ("systemReserved", ""),
];

/// One field.
#[derive(Debug)]
pub struct Field {
    /// Its name in the file.
    pub name: String,
    pub line: usize,
    /// The kubelet's flag for it.
    pub flag: String,
    /// The value as that flag takes it.
    pub value: String,
}

impl Field {
    /// Adds the keys of a map that an earlier file of k3s's kubelet has set and this one does not.
    pub fn inherit(&mut self, earlier: Option<&str>) {
        let Some((_, default)) = MAPS.iter().find(|(name, _)| *name == self.name) else { return };
        let items = earlier.unwrap_or(default).split(',').chain(self.value.split(',')).filter(|item| !item.is_empty());
        let mut by_key = BTreeMap::new();
        by_key.extend(items.map(|item| (item.split(['<', '=']).next(), item)));
        self.value = Vec::from_iter(by_key.into_values()).join(",");
    }
}

/// The fields of a file that are set.
///
/// # Errors
/// It cannot be read, or is no `KubeletConfiguration`.
pub fn read(path: &Path) -> Result<Vec<Field>, Error> {
    let document = yaml::read(path)?;
    let (Content::Mapping(entries), Some("KubeletConfiguration")) =
        (&document.content, document.get("kind").and_then(Node::text))
    else {
        return Err(Error::new("expected kind: KubeletConfiguration").in_file(path));
    };
    let mut named = Vec::new();
    for entry in entries.iter().filter(|entry| !["apiVersion", "kind"].contains(&&*entry.key)) {
        match &entry.value.content {
            Content::Mapping(members) if entry.key == SECTION => {
                named.extend(members.iter().map(|member| (format!("{SECTION}.{}", member.key), member)));
            }
            _ => named.push((entry.key.clone(), entry)),
        }
    }
    let fields = named.into_iter().filter(|(_, entry)| !entry.value.is_null()).map(|(name, entry)| Field {
        line: entry.line,
        flag: flag_name(&name),
        value: flag_value(&name, &entry.value),
        name,
    });
    Ok(fields.collect())
}

/// `clusterDNS` is `cluster-dns`, `cpuCFSQuota` is `cpu-cfs-quota`.
fn flag_name(field: &str) -> String {
    if let Some((_, flag)) = RENAMED.iter().find(|(known, _)| *known == field) {
        return (*flag).to_owned();
    }
    let letters: Vec<char> = field.chars().collect();
    let mut name = String::new();
    for (index, letter) in letters.iter().enumerate() {
        let next_is_lower = letters.get(index + 1).is_some_and(char::is_ascii_lowercase);
        if index > 0 && letter.is_ascii_uppercase() && (next_is_lower || !letters[index - 1].is_ascii_uppercase()) {
            name.push('-');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

fn flag_value(field: &str, node: &Node) -> String {
    let items: Vec<String> = match &node.content {
        Content::Scalar { .. } => return node.text().unwrap_or_default().to_owned(),
        Content::Sequence(items) if field == "registerWithTaints" => items.iter().map(taint).collect(),
        Content::Sequence(items) => items.iter().map(|item| flag_value(field, item)).collect(),
        Content::Mapping(entries) => {
            let sign = if ["evictionHard", "evictionSoft"].contains(&field) { '<' } else { '=' };
            entries.iter().map(|entry| format!("{}{sign}{}", entry.key, flag_value(field, &entry.value))).collect()
        }
    };
    items.join(",")
}

fn taint(node: &Node) -> String {
    let [key, value, effect] = ["key", "value", "effect"].map(|name| node.get(name).and_then(Node::text).unwrap_or(""));
    format!("{key}={value}:{effect}")
}
