//! The images of an external runtime: pulls with the credentials of pods, who may use what, and which are unused.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::ordering::{Gather, Order};
use coracle_apimachinery::scan;
use coracle_common::cluster_images::is_in_domain;
use coracle_image_format::reference::{is_digest, is_identifier};
use coracle_image_format::{ImageConfig, ImageError, ImageResult, Reference};
use coracle_images::access::Access;
use coracle_images::collect::{Thresholds, Unused};
use coracle_images::registry::cluster::Grant;
use coracle_images::registry::gateway::Gateway;
use coracle_images::registry::{Credentials, Registries};
use coracle_images::{Image, Images, Imported, Progress, PullCredentials, PullPolicy};
use coracle_runtime::record;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::Remote;
use super::endpoint::{CHANGE_TIMEOUT, Endpoint};
use super::messages::{self as wire, Text};
use super::pushed::PushedNames;

/// The node's status lists the images, and its lease must not wait long for that.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Runtimes end a pull that makes no progress themselves; this ends one in a runtime that hangs.
const PULL_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
const ACCESS_FILE: &str = "cri-pulls.json";
const PULLED_FILE: &str = "cri-pulled-images.json";

pub(crate) struct RemoteImages {
    runtime: Arc<Remote>,
    endpoint: Endpoint,
    /// For the node's own credentials.
    registries: Arc<Registries>,
    thresholds: Thresholds,
    /// Who has pulled from each repository. Images of the others came without a pod, and are for all.
    access: Mutex<BTreeMap<String, Access>>,
    /// The IDs of the images that pods have pulled. A runtime does not tell them from imported ones, which may be only copies.
    pulled: Mutex<BTreeSet<String>>,
    pushed: PushedNames,
    /// When each image was first seen, or last pulled or used.
    last_used: Mutex<BTreeMap<String, Instant>>,
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> ImageError {
    ImageError::Io { what: "image service".to_owned(), source: io::Error::other(error) }
}

fn named(reference: &str) -> Option<wire::ImageSpec> {
    Some(wire::ImageSpec { image: reference.to_owned(), ..wire::ImageSpec::default() })
}

fn image(image: wire::Image) -> Image {
    let user = image.uid.map_or(image.username, |uid| uid.value.to_string());
    let wire::Image { id, repo_tags, repo_digests, size, pinned, .. } = image;
    Image { id, repo_tags, repo_digests, size, pinned, config: ImageConfig { user, ..ImageConfig::default() } }
}

fn is_id(reference: &str) -> bool {
    is_identifier(reference) || is_digest(reference)
}

/// The `VOLUME`s in a verbose status. CRI does not define its content, but containerd and CRI-O agree on this part.
fn declared_volumes(info: &wire::Map) -> Vec<String> {
    let text = info.get("info").and_then(|info| scan::find_str(info, &["imageSpec", "config", "Volumes"]));
    let volumes = text.and_then(|text| serde_json::from_str::<BTreeMap<String, serde::de::IgnoredAny>>(text).ok());
    volumes.unwrap_or_default().into_keys().collect()
}

fn repositories(image: &Image) -> impl Iterator<Item = String> {
    image.repo_tags.iter().chain(&image.repo_digests).filter_map(|name| Some(Reference::parse(name).ok()?.name))
}

fn auth(Credentials { username, secret }: Credentials) -> wire::AuthConfig {
    if username.is_empty() {
        wire::AuthConfig { identity_token: secret, ..wire::AuthConfig::default() }
    } else {
        wire::AuthConfig { username, password: secret, ..wire::AuthConfig::default() }
    }
}

impl RemoteImages {
    pub(crate) fn new(
        runtime: Arc<Remote>,
        socket: PathBuf,
        registries: Arc<Registries>,
        thresholds: Thresholds,
    ) -> Self {
        let access = Mutex::new(record::load(&runtime.options.agent_dir.join(ACCESS_FILE)).unwrap_or_default());
        Self {
            pulled: Mutex::new(record::load(&runtime.options.agent_dir.join(PULLED_FILE)).unwrap_or_default()),
            pushed: PushedNames::load(&runtime.options.agent_dir),
            runtime,
            endpoint: Endpoint::images(socket),
            registries,
            thresholds,
            access,
            last_used: Mutex::default(),
        }
    }

    /// The images that may go, those unused for the longest time first. Containers of other clients count too.
    async fn list_unused(&self) -> ImageResult<Vec<(Instant, Image)>> {
        let images = self.list().await?;
        let containers = self.runtime.endpoint.containers(wire::ContainerFilter::default()).await.map_err(failed)?;
        let names = containers.into_iter().flat_map(|one| [one.image_ref, one.image.unwrap_or_default().image]);
        let mut used: BTreeSet<String> = names.gather();
        let sandbox_image = Reference::parse(&self.runtime.state.lock().traits.sandbox_image);
        used.extend(sandbox_image.into_iter().flat_map(|name| [name.tagged(), name.digested()]).flatten());
        let mut last_used = self.last_used.lock();
        last_used.retain(|id, _| images.iter().any(|image| image.id == *id));
        self.pulled.lock().retain(|id| images.iter().any(|image| image.id == *id));
        let mut unused = Vec::new();
        for image in images {
            let since = last_used.entry(image.id.clone()).or_insert_with(Instant::now);
            let mut names = std::iter::once(&image.id).chain(&image.repo_tags).chain(&image.repo_digests);
            if image.pinned || names.any(|name| used.contains(name)) {
                *since = Instant::now();
            } else {
                unused.push((*since, image));
            }
        }
        unused.order_by_key(|(since, _)| *since);
        Ok(unused)
    }

    async fn remove_if_unused(&self, id: &str) -> ImageResult<()> {
        let Some((_, image)) = self.list_unused().await?.into_iter().find(|(_, image)| image.id == id) else {
            return Ok(());
        };
        self.remove(id).await?;
        tracing::info!(image = id, "unused image removed");
        let gone: BTreeSet<String> = repositories(&image).gather();
        let left: BTreeSet<String> = self.list().await?.iter().flat_map(repositories).gather();
        let is_needed = |name: &str| left.contains(name) || !gone.contains(name);
        // Earlier releases wrote entries under the names of gateways.
        self.change_access(|access| access.retain(|name, _| is_needed(Gateway::cluster_name(name).unwrap_or(name))))
    }

    fn note_pulled(&self, id: &str) {
        let mut pulled = self.pulled.lock();
        if pulled.insert(id.to_owned())
            && let Err(error) = record::save(&self.runtime.options.agent_dir.join(PULLED_FILE), &*pulled)
        {
            tracing::warn!(%error, image = id, "failed to record that an image was pulled");
        }
    }

    fn change_access<T>(&self, change: impl FnOnce(&mut BTreeMap<String, Access>) -> T) -> ImageResult<T> {
        let mut access = self.access.lock();
        let before = access.clone();
        let outcome = change(&mut access);
        if *access != before {
            let text = serde_json::to_vec(&*access).map_err(failed)?;
            let file = self.runtime.options.agent_dir.join(ACCESS_FILE);
            coracle_common::files::write_durably(&file, &text, 0o600).map_err(failed)?;
        }
        Ok(outcome)
    }

    async fn find(
        &self,
        reference: &str,
        policy: PullPolicy,
        credentials: &[PullCredentials],
    ) -> ImageResult<Option<Image>> {
        let name = if is_id(reference) { None } else { Some(Reference::parse(reference)?.name) };
        if policy == PullPolicy::Always {
            return Ok(None);
        }
        let found = self.status(reference).await?.filter(|image| {
            let access = self.access.lock();
            // Runtimes also find an image by a prefix of its id, and knowing that does not show that one could pull it.
            let mut names: Vec<String> = repositories(image).collect();
            if let Some(name) = name.filter(|name| names.contains(name)) {
                names = vec![name];
            }
            // Only a server decides on a pushed image.
            if names.extract_if(.., |name| is_in_domain(name)).count() > 0 && names.is_empty() {
                return false;
            }
            names.iter().filter_map(|name| access.get(name)).all(|access| access.allows(credentials))
        });
        match found {
            None if policy == PullPolicy::Never => Err(ImageError::NeverPull { image: reference.to_owned() }),
            found => Ok(found.inspect(|image| _ = self.last_used.lock().insert(image.id.clone(), Instant::now()))),
        }
    }

    async fn fetch(&self, namespace: &str, reference: &str, credentials: &[PullCredentials]) -> ImageResult<Image> {
        let name = Reference::parse(reference)?;
        // Restricted first, so that the image is not for all if the agent dies during the pull.
        let restrict = |access: &mut BTreeMap<String, Access>| {
            let is_new = !credentials.is_empty() && !access.contains_key(&name.name);
            is_new && access.insert(name.name.clone(), Access::default()).is_none()
        };
        let restricted = self.change_access(restrict)?;
        let node = self.registries.node_credentials(&name, namespace).await.into_iter().map(|own| (Some(own), None));
        let pod = credentials.iter().map(|shown| (Some(shown.credentials.clone()), Some(shown)));
        let attempts: Vec<_> = pod.chain(node).chain([(None, None)]).collect();
        let mut first_error = None;
        for (credentials, of_pod) in attempts {
            let request = wire::PullImageRequest { image: named(reference), auth: credentials.map(auth) };
            match self.endpoint.call::<Text>("PullImage", &request, PULL_TIMEOUT).await {
                Ok(pulled) => {
                    // An image for all needs no entry, unless one restricts it.
                    self.change_access(|access| {
                        if of_pod.is_some() || access.contains_key(&name.name) {
                            access.entry(name.name.clone()).or_default().record(of_pod);
                        }
                    })?;
                    let image = self.status(&pulled.value).await?.inspect(|image| self.note_pulled(&image.id));
                    return image.ok_or_else(|| ImageError::NotFound(reference.to_owned()));
                }
                Err(error) => drop(first_error.get_or_insert(error.cause.to_string())),
            }
        }
        if restricted {
            self.change_access(|access| access.retain(|known, who| *known != name.name || *who != Access::default()))?;
        }
        Err(ImageError::Pull { image: reference.to_owned(), why: first_error.unwrap_or_default() })
    }

    async fn pull_through_gateway(&self, grant: &Grant) -> ImageResult<()> {
        let pull_error = |why: String| ImageError::Pull { image: grant.digested(), why };
        let gateway = Gateway::open(grant).await;
        let gateway = gateway.map_err(|error| pull_error(format!("listen on loopback for the runtime: {error}")))?;
        // With the address, the runtime shows the password to no mirror.
        let server_address = format!("http://{}", gateway.reference.split('/').next().unwrap_or_default());
        let auth = Some(wire::AuthConfig { server_address, ..auth(gateway.credentials.clone()) });
        let request = wire::PullImageRequest { image: named(&gateway.reference), auth };
        let pulled = gateway.serve_during(self.endpoint.call::<Text>("PullImage", &request, PULL_TIMEOUT)).await;
        pulled.map(drop).map_err(|error| pull_error(error.cause.to_string()))
    }

    async fn fetch_pushed(&self, grant: &Grant) -> ImageResult<Image> {
        let digested = grant.digested();
        let mut images = self.list().await?;
        if !images.iter().any(|image| image.repo_digests.contains(&digested)) {
            self.pull_through_gateway(grant).await?;
            images = self.list().await?;
        }
        if let Some(tag) = grant.tagged() {
            self.pushed.tag(tag, digested.clone(), &images).map_err(failed)?;
        }
        let image = images.into_iter().find(|image| image.repo_digests.contains(&digested));
        let image = image.ok_or(ImageError::NotFound(digested))?;
        self.last_used.lock().insert(image.id.clone(), Instant::now());
        Ok(image)
    }
}

impl Images for RemoteImages {
    fn list(&self) -> BoxFuture<'_, ImageResult<Vec<Image>>> {
        Box::pin(async move {
            let listed: wire::ListImagesResponse =
                self.endpoint.call("ListImages", &(), LIST_TIMEOUT).await.map_err(failed)?;
            let mut images: Vec<Image> =
                listed.images.into_iter().map(|listed| self.pushed.rename(image(listed))).collect();
            // Runtimes list them in any order, and every change would be a write of the node's status.
            images.order_by(|one, other| other.size.cmp(&one.size).then_with(|| one.id.cmp(&other.id)));
            Ok(images)
        })
    }

    fn status<'a>(&'a self, reference: &'a str) -> BoxFuture<'a, ImageResult<Option<Image>>> {
        Box::pin(async move {
            if is_in_domain(reference) {
                let has_name =
                    |image: &Image| image.repo_digests.iter().chain(&image.repo_tags).any(|name| name == reference);
                return Ok(self.list().await?.into_iter().find(has_name));
            }
            let request = wire::ImageRequest { image: named(reference), verbose: is_id(reference) };
            let found: wire::ImageStatusResponse =
                self.endpoint.query("ImageStatus", &request).await.map_err(failed)?;
            let Some(mut image) = found.image.map(image) else { return Ok(None) };
            image.config.volumes = declared_volumes(&found.info);
            Ok(Some(self.pushed.rename(image)))
        })
    }

    fn resolve<'a>(
        &'a self,
        reference: &'a str,
        policy: PullPolicy,
        credentials: &'a [PullCredentials],
    ) -> BoxFuture<'a, ImageResult<Option<Image>>> {
        Box::pin(self.find(reference, policy, credentials))
    }

    fn pull<'a>(
        &'a self,
        namespace: &'a str,
        reference: &'a str,
        credentials: &'a [PullCredentials],
        _: &'a Progress,
    ) -> BoxFuture<'a, ImageResult<Image>> {
        Box::pin(self.fetch(namespace, reference, credentials))
    }

    fn pull_pushed<'a>(&'a self, grant: &'a Grant, _: &'a Progress) -> BoxFuture<'a, ImageResult<Image>> {
        Box::pin(self.fetch_pushed(grant))
    }

    fn import<'a>(&'a self, archive: &'a Path) -> BoxFuture<'a, ImageResult<Imported>> {
        let source = io::Error::new(io::ErrorKind::Unsupported, "CRI has no import; use the runtime's own tool");
        Box::pin(std::future::ready(Err(ImageError::Io { what: format!("import {}", archive.display()), source })))
    }

    fn remove<'a>(&'a self, reference: &'a str) -> BoxFuture<'a, ImageResult<()>> {
        let request = wire::ImageRequest { image: named(reference), verbose: false };
        Box::pin(async move { self.endpoint.end("RemoveImage", &request, CHANGE_TIMEOUT).await.map_err(failed) })
    }

    fn unused(&self) -> BoxFuture<'_, ImageResult<(PathBuf, Vec<Unused>)>> {
        Box::pin(async move {
            let disks: wire::ImageFsInfoResponse = self.endpoint.query("ImageFsInfo", &()).await.map_err(failed)?;
            let folder = disks.image_filesystems.into_iter().find_map(|disk| disk.mountpoint).unwrap_or_default();
            let images = self.list_unused().await?;
            let pulled = self.pulled.lock();
            let describe = |(since, image): (Instant, Image)| {
                let is_pulled = pulled.contains(&image.id) || image.repo_digests.iter().any(|name| is_in_domain(name));
                Unused {
                    bytes: image.size,
                    is_imported: !is_pulled,
                    is_young: since.elapsed() < self.thresholds.minimum_age,
                    is_expired: self.thresholds.is_expired(since, Instant::now()),
                    image,
                }
            };
            Ok((PathBuf::from(folder.value), images.into_iter().map(describe).collect()))
        })
    }

    fn remove_unused<'a>(&'a self, id: &'a str) -> BoxFuture<'a, ImageResult<()>> {
        Box::pin(self.remove_if_unused(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_read_from_a_verbose_status() {
        let read = |config: &str| {
            let info = format!(r#"{{"chainID":"c","imageSpec":{{"os":"linux","config":{config}}}}}"#);
            declared_volumes(&[("info".to_owned(), info)].into())
        };
        assert_eq!(read(r#"{"User":"1","Volumes":{"/a":{},"/b":{}}}"#), ["/a", "/b"]);
        assert!(read(r#"{"Volumes":null}"#).is_empty());
    }
}
