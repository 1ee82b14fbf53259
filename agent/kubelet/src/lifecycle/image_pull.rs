//! Makes sure that a container has its image: whose credentials it may be pulled with, events, delays after failures.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use coracle_apimachinery::budget;
use coracle_common::cluster_images::is_in_domain;
use coracle_common::pod::containers;
use coracle_common::pull_failure::{AS_PUSHED, EVENT_PREFIX};
use coracle_common::routes;
use coracle_host::events::EventType;
use coracle_image_format::reference::{is_digest, is_identifier};
use coracle_image_format::saved::{ImageRequest, Offer, full_name};
use coracle_image_format::{BUILTIN_PREFIX, ImageError, ImageResult, Reference, format_size};
use coracle_images::registry::Keyring;
use coracle_images::saved::SavedImages;
use coracle_images::{Image, Progress, PullCredentials, PullPolicy, SecretRef};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Container, Pod, Secret};

use super::backoff::{Backoffs, INITIAL_RESTART_DELAY, go_duration};
use super::pushed_image::{Need, Source};
use crate::context::Context;

/// An annotation of a container in the runtime: the `imageID` of its status. The runtime knows only the first name of an image.
pub const IMAGE_REF: &str = "coracle.dev/image-ref";
/// How often a long pull says how far it is.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Failed lookups of a pushed image before the delay begins to grow. They are cheap, and a push often follows `kubectl apply`.
const QUICK_LOOKUPS: u32 = 60;
/// It is longer than a server waits for the destination of its backups.
const OFFER_TIMEOUT: Duration = Duration::from_secs(25);

/// Failed pulls of one pod.
#[derive(Default)]
pub struct FailedPulls {
    backoffs: Backoffs,
    /// When and why the last pull failed, by image.
    last: HashMap<String, (SystemTime, String)>,
    /// How many lookups of pushed images have failed.
    lookups: u32,
}

/// Why a container has no image: what its state shows, and when to try again.
#[derive(Debug)]
pub struct ImageFailure {
    /// `ErrImagePull`, `ImagePullBackOff`, ...
    pub reason: &'static str,
    /// For the user.
    pub message: String,
    /// Until the next attempt.
    pub retry: Duration,
}

/// The image of a container.
#[derive(Debug)]
pub struct PodImage {
    pub image: Image,
    /// The value of [`IMAGE_REF`], if the runtime might report a name that is not this pod's.
    pub reference: Option<String>,
}

/// One attempt to get the image of a container.
struct Attempt<'a> {
    need: Need<'a>,
    reference: &'a str,
    failed: &'a FailedPulls,
}

/// Why an attempt has ended without an image.
enum AttemptError {
    /// The delay after an earlier failure has not passed.
    BackOff(ImageFailure),
    /// The cluster has not granted a pushed image.
    Lookup(ImageError),
    Image(ImageError),
}

impl From<ImageError> for AttemptError {
    fn from(error: ImageError) -> Self {
        Self::Image(error)
    }
}

/// Finds or pulls the image of a container. Dropping the future interrupts the pull; the next one continues it.
///
/// `has_run`: the pod has used the image before. A node that is alone then takes the stored one, whatever the policy.
///
/// # Errors
/// When there is no image now; events say so, too.
pub async fn ensure(
    context: &Context,
    pod: &Pod,
    container: &Container,
    has_run: bool,
    failed: &mut FailedPulls,
) -> Result<PodImage, ImageFailure> {
    let reference = container.image.as_deref().unwrap_or_default();
    let policy = match container.image_pull_policy.as_deref() {
        Some("Always") if !(has_run && context.config.contact.is_alone()) => PullPolicy::Always,
        Some("Never") => PullPolicy::Never,
        _ => PullPolicy::IfNotPresent,
    };
    let attempt = Attempt { need: Need { context, pod, container, policy }, reference, failed };
    let (result, missing) = match Reference::parse(reference) {
        Ok(name) if is_in_domain(&name.name) => (Box::pin(attempt.pushed(&name)).await, Vec::new()),
        name => {
            let (credentials, missing) = credentials(context, pod, reference).await;
            (attempt.other(name.ok(), &credentials).await, missing)
        }
    };
    let is_lookup = matches!(result, Err(AttemptError::Lookup(_)));
    let error = match result {
        Ok(image) => {
            failed.forget(reference);
            return Ok(image);
        }
        Err(AttemptError::BackOff(waiting)) => return Err(waiting),
        Err(AttemptError::Lookup(error) | AttemptError::Image(error)) => error,
    };
    attempt.report(&error);
    let (reason, message) = (error.reason(), error.to_string());
    if !matches!(error, ImageError::Pull { .. } | ImageError::NotFound(_)) {
        return Err(ImageFailure { reason, message, retry: INITIAL_RESTART_DELAY });
    }
    if !missing.is_empty() {
        let message = format!(
            "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
            missing.join(", ")
        );
        context.recorder.pod(pod, EventType::Warning, "FailedToRetrieveImagePullSecret", message);
    }
    if is_lookup && failed.lookups < QUICK_LOOKUPS {
        failed.lookups += 1;
        failed.forget(reference);
    }
    failed.note(reference, message.clone());
    Err(ImageFailure { reason, message, retry: Duration::from_secs(1) })
}

impl Attempt<'_> {
    /// For a name in the cluster's domain.
    async fn pushed(&self, name: &Reference) -> Result<PodImage, AttemptError> {
        if let Some(kept) = self.need.kept().await {
            return self.take(kept).await;
        }
        self.check_backoff()?;
        self.take(self.need.find(name).await.map_err(AttemptError::Lookup)?).await
    }

    /// For any other name, and for an image ID.
    async fn other(&self, name: Option<Reference>, credentials: &[PullCredentials]) -> Result<PodImage, AttemptError> {
        let Need { context, pod, policy, .. } = self.need;
        let is_built_in = name.as_ref().is_some_and(|name| name.name.starts_with(BUILTIN_PREFIX));
        let resolved = match context.images.resolve(self.reference, policy, credentials).await {
            Ok(Some(image)) => {
                self.report_present();
                return Ok(PodImage::not_pushed(image));
            }
            Err(error) if is_built_in => return Err(error.into()),
            other => other,
        };
        let in_cluster = match Box::pin(self.pushed_equivalent(name.as_ref())).await {
            Ok(Some(source)) => return Box::pin(self.take(source)).await,
            Err(AttemptError::BackOff(waiting)) => return Err(AttemptError::BackOff(waiting)),
            Err(AttemptError::Lookup(ImageError::Pull { why, .. })) => format!("{AS_PUSHED}{why}"),
            _ => String::new(),
        };
        self.check_backoff()?;
        let pull = async {
            resolved?;
            let progress = Progress::default();
            let pull = context.images.pull(containers::namespace(pod), self.reference, credentials, &progress);
            self.pull(pull, &progress).await
        };
        match Box::pin(self.pull_or_restore(Box::pin(pull))).await {
            Ok(image) => Ok(PodImage::not_pushed(image)),
            Err(ImageError::Pull { image, why }) => Err(ImageError::Pull { image, why: why + &in_cluster }.into()),
            Err(error) => Err(error.into()),
        }
    }

    /// Tries the registry and the backup, in the order that the server's offer gives.
    async fn pull_or_restore(&self, pull: BoxFuture<'_, ImageResult<Image>>) -> ImageResult<Image> {
        let Some((saved, request, offer)) = self.offer().await else { return pull.await };
        let restore: BoxFuture<'_, ImageResult<Image>> = Box::pin(async {
            let reference = self.reference;
            self.event(EventType::Normal, "Pulling", format!("Restoring image {reference:?} from the backup"));
            let client = self.need.context.cluster_registry.transfer_client();
            // Its cost depends on the size of the image.
            let image = budget::unmetered(Box::pin(saved.restore(client, request, offer.image))).await?;
            self.event(EventType::Normal, "Pulled", format!("Restored image {reference:?} from the backup"));
            Ok(image)
        });
        let attempts = if offer.is_last_resort { [pull, restore] } else { [restore, pull] };
        let mut causes = Vec::new();
        for attempt in attempts {
            match attempt.await {
                Ok(image) => return Ok(image),
                Err(ImageError::Pull { why, .. }) => causes.push(why),
                Err(error) => causes.push(error.to_string()),
            }
        }
        Err(ImageError::Pull { image: self.reference.to_owned(), why: causes.join("; ") })
    }

    /// The copy of an imported image that the backup has for this node. A server of an earlier release offers none.
    async fn offer(&self) -> Option<(Arc<SavedImages>, ImageRequest, Offer)> {
        let Need { context, pod, policy, .. } = self.need;
        if policy == PullPolicy::Always || context.config.contact.is_alone() {
            return None;
        }
        let saved = context.images.saved()?;
        let request = ImageRequest {
            store: saved.identity(),
            name: full_name(self.reference)?,
            namespace: containers::namespace(pod).to_owned(),
            pod: containers::name(pod).to_owned(),
            layer: None,
        };
        let response = context.api.create::<_, Option<Offer>>(routes::KUBELET_SAVED_IMAGE.path, &request);
        let offer = tokio::select! {
            response = tokio::time::timeout(OFFER_TIMEOUT, response) => response.ok()?.ok()??,
            () = context.config.contact.lost() => return None,
        };
        Some((saved, request, offer))
    }

    /// The pushed image that an ID or the digest of a loopback registry stands for. Neither can shadow another image.
    async fn pushed_equivalent(&self, name: Option<&Reference>) -> Result<Option<Source>, AttemptError> {
        let is_id = is_identifier(self.reference) || is_digest(self.reference);
        let loopback = name.and_then(|name| name.loopback_repository().zip(name.digest.as_deref()));
        if !is_id && loopback.is_none() {
            return Ok(None);
        }
        if let Some(kept) = self.need.kept().await {
            return Ok(Some(kept));
        }
        self.check_backoff()?;
        match loopback {
            Some((repository, digest)) => {
                self.need.find_loopback(repository, digest).await.map(Some).map_err(AttemptError::Lookup)
            }
            None => Ok(self.need.find_by_id().await),
        }
    }

    async fn take(&self, source: Source) -> Result<PodImage, AttemptError> {
        let (images, progress) = (&self.need.context.images, Progress::default());
        let (image, digested) = match source {
            Source::Stored(image, digested) => {
                self.report_present();
                (*image, digested)
            }
            Source::Granted(grant) if images.status(&grant.digested()).await?.is_some() => {
                // This only moves the tag.
                let image = budget::unmetered(images.pull_pushed(&grant, &progress)).await?;
                self.report_present();
                (image, grant.digested())
            }
            Source::Granted(grant) => {
                (self.pull(images.pull_pushed(&grant, &progress), &progress).await?, grant.digested())
            }
        };
        self.need.pin(&digested);
        self.need.context.removed_images.pulled.notify_one();
        Ok(PodImage { image, reference: Some(digested) })
    }

    fn check_backoff(&self) -> Result<(), AttemptError> {
        let Some(waiting) = self.failed.waiting(self.reference) else { return Ok(()) };
        self.event(EventType::Normal, "BackOff", format!("Back-off pulling image {:?}", self.reference));
        self.event(EventType::Warning, "Failed", "Error: ImagePullBackOff".to_owned());
        Err(AttemptError::BackOff(waiting))
    }

    /// Awaits a pull, and reports it in events.
    async fn pull(&self, pull: BoxFuture<'_, ImageResult<Image>>, progress: &Progress) -> ImageResult<Image> {
        let reference = self.reference;
        self.event(EventType::Normal, "Pulling", format!("Pulling image {reference:?}"));
        let begin = Instant::now();
        // Its cost depends on the size of the image, which has limits of its own.
        let mut pull = budget::unmetered(pull);
        let image = loop {
            match tokio::time::timeout(REPORT_INTERVAL, &mut pull).await {
                Ok(result) => break result?,
                Err(_) => {
                    let [received, total] =
                        [&progress.received, &progress.total].map(|bytes| bytes.load(Ordering::Relaxed));
                    let far = format!("{} of {}", format_size(received), format_size(total));
                    self.event(EventType::Normal, "Pulling", format!("Pulling image {reference:?}: {far}"));
                }
            }
        };
        let (elapsed, queued) = (begin.elapsed(), Duration::from_millis(progress.queued.load(Ordering::Relaxed)));
        let (took, total) = (go_milliseconds(elapsed.saturating_sub(queued)), go_milliseconds(elapsed));
        let size = image.size;
        let message = format!(
            "Successfully pulled image {reference:?} in {took} ({total} including waiting). Image size: {size} bytes."
        );
        self.event(EventType::Normal, "Pulled", message);
        Ok(image)
    }

    fn report_present(&self) {
        let reference = self.reference;
        let message =
            format!("Container image {reference:?} already present on machine and can be accessed by the pod");
        self.event(EventType::Normal, "Pulled", message);
    }

    fn report(&self, error: &ImageError) {
        let (reason, message) = match error {
            ImageError::NeverPull { .. } => ("ErrImageNeverPull", error.to_string()),
            ImageError::InvalidName { .. } => ("InspectFailed", error.to_string()),
            ImageError::Pull { why, .. } => ("Failed", format!("{EVENT_PREFIX} {:?}: {why}", self.reference)),
            _ => ("Failed", error.to_string()),
        };
        self.event(EventType::Warning, reason, message);
        self.event(EventType::Warning, "Failed", format!("Error: {}", error.reason()));
    }

    fn event(&self, kind: EventType, reason: &'static str, message: String) {
        let Need { context, pod, container, .. } = self.need;
        context.recorder.container(pod, &container.name, kind, reason, message);
    }
}

impl PodImage {
    /// The same image may also have been pushed, under a name that is another namespace's business.
    fn not_pushed(image: Image) -> Self {
        let mut reference = None;
        if image.repo_digests.iter().any(|name| is_in_domain(name)) {
            reference = Some(image.repo_digests.iter().find(|name| !is_in_domain(name)).unwrap_or(&image.id).clone());
        }
        Self { image, reference }
    }
}

/// Credentials for the image from the pod's `imagePullSecrets`, among which admission has put those of its service account.
/// Also returns the names of the Secrets that cannot be used.
async fn credentials<'a>(context: &Context, pod: &'a Pod, image: &str) -> (Vec<PullCredentials>, Vec<&'a str>) {
    let secrets = containers::spec(pod).image_pull_secrets.as_deref().unwrap_or_default();
    let Some(name) = Reference::parse(image).ok().filter(|_| !secrets.is_empty()).map(|name| name.name) else {
        return (Vec::new(), Vec::new());
    };
    let (reads, namespace) = (context.volumes.reads(pod), containers::namespace(pod));
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    // Validation admits empty names, which charts write when no Secret is configured.
    for secret in secrets.iter().filter(|secret| !secret.name.is_empty()) {
        let found_secret = reads.secret(namespace, &secret.name).await;
        match found_secret.map_err(|error| error.to_string()).and_then(|secret| keyring(&secret)) {
            Ok((source, keyring)) => found.extend(
                keyring
                    .find(&name)
                    .into_iter()
                    .map(|credentials| PullCredentials { credentials: credentials.clone(), secret: source.clone() }),
            ),
            Err(error) => {
                tracing::debug!(%error, pod = containers::describe(pod), secret = secret.name, "cannot use an image pull secret");
                missing.push(secret.name.as_str());
            }
        }
    }
    (found, missing)
}

/// What a Secret of either type holds.
fn keyring(secret: &Secret) -> Result<(SecretRef, Keyring), String> {
    let data = |key: &str| secret.data.as_ref().and_then(|data| data.get(key)).map(|bytes| bytes.0.as_slice());
    let keyring = match (data(".dockerconfigjson"), data(".dockercfg")) {
        (Some(text), _) => Keyring::from_config_json(text),
        (None, Some(text)) => Keyring::from_dockercfg(text),
        (None, None) => return Err("it contains neither .dockerconfigjson nor .dockercfg".to_owned()),
    };
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let data = &secret.metadata;
    let source = SecretRef { namespace: text(&data.namespace), name: text(&data.name), uid: text(&data.uid) };
    Ok((source, keyring.map_err(|error| error.to_string())?))
}

impl FailedPulls {
    fn waiting(&self, image: &str) -> Option<ImageFailure> {
        let (failed_at, why) = self.last.get(image)?;
        let waiting = self.backoffs.waiting(image, *failed_at, SystemTime::now())?;
        let message = format!("Back-off pulling image {image:?}: ErrImagePull: {why}");
        Some(ImageFailure { reason: "ImagePullBackOff", message, retry: waiting.left })
    }

    fn note(&mut self, image: &str, why: String) {
        let now = SystemTime::now();
        self.backoffs.escalate(image, now, now);
        self.last.insert(image.to_owned(), (now, why));
    }

    fn forget(&mut self, image: &str) {
        self.backoffs.forget(image);
        self.last.remove(image);
    }
}

/// A duration as Go prints it when it is cut to milliseconds: `823ms`, `1.5s`, `1m2.5s`.
fn go_milliseconds(duration: Duration) -> String {
    let (seconds, milliseconds) = (duration.as_secs(), duration.subsec_millis());
    match (seconds, milliseconds) {
        (0, 0) => "0s".to_owned(),
        (0, _) => format!("{milliseconds}ms"),
        (_, 0) => go_duration(duration),
        _ => {
            let whole = go_duration(duration);
            let fraction = format!("{milliseconds:03}");
            format!("{}.{}s", whole.trim_end_matches('s'), fraction.trim_end_matches('0'))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;

    #[tokio::test(start_paused = true)]
    async fn always_skips_the_registry_only_for_a_restart_on_a_node_that_is_alone() {
        let container =
            Container { image: Some("app".into()), image_pull_policy: Some("Always".into()), ..Container::default() };
        let node = crate::testing::TestNode::without_manager();
        for (is_alone, has_run) in [(false, true), (true, false), (true, true)] {
            node.context.config.contact.set_alone(is_alone);
            let mut failed = FailedPulls::default();
            failed.note("app", "the registry is unreachable".to_owned());
            let found = ensure(&node.context, &Pod::default(), &container, has_run, &mut failed).await;
            assert_eq!(found.is_ok(), is_alone && has_run);
        }
    }

    #[test]
    fn durations_look_as_in_upstreams_events() {
        let shown =
            [0, 823, 1500, 2000, 62_050].map(|milliseconds| go_milliseconds(Duration::from_millis(milliseconds)));
        assert_eq!(shown, ["0s", "823ms", "1.5s", "2s", "1m2.05s"]);
    }

    #[test]
    fn a_failed_pull_waits_longer_each_time_and_says_why() {
        let mut failed = FailedPulls::default();
        assert!(failed.waiting("x").is_none());
        failed.note("x", "denied".to_owned());
        let first = failed.waiting("x").unwrap();
        assert_eq!(first.reason, "ImagePullBackOff");
        assert_eq!(first.message, "Back-off pulling image \"x\": ErrImagePull: denied");
        failed.note("x", "denied".to_owned());
        assert!(failed.waiting("x").unwrap().retry > first.retry && failed.waiting("y").is_none());
        failed.forget("x");
        assert!(failed.waiting("x").is_none());
    }

    #[test]
    fn secrets_of_both_types_hold_credentials() {
        let secret = |key: &str, text: &str| Secret {
            data: Some([(key.to_owned(), ByteString(text.as_bytes().to_vec()))].into()),
            ..Secret::default()
        };
        let entry = r#"{"a.io":{"username":"me","password":"p"}}"#;
        for secret in [secret(".dockercfg", entry), secret(".dockerconfigjson", &format!("{{\"auths\":{entry}}}"))] {
            assert_eq!(keyring(&secret).unwrap().1.find("a.io/x")[0].username, "me");
        }
        assert!(keyring(&secret("other", entry)).is_err() && keyring(&secret(".dockercfg", "x")).is_err());
    }
}
