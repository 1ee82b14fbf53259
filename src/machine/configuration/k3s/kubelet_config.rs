//! A `KubeletConfiguration` as flags of the kubelet, so that one table decides about both.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coracle_auth::component_config::duration;
use coracle_schema::text::{self, Error};
use coracle_schema::yaml::{self, Content, Entry, Node};
use serde_json::json;

/// Fields whose flag is not their name with hyphens.
const RENAMED: [(&str, &str); 9] = [
    ("crashLoopBackOff.maxContainerRestartPeriod", "max-container-restart-period"),
    ("failCgroupV1", "fail-cgroupv1"),
    ("imageGCHighThresholdPercent", "image-gc-high-threshold"),
    ("imageGCLowThresholdPercent", "image-gc-low-threshold"),
    ("imageMinimumGCAge", "minimum-image-ttl-duration"),
    ("makeIPTablesUtilChains", "make-iptables-util-chains"),
    ("memorySwap.swapBehavior", "memory-swap"),
    ("podPidsLimit", "pod-max-pids"),
    ("staticPodPath", "pod-manifest-path"),
];

/// Fields whose members are settings of their own.
const SECTIONS: [&str; 2] = ["crashLoopBackOff", "memorySwap"];

/// One field.
#[derive(Debug)]
pub struct Field {
    /// Its name in the file.
    pub name: String,
    /// The last file that names it.
    pub path: PathBuf,
    pub line: usize,
    /// The kubelet's flag for it.
    pub flag: String,
    /// The value as that flag takes it.
    pub value: String,
}

/// The files read so far. As in the kubelet, each is a JSON merge patch (RFC 7386) on the earlier ones.
#[derive(Debug, Default)]
pub struct Merged {
    /// Each field by its flag, with the last file that names it. A default of k3s has no file.
    by_flag: BTreeMap<String, (Entry, Option<PathBuf>)>,
}

impl Merged {
    /// Starts with the maps of k3s's own drop-in. They count only if a file extends them.
    pub fn of_k3s() -> Merged {
        let mut merged = Merged::default();
        for (name, amount) in [("evictionHard", "5%"), ("evictionMinimumReclaim", "10%")] {
            let value = Node::from_value(1, json!({"imagefs.available": amount, "nodefs.available": amount}));
            merged.by_flag.insert(flag_name(name), (Entry { key: name.to_owned(), line: 1, value }, None));
        }
        merged
    }

    /// Applies the next file.
    ///
    /// # Errors
    /// It cannot be read, or is no `KubeletConfiguration`. A file with a slip is applied before the error, because a member
    /// of a cluster starts with it.
    pub fn apply(&mut self, path: &Path) -> Result<(), Error> {
        let file = yaml::scan(&text::read(path)?).map_err(|error| error.in_file(path))?.single();
        let is_meant = |document: &&Node| document.get("kind").and_then(Node::text) == Some("KubeletConfiguration");
        let Some(Node { content: Content::Mapping(entries), .. }) = file.documents.first().filter(is_meant) else {
            return Err(Error::new("expected kind: KubeletConfiguration").in_file(path));
        };
        for entry in entries.iter().filter(|entry| !["apiVersion", "kind"].contains(&&*entry.key)) {
            match &entry.value.content {
                Content::Mapping(members) if SECTIONS.contains(&&*entry.key) => {
                    for member in members {
                        self.set(format!("{}.{}", entry.key, member.key), member, path);
                    }
                }
                _ => self.set(entry.key.clone(), entry, path),
            }
        }
        file.checked().map(drop).map_err(|error| error.in_file(path))
    }

    fn set(&mut self, name: String, patch: &Entry, path: &Path) {
        let flag = flag_name(&name);
        let earlier = self.by_flag.remove(&flag).map(|(entry, _)| entry.value);
        if patch.value.is_null() {
            let section = format!("{name}.");
            self.by_flag.retain(|_, (entry, _)| !entry.key.starts_with(&section));
            return;
        }
        let entry = Entry { key: name, line: patch.line, value: patched(earlier, &patch.value) };
        self.by_flag.insert(flag, (entry, Some(path.to_owned())));
    }

    /// The fields that are set.
    pub fn into_fields(self) -> impl Iterator<Item = Field> {
        let fields = self.by_flag.into_iter().filter_map(|(flag, (entry, path))| {
            let value = flag_value(&entry.key, &entry.value);
            Some(Field { name: entry.key, path: path?, line: entry.line, flag, value })
        });
        fields.filter(|field| !selects_default(&field.name, &field.value))
    }
}

/// A mapping is merged key by key, where null removes a key. Any other value replaces the earlier one.
fn patched(earlier: Option<Node>, patch: &Node) -> Node {
    let Content::Mapping(changes) = &patch.content else { return patch.clone() };
    let mut by_key = BTreeMap::new();
    if let Some(Content::Mapping(entries)) = earlier.map(|node| node.content) {
        by_key.extend(entries.into_iter().map(|entry| (entry.key.clone(), entry)));
    }
    for Entry { key, line, value } in changes {
        let earlier = by_key.remove(key).map(|entry| entry.value);
        if !value.is_null() {
            by_key.insert(key.clone(), Entry { key: key.clone(), line: *line, value: patched(earlier, value) });
        }
    }
    Node { line: patch.line, content: Content::Mapping(by_key.into_values().collect()) }
}

/// Whether this is a zero value that upstream's `SetDefaults_KubeletConfiguration` replaces; kubeadm writes such zeros.
///
/// A field is listed only if its zero would have an effect or cause a finding. The flags for `address`, `containerLogMaxSize`,
/// `containerRuntimeEndpoint`, `evictionPressureTransitionPeriod` and `podLogsDir` already take it as their default.
fn selects_default(field: &str, value: &str) -> bool {
    match field {
        "imageMinimumGCAge" => duration(value).is_ok_and(|age| age.is_zero()),
        "maxPods" | "nodeLeaseDurationSeconds" => value == "0",
        "configMapAndSecretChangeDetectionStrategy"
        | "contentType"
        | "cpuManagerPolicy"
        | "imagePullCredentialsVerificationPolicy"
        | "memoryManagerPolicy"
        | "topologyManagerPolicy"
        | "topologyManagerScope" => value.is_empty(),
        _ => false,
    }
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
