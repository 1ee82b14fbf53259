//! All volumes of one pod.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use coracle_apimachinery::client::ApiError;
use coracle_apimachinery::quantity;
use coracle_apimachinery::resource::PodResources;
use coracle_apimachinery::volume::{LIVE_PREFIX, OPERATIONS_NAMESPACE, claim_name};
use coracle_common::pod::containers;
use coracle_common::pod::limits::Budget;
use coracle_host::mounts;
use coracle_runtime::qos;
use futures::{FutureExt, StreamExt, stream};
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, ImageVolumeSource, Pod, Volume, VolumeProjection};

use super::certificates::{Certificates, Observer};
use super::csi::{self, CsiVolume};
use super::empty_dir::EmptyDir;
use super::host::VolumeHost;
use super::host_path::HostPath;
use super::payload::{self, Objects};
use super::persistent::{self, Use};
use super::projection::Projection;
use super::record::{self, Record};
use super::token::Tokens;
use super::{Mounted, PARALLEL, VolumeError, ownership, remove_folder, replicated, views};
use crate::env_file;
use crate::memory_share::Holding;
use crate::metrics;

/// The resource of the [`Watched`] without a name, which stands for all ClusterTrustBundles. They rarely change.
pub const TRUST_BUNDLES: &str = "clustertrustbundles";

/// An object whose changes show in a pod's volumes.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Watched {
    /// `configmaps`, `secrets` or [`TRUST_BUNDLES`].
    pub resource: &'static str,
    /// The pod's namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

/// The volumes of one pod. Its worker is the only one that changes them.
#[derive(Default)]
pub struct PodVolumes {
    mounted: BTreeMap<String, Mounted>,
    tokens: Tokens,
    certificates: Certificates,
    /// When a pass failed that must be retried.
    failed_at: Option<SystemTime>,
    /// Ids of the images of image volumes, by volume name.
    images: BTreeMap<String, String>,
    /// The supplemental groups of claims that are being mounted, by volume name.
    groups: BTreeMap<String, u32>,
    /// What the computed files of each volume have taken of [`payload::budget`].
    sizes: BTreeMap<String, usize>,
    /// The part of `sizes` that is in memory.
    in_memory: usize,
    holding: Holding,
    /// How many volumes were mounted when [`views`] were last created.
    viewed: Option<usize>,
}

/// The objects that one pass over the volumes has read; volumes may share them.
pub struct Fetched {
    objects: Objects,
    budget: Budget,
}

impl Default for Fetched {
    fn default() -> Self {
        Self { objects: Objects::default(), budget: Budget::of_objects() }
    }
}

impl PodVolumes {
    /// What is ready, by volume name.
    pub fn mounted(&self) -> &BTreeMap<String, Mounted> {
        &self.mounted
    }

    /// Image volumes that lack their image: name of the volume, what to pull. [`PodVolumes::found_image`] takes it.
    pub fn missing_images<'a>(&self, pod: &'a Pod) -> Vec<(&'a str, &'a ImageVolumeSource)> {
        let images = used(pod).filter_map(|volume| Some((volume.name.as_str(), volume.image.as_ref()?)));
        images.filter(|(name, _)| !self.mounted.contains_key(*name) && !self.images.contains_key(*name)).collect()
    }

    /// The image `id` of an image volume is in the store.
    pub fn found_image(&mut self, volume: &str, id: String) {
        self.images.insert(volume.to_owned(), id);
    }

    /// The messages of `AlreadyMountedVolume` that have not been reported.
    pub fn take_group_conflicts(&mut self) -> Vec<String> {
        self.mounted.values_mut().filter_map(|mounted| mounted.group_conflict.take()).collect()
    }

    /// When a token is to be renewed or a failed refresh to be retried: call [`PodVolumes::refresh`] then.
    pub fn renew_at(&self) -> Option<SystemTime> {
        self.failed_at.or_else(|| self.tokens.renew_at())
    }

    /// Sets who is notified about the pod's certificates. Call it before volumes are set up.
    pub fn report_to(&mut self, observer: Observer) {
        self.certificates.observer = Some(observer);
    }

    /// Sets up what is not ready. Answers the failures by volume; calling again tries those again.
    pub async fn set_up(&mut self, host: &VolumeHost, pod: &Pod, ips: &[IpAddr]) -> Vec<(String, VolumeError)> {
        self.set_up_except(host, pod, ips, &[]).await
    }

    /// As [`PodVolumes::set_up`], but the `withheld` volumes are only checked against the API, and get no record.
    pub async fn set_up_except(
        &mut self,
        host: &VolumeHost,
        pod: &Pod,
        ips: &[IpAddr],
        withheld: &[&str],
    ) -> Vec<(String, VolumeError)> {
        // A pod that has waited for something else must not start with expired credentials. `refresh` reports the failures.
        if !self.certificates.is_empty() || self.tokens.renew_at().is_some_and(|at| at <= SystemTime::now()) {
            let expiring = used(pod).filter(|volume| expires(volume) && self.mounted.contains_key(&volume.name));
            let expiring = expiring.collect();
            if !self.set_up_each(host, pod, expiring, ips).await.is_empty() {
                self.failed_at = Some(SystemTime::now());
            }
        }
        let missing = used(pod).filter(|volume| !self.mounted.contains_key(&volume.name));
        let (withheld, missing): (Vec<_>, Vec<_>) = missing.partition(|volume| withheld.contains(&&*volume.name));
        let mut failures = self.set_up_each(host, pod, missing, ips).await;
        for volume in withheld {
            let resolved = Box::pin(self.resolve(host, pod, volume, ips, &mut Fetched::default())).await;
            failures.extend(resolved.err().map(|error| (volume.name.clone(), error)));
        }
        failures
    }

    /// Brings computed files up to date: an object, a label or the clock has changed. Failures keep the old files.
    pub async fn refresh(&mut self, host: &VolumeHost, pod: &Pod, ips: &[IpAddr]) -> Vec<(String, VolumeError)> {
        // A volume that is too large ends the pass, which must not let the pod's credentials expire.
        let (expiring, others): (Vec<_>, Vec<_>) =
            used(pod).filter(|volume| payload::is_computed(volume)).partition(|volume| expires(volume));
        let failures = self.set_up_each(host, pod, [expiring, others].concat(), ips).await;
        // No watch reports the end of these failures.
        let is_transient =
            failures.iter().any(|(_, error)| matches!(error, VolumeError::Io { .. } | VolumeError::Api(_)));
        self.failed_at = is_transient.then(SystemTime::now);
        failures
    }

    async fn set_up_each(
        &mut self,
        host: &VolumeHost,
        pod: &Pod,
        volumes: Vec<&Volume>,
        ips: &[IpAddr],
    ) -> Vec<(String, VolumeError)> {
        let (mut failures, mut fetched) = (Vec::new(), Fetched::default());
        let mut slow = Vec::new();
        for volume in volumes {
            let name = volume.name.clone();
            if let Some(mounted) = host.csi.published(containers::uid(pod), &name) {
                self.mounted.insert(name, mounted);
                continue;
            }
            let result = match self.resolve(host, pod, volume, ips, &mut fetched).await {
                Ok(record @ (Record::Csi(_) | Record::Nfs(_))) => {
                    slow.push(async move { (name, make(host, pod, &volume.name, record).await) }.boxed());
                    continue;
                }
                Ok(record) => make(host, pod, &name, record).await,
                Err(error) => Err(error),
            };
            let is_too_large = matches!(result, Err(VolumeError::TooLarge(_)));
            failures.extend(self.finish(name, result));
            // Every other volume would spend the rest of the budget again.
            if is_too_large {
                break;
            }
        }
        let mut slow = stream::iter(slow).buffer_unordered(PARALLEL).boxed();
        while let Some((name, result)) = slow.next().await {
            failures.extend(self.finish(name, result));
        }
        // A replicated volume loses its view when it is given up.
        let may_lack_views = self.viewed != Some(self.mounted.len())
            || self.mounted.values().any(|mounted| replicated::contains(&mounted.path));
        if host.has_views && failures.is_empty() && may_lack_views {
            // The pod does not depend on them.
            match Box::pin(views::create(host, pod)).await {
                Ok(()) => self.viewed = Some(self.mounted.len()),
                Err(error) => tracing::warn!(%error, "failed to mount volumes in the kubelet's root directory"),
            }
        }
        failures
    }

    /// Keeps a mounted volume, or returns the failure.
    fn finish(&mut self, name: String, result: Result<Mounted, VolumeError>) -> Option<(String, VolumeError)> {
        let supplemental_group = self.groups.remove(&name);
        match result {
            Ok(mounted) => self.mounted.insert(name, Mounted { supplemental_group, ..mounted }).and(None),
            Err(error) => Some((name, error)),
        }
    }

    /// Reads from the API what the node needs to make a volume. Makes nothing.
    pub async fn resolve(
        &mut self,
        host: &VolumeHost,
        pod: &Pod,
        volume: &Volume,
        ips: &[IpAddr],
        fetched: &mut Fetched,
    ) -> Result<Record, VolumeError> {
        let path = |kind: &str| volume_dir(&host.pods_dir, pod, kind, &volume.name);
        let group = ownership::fs_group(pod);
        if payload::is_computed(volume) {
            self.fetch(host, pod, volume, fetched).await?;
            let node = host.node.read().clone();
            let others = self.sizes.iter().filter(|(name, _)| **name != volume.name).map(|(_, size)| size).sum();
            let mut budget = payload::budget();
            budget.take(others)?;
            let input = payload::Input { pod, objects: &fetched.objects, pod_ips: ips, node: &node };
            let files = payload::payload(volume, &input, &mut budget)?;
            let size = budget.spent() - others;
            if volume.config_map.is_none() {
                let in_memory =
                    self.in_memory.saturating_sub(self.sizes.get(&volume.name).copied().unwrap_or(0)) + size;
                self.holding.set(host, pod, in_memory)?;
                self.in_memory = in_memory;
            }
            self.sizes.insert(volume.name.clone(), size);
            let projection = Projection::new(files_dir(host, pod, volume), group, files);
            return Ok(Record::Projection(projection.in_memory(volume.config_map.is_none())));
        }
        if let Some(mut source) = volume.host_path.clone() {
            source.path = super::k3s_paths::resolve_in(host, containers::namespace(pod), source.path)?;
            // A link that replaces a directory while restic reads it must not lead to the Job's credentials.
            let is_live = containers::namespace(pod) == OPERATIONS_NAMESPACE && volume.name.starts_with(LIVE_PREFIX);
            let options = if is_live { vec!["nosymfollow".to_owned(), "nodev".to_owned()] } else { Vec::new() };
            return Ok(Record::HostPath(HostPath { source, read_only: false, options }));
        }
        if let Some(source) = &volume.empty_dir {
            return empty_dir(host, pod, source, path("empty-dir")).map(Record::EmptyDir);
        }
        if volume.image.is_some() {
            let Some(image) = self.images.get(&volume.name) else {
                return Err(VolumeError::Invalid("its image has not been pulled".to_owned()));
            };
            return host.hold_image(containers::uid(pod), &volume.name, image, path("image"));
        }
        if let Some(source) = volume.nfs.clone() {
            return persistent::nfs(host, source, path("nfs"), Vec::new()).await;
        }
        if let Some(source) = volume.csi.clone() {
            return Ok(Record::Csi(Box::pin(CsiVolume::inline(host, pod, &volume.name, source)).await?.into()));
        }
        let Some(claim) = &claim_name(pod, volume) else {
            return Err(VolumeError::unsupported_source(volume));
        };
        let read_only = volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true));
        // As upstream names the folders of its plug-ins; only NFS mounts anything there.
        let path = path("nfs");
        let used = Use { claim, volume: &volume.name, read_only, ephemeral: volume.ephemeral.is_some(), path };
        // Boxed, so that the futures of pods without claims stay small.
        let (record, group) = Box::pin(persistent::resolve(host, pod, used)).await?;
        self.groups.extend(group.map(|group| (volume.name.clone(), group)));
        Ok(record)
    }

    async fn fetch(
        &mut self,
        host: &VolumeHost,
        pod: &Pod,
        volume: &Volume,
        fetched: &mut Fetched,
    ) -> Result<(), VolumeError> {
        let namespace = containers::namespace(pod);
        let wanted = payload::references(volume);
        let reads = host.reads(pod);
        let Fetched { objects, budget } = fetched;
        for name in wanted.config_maps {
            if objects.config_maps.contains_key(&name) {
                continue;
            }
            let object = optional(reads.config_map(namespace, &name).await)?;
            objects.config_maps.insert(name, object.map(|map| budget.config_map(map)).transpose()?);
        }
        for name in wanted.secrets {
            if objects.secrets.contains_key(&name) {
                continue;
            }
            let object = optional(reads.secret(namespace, &name).await)?;
            objects.secrets.insert(name, object.map(|secret| budget.secret(secret)).transpose()?);
        }
        for spec in wanted.tokens {
            let token = self.tokens.get(&reads, &host.keys, pod, &spec).await?;
            objects.tokens.insert(spec, token);
        }
        for source in payload::sources(volume) {
            if let Some(source) = &source.cluster_trust_bundle {
                Box::pin(objects.trust_bundles.fetch(&reads, source)).await?;
            }
        }
        if payload::sources(volume).iter().any(|source| source.pod_certificate.is_some()) {
            objects.certificates.extend(Box::pin(self.certificates.get(host, pod, volume)).await?);
        }
        Ok(())
    }
}

/// Waits for the volume's driver or server without a thread, and then takes the pod's turn for the blocking part.
async fn make(host: &VolumeHost, pod: &Pod, name: &str, mut record: Record) -> Result<Mounted, VolumeError> {
    let (plugin, begin) = (record.plugin(), std::time::Instant::now());
    let make = async {
        let mut _guard = None;
        match &mut record {
            Record::Csi(wanted) => return Box::pin(csi::set_up(host, pod, name, wanted.clone())).await,
            Record::Nfs(wanted) => Box::pin(wanted.prepare(host)).await?,
            Record::HostPath(wanted) => csi::root::share(&host.csi, Path::new(&wanted.source.path))?,
            // Of pods that start together, only the first applies its `fsGroup`.
            Record::Local(wanted) => _guard = Some(host.lock(&wanted.path.to_string_lossy()).lock_owned().await),
            _ => {}
        }
        host.set_up(containers::uid(pod), name, record).await
    };
    let result = make.await;
    let status = if result.is_ok() { "success" } else { "fail-unknown" };
    metrics::STORAGE.observe(&["volume_mount", status, plugin], begin.elapsed());
    result
}

/// The volumes that a container refers to. As upstream the others are not made, so that one with a missing Secret holds nothing up.
pub(crate) fn used(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let mut names = BTreeSet::new();
    for found in containers::containers(pod) {
        let container = &found.container;
        names.extend(container.volume_mounts.iter().flatten().map(|mount| mount.name.clone()));
        names.extend(container.volume_devices.iter().flatten().map(|device| device.name.clone()));
        names.extend(env_file::selectors(container).into_iter().map(|selector| selector.volume_name));
    }
    containers::spec(pod).volumes.iter().flatten().filter(move |volume| names.contains(&volume.name))
}

/// An emptyDir; one in memory may hold what its pod may use.
fn empty_dir(
    host: &VolumeHost,
    pod: &Pod,
    source: &EmptyDirVolumeSource,
    path: PathBuf,
) -> Result<EmptyDir, VolumeError> {
    let (medium, group) = (source.medium.as_deref().unwrap_or_default(), ownership::fs_group(pod));
    if medium == "HugePages" || medium.starts_with("HugePages-") {
        let requests = PodResources::from_spec(containers::spec(pod)).with_defaults().requests();
        return EmptyDir::of_huge_pages(path, medium, &requests, group);
    }
    let of_node = host.node.read().allocatable.get("memory").map(quantity::value);
    let limit = qos::pod_resources(pod, qos::CPU_PERIOD).memory_limit_in_bytes.into_iter().chain(of_node).min();
    EmptyDir::new(path, source, limit, group)
}

fn optional<T>(result: Result<T, ApiError>) -> Result<Option<T>, VolumeError> {
    match result {
        Ok(object) => Ok(Some(object)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The objects whose changes must show in the volumes of `pod`.
pub fn watched(pod: &Pod) -> BTreeSet<Watched> {
    let namespace = containers::namespace(pod);
    let mut all = BTreeSet::new();
    for volume in used(pod) {
        let references = payload::references(volume);
        let watched = |resource| move |name| Watched { resource, namespace: namespace.to_owned(), name };
        all.extend(references.config_maps.into_iter().map(watched("configmaps")));
        all.extend(references.secrets.into_iter().map(watched("secrets")));
        if payload::sources(volume).iter().any(|source| source.cluster_trust_bundle.is_some()) {
            all.insert(watched(TRUST_BUNDLES)(String::new()));
        }
    }
    all
}

/// Whether a new worker must refresh the pod's volumes without waiting for a watch, which may have synced for another pod.
/// If an earlier agent has started the pod, renewals begin with that refresh.
pub fn needs_first_refresh(pod: &Pod) -> bool {
    let has_started = pod.status.as_ref().is_some_and(|status| status.start_time.is_some());
    (has_started && used(pod).any(payload::is_computed)) || used(pod).flat_map(payload::sources).any(holds_certificates)
}

fn holds_certificates(source: &VolumeProjection) -> bool {
    source.pod_certificate.is_some() || source.cluster_trust_bundle.is_some()
}

fn expires(volume: &Volume) -> bool {
    let mut sources = payload::sources(volume).iter();
    sources.any(|source| source.service_account_token.is_some() || source.pod_certificate.is_some())
}

fn volume_dir(pods_dir: &Path, pod: &Pod, kind: &str, name: &str) -> PathBuf {
    pods_dir.join(containers::uid(pod)).join("volumes").join(format!("kubernetes.io~{kind}")).join(name)
}

/// ConfigMaps may lie on disk; everything that can hold a secret stays in memory.
fn files_dir(host: &VolumeHost, pod: &Pod, volume: &Volume) -> PathBuf {
    if volume.config_map.is_some() {
        return volume_dir(&host.pods_dir, pod, "configmap", &volume.name);
    }
    volume_dir(&host.memory_dir, pod, "projected", &volume.name)
}

/// Writes the record of a volume and makes it, unless an agent before this one has.
///
/// # Errors
/// When it cannot be made; the record stays for [`tear_down`].
pub fn set_up(pod_dir: &Path, name: &str, record: &Record) -> Result<Mounted, VolumeError> {
    let volume = record.volume();
    replicated::require_mounted(&volume.mounted().path)?;
    if volume.is_ready() && record::is_made(pod_dir, name, record) {
        return Ok(volume.mounted());
    }
    record::save(pod_dir, name, record)?;
    if let Record::Local(local) = record
        && local.group.is_some()
        && volume.is_ready()
        && local.is_used_beside(pod_dir)
    {
        record::save_made(pod_dir, name, record)?;
        return Ok(Mounted { group_conflict: local.group_conflict(name), ..volume.mounted() });
    }
    volume.set_up()?;
    if volume.is_ready() {
        record::save_made(pod_dir, name, record)?;
    }
    Ok(volume.mounted())
}

/// Takes all volumes of a pod away, by their records and whatever else lies in `pods_dir/<uid>` and `memory_dir/<uid>`; the
/// pod's durable copy stays. Nothing may be at work there: [`VolumeHost::tear_down`] sees to it.
///
/// # Errors
/// When something stays; calling again goes on where this ended.
pub fn tear_down(pods_dir: &Path, memory_dir: &Path, uid: &str) -> Result<(), VolumeError> {
    let pod_dir = pods_dir.join(uid);
    let sub_paths = pod_dir.join("volume-subpaths");
    // They keep their volumes busy.
    if sub_paths.exists() {
        mounts::separate_below(&sub_paths)?;
        mounts::detach_below(&sub_paths)?;
    }
    let mut result = Ok(());
    for (name, record) in record::load(&pod_dir) {
        let gone = record.volume().tear_down().and_then(|()| record::remove(&pod_dir, &name));
        result = result.and(gone);
    }
    result?;
    views::remove_folders(&pod_dir);
    mounts::detach_below(&pod_dir)?;
    for folder in [pod_dir.join("volumes"), sub_paths, memory_dir.join(uid)] {
        remove_folder(&folder)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::Local;
    use std::fs;

    #[test]
    fn files_of_a_database_keep_their_permissions_when_the_agent_starts_again() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let (data, group) = (dir.path().join("data"), Some(nix::unistd::getgid().as_raw()));
        fs::create_dir(&data).unwrap();
        let file = data.join("file");
        fs::write(&file, "").unwrap();
        let mode = || fs::metadata(&file).unwrap().permissions().mode() & 0o777;
        let close = || fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        let volume = Record::Local(Local { path: data.clone(), group, ..Local::default() });
        close();
        set_up(&dir.path().join("first"), "data", &volume).unwrap();
        assert_eq!(mode(), 0o660);
        close();
        set_up(&dir.path().join("first"), "data", &volume).unwrap();
        assert_eq!(mode(), 0o600);
        set_up(&dir.path().join("second"), "data", &volume).unwrap();
        assert_eq!(mode(), 0o600, "beside a running pod");
        for uid in ["first", "second"] {
            tear_down(dir.path(), &dir.path().join("run"), uid).unwrap();
        }
        set_up(&dir.path().join("third"), "data", &volume).unwrap();
        assert_eq!(mode(), 0o660, "another pod");
    }

    #[test]
    fn a_pod_leaves_nothing_but_its_copy_and_what_is_the_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (pods, memory, node) = (root.join("pods"), root.join("run"), root.join("node"));
        let pod = pods.join("u");
        fs::create_dir_all(pod.join("volumes/half-made")).unwrap();
        fs::create_dir_all(memory.join("u/volumes")).unwrap();
        fs::create_dir(&node).unwrap();
        fs::write(pod.join("pod.json"), "{}").unwrap();
        let scratch = EmptyDir::new(pod.join("volumes/e"), &Default::default(), None, None).unwrap();
        let source = serde_json::from_value(serde_json::json!({"path": node})).unwrap();
        for (name, record) in [
            ("e", Record::EmptyDir(scratch)),
            ("h", Record::HostPath(HostPath { source, read_only: false, options: Vec::new() })),
        ] {
            record::save(&pod, name, &record).unwrap();
            record.volume().set_up().unwrap();
        }
        std::os::unix::fs::symlink(&node, pod.join("volumes/e/link")).unwrap();
        fs::write(node.join("file"), "").unwrap();
        tear_down(&pods, &memory, "u").unwrap();
        tear_down(&pods, &memory, "u").unwrap();
        assert!(pod.join("pod.json").exists() && node.join("file").exists());
        assert!(!pod.join("volumes").exists() && !memory.join("u").exists() && record::load(&pod).is_empty());
    }
}
