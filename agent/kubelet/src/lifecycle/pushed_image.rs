//! Images that were pushed to the cluster. A copy on the node grants nothing: a server decides for each new pod.
//!
//! | the pod | what it runs |
//! | --- | --- |
//! | is new | the digest that a server returns for it |
//! | is new, on a node that is alone | the node's copy, if the image is of the pod's namespace and not known to be removed |
//! | has used the name before | the same digest, without a request |
//! | has used it, with `Always` | the current digest; the same one if the tag is gone or no server responds |
//! | has the policy `Never` | the node's copy, if the image is of the pod's namespace and a server does not deny that it exists |

use coracle_common::cluster_images::{self, DOMAIN};
use coracle_common::pod::containers::{self, ContainerKind};
use coracle_host::events::EventType;
use coracle_image_format::{ImageError, Reference};
use coracle_images::registry::cluster::{Consumer, Grant, LookupError};
use coracle_images::{Image, PullPolicy};
use k8s_openapi::api::core::v1::{Container, Pod};

use super::{image_pins, removed_images};
use crate::context::Context;

/// How many names of an image are looked up for a pod that gives only its ID.
const MAX_NAMES: usize = 4;

/// One container's need for a pushed image.
pub(super) struct Need<'a> {
    pub context: &'a Context,
    pub pod: &'a Pod,
    pub container: &'a Container,
    pub policy: PullPolicy,
}

/// Where a pushed image comes from.
pub(super) enum Source {
    /// It is on the node, and has this `name@digest`.
    Stored(Box<Image>, String),
    /// The pod may pull it.
    Granted(Box<Grant>),
}

impl Need<'_> {
    fn reference(&self) -> &str {
        self.container.image.as_deref().unwrap_or_default()
    }

    fn is_ephemeral(&self) -> bool {
        containers::find(self.pod, &self.container.name).is_some_and(|found| found.kind == ContainerKind::Ephemeral)
    }

    /// The digest that the pod has used under this name. A container that is added for debugging needs the current one.
    fn pinned(&self) -> Option<Reference> {
        if self.is_ephemeral() {
            return None;
        }
        let digested = image_pins::load(&self.context.pod_dir(self.pod)).remove(&image_pins::key(self.container))?;
        Reference::parse(&digested).ok()
    }

    /// Records the digest that the pod now uses under this name.
    pub(super) fn pin(&self, digested: &str) {
        if !self.is_ephemeral() {
            image_pins::save(&self.context.pod_dir(self.pod), self.pod, image_pins::key(self.container), digested);
        }
    }

    /// The image that the pod has used before, if it needs no request.
    pub(super) async fn kept(&self) -> Option<Source> {
        if self.policy == PullPolicy::Always {
            return None;
        }
        self.stored(&self.pinned()?).await
    }

    /// Decides on a name in the cluster's domain.
    pub(super) async fn find(&self, name: &Reference) -> Result<Source, ImageError> {
        let pull_error =
            |error: LookupError| ImageError::Pull { image: self.reference().to_owned(), why: error.to_string() };
        if cluster_images::split_name(&name.name).is_none() {
            return Err(pull_error(LookupError::NoNamespace));
        }
        if self.policy == PullPolicy::Never {
            // The error is the same whether the image is missing or not for this pod.
            return self
                .own_copy(name)
                .await
                .ok_or_else(|| ImageError::NeverPull { image: self.reference().to_owned() });
        }
        let pinned = self.pinned();
        // Garbage collection has removed the image between two runs of a container.
        if let Some(pinned) = &pinned
            && self.policy != PullPolicy::Always
            && let Ok(grant) = self.look_up(pinned).await
        {
            return Ok(Source::Granted(grant));
        }
        let error = match self.look_up(name).await {
            Ok(grant) => return Ok(Source::Granted(grant)),
            Err(error) => error,
        };
        let fallback = match (&error, &pinned) {
            (LookupError::Denied(_), _) => None,
            (_, Some(pinned)) => self.stored(pinned).await,
            // A node that has contact must not start a stale tag because one server is busy.
            (LookupError::Unavailable(_), None) if self.is_own(name) && self.context.config.contact.is_alone() => {
                self.stored(name).await.filter(|source| !self.is_removed(source))
            }
            _ => None,
        };
        if let Some(Source::Stored(_, digested)) = &fallback {
            let message = format!("Using the node's copy {digested} of {:?}: {error}", self.reference());
            self.context.recorder.container(
                self.pod,
                &self.container.name,
                EventType::Warning,
                "ImageNotChecked",
                message,
            );
        }
        fallback.ok_or_else(|| pull_error(error))
    }

    /// Looks for a digest of a loopback registry in the pod's namespace, where `coracle images serve` has put it.
    pub(super) async fn find_loopback(&self, repository: &str, digest: &str) -> Result<Source, ImageError> {
        let mapped = format!("{DOMAIN}/{}/{repository}@{digest}", containers::namespace(self.pod));
        self.find(&Reference::parse(&mapped)?).await
    }

    /// Decides on an image ID by the names under which the node has pulled that image from the cluster.
    pub(super) async fn find_by_id(&self) -> Option<Source> {
        let image = self.context.images.status(self.reference()).await.ok()??;
        let pushed = image.repo_digests.iter().filter(|name| cluster_images::is_in_domain(name));
        let (own, others): (Vec<_>, Vec<_>) =
            pushed.filter_map(|name| Reference::parse(name).ok()).partition(|name| self.is_own(name));
        for name in own.iter().chain(&others).take(MAX_NAMES) {
            if let Ok(source) = self.find(name).await {
                return Some(source);
            }
        }
        None
    }

    /// The copy may be from an earlier namespace of the same name, which only a server can know.
    async fn own_copy(&self, name: &Reference) -> Option<Source> {
        if !self.is_own(name) {
            return None;
        }
        let source = self.stored(name).await?;
        let Source::Stored(_, digested) = &source else { return None };
        match self.look_up(&Reference::parse(digested).ok()?).await {
            Ok(_) => Some(source),
            Err(LookupError::Unavailable(_)) if !self.is_removed(&source) => Some(source),
            Err(_) => None,
        }
    }

    fn is_removed(&self, source: &Source) -> bool {
        matches!(source, Source::Stored(_, digested) if removed_images::is_removed(self.context, digested))
    }

    fn is_own(&self, name: &Reference) -> bool {
        cluster_images::split_name(&name.name).is_some_and(|(owner, _)| owner == containers::namespace(self.pod))
    }

    async fn look_up(&self, name: &Reference) -> Result<Box<Grant>, LookupError> {
        let pod = if containers::is_static(self.pod) { None } else { Some(containers::name(self.pod)) };
        let consumer = Consumer { namespace: containers::namespace(self.pod), name: pod };
        Box::pin(self.context.cluster_registry.look_up(name, consumer)).await.map(Box::new)
    }

    /// The node's copy, without any check of who may use it.
    async fn stored(&self, name: &Reference) -> Option<Source> {
        let image = self.context.images.status(&name.digested().or_else(|| name.tagged())?).await.ok()??;
        let prefix = format!("{}@", name.name);
        let newest = || image.repo_digests.iter().find(|known| known.starts_with(&prefix)).cloned();
        let digested = name.digested().or_else(newest)?;
        Some(Source::Stored(Box::new(image), digested))
    }
}
