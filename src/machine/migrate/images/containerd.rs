//! The images in k3s's containerd. Names come from its API, and blobs from its directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_agent::cri::endpoint::{CHANGE_TIMEOUT, CallError, Endpoint};
use coracle_agent::cri::messages::{self as cri, Map, Text};
use coracle_agent::messages;
use coracle_common::grpc::Metadata;
use coracle_image_format::Reference;
use coracle_image_format::archive::{ArchivedImage, digest_of};
use coracle_image_format::config::parse_config;
use coracle_image_format::manifest::{MAX_MANIFEST, Manifest};
use coracle_image_format::reference::is_digest;

use super::ImagesError;
use crate::containers::containerd::{SOCKET, runtime};

/// Keeps what [`Containerd::rebuild`] creates from containerd's garbage collection.
const LEASE: &str = "coracle-migrate";
const METADATA: Metadata = &[("containerd-namespace", "k8s.io"), ("containerd-lease", LEASE)];
const REBUILD_TIMEOUT: Duration = Duration::from_secs(3600);
/// Indexes and manifests that are read for one name.
const MAX_DOCUMENTS: usize = 1000;
/// Assumed for a layer that containerd has not unpacked.
const COMPRESSION_RATIO: u64 = 3;

// Of `containerd.services`. Mounts are passed on undecoded.
messages! {
    Records { 1 images: Vec<Record> [message, repeated] }
    Record {
        1 name: String [string]
        3 target: Option<Descriptor> [message, optional]
    }
    Descriptor { 2 digest: String [string] }
    SnapshotRequest {
        1 snapshotter: String [string]
        2 key: String [string]
        3 parent: String [string]
    }
    Mounts { 1 mounts: Vec<Vec<u8>> [bytes = "vec", repeated] }
    DiffRequest {
        1 left: Vec<Vec<u8>> [bytes = "vec", repeated]
        2 right: Vec<Vec<u8>> [bytes = "vec", repeated]
        3 media_type: String [string]
    }
    DiffResponse { 3 diff: Option<Descriptor> [message, optional] }
    LeaseRequest {
        1 id: String [string]
        2 sync: bool [bool]
        3 labels: Map [btree_map = "string, string"]
    }
}

fn service(name: &'static str) -> Endpoint {
    Endpoint::new(SOCKET.into(), name, METADATA)
}

fn snapshots() -> Endpoint {
    service("containerd.services.snapshots.v1.Snapshots")
}

fn leases() -> Endpoint {
    service("containerd.services.leases.v1.Leases")
}

pub struct Listed {
    /// For people.
    pub name: String,
    /// By a container, running or not; or it is pinned.
    pub is_used: bool,
    image: cri::Image,
}

impl Listed {
    /// k3s pins the images of its archives, which no registry may have.
    pub fn is_pinned(&self) -> bool {
        self.image.pinned
    }
}

pub struct Layer {
    pub diff_id: String,
    /// Names it together with all lower layers, and is the key of its snapshot.
    pub chain_id: String,
    parent: Option<String>,
    /// None after `discard_unpacked_layers`, or when another image had brought the layer with another compression.
    pub blob: Option<PathBuf>,
}

pub struct Containerd {
    blobs: PathBuf,
    snapshotter: String,
    /// The digest of the index or manifest behind each name.
    targets: BTreeMap<String, String>,
}

impl Containerd {
    /// With its images, the used ones first.
    pub async fn open(k3s_data_dir: &Path) -> Result<(Self, Vec<Listed>), ImagesError> {
        let endpoint = Endpoint::images(SOCKET.into());
        let containers = runtime().containers(Default::default()).await?;
        let cri::ListImagesResponse { images } = endpoint.query("ListImages", &()).await?;
        let records: Records = service("containerd.services.images.v1.Images").query("List", &()).await?;
        let targets =
            records.images.into_iter().filter_map(|record| Some((record.name, record.target?.digest))).collect();

        let disks: cri::ImageFsInfoResponse = endpoint.query("ImageFsInfo", &()).await?;
        let Text { value } = disks.image_filesystems.into_iter().find_map(|disk| disk.mountpoint).unwrap_or_default();
        let (root, snapshotter) = match value.rsplit_once("/io.containerd.snapshotter.v1.") {
            Some((root, snapshotter)) => (root.into(), snapshotter),
            None => (k3s_data_dir.join("agent/containerd"), "overlayfs"),
        };
        let blobs = Path::join(&root, "io.containerd.content.v1.content/blobs");

        let listed = |image: cri::Image| {
            let is_named = |name: &String| *name == image.id || image.repo_digests.contains(name);
            let is_used = image.pinned
                || containers
                    .iter()
                    .any(|one| is_named(&one.image_ref) || one.image.iter().any(|spec| is_named(&spec.image)));
            Listed {
                name: image.repo_tags.iter().chain(&image.repo_digests).next().unwrap_or(&image.id).clone(),
                is_used,
                image,
            }
        };
        let (mut all, unused): (Vec<_>, Vec<_>) = images.into_iter().map(listed).partition(|one| one.is_used);
        all.extend(unused);
        Ok((Self { blobs, snapshotter: snapshotter.to_owned(), targets }, all))
    }

    fn blob(&self, digest: &str) -> Option<PathBuf> {
        is_digest(digest).then(|| self.blobs.join(digest.replace(':', "/"))).filter(|path| path.is_file())
    }

    fn document(&self, digest: &str) -> Option<Vec<u8>> {
        let path = self.blob(digest).filter(|path| path.metadata().is_ok_and(|file| file.len() <= 2 * MAX_MANIFEST))?;
        std::fs::read(path).ok().filter(|bytes| digest_of(bytes) == digest)
    }

    /// The digest and the layers of the manifest with the configuration that containerd has chosen. The other platforms are
    /// usually missing.
    fn manifest(&self, target: &str, id: &str) -> Option<(String, Vec<String>)> {
        let mut pending = vec![target.to_owned()];
        for _ in 0..MAX_DOCUMENTS {
            let digest = pending.pop()?;
            match self.document(&digest).and_then(|text| Manifest::parse(&text).ok()) {
                Some(Manifest::Index(entries)) => pending.extend(entries.into_iter().map(|entry| entry.digest)),
                Some(Manifest::Image(image)) if image.config.digest == id => {
                    return Some((digest, image.layers.into_iter().map(|layer| layer.digest).collect()));
                }
                _ => {}
            }
        }
        None
    }

    /// The image without its layers, and these, lowest first.
    pub fn read(&self, Listed { image, .. }: &Listed) -> Result<(ArchivedImage, Vec<Layer>), ImagesError> {
        let damaged = || ImagesError::Blob(image.id.clone());
        let config = self.document(&image.id).ok_or_else(damaged)?;
        let mut layers: Vec<Layer> = Vec::new();
        for diff_id in parse_config(&config).map_err(|_| damaged())?.diff_ids {
            if !is_digest(&diff_id) {
                return Err(damaged());
            }
            let parent = layers.last().map(|lower| lower.chain_id.clone());
            let chain_id =
                parent.as_ref().map_or(diff_id.clone(), |parent| digest_of(format!("{parent} {diff_id}").as_bytes()));
            layers.push(Layer { diff_id, chain_id, parent, blob: None });
        }
        let mut digests = image.repo_digests.clone();
        for name in image.repo_tags.iter().chain(&image.repo_digests).chain([&image.id]) {
            let Some(target) = self.targets.get(name) else { continue };
            let Some((manifest, blobs)) = self.manifest(target, &image.id) else { continue };
            for (layer, digest) in layers.iter_mut().zip(&blobs) {
                layer.blob = layer.blob.take().or_else(|| self.blob(digest));
            }
            let Some(reference) = Reference::parse(name).ok().filter(|_| *name != image.id) else { continue };
            for digested in [target, &manifest].map(|digest| format!("{}@{digest}", reference.name)) {
                if !digests.contains(&digested) {
                    digests.push(digested);
                }
            }
        }
        Ok((ArchivedImage { names: image.repo_tags.clone(), digests, config, layers: Vec::new() }, layers))
    }

    /// The bytes that the layer takes when it is unpacked.
    pub async fn size(&self, layer: &Layer) -> u64 {
        let request = SnapshotRequest {
            snapshotter: self.snapshotter.clone(),
            key: layer.chain_id.clone(),
            parent: String::new(),
        };
        match snapshots().query::<cri::UInt64Value>("Usage", &request).await {
            Ok(usage) => usage.value,
            Err(_) => layer
                .blob
                .as_ref()
                .and_then(|path| path.metadata().ok())
                .map_or(0, |file| file.len() * COMPRESSION_RATIO),
        }
    }

    /// Has containerd pack the snapshot of a layer. The file exists until [`release`].
    pub async fn rebuild(&self, layer: &Layer) -> Result<PathBuf, ImagesError> {
        release().await?;
        let labels =
            [("containerd.io/gc.expire".to_owned(), (jiff::Timestamp::now() + 2 * REBUILD_TIMEOUT).to_string())].into();
        leases().query::<()>("Create", &LeaseRequest { id: LEASE.to_owned(), sync: false, labels }).await?;
        let request = DiffRequest {
            left: self.view("lower", layer.parent.clone().unwrap_or_default()).await?,
            right: self.view("upper", layer.chain_id.clone()).await?,
            media_type: "application/vnd.oci.image.layer.v1.tar".to_owned(),
        };
        let response: DiffResponse =
            service("containerd.services.diff.v1.Diff").call("Diff", &request, REBUILD_TIMEOUT).await?;
        let Descriptor { digest } = response.diff.unwrap_or_default();
        self.blob(&digest).ok_or(ImagesError::Blob(digest))
    }

    async fn view(&self, side: &str, parent: String) -> Result<Vec<Vec<u8>>, CallError> {
        let key = format!("{LEASE}-{side}-{}", jiff::Timestamp::now().as_nanosecond());
        let request = SnapshotRequest { snapshotter: self.snapshotter.clone(), key, parent };
        snapshots().call::<Mounts>("View", &request, CHANGE_TIMEOUT).await.map(|view| view.mounts)
    }
}

/// Removes what [`Containerd::rebuild`] has created.
pub async fn release() -> Result<(), ImagesError> {
    let request = LeaseRequest { id: LEASE.to_owned(), sync: true, labels: Map::new() };
    Ok(leases().end("Delete", &request, CHANGE_TIMEOUT).await?)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn an_image_is_found_in_a_partial_index_and_gets_all_its_digests() {
        let blobs = tempfile::tempdir().unwrap();
        std::fs::create_dir(blobs.path().join("sha256")).unwrap();
        let put = |document: Value| {
            let digest = digest_of(document.to_string().as_bytes());
            std::fs::write(blobs.path().join(digest.replace(':', "/")), document.to_string()).unwrap();
            digest
        };
        let entry = |kind: &str, digest: &str| json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": 1});
        let (kept, missing) = (put(json!("layer")), digest_of(b"missing"));
        let id = put(json!({"rootfs": {"diff_ids": [kept, missing]}}));
        let layers = [&kept, &missing].map(|digest| entry("layer.v1.tar", digest));
        let [own, other] = [&id, &missing]
            .map(|id| put(json!({"schemaVersion": 2, "config": entry("config.v1+json", id), "layers": layers})));
        let manifests = [&own, &other, &missing].map(|digest| entry("manifest.v1+json", digest));
        let index = put(json!({"schemaVersion": 2, "manifests": manifests}));

        let name = "example.com/app:1".to_owned();
        let containerd = Containerd {
            blobs: blobs.path().into(),
            snapshotter: String::new(),
            targets: [(name.clone(), index.clone())].into(),
        };
        let image = cri::Image { id, repo_tags: vec![name.clone()], ..Default::default() };
        let (image, layers) = containerd.read(&Listed { name, is_used: true, image }).unwrap();
        assert_eq!(image.digests, [index, own].map(|digest| format!("example.com/app@{digest}")));
        assert!(layers[0].blob.is_some() && layers[1].blob.is_none());
        assert_eq!(layers[1].chain_id, digest_of(format!("{kept} {missing}").as_bytes()));
    }
}
