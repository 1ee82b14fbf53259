//! Pulling an image: manifest, configuration, layers, each verified before it is used.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use coracle_common::cluster_images::is_in_domain;
use coracle_common::pull_failure::PullFailure;
use coracle_common::room::{Amount, Purpose};
use coracle_image_format::archive::{MAX_JSON, architecture, decompressed, digest_of};
use coracle_image_format::manifest::{Descriptor, ImageManifest, MAX_MANIFEST, Manifest, Search, accept};
use coracle_image_format::platform::Fit;
use coracle_image_format::{ImageError, ImageResult, Reference};
use coracle_tasks::fair::{Lane, Owner, Turn};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use http::{HeaderMap, Method};

use super::access::PullCredentials;
use super::import::{ATTEMPTS, checked_config};
use super::proof::{self, Reuse};
use super::pull_queue::PullQueue;
use super::share::Meter;
use super::store::NewImage;
use super::{Image, ImageStore};
use crate::registry::cluster::Grant;
use crate::registry::download::{Blob, Locks, Partial, Progress, download};
use crate::registry::{Attempt, Credentials, Failures, Registries, RegistryError};

/// Layers of one image on their way at once.
const LAYERS: usize = 3;
/// Transfers of all tenants, and again of the system. One namespace gets half of them.
const TRANSFERS: usize = 12;
/// Namespaces that get one more transfer. A transfer has no deadline, so four slow registries can hold all others for hours.
const SPARE_TRANSFERS: usize = 32;
/// Layers unpacked at once: each may need 128 MiB to decompress. One namespace gets two.
const UNPACKS: usize = 3;
/// Their images, and those of the node's administrator, never wait for the transfers of tenants.
const SYSTEM_NAMESPACES: [&str; 3] = ["kube-system", "coracle-helm", "coracle-volumes"];

/// What pulls share that can stand in for each other: full name, credentials, the pod's namespace, and the list.
type PullKey = (String, Vec<Credentials>, Option<String>, Option<PathBuf>);

/// Brings images from registries into the store.
pub struct Puller {
    store: Arc<ImageStore>,
    registries: Arc<Registries>,
    /// Results hold the reason of a failure.
    queue: PullQueue<PullKey, Result<Image, String>>,
    locks: Locks,
    transfers: Lane,
    spare_transfers: Lane,
    system_transfers: Lane,
    unpacks: Lane,
}

/// Who wants an image, with credentials that fit it.
#[derive(Debug, Clone, Copy)]
pub enum Requester<'a> {
    /// A pod of this namespace. Others get the image only when they could have pulled it, too.
    Pod(&'a str, &'a [PullCredentials]),
    /// Whoever administers the node. The image is for all pods.
    Administrator(&'a [Credentials]),
    /// A list in the images folder. The image is for all pods, and stays as long as the list is there.
    List(&'a Path),
}

impl Requester<'_> {
    fn credentials(self) -> Vec<Credentials> {
        match self {
            Self::Pod(_, pod) => pod.iter().map(|pod| pod.credentials.clone()).collect(),
            Self::Administrator(credentials) => credentials.to_vec(),
            Self::List(_) => Vec::new(),
        }
    }

    fn namespace(self) -> Option<String> {
        if let Self::Pod(namespace, _) = self { Some(namespace.to_owned()) } else { None }
    }

    fn keeper(self) -> Option<PathBuf> {
        if let Self::List(path) = self { Some(path.to_owned()) } else { None }
    }

    /// The repository and those of the pod's credentials that got the image. `None`: it is for all.
    fn pulled(self, name: &Reference, attempts: &[Attempt]) -> Option<(String, Option<PullCredentials>)> {
        let Self::Pod(_, pod) = self else { return None };
        // A layer may have needed credentials although the manifest did not.
        let mut shown = attempts.iter().filter(|attempt| attempt.session.credentials_shown());
        let index = shown.find_map(|attempt| attempt.pod_credentials);
        Some((name.name.clone(), index.and_then(|index| pod.get(index)).cloned()))
    }

    /// Whether every pod may use what these attempts have received so far.
    fn is_public(self, name: &Reference, attempts: &[Attempt]) -> bool {
        !is_in_domain(&name.name) && self.pulled(name, attempts).is_none_or(|(_, credentials)| credentials.is_none())
    }
}

/// The pull of one image whose manifest is known.
#[derive(Clone, Copy)]
struct Pull<'a> {
    name: &'a Reference,
    /// The full name, for errors.
    from: &'a str,
    requester: Requester<'a>,
    /// The first one has provided the manifest.
    attempts: &'a [Attempt],
    progress: &'a Progress,
}

impl Pull<'_> {
    /// Whether the registry would send the blob to this pull.
    async fn is_offered(self, blob: &Blob) -> bool {
        let response = self.attempts[0].session.request(Method::HEAD, "blobs", &blob.digest, &HeaderMap::new()).await;
        response.is_ok_and(|response| response.status().is_success())
    }
}

/// What the name of an image leads to.
pub(crate) struct Found {
    /// Digest that the name stands for: of an index, if there is one.
    digest: String,
    pub(crate) manifest: Box<ImageManifest>,
}

impl Puller {
    /// Pulls into `store`.
    #[must_use]
    pub fn new(store: Arc<ImageStore>, registries: Arc<Registries>) -> Self {
        let (transfers, unpacks) = (Lane::new(TRANSFERS), Lane::new(UNPACKS));
        Self {
            store,
            registries,
            queue: PullQueue::default(),
            locks: Locks::default(),
            transfers,
            spare_transfers: Lane::with_share(SPARE_TRANSFERS, 1),
            system_transfers: Lane::new(TRANSFERS),
            unpacks,
        }
    }

    /// Where the images go.
    #[must_use]
    pub fn store(&self) -> &Arc<ImageStore> {
        &self.store
    }

    /// Pulls an image.
    ///
    /// An interrupted pull is continued by the next one. What is there already is not transferred again.
    ///
    /// # Errors
    /// [`ImageError::InvalidName`], or [`ImageError::Pull`] with the registry's reason.
    pub async fn pull(&self, reference: &str, requester: Requester<'_>, progress: &Progress) -> ImageResult<Image> {
        let name = Reference::parse(reference)?;
        let full = name.digested().or_else(|| name.tagged()).unwrap_or_default();
        let key = (full.clone(), requester.credentials(), requester.namespace(), requester.keeper());
        let pull = Box::pin(async {
            self.pull_named(&name, &full, requester, progress).await.map_err(|why| {
                match self.registries.warnings().first() {
                    Some(warning) => format!("{why} (registries.yaml: {warning})"),
                    None => why,
                }
            })
        });
        self.in_turn(key, progress, pull).await.map_err(|why| ImageError::Pull { image: full, why })
    }

    /// Pulls an image that was pushed to the cluster, unless the node has its digest already.
    ///
    /// # Errors
    /// [`ImageError::Pull`] with the reason.
    pub async fn pull_pushed(&self, grant: &Grant, progress: &Progress) -> ImageResult<Image> {
        let image = grant.tagged().unwrap_or_else(|| grant.digested());
        let key = (format!("{image} {}", grant.digest), Vec::new(), Some(grant.namespace.clone()), None);
        let pull = Box::pin(self.pull_granted(grant, progress));
        self.in_turn(key, progress, pull).await.map_err(|why| ImageError::Pull { image, why })
    }

    /// Runs a pull or shares another's result, and records how long it has waited for that.
    async fn in_turn(
        &self,
        key: PullKey,
        progress: &Progress,
        pull: BoxFuture<'_, Result<Image, String>>,
    ) -> Result<Image, String> {
        let (arrived, mut queued) = (Instant::now(), None);
        let timed = async {
            queued = Some(arrived.elapsed());
            pull.await
        };
        let result = self.queue.run(key, timed).await;
        let queued = queued.unwrap_or_else(|| arrived.elapsed());
        progress.queued.store(u64::try_from(queued.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
        result
    }

    async fn pull_granted(&self, grant: &Grant, progress: &Progress) -> Result<Image, String> {
        let requester = Requester::Pod(&grant.namespace, &[]);
        let attempt = Attempt { session: grant.session(), pod_credentials: None };
        let (name, digest) = (grant.name.clone(), grant.digest.clone());
        let pulled = requester.pulled(&name, std::slice::from_ref(&attempt));
        let stored = self.blocking(move |store| store.adopt(&name, &digest, pulled, None)).await;
        if let Some(image) = stored.map_err(|error| error.to_string())? {
            return Ok(image);
        }
        // The tag may have moved since the lookup.
        let by_digest = Reference { digest: Some(grant.digest.clone()), ..grant.name.clone() };
        let found = find_manifest(&by_digest, &attempt).await.map_err(|error| error.to_string())?;
        self.complete(&grant.name, requester, found, &[attempt], progress).await.map_err(|error| error.to_string())
    }

    async fn pull_named(
        &self,
        name: &Reference,
        full: &str,
        requester: Requester<'_>,
        progress: &Progress,
    ) -> Result<Image, String> {
        let unresolved = |why: String| format!("failed to resolve reference {full:?}: {why}");
        let namespace = requester.namespace().unwrap_or_default();
        let attempts = self.registries.attempts(name, &namespace, &requester.credentials()).await;
        let attempts = attempts.map_err(|error| unresolved(error.to_string()))?;
        let (mut failures, mut unreachable) = (Failures::default(), None);
        for (index, attempt) in attempts.iter().enumerate() {
            let endpoint = &attempt.session.endpoint().base;
            if unreachable == Some(endpoint) {
                continue;
            }
            let found = match find_digest(name, attempt).await {
                Ok(None) => find_manifest(name, attempt).await,
                Ok(Some(digest)) => {
                    let pulled = requester.pulled(name, std::slice::from_ref(attempt));
                    let (own, keeper) = (name.clone(), requester.keeper());
                    let stored = self.blocking(move |store| store.adopt(&own, &digest, pulled, keeper)).await;
                    match stored.map_err(|error| error.to_string())? {
                        Some(image) => return Ok(image),
                        None => find_manifest(name, attempt).await,
                    }
                }
                Err(error) => Err(error),
            };
            let error = match found {
                Ok(found) => {
                    let completed = self.complete(name, requester, found, &attempts[index..], progress).await;
                    return completed.map_err(|error| error.to_string());
                }
                Err(error) => error,
            };
            if attempt.session.endpoint().has_fallback && !error.is_not_found() {
                tracing::warn!(%error, image = full, "pull from a mirror failed");
            }
            // Other credentials would only wait as long again.
            unreachable = matches!(error, RegistryError::Transport { .. }).then_some(endpoint);
            failures.push(error);
        }
        Err(unresolved(if failures.is_not_found() {
            format!("{full}: {}", PullFailure::NotFound)
        } else {
            failures.to_string()
        }))
    }

    /// Brings configuration and layers, then names the image.
    async fn complete(
        &self,
        name: &Reference,
        requester: Requester<'_>,
        found: Found,
        attempts: &[Attempt],
        progress: &Progress,
    ) -> ImageResult<Image> {
        let from = name.digested().or_else(|| name.tagged()).unwrap_or_default();
        let config = fetch_config(&found.manifest.config, attempts).await.map_err(|error| damaged(&from, &error))?;
        let blobs: Vec<Blob> = found.manifest.layers.iter().map(blob).collect();
        let count = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
        progress.layers.store(count(blobs.len()), Ordering::Relaxed);
        progress.total.store(blobs.iter().map(|blob| blob.size).fold(0, u64::saturating_add), Ordering::Relaxed);
        for _ in 0..ATTEMPTS {
            let parsed = checked_config(&config, blobs.len(), &from, "registry")?;
            progress.received.store(0, Ordering::Relaxed);
            progress.complete.store(0, Ordering::Relaxed);
            let mut layers = Vec::new();
            for (diff_id, blob) in parsed.diff_ids.iter().zip(&blobs) {
                layers.push(self.layer(diff_id, blob, Pull { name, from: &from, requester, attempts, progress }));
            }
            stream::iter(layers).buffer_unordered(LAYERS).try_collect::<Vec<()>>().await?;
            let new = NewImage {
                id: digest_of(&config),
                names: if name.digest.is_none() { name.tagged().into_iter().collect() } else { Vec::new() },
                digests: vec![format!("{}@{}", name.name, found.digest)],
                parsed,
                pinned: false,
                keeper: requester.keeper(),
                pulled: requester.pulled(name, attempts),
                namespace: requester.namespace(),
            };
            if let Some(image) = self.blocking(move |store| store.insert(new)).await? {
                return Ok(image);
            }
        }
        Err(ImageError::Damaged {
            what: from,
            why: "its layers were repeatedly removed right after unpacking".to_owned(),
        })
    }

    /// Makes sure that a layer is unpacked.
    async fn layer(&self, diff_id: &str, blob: &Blob, pull: Pull<'_>) -> ImageResult<()> {
        let Pull { name, from, requester, attempts, progress } = pull;
        let namespace = requester.namespace();
        if self.claim(diff_id, blob, pull).await? {
            progress.received.fetch_add(blob.size, Ordering::Relaxed);
            progress.complete.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        let io_error = |source| ImageError::Io { what: format!("write layer {}", blob.digest), source };
        let folder = self.store.folder.join("downloads");
        let owner = Owner::new(namespace.as_deref().unwrap_or_default(), "");
        // Before the file is claimed, so that others who need it do not wait for this namespace's queue.
        let transfer_turn = self.transfer_turn(namespace.as_deref().unwrap_or_default()).await;
        let path = folder.join(download_name(&name.name, blob));
        let partial = Partial::claim_file(path, &self.locks, blob, progress).await.map_err(io_error)?;
        // Whoever had it before us may have finished.
        if self.claim(diff_id, blob, pull).await? {
            progress.received.fetch_add(blob.size.saturating_sub(partial.length()), Ordering::Relaxed);
            partial.remove();
        } else {
            if let Err(error) = transfer(blob, &partial, pull).await {
                if partial.length() == 0 {
                    partial.remove();
                }
                return Err(error);
            }
            let permit = self.unpacks.enter(owner).await;
            drop(transfer_turn);
            let (diff_id, from, compressed) = (diff_id.to_owned(), from.to_owned(), blob.size);
            let (source, is_public) = (proof::source(&name.name, &blob.digest), requester.is_public(name, attempts));
            self.blocking(move |store| {
                // Unpacking continues when the pull is dropped.
                let _permit = permit;
                let meter = Meter::new(store, namespace.as_deref(), compressed);
                let unpacked = match partial.open().and_then(decompressed) {
                    Ok(stream) => store.unpack_layer(&diff_id, stream, &from, meter),
                    Err(source) => Err(ImageError::Io { what: format!("read layer {diff_id}"), source }),
                };
                // The proof comes first, since another pull may be waiting for the file.
                let proven = unpacked.and_then(|_| store.note_proof(&diff_id, Some(&source), is_public));
                partial.remove();
                proven
            })
            .await?;
        }
        progress.complete.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn transfer_turn(&self, namespace: &str) -> Turn {
        let owner = Owner::new(namespace, "");
        if namespace.is_empty() || SYSTEM_NAMESPACES.contains(&namespace) {
            return self.system_transfers.enter(owner).await;
        }
        tokio::select! {
            biased;
            turn = self.transfers.enter(owner) => turn,
            turn = self.spare_transfers.enter(owner) => turn,
        }
    }

    /// Whether the layer is unpacked, and this pull may use it without a transfer.
    async fn claim(&self, diff_id: &str, blob: &Blob, pull: Pull<'_>) -> ImageResult<bool> {
        let (layer, source) = (diff_id.to_owned(), proof::source(&pull.name.name, &blob.digest));
        let is_public = match self.blocking(move |store| store.reuse(&layer, Some(&source))).await? {
            Reuse::Always => true,
            Reuse::IfOffered if pull.is_offered(blob).await => pull.requester.is_public(pull.name, pull.attempts),
            Reuse::IfOffered | Reuse::Never => return Ok(false),
        };
        let layer = diff_id.to_owned();
        self.blocking(move |store| {
            let is_unpacked = store.claim_layer(&layer)?.is_some();
            if is_unpacked && is_public {
                store.note_proof(&layer, None, true)?;
            }
            Ok(is_unpacked)
        })
        .await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ImageStore) -> ImageResult<T> + Send + 'static,
    ) -> ImageResult<T> {
        super::blocking(&self.store, work).await
    }
}

/// Transfers a blob from the first endpoint that has it.
async fn transfer(blob: &Blob, partial: &Partial, pull: Pull<'_>) -> ImageResult<()> {
    let mut failures = Failures::default();
    // Another pull may have left the whole file, for which this one would never have to send a request.
    if partial.length() == blob.size
        && !pull.is_offered(blob).await
        && let Err(error) = partial.restart(pull.progress)
    {
        failures.push(error);
        return Err(damaged(pull.from, &failures));
    }
    let rest = Amount::of_bytes(blob.size.saturating_sub(partial.length()));
    // The unpacked layer takes at least as much again, but a small one is unpacked however little room there is.
    drop(Purpose::Image.grant(partial.path(), rest.plus(Amount::of_bytes(blob.size))).await);
    let _grant = Purpose::Image.grant(partial.path(), rest).await.map_err(|_| ImageError::Io {
        what: format!("transfer a layer of {} bytes", blob.size),
        source: nix::errno::Errno::ENOSPC.into(),
    })?;
    for attempt in pull.attempts {
        match download(&attempt.session, blob, partial, pull.progress).await {
            Ok(()) => return Ok(()),
            Err(error) => failures.push(error),
        }
    }
    Err(damaged(pull.from, &failures))
}

/// Any registry can name the digest of a layer, and then stall or send only its last bytes. So only the pulls from one
/// [`proof::owner`] share a file.
fn download_name(repository: &str, blob: &Blob) -> String {
    download_prefix(proof::owner(repository)) + digest_of(blob.digest.as_bytes()).trim_start_matches("sha256:")
}

/// What the names of an owner's downloads begin with.
pub(crate) fn download_prefix(owner: &str) -> String {
    format!("{}-", digest_of(owner.as_bytes()).trim_start_matches("sha256:"))
}

fn damaged(from: &str, error: &Failures) -> ImageError {
    ImageError::Damaged { what: from.to_owned(), why: error.to_string() }
}

pub(crate) fn blob(descriptor: &Descriptor) -> Blob {
    Blob { digest: descriptor.digest.clone(), size: u64::try_from(descriptor.size).unwrap_or(0) }
}

/// The digest that the name stands for, by a HEAD, which registries do not count as a pull. `None` when it takes a GET to find
/// out: not every registry implements HEAD, and only the response to a GET explains a refusal.
async fn find_digest(name: &Reference, attempt: &Attempt) -> Result<Option<String>, RegistryError> {
    let wanted = name.manifest();
    match attempt.session.request(Method::HEAD, "manifests", wanted, &accept()).await {
        Ok(response) if response.status().is_success() => {
            let announced = response.headers().get("docker-content-digest").and_then(|digest| digest.to_str().ok());
            Ok(name.digest.as_deref().or(announced).map(str::to_owned))
        }
        Err(error @ (RegistryError::Transport { .. } | RegistryError::Token(_)))
            if !error.is_passing() || (error.is_timeout() && attempt.session.endpoint().has_fallback) =>
        {
            Err(error)
        }
        _ => Ok(None),
    }
}

/// Follows the name to the manifest for this machine.
pub(crate) async fn find_manifest(name: &Reference, attempt: &Attempt) -> Result<Found, RegistryError> {
    let wanted = name.manifest();
    let (digest, mut manifest) = fetch_manifest(attempt, wanted, name.digest.as_deref()).await?;
    let mut search = Search::new(Fit::Unstated);
    loop {
        match manifest {
            Manifest::Index(entries) => search.enter(entries),
            Manifest::Image(manifest) if !search.needs_config() => return Ok(Found { digest, manifest }),
            Manifest::Image(manifest) => {
                if search.accepts(&fetch_config(&manifest.config, std::slice::from_ref(attempt)).await?) {
                    return Ok(Found { digest, manifest });
                }
            }
        }
        let next = search.next_digest().ok_or_else(|| {
            RegistryError::Damaged(format!("{} linux/{} in manifest", PullFailure::NoPlatform, architecture()))
        })?;
        manifest = fetch_manifest(attempt, &next, Some(&next)).await?.1;
    }
}

async fn fetch_manifest(
    attempt: &Attempt,
    name: &str,
    expected: Option<&str>,
) -> Result<(String, Manifest), RegistryError> {
    let text = attempt.session.document("manifests", name, &accept(), MAX_MANIFEST).await?;
    let digest = digest_of(&text);
    if expected.is_some_and(|expected| expected != digest) {
        return Err(RegistryError::Damaged(format!(
            "manifest {name} from the registry does not match its digest: got {digest}"
        )));
    }
    Ok((digest, Manifest::parse(&text).map_err(RegistryError::Damaged)?))
}

async fn fetch_config(config: &Descriptor, attempts: &[Attempt]) -> Result<Vec<u8>, Failures> {
    let mut failures = Failures::default();
    for attempt in attempts {
        match attempt.session.document("blobs", &config.digest, &HeaderMap::new(), MAX_JSON).await {
            Ok(text) if digest_of(&text) == config.digest => return Ok(text),
            Ok(_) => {
                let error = format!("configuration {} from the registry does not match its digest", config.digest);
                failures.push(RegistryError::Damaged(error));
            }
            Err(error) => failures.push(error),
        }
    }
    Err(failures)
}

#[cfg(test)]
#[path = "pull_tests.rs"]
mod tests;
