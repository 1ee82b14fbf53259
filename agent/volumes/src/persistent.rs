//! Claims: from the name in a pod to the volume behind it.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use coracle_apimachinery::client::resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::selector::{self, Labels};
use coracle_common::pod::containers;
use coracle_volume_types::{BACKUP_STATUS, DATA_SEEN};
use k8s_openapi::api::core::v1::{
    NFSVolumeSource, Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod,
};

use super::csi::CsiVolume;
use super::host::VolumeHost;
use super::host_path::HostPath;
use super::local::Local;
use super::nfs::Nfs;
use super::nfs_options::Options;
use super::record::Record;
use super::workspace::host_folder;
use super::{VolumeError, mount_options, ownership};

/// On a PersistentVolume: a supplemental group for the pods that use it.
const GROUP_ANNOTATION: &str = "pv.beta.kubernetes.io/gid";
/// The annotation of a `local-path` volume, and its value.
const PROVISIONED_BY: (&str, &str) = ("pv.kubernetes.io/provisioned-by", "rancher.io/local-path");

/// A claim as a pod uses it.
pub struct Use<'a> {
    /// Its name.
    pub claim: &'a str,
    /// Name of the pod's volume.
    pub volume: &'a str,
    /// The pod only reads.
    pub read_only: bool,
    /// The pod brought the claim along (generic ephemeral volume), so it must be the pod's own.
    pub ephemeral: bool,
    /// Where the volume is mounted when it is not on the node already.
    pub path: PathBuf,
}

/// Follows a claim to its volume, and the supplemental group of that.
///
/// # Errors
/// When it is not bound, belongs to another pod, or its volume is of a kind the node cannot mount.
pub async fn resolve(host: &VolumeHost, pod: &Pod, wanted: Use<'_>) -> Result<(Record, Option<u32>), VolumeError> {
    let (reads, namespace) = (host.reads(pod), containers::namespace(pod));
    let claim = wanted.claim;
    let object = read_claim(host, pod, claim).await?;
    if wanted.ephemeral && !is_owned_by(&object, pod) {
        let pod = containers::name(pod);
        let why = format!("PVC {namespace}/{claim} was not created for pod {namespace}/{pod} (pod is not owner)");
        return Err(VolumeError::Invalid(why));
    }
    if object.metadata.deletion_timestamp.is_some() {
        return Err(VolumeError::Invalid("PVC is being deleted".to_owned()));
    }
    let bound = object.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
    let name = object.spec.as_ref().and_then(|spec| spec.volume_name.clone()).filter(|_| bound);
    let Some(name) = name else { return Err(VolumeError::Invalid("PVC is not bound".to_owned())) };
    let volume: PersistentVolume = reads.get(&PERSISTENT_VOLUMES.object("", &name)).await?;
    let mut spec = volume.spec.unwrap_or_default();
    let annotations = volume.metadata.annotations.unwrap_or_default();
    if coracle_volume_types::conversion::is_held(&annotations) {
        return Err(VolumeError::Invalid(format!("PV {name} is being restored, moved or converted")));
    }
    // It has had data, so an empty folder must not take its place, whatever k3s has written into the volume.
    let is_local_path = annotations.get(PROVISIONED_BY.0).is_some_and(|by| by == PROVISIONED_BY.1);
    if is_local_path
        && annotations.contains_key(BACKUP_STATUS)
        && let Some(source) = &mut spec.host_path
    {
        source.type_ = Some("Directory".to_owned());
    }
    // As upstream, an invalid one does not keep the pod from starting.
    let group = annotations.get(GROUP_ANNOTATION).and_then(|value| {
        let group = value.parse::<u32>().ok();
        if group.is_none() {
            tracing::warn!(volume = %name, %value, "ignoring {GROUP_ANNOTATION}: expected a numeric group ID");
        }
        group
    });
    if let Some(list) = annotations.get(mount_options::ANNOTATION) {
        spec.mount_options = Some(list.split(',').map(|option| option.trim().to_owned()).collect());
    }
    let claim_uid = spec.claim_ref.as_ref().and_then(|reference| reference.uid.clone());
    if claim_uid.is_some() && claim_uid != object.metadata.uid {
        return Err(VolumeError::Invalid(format!("PV {name} is bound to another claim")));
    }
    check_node(host, pod, &spec, &name).await?;
    let record = record(host, pod, spec, &name, wanted, group).await?;
    if let Some(seen) = annotations.get(DATA_SEEN).and_then(|text| text.parse::<u64>().ok()) {
        let (secret, path) = (host.node_secret.clone(), record.volume().mounted().path);
        let claim = format!("{namespace}/{claim}");
        let checked = coracle_tasks::spawn_blocking(move || host_folder::require_data(&secret, &path, seen, &claim));
        checked.await.map_err(|error| VolumeError::io("examine", &name)(std::io::Error::other(error)))??;
    }
    Ok((record, group))
}

async fn read_claim(host: &VolumeHost, pod: &Pod, name: &str) -> Result<PersistentVolumeClaim, VolumeError> {
    match host.reads(pod).get(&PERSISTENT_VOLUME_CLAIMS.object(containers::namespace(pod), name)).await {
        Err(error) if error.is_not_found() => {
            Err(VolumeError::NotFound { kind: "persistentvolumeclaim", name: name.to_owned() })
        }
        result => Ok(result?),
    }
}

/// Whether a claim of the pod is meant for one writer.
///
/// # Errors
/// When the claim cannot be read.
pub async fn has_one_writer(host: &VolumeHost, pod: &Pod, claim: &str) -> Result<bool, VolumeError> {
    let modes = read_claim(host, pod, claim).await?.spec.and_then(|spec| spec.access_modes).unwrap_or_default();
    let has = |wanted: &str| modes.iter().any(|mode| mode == wanted);
    Ok((has("ReadWriteOnce") || has("ReadWriteOncePod")) && !has("ReadWriteMany"))
}

/// A pod that names its node has passed no scheduler: the same path on another node is not its data.
async fn check_node(host: &VolumeHost, pod: &Pod, spec: &PersistentVolumeSpec, name: &str) -> Result<(), VolumeError> {
    let Some(required) = spec.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref()) else {
        return Ok(());
    };
    let node_name = containers::spec(pod).node_name.as_deref().unwrap_or_default();
    let path = format!("/api/v1/nodes/{node_name}");
    let has_run = pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"));
    let response = tokio::select! {
        response = host.api.get(&path) => response,
        () = host.contact.overdue(), if has_run => return Ok(()),
    };
    let node: Node = match response {
        // Without a server only pods start whose claims were read before.
        Err(error) if error.is_no_answer() => return Ok(()),
        result => result?,
    };
    if selector::node::matches(required, node_name, &Labels::from_map(node.metadata.labels.as_ref())) {
        return Ok(());
    }
    Err(VolumeError::Invalid(format!("NodeAffinity check failed: PV {name} is not available on node {node_name}")))
}

fn is_owned_by(claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.controller == Some(true) && owner.uid == containers::uid(pod))
}

/// Containers must use a device as a device and a file system as a mount.
fn check_mode(pod: &Pod, volume: &str, block: bool) -> Result<(), VolumeError> {
    for found in containers::containers(pod) {
        let (mode, field, wrong) = if block {
            ("Block", "volumeMounts", found.container.volume_mounts.iter().flatten().any(|one| one.name == volume))
        } else {
            (
                "Filesystem",
                "volumeDevices",
                found.container.volume_devices.iter().flatten().any(|one| one.name == volume),
            )
        };
        if wrong {
            return Err(VolumeError::Invalid(format!(
                "volume {volume} has volumeMode {mode}, but is specified in {field}"
            )));
        }
    }
    Ok(())
}

async fn record(
    host: &VolumeHost,
    pod: &Pod,
    spec: PersistentVolumeSpec,
    name: &str,
    wanted: Use<'_>,
    group: Option<u32>,
) -> Result<Record, VolumeError> {
    let read_only = wanted.read_only;
    let block = spec.volume_mode.as_deref() == Some("Block");
    check_mode(pod, wanted.volume, block)?;
    if spec.csi.is_some() {
        return Ok(Record::Csi(Box::pin(CsiVolume::persistent(host, pod, name, spec, &wanted, group)).await?.into()));
    }
    if block && spec.local.is_none() {
        return Err(VolumeError::Unsupported(format!("volumeMode Block of persistent volume {name:?}")));
    }
    let options = spec.mount_options.clone().filter(|_| !block).unwrap_or_default();
    if let Some(mut source) = spec.host_path {
        source.path = super::k3s_paths::resolve(host, source.path)?;
        return Ok(Record::HostPath(HostPath { source, read_only, options }));
    }
    if let Some(source) = spec.local {
        return Ok(Record::Local(Local {
            path: PathBuf::from(source.path),
            read_only,
            options,
            block,
            group: ownership::fs_group(pod),
            only_on_mismatch: ownership::only_on_mismatch(pod),
        }));
    }
    if let Some(source) = spec.nfs {
        let source = NFSVolumeSource { read_only: Some(read_only || source.read_only == Some(true)), ..source };
        return nfs(host, source, wanted.path, options).await;
    }
    Err(VolumeError::unsupported_source(&spec))
}

/// An NFS volume, its server's name resolved.
///
/// # Errors
/// When the name has no address.
pub async fn nfs(
    host: &VolumeHost,
    source: NFSVolumeSource,
    path: PathBuf,
    mut options: Vec<String>,
) -> Result<Record, VolumeError> {
    let parsed = Options::parse(&options);
    let address = address_of(host, &source.server, parsed.transport()).await?;
    // The kernel resolves no names.
    if let Some(name) = parsed.value("mounthost") {
        let address = address_of(host, name, parsed.value("mountproto").or(parsed.transport())).await?;
        options.push(format!("mountaddr={address}"));
    }
    Ok(Record::Nfs(Nfs::new(path, source, address, options)))
}

/// An address of an NFS server, preferably in the family of `transport`.
async fn address_of(host: &VolumeHost, server: &str, transport: Option<&str>) -> Result<IpAddr, VolumeError> {
    let found = host.resolver.resolve(&Nfs::server(server)).await;
    let found = found.map_err(|error| VolumeError::Invalid(format!("NFS server {server:?}: {error}")))?;
    let best = found.iter().find(|address| transport.is_none_or(|name| name.ends_with('6') == address.is_ipv6()));
    let address = best.or(found.first()).map(SocketAddr::ip);
    address.ok_or_else(|| VolumeError::Invalid(format!("NFS server {server:?} has no address")))
}
