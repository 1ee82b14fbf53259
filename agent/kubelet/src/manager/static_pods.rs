//! Pods from files: `DATA/agent/pod-manifests`. The API sees them as mirror pods.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_apimachinery::redact::mark_key;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::pod::containers;
use coracle_schema::{text, yaml};
use k8s_openapi::api::core::v1::Pod;
use nix::sys::inotify::AddWatchFlags;
use sha2::{Digest, Sha256};
use tokio::io::unix::AsyncFd;

/// Files are read this long after the last change: writers write in pieces.
const SETTLE: Duration = Duration::from_millis(50);
/// The folder within that of the pods with the last valid version of each file. Its pod runs while the file is refused.
const ACCEPTED: &str = ".accepted";

/// What changed in the folder.
#[derive(Debug, Default)]
pub struct Changed {
    /// New or different pods.
    pub applied: Vec<Pod>,
    /// Uids of pods whose file is gone or different.
    pub removed: Vec<String>,
}

/// The folder of static pods.
pub struct StaticPods {
    folder: PathBuf,
    node_name: String,
    inotify: Option<AsyncFd<OwnedFd>>,
    /// Uid by file.
    known: BTreeMap<PathBuf, String>,
    started: bool,
    findings: Findings,
    /// The files that have a finding.
    reported: BTreeSet<String>,
}

impl StaticPods {
    /// Watches `folder`, which is made when missing. Without inotify the folder is read once.
    pub fn new(folder: PathBuf, node_name: String, findings: Findings) -> Self {
        let inotify = std::fs::create_dir_all(&folder).and_then(|()| watch(&folder));
        let inotify =
            inotify.inspect_err(|error| tracing::warn!(%error, "failed to watch the static pod directory")).ok();
        Self { folder, node_name, inotify, known: BTreeMap::new(), started: false, findings, reported: BTreeSet::new() }
    }

    /// Waits for a change; the first call answers at once with what is there, also when that is nothing.
    pub async fn next(&mut self) -> Changed {
        loop {
            if !std::mem::replace(&mut self.started, true) {
                return self.read();
            }
            self.wait().await;
            let changed = self.read();
            if !changed.applied.is_empty() || !changed.removed.is_empty() {
                return changed;
            }
        }
    }

    async fn wait(&self) {
        let Some(inotify) = &self.inotify else { return std::future::pending().await };
        match inotify.readable().await {
            Ok(mut ready) => {
                tokio::time::sleep(SETTLE).await;
                // What exactly changed does not matter: the folder is read again.
                let mut buffer = [0; 4096];
                while nix::unistd::read(ready.get_inner(), &mut buffer).is_ok_and(|read| read > 0) {}
                ready.clear_ready();
            }
            Err(_) => std::future::pending().await,
        }
    }

    fn read(&mut self) -> Changed {
        let mut changed = Changed::default();
        let (mut current, mut faults) = (BTreeMap::new(), BTreeMap::new());
        let (accepted, mut refused) = (self.folder.join(ACCEPTED), BTreeSet::new());
        for entry in std::fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let path = entry.path();
            let hidden = entry.file_name().to_string_lossy().starts_with('.');
            let key = path.display().to_string();
            let subject = format!("static pod {key}");
            let refusal = |error: text::Error| {
                Finding::new(
                    format!("{subject} is not applied: {}", error.without_file()),
                    "correct or remove the file",
                )
            };
            if hidden || !text::has_extension(&path, &["yaml", "yml", "json"]) || !path.is_file() {
                faults.extend(yaml::misnamed_manifest(&path).map(|error| (key, refusal(error))));
                continue;
            }
            let copy = accepted.join(entry.file_name());
            let read = |file: &Path| {
                let bytes = text::read_bytes(file)?;
                load(&path, &bytes, &self.node_name).map(|loaded| (loaded, bytes))
            };
            match read(&path) {
                Ok(((pod, unused), bytes)) => {
                    keep_copy(&copy, &bytes);
                    let finding = |(what, remedy)| (key, Finding::new(format!("{subject}: {what}"), remedy));
                    faults.extend(unused.map(finding));
                    current.insert(path, pod);
                }
                Err(error) => {
                    faults.insert(key, refusal(error));
                    let earlier = read(&copy).ok();
                    refused.insert(path.clone());
                    current.extend(earlier.map(|((pod, _), _)| (path, pod)));
                }
            }
        }
        for copy in std::fs::read_dir(&accepted).into_iter().flatten().flatten() {
            if !self.folder.join(copy.file_name()).exists() {
                let _ = std::fs::remove_file(copy.path());
            }
        }
        self.report(faults);
        self.known.retain(|path, uid| {
            let same = refused.contains(path) || current.get(path).is_some_and(|pod| containers::uid(pod) == uid);
            if !same {
                changed.removed.push(uid.clone());
            }
            same
        });
        for (path, pod) in current {
            if let std::collections::btree_map::Entry::Vacant(e) = self.known.entry(path) {
                e.insert(containers::uid(&pod).to_owned());
                changed.applied.push(pod);
            }
        }
        changed
    }

    fn report(&mut self, faults: BTreeMap<String, Finding>) {
        let before = std::mem::replace(&mut self.reported, faults.keys().cloned().collect());
        before.difference(&self.reported).for_each(|key| self.findings.set_for(Code::StaticPod, key, None));
        faults.into_iter().for_each(|(key, fault)| self.findings.set_for(Code::StaticPod, key, Some(fault)));
    }
}

fn keep_copy(copy: &Path, bytes: &[u8]) {
    if std::fs::read(copy).is_ok_and(|kept| kept == bytes) {
        return;
    }
    let folder = copy.parent().map_or(Ok(()), std::fs::create_dir_all);
    if let Err(error) = folder.and_then(|()| coracle_common::files::write_durably(copy, bytes, 0o600)) {
        tracing::warn!(%error, copy = %copy.display(), "failed to save a copy of a static pod");
        // An older copy would bring back an older pod.
        let _ = std::fs::remove_file(copy);
    }
}

fn watch(folder: &Path) -> std::io::Result<AsyncFd<OwnedFd>> {
    let flags = AddWatchFlags::IN_CLOSE_WRITE
        | AddWatchFlags::IN_MOVED_TO
        | AddWatchFlags::IN_MOVED_FROM
        | AddWatchFlags::IN_DELETE;
    coracle_common::files::watch(folder, flags)
}

/// What a pod lacks of its file, and the remedy.
type Unused = Option<(String, &'static str)>;

/// The first key with a value that is not in `read`.
fn unread_key<'a>(written: &'a yaml::Node, read: &serde_json::Value) -> Option<&'a yaml::Entry> {
    match &written.content {
        yaml::Content::Scalar { .. } => None,
        yaml::Content::Sequence(items) => items.iter().enumerate().find_map(|(at, item)| unread_key(item, &read[at])),
        yaml::Content::Mapping(entries) => entries.iter().find_map(|entry| match read.get(&entry.key) {
            Some(inner) => unread_key(&entry.value, inner),
            None => (!entry.value.is_null()).then_some(entry),
        }),
    }
}

/// The pod of a file. The uid follows from node, file and content: a changed file is another pod.
fn load(path: &Path, bytes: &[u8], node_name: &str) -> Result<(Pod, Unused), text::Error> {
    let documents = yaml::documents(&text::decode(bytes)?)?;
    let mut pod: Pod = documents.first().map(yaml::Node::deserialize).transpose()?.unwrap_or_default();
    let read = serde_json::to_value(&pod).unwrap_or_default();
    let unused = match documents.first().and_then(|first| unread_key(first, &read)) {
        _ if documents.len() > 1 => {
            Some(("only the first document is used".to_owned(), "put each pod in its own file"))
        }
        Some(yaml::Entry { key, line, .. }) => Some((
            format!("line {line}: {} is no field here", mark_key(key)),
            "correct its spelling or its indentation",
        )),
        None => None,
    };
    let required = |key: &str| text::Error::new(format!("{key}: Required value"));
    let mut digest = Sha256::new();
    digest.update(node_name.as_bytes());
    digest.update(path.as_os_str().as_encoded_bytes());
    digest.update(bytes);
    let hash = hex::encode(&digest.finalize()[..16]);
    let meta = &mut pod.metadata;
    let name = meta.name.as_deref().filter(|name| !name.is_empty()).ok_or_else(|| required("metadata.name"))?;
    meta.name = Some(format!("{name}-{node_name}"));
    meta.namespace.get_or_insert_with(|| "default".to_owned());
    meta.uid = Some(hash.clone());
    let annotations = meta.annotations.get_or_insert_default();
    annotations.insert(containers::SOURCE.to_owned(), "file".to_owned());
    annotations.insert("kubernetes.io/config.hash".to_owned(), hash);
    let spec = pod.spec.as_mut().ok_or_else(|| required("spec"))?;
    spec.node_name = Some(node_name.to_owned());
    // Without a schema in the agent: the defaults that running the pod depends on.
    spec.termination_grace_period_seconds.get_or_insert(30);
    spec.enable_service_links.get_or_insert(true);
    let taint = serde_json::json!({"operator": "Exists", "effect": "NoExecute"});
    let tolerations = spec.tolerations.get_or_insert_default();
    tolerations.extend(coracle_apimachinery::json::from_value(&taint).ok());
    Ok((pod, unused))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn files_become_pods_and_a_changed_file_another_pod() {
        let dir = tempfile::tempdir().unwrap();
        let mut pods = StaticPods::new(dir.path().join("manifests"), "node".into(), Findings::default());
        let file = dir.path().join("manifests/a.yaml");
        std::fs::write(&file, "metadata: {name: a}\nspec: {containers: [{name: c, image: i}]}").unwrap();
        let first = pods.next().await;
        assert_eq!(containers::name(&first.applied[0]), "a-node");
        assert!(containers::is_static(&first.applied[0]));
        std::fs::write(&file, "metadata: {name: a}\nspec: {containers: [{name: c, image: j}]}").unwrap();
        let second = pods.next().await;
        assert_eq!(second.removed, [containers::uid(&first.applied[0])]);
        assert_eq!(second.applied.len(), 1);
        std::fs::remove_file(&file).unwrap();
        assert_eq!(pods.next().await.removed.len(), 1);
    }

    #[tokio::test]
    async fn a_file_is_read_as_kubectl_reads_it_and_a_broken_one_is_a_finding() {
        let (dir, findings) = (tempfile::tempdir().unwrap(), Findings::default());
        let mut pods = StaticPods::new(dir.path().to_owned(), "node".into(), findings.clone());
        let file = dir.path().join("a.YAML");
        let pod = "metadata: {name: a}\nspec:\n  hostNetwork: yes\n  <<: {priority: 0755}\n  volumes:\n  \
                   containers: [{name: c, resources: {limits: {cpu: 0.5}}}]\n---\n";
        for (form, bytes) in text::saved_forms(pod) {
            std::fs::write(&file, bytes).unwrap();
            let spec = pods.read().applied.remove(0).spec.unwrap();
            assert_eq!(
                (spec.host_network, spec.priority, findings.list().len()),
                (Some(true), Some(0o755), 0),
                "{form}"
            );
        }
        for (content, words) in [
            (
                "spec:\n  containers: {name: c}",
                "a.YAML is not applied: line 2: spec.containers: expected a list, found a mapping",
            ),
            (&pod.replace("hostNetwork", "hostNetwrok"), "line 3: hostNetwrok is no field here"),
            ("kind: Deployment", "line 1: expected Pod"),
            (&format!("{pod}{pod}"), "only the first document is used"),
        ] {
            std::fs::write(&file, content).unwrap();
            pods.read();
            assert!(matches!(&findings.list()[..], [one] if one.what.ends_with(words)), "{:?}", findings.list());
        }
        std::fs::remove_file(&file).unwrap();
        pods.read();
        assert_eq!(findings.list(), []);
    }

    #[tokio::test]
    async fn a_refused_file_leaves_its_pod_running_also_after_a_restart() {
        let (dir, findings) = (tempfile::tempdir().unwrap(), Findings::default());
        let start = || StaticPods::new(dir.path().to_owned(), "node".into(), findings.clone());
        let pod = |name: &str| format!("metadata: {{name: {name}}}\nspec: {{containers: [{{name: c, image: i}}]}}\n");
        let (file, mut pods) = (dir.path().join("a.yaml"), start());
        std::fs::write(&file, pod("a")).unwrap();
        let running = pods.read().applied;
        std::fs::write(&file, pod("a") + &pod("b")).unwrap();
        std::fs::write(dir.path().join("c.yaml.txt"), pod("c")).unwrap();
        let changed = pods.read();
        assert_eq!((changed.applied.len(), changed.removed.len()), (0, 0));
        let reported: String = findings.list().into_iter().map(|finding| finding.what).collect();
        assert!(reported.contains("a.yaml is not applied: line 3: duplicate key"), "{reported}");
        assert!(reported.contains("c.yaml.txt is not applied: its name"), "{reported}");
        assert_eq!(start().read().applied, running);

        std::fs::remove_file(&file).unwrap();
        assert_eq!(pods.read().removed.len(), 1);
        std::fs::write(&file, "[").unwrap();
        assert_eq!(pods.read().applied, []);
    }
}
