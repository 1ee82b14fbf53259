//! `DATA/server/manifests`: what files there describe is applied to the cluster, kept current and cleaned, as k3s does it.
//!
//! The leader does it, with its own folder: give all servers the same files (`record` says what happens otherwise).
//! What a file has lacked for a minute is deleted.
//! The objects of a file that is gone stay. `NAME.skip` beside a file has it ignored.
//!
//! The ConfigMap `kube-system/manifest-<file>` lists what a file has brought, and its events say what went wrong.
//! A file that fails is also a finding, until it is corrected or removed.

pub mod document;
mod fields;
mod holds;
mod message;
mod pruning;
mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use coracle_apimachinery::client::{Backoff, Client, Target};
use coracle_apimachinery::names;
use coracle_apimachinery::redact::{mark, mark_key};
use coracle_apiserver::{ApiServer, client};
use coracle_auth::Identity;
use coracle_common::findings::{Code, Finding, Findings, Reference};
use coracle_controller_runtime::Term;
use coracle_schema::text;
use coracle_storage::objects::Objects;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use self::document::{ObjectRef, Source, parse};
use self::holds::Hold;
use self::message::plain_words;
use self::pruning::{Absences, Decision, KeepReason, Reading};
use self::record::{Record, Version};
use super::objects;

/// How often the folder is read.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delays before a file that could not be applied is tried again.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(60));
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const EVENTS: &str = "/api/v1/namespaces/kube-system/events";
const LABEL: &str = "coracle.io/manifest";
/// Failed objects of one file that are named.
const MAX_ERRORS: usize = 10;

/// The folder of an instance.
pub fn folder(data_dir: &Path) -> PathBuf {
    data_dir.join("server/manifests")
}

/// Applies the files for a term of leadership. The `disabled` ones count as empty. `on_change` is called when a file
/// that was added or edited during the term has changed an object.
pub fn start(
    term: &Term,
    api: &ApiServer,
    server: &str,
    data_dir: &Path,
    disabled: &[String],
    findings: &Findings,
    on_change: impl Fn() + Clone + Send + Sync + 'static,
) {
    let (api, folder, findings) = (api.clone(), folder(data_dir), findings.clone());
    if let Err(error) = std::fs::create_dir_all(&folder) {
        tracing::warn!(%error, folder = %folder.display(), "failed to create the manifests directory");
    }
    let server = server.to_owned();
    let disabled: Vec<PathBuf> = disabled.iter().map(|name| folder.join(name)).collect();
    term.start_task("manifests", move || {
        // A new leader applies everything once: its files are the ones that count now.
        let mut manifests = Manifests::new(&api, findings.clone());
        manifests.server.clone_from(&server);
        manifests.disabled.clone_from(&disabled);
        manifests.on_change = Box::new(on_change.clone());
        let folder = folder.clone();
        async move {
            loop {
                manifests.step(&folder).await;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    });
}

/// For a server that does not lead: its files that no leader has ever applied.
pub fn unapplied(folder: &Path, objects: &Objects) -> Option<Finding> {
    let is_unknown = |path: &PathBuf| {
        let name = record_name(path.strip_prefix(folder).unwrap_or(path));
        objects.row("", "configmaps", "kube-system", &name).is_ok_and(|record| record.is_none())
    };
    let files = document::list(folder).into_keys().filter(is_unknown);
    let files: Vec<_> = files.map(|path| path.display().to_string()).collect();
    let what = format!("manifests are not applied, because only the leader's directory is used: {}", files.join(", "));
    (!files.is_empty()).then(|| Finding::coded(Code::ManifestNotOnLeader, what, "give every server the same files"))
}

/// What was done in this term.
struct Manifests {
    api: ApiServer,
    client: Client,
    /// The name of this server.
    server: String,
    findings: Findings,
    files: BTreeMap<PathBuf, Applied>,
    /// A file that is missing or cannot be applied has no entry, so its delays start again.
    absences: BTreeMap<PathBuf, Absences>,
    /// The files whose objects could not all be applied.
    broken: BTreeMap<PathBuf, Source>,
    /// The files with postponed deletions, and the objects that they describe.
    postponed: BTreeMap<PathBuf, Vec<ObjectRef>>,
    /// The present files, by the names of their records.
    owners: BTreeMap<String, PathBuf>,
    /// Folders, and files with or without their extension.
    disabled: Vec<PathBuf>,
    is_first_step: bool,
    /// The files that were added or edited after the first step. The others are applied without anyone asking for it.
    edited: BTreeSet<PathBuf>,
    on_change: Box<dyn Fn() + Send + Sync>,
}

/// The findings end with the term: the next leader has files of its own.
impl Drop for Manifests {
    fn drop(&mut self) {
        self.postponed
            .keys()
            .for_each(|path| self.findings.set_for(Code::ManifestFailed, postponement_key(path), None));
        self.files.keys().for_each(|path| self.findings.set_for(Code::ManifestFailed, path.display(), None));
    }
}

/// What was last done with a file.
struct Applied {
    source: Source,
    /// What went wrong, and when it is tried again.
    failure: Option<(String, Instant)>,
    delay: Backoff,
    /// The unknown fields that have been reported.
    ignored: Vec<String>,
}

impl Manifests {
    fn new(api: &ApiServer, findings: Findings) -> Manifests {
        Manifests {
            api: api.clone(),
            client: client(api, Identity::apiserver()),
            server: String::new(),
            findings,
            files: BTreeMap::new(),
            absences: BTreeMap::new(),
            broken: BTreeMap::new(),
            postponed: BTreeMap::new(),
            owners: BTreeMap::new(),
            disabled: Vec::new(),
            is_first_step: true,
            edited: BTreeSet::new(),
            on_change: Box::new(|| ()),
        }
    }

    async fn step(&mut self, folder: &Path) {
        let root = folder.to_owned();
        let read_at = Instant::now();
        let files = match coracle_tasks::spawn_blocking(move || document::list(&root)).await {
            Ok(files) => files,
            Err(error) => return tracing::warn!(%error, folder = %folder.display(), "reading the manifests failed"),
        };
        let gone: Vec<PathBuf> = self.files.keys().filter(|path| !files.contains_key(*path)).cloned().collect();
        let has_lost_files = !gone.is_empty();
        for path in gone {
            self.broken.remove(&path);
            self.end_postponement(&path);
            self.files.remove(&path);
            self.edited.remove(&path);
            self.findings.set_for(Code::ManifestFailed, path.display(), None);
            let absences = self.absences.remove(&path).unwrap_or_default();
            if !absences.is_empty() {
                self.announce_cancellation(&record_name(path.strip_prefix(folder).unwrap_or(&path))).await;
            }
        }
        let (mut changed, mut owners) = (Vec::new(), BTreeMap::new());
        for (path, mut source) in files {
            let name = record_name(path.strip_prefix(folder).unwrap_or(&path));
            if self.is_disabled(&path) {
                source = Ok(String::new());
            }
            // Files that shared a record would delete each other's objects.
            let owner = owners.entry(name.clone()).or_insert_with(|| path.clone());
            if *owner != path {
                let problem = format!("it would share the record {name} with {}; rename it", owner.display());
                source = Err(text::Error::new(problem));
            }
            if !self.is_first_step && self.files.get(&path).is_none_or(|known| known.source != source) {
                self.edited.insert(path.clone());
            }
            if self.is_due(&path, &source, read_at) {
                let mut ignored = Vec::new();
                let applied = self.apply(&name, &path, &source, &mut ignored).await;
                if applied.is_ok() {
                    self.broken.remove(&path);
                } else {
                    self.broken.insert(path.clone(), source.clone());
                }
                changed.push((name, path, source, applied, ignored));
            }
        }
        self.is_first_step = false;
        self.owners = owners;
        if changed.is_empty() && !has_lost_files && self.postponed.is_empty() {
            return;
        }
        // After all were applied: an object may have moved from one file to another.
        for (name, path, source, applied, ignored) in changed {
            let result = match applied {
                Ok(objects) => {
                    let reading = Reading { objects, at: read_at, is_disabled: self.is_disabled(&path) };
                    self.prune(&name, &path, reading).await
                }
                Err(error) => {
                    self.absences.remove(&path);
                    self.end_postponement(&path);
                    Err(error)
                }
            };
            self.note(&name, path, source, result.err().map(|error| format!("{error:#}")), ignored).await;
        }
        self.review_postponed(folder, read_at).await;
    }

    /// A change of another file, or a deletion with kubectl, may release what a file holds. It is not applied again for that.
    async fn review_postponed(&mut self, folder: &Path, read_at: Instant) {
        for (path, objects) in self.postponed.clone() {
            let name = record_name(path.strip_prefix(folder).unwrap_or(&path));
            let reading = Reading { objects, at: read_at, is_disabled: self.is_disabled(&path) };
            let Err(error) = self.prune(&name, &path, reading).await else { continue };
            let Some(known) = self.files.get(&path) else { continue };
            let source = known.source.clone();
            let ignored = known.ignored.clone();
            self.note(&name, path, source, Some(format!("{error:#}")), ignored).await;
        }
    }

    fn is_disabled(&self, path: &Path) -> bool {
        self.disabled.iter().any(|named| path.starts_with(named) || path.with_extension("") == *named)
    }

    /// Whether the file has changed, or the time for a retry or a deletion has come.
    fn is_due(&self, path: &Path, source: &Source, read_at: Instant) -> bool {
        let Some(known) = self.files.get(path).filter(|known| known.source == *source) else { return true };
        if let Some((_, retry_at)) = &known.failure {
            return *retry_at <= Instant::now();
        }
        self.absences.get(path).is_some_and(|all| all.values().any(|since| pruning::has_expired(*since, read_at)))
    }

    /// Applies what a file describes and returns what that is. An object that fails does not hold back the others: it may be
    /// of a kind that they define. The unknown fields of the first objects are added to `ignored`.
    async fn apply(
        &self,
        name: &str,
        path: &Path,
        source: &Source,
        ignored: &mut Vec<String>,
    ) -> anyhow::Result<Vec<ObjectRef>> {
        let text = source.clone()?;
        let version = self.version_of(path, &text).await;
        let objects = coracle_tasks::spawn_blocking(move || parse(&text)).await??;
        let places: Vec<_> = objects.iter().map(|(_, object)| self.locate(object)).collect();
        let refs: Vec<ObjectRef> = places.iter().flatten().cloned().collect();
        // Written first, so that nothing is forgotten if this process ends half-way.
        let mut record = self.recorded(name).await?;
        record.add(version, &refs)?;
        self.record(name, path, record).await?;
        let mut errors = Vec::new();
        for ((line, mut object), place) in objects.into_iter().zip(places) {
            let place = match place {
                Ok(place) => self.drop_unknown_fields(&place, &mut object, ignored).map(|()| place),
                failed => failed,
            };
            let error = match place {
                Ok(place) => match self.apply_object(path, &place.path(), &object).await {
                    Ok(()) => continue,
                    Err(error) => format!("{place}: {}", plain_words(&error.to_string())),
                },
                Err(error) => error.to_string(),
            };
            errors.extend((errors.len() < MAX_ERRORS).then(|| format!("document at line {line}: {error}")));
        }
        anyhow::ensure!(errors.is_empty(), "{}", errors.join("; "));
        Ok(refs)
    }

    async fn version_of(&self, path: &Path, text: &str) -> Version {
        let metadata = if self.is_disabled(path) { None } else { tokio::fs::metadata(path).await.ok() };
        // A time in the future would make every later edit on another server look older.
        let modified = metadata.map(|data| data.mtime().min(jiff::Timestamp::now().as_second()));
        Version { server: self.server.clone(), digest: hex::encode(Sha256::digest(text)), modified }
    }

    async fn apply_object(&self, file: &Path, path: &str, object: &Value) -> anyhow::Result<()> {
        if !self.edited.contains(file) {
            return objects::apply(&self.client, path, object).await;
        }
        let before = self.version(path).await;
        objects::apply(&self.client, path, object).await?;
        if before.is_none() || self.version(path).await != before {
            (self.on_change)();
        }
        Ok(())
    }

    async fn version(&self, path: &str) -> Option<Value> {
        let object = objects::get(&self.client, path).await.ok()??;
        Some(object["metadata"]["resourceVersion"].clone())
    }

    /// As k3s, unless the field is a slip.
    fn drop_unknown_fields(
        &self,
        place: &ObjectRef,
        object: &mut Value,
        ignored: &mut Vec<String>,
    ) -> anyhow::Result<()> {
        let Some((fields, slip)) = fields::remove_unknown(&self.api, place, object) else { return Ok(()) };
        if let Some(slip) = slip {
            anyhow::bail!("{place}: {slip}");
        }
        ignored.extend((ignored.len() < MAX_ERRORS).then(|| format!("{place}: ignoring {fields}")));
        Ok(())
    }

    /// Carries out [`pruning::decide`] for each object in the file's record.
    async fn prune(&mut self, name: &str, path: &Path, reading: Reading) -> anyhow::Result<()> {
        let before = self.absences.remove(path).unwrap_or_default();
        let records = self.client.scan(Target::all(CONFIG_MAPS).with_labels(format!("{LABEL}=true")));
        let records = records.project(Some::<Value>).await?.complete()?;
        let (own, others): (Vec<&Value>, Vec<&Value>) =
            records.iter().partition(|record| record["metadata"]["name"] == name);
        let mut record = own.first().map(|map| Record::of(map)).unwrap_or_default();
        let mut foreign = Vec::new();
        if reading.is_disabled {
            record.foreign.clear();
        }
        for object in std::mem::take(&mut record.foreign) {
            match objects::get(&self.client, &object.path()).await? {
                Some(_) => foreign.push(object),
                None => record.objects.retain(|other| *other != object),
            }
        }
        let declared = [reading.objects.clone(), self.declared(&others), foreign.clone()].concat();
        let left_behind = self.left_behind(&others);
        let others = objects_of(&others);
        let now = Instant::now();
        let (mut absences, mut waiting, mut expired) = (Absences::new(), Vec::new(), Vec::new());
        let (mut held, mut with_data) = (Vec::new(), Vec::new());
        let mut reasons = Vec::new();
        for object in std::mem::take(&mut record.objects) {
            // Removing a file deletes none of its objects, so whatever contains them leaves the record undeleted.
            if left_behind.iter().any(|inner| holds::contains(&object, inner)) {
                continue;
            }
            let since = before.get(&object).copied().unwrap_or(now);
            let decision = pruning::decide(&object, &reading, &others, since);
            // A held object does not count as absent, so its delay starts when the hold ends.
            if !matches!(decision, Decision::Keep(_))
                && let Some(hold) = foreign
                    .contains(&object)
                    .then_some(Hold::OtherServer)
                    .or_else(|| holds::find(&object, &declared, &self.broken))
            {
                reasons.extend((reasons.len() < MAX_ERRORS).then(|| format!("{object}, because {hold}")));
                held.push(object);
                continue;
            }
            match decision {
                Decision::Keep(reason) => {
                    tracing::trace!(%object, ?reason, manifest = name, "keeping an object of a manifest");
                    // In the record it protects its Namespace.
                    with_data.extend((reason == KeepReason::HoldsData).then_some(object));
                    continue;
                }
                Decision::Wait => waiting.push(object.clone()),
                Decision::Delete(reason) => expired.push((object.clone(), reason)),
            }
            absences.insert(object, since);
        }
        if held.is_empty() {
            self.end_postponement(path);
        } else {
            self.postpone(name, path, &reading, &reasons);
        }
        if waiting.iter().any(|object| !before.contains_key(object)) {
            self.announce_pruning(name, &waiting).await;
        }
        // Stored first, so that a deletion that fails is retried without another delay.
        let absences = self.absences.entry(path.to_owned()).or_insert(absences);
        for (object, reason) in &expired {
            tracing::info!(%object, ?reason, manifest = name, "deleting objects that were removed from the manifest");
            objects::delete(&self.client, &object.path()).await?;
            if self.edited.contains(path) {
                (self.on_change)();
            }
        }
        for (object, _) in &expired {
            absences.remove(object);
        }
        record.foreign = foreign.into_iter().filter(|object| held.contains(object)).collect();
        record.objects = [reading.objects, waiting, held, with_data].concat();
        self.record(name, path, record).await
    }

    /// The objects in these records, without those that have lost their file or await their deletion.
    fn declared(&self, records: &[&Value]) -> Vec<ObjectRef> {
        let mut declared = Vec::new();
        for &record in records {
            let Some(path) = record["metadata"]["name"].as_str().and_then(|name| self.owners.get(name)) else {
                continue;
            };
            let is_present = |object: &ObjectRef| self.absences.get(path).is_none_or(|all| !all.contains_key(object));
            declared.extend(objects_of(&[record]).into_iter().filter(is_present));
        }
        declared
    }

    /// The objects in those records whose file was removed or is skipped.
    fn left_behind(&self, records: &[&Value]) -> Vec<ObjectRef> {
        let mut records = records.to_vec();
        records.retain(|record| record["metadata"]["name"].as_str().is_none_or(|name| !self.owners.contains_key(name)));
        objects_of(&records)
    }

    fn postpone(&mut self, name: &str, path: &Path, reading: &Reading, reasons: &[String]) {
        self.postponed.insert(path.to_owned(), reading.objects.clone());
        let what =
            format!("objects that were removed from manifest {} are kept: {}", path.display(), reasons.join("; "));
        let remedy = "to keep them, declare them again; to delete them, correct or remove what needs them";
        let finding = Finding::new(what, remedy).about(Reference::new("v1", "ConfigMap", "kube-system", name));
        self.findings.set_for(Code::ManifestFailed, postponement_key(path), Some(finding));
    }

    fn end_postponement(&mut self, path: &Path) {
        if self.postponed.remove(path).is_some() {
            self.findings.set_for(Code::ManifestFailed, postponement_key(path), None);
        }
    }

    async fn announce_pruning(&self, name: &str, waiting: &[ObjectRef]) {
        let count = waiting.len();
        let first = waiting.iter().take(MAX_ERRORS).map(ToString::to_string).collect::<Vec<_>>().join(", ");
        tracing::info!(count, first, manifest = name, "a manifest has lost objects; deleting them unless they return");
        let delay = pruning::DELAY.as_secs();
        let message = format!("Objects that stay absent from the file for {delay} s are deleted ({count}): {first}");
        self.event(name, "Normal", "PruningScheduled", &message).await;
    }

    async fn announce_cancellation(&self, name: &str) {
        tracing::warn!(manifest = name, "a manifest was removed before its lost objects were deleted; they stay");
        let message =
            "The file was removed, so its objects stay. To delete them, keep an empty file until they are gone";
        self.event(name, "Warning", "PruningCanceled", message).await;
    }

    /// Where an object belongs.
    fn locate(&self, object: &Value) -> anyhow::Result<ObjectRef> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let (api_version, kind) = (text(&object["apiVersion"]), text(&object["kind"]));
        let (group, version) = api_version.rsplit_once('/').unwrap_or(("", &api_version));
        let registry = self.api.registry().snapshot();
        let resource = registry.find_kind(group, version, &kind);
        anyhow::ensure!(!kind.is_empty() && !api_version.is_empty(), "the keys apiVersion and kind are required");
        let remedy = match group {
            "helm.cattle.io" => "check the spelling, and that --disable-helm-controller is not set",
            _ => "check the spelling, or add its CustomResourceDefinition",
        };
        // A line that is indented by mistake becomes a part of the value above it.
        let resource = resource.with_context(|| {
            format!("no matches for kind {:?} in version {:?}; {remedy}", mark_key(&kind), mark_key(&api_version))
        })?;
        let name = text(&object["metadata"]["name"]);
        anyhow::ensure!(!name.is_empty(), "{kind}: metadata.name: Required value; put a number, yes or no in quotes");
        let namespace = match (resource.is_namespaced(), object["metadata"]["namespace"].as_str()) {
            (false, _) => String::new(),
            (true, namespace) => namespace.filter(|name| !name.is_empty()).unwrap_or("default").to_owned(),
        };
        // No request can name such an object, not even to prune it, and the later messages would repeat the name unmarked.
        for (field, value) in [("name", &name), ("namespace", &namespace)] {
            anyhow::ensure!(
                !value.contains(char::is_whitespace),
                "{kind}: metadata.{field} {} contains a blank; check the indentation of the line below it",
                mark(value)
            );
        }
        Ok(ObjectRef { api_version, plural: resource.plural.to_string(), namespace, name })
    }

    async fn recorded(&self, name: &str) -> anyhow::Result<Record> {
        Ok(Record::of(&objects::get(&self.client, &format!("{CONFIG_MAPS}/{name}")).await?.unwrap_or_default()))
    }

    async fn record(&self, name: &str, source: &Path, record: Record) -> anyhow::Result<()> {
        let mut data = record.into_data();
        data["source"] = source.display().to_string().into();
        let map = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": name, "namespace": "kube-system", "labels": {LABEL: "true"}},
            "data": data,
        });
        objects::apply(&self.client, &format!("{CONFIG_MAPS}/{name}"), &map).await.context("record the manifest")
    }

    /// Remembers how it went; what is new goes to the log and becomes an event.
    async fn note(&mut self, name: &str, path: PathBuf, source: Source, error: Option<String>, ignored: Vec<String>) {
        let before = self.files.remove(&path).filter(|before| before.source == source);
        if before.as_ref().is_none_or(|before| before.ignored != ignored) {
            for fields in &ignored {
                tracing::warn!(fields, manifest = name, "a manifest has unknown fields");
                self.event(name, "Warning", "UnknownFields", fields).await;
            }
        }
        let (known, mut delay) = match before {
            Some(before) => (before.failure.map(|(error, _)| error), before.delay),
            None => (None, Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1)),
        };
        let file = path.display();
        let (kind, reason, message) = match &error {
            None => ("Normal", "AppliedManifest", format!("Applied manifest at \"{file}\"")),
            Some(error) => {
                ("Warning", "ApplyManifestFailed", format!("Applying manifest at \"{file}\" failed: {error}"))
            }
        };
        if error.is_none() || error != known {
            if error.is_none() {
                tracing::info!(%file, "manifest applied");
            }
            self.event(name, kind, reason, &message).await;
        }
        let what = match &error {
            Some(error) => Some(format!("manifest {file} is not applied: {error}")),
            None if ignored.is_empty() => None,
            None => Some(format!("manifest {file} is applied without its unknown fields: {}", ignored.join("; "))),
        };
        let finding = what.map(|what| {
            // The subject of its events.
            let record = Reference::new("v1", "ConfigMap", "kube-system", name);
            Finding::new(what, "correct or remove the file; it is reapplied automatically").about(record)
        });
        self.findings.set_for(Code::ManifestFailed, path.display(), finding);
        let failure = error.map(|error| (error, Instant::now() + delay.delay()));
        self.files.insert(path, Applied { source, failure, delay, ignored });
    }

    async fn event(&self, name: &str, kind: &str, reason: &str, message: &str) {
        let now = jiff::Timestamp::now();
        let time = now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let event = json!({
            "apiVersion": "v1", "kind": "Event",
            "metadata": {"name": format!("{name}.{:x}", now.as_nanosecond()), "namespace": "kube-system"},
            "involvedObject": {"apiVersion": "v1", "kind": "ConfigMap", "namespace": "kube-system", "name": name},
            "type": kind, "reason": reason, "message": message.chars().take(1024).collect::<String>(),
            "source": {"component": "deploy"}, "reportingComponent": "deploy",
            "firstTimestamp": time, "lastTimestamp": time, "count": 1,
        });
        if let Err(error) = self.client.create::<_, IgnoredAny>(EVENTS, &event).await {
            tracing::debug!(%error, "writing an event about a manifest failed");
        }
    }
}

/// Name of the ConfigMap for a file; a digest where the letters of the path do not make one.
fn record_name(path: &Path) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() || c == '.' { c.to_ascii_lowercase() } else { '-' };
    let name: String = path.to_string_lossy().chars().map(plain).collect();
    let name = format!("manifest-{}", name.trim_matches(['-', '.']));
    if path.as_os_str().is_ascii() && names::dns1123_subdomain(&name).is_empty() {
        return name;
    }
    let digest = Sha256::digest(path.as_os_str().as_encoded_bytes());
    format!("manifest-{}", hex::encode(&digest[..8]))
}

/// Keeps the finding about postponed deletions apart from that about a failure of the same file.
fn postponement_key(path: &Path) -> String {
    format!("{} pruning", path.display())
}

fn objects_of(records: &[&Value]) -> Vec<ObjectRef> {
    records.iter().flat_map(|record| Record::of(record).objects).collect()
}
