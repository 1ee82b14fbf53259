//! Containers whose image the node cannot get: one that is in a registry, on some node only, or pushed to the cluster.

use coracle_apimachinery::redact;
use coracle_common::cluster_images::{self, DOMAIN};
use coracle_common::findings::Code;
use coracle_common::pull_failure::{EVENT_PREFIX, PullFailure};
use coracle_image_format::BUILTIN_PREFIX;
use coracle_image_format::Reference;

use super::containers::events_of;
use super::pods::Subject;
use crate::faults::Fault;
use crate::image_index::listed_name;
use crate::kind::Kind;
use crate::model::images::NameKey;
use crate::model::other::Event;
use crate::model::pod::{Container, Waiting};

const NEVER: &str = "ErrImageNeverPull";

/// One container that waits for its image.
struct Case<'s, 'c, 'a> {
    subject: &'s Subject<'c, 'a>,
    container: &'s Container,
    reason: &'s str,
    /// The node's message.
    why: &'s str,
}

/// A copy of the image on a node.
struct Holder<'a> {
    node: &'a str,
    /// Its name there, if that is not the one in the pod.
    other_name: Option<String>,
}

pub(super) fn unavailable<'a>(subject: &Subject<'_, 'a>, container: &Container, waiting: &Waiting) -> Fault<'a> {
    let is_failure = |event: &&Event| event.message.starts_with(EVENT_PREFIX);
    let event = events_of(subject, &container.name).find(is_failure).filter(|_| &*waiting.reason == "ImagePullBackOff");
    let why = event.map_or(&*waiting.message, |event| &event.message);
    let case = Case { subject, container, reason: &waiting.reason, why };
    if case.reason == "InvalidImageName" {
        return case.to_edit("", "write the image as REGISTRY/NAME:TAG, with the name in lower case");
    }
    match Reference::parse(&container.image) {
        Ok(name) if cluster_images::is_in_domain(&name.name) => case.pushed(&name),
        Ok(name) if name.name.starts_with(BUILTIN_PREFIX) && case.failure() == Some(PullFailure::NotBuiltIn) => {
            let rest = container.image.trim_start_matches(BUILTIN_PREFIX);
            let namespace = if rest.contains('/') { String::new() } else { format!("{}/", case.namespace()) };
            case.to_edit(
                "",
                &format!("correct the image's name; a pushed image is written as {DOMAIN}/{namespace}{rest}"),
            )
        }
        Ok(name) => case.named(&name),
        Err(_) => case.missing_secret().unwrap_or_else(|| case.to_edit("", case.usual_remedy())),
    }
}

/// The remedy for a container whose program the kernel refuses, which is how an image of another architecture fails.
pub(super) fn format_remedy(subject: &Subject<'_, '_>, message: &str) -> Option<String> {
    message.to_ascii_lowercase().contains("exec format error").then(|| {
        format!("use an image that was built for {}; a script needs #! in its first line", architecture(subject))
    })
}

fn architecture(subject: &Subject<'_, '_>) -> String {
    match subject.cluster.architecture(&subject.pod.node_name) {
        Some(architecture) => format!("the node's architecture, {architecture}"),
        None => "the node's architecture".to_owned(),
    }
}

impl<'a> Case<'_, '_, 'a> {
    fn namespace(&self) -> &'a str {
        &self.subject.pod.metadata.namespace
    }

    fn node(&self) -> &'a str {
        &self.subject.pod.node_name
    }

    fn failure(&self) -> Option<PullFailure> {
        let Ok(name) = Reference::parse(&self.container.image) else { return PullFailure::find(self.why, &[]) };
        let path = short_path(&name);
        PullFailure::find(self.why, &[name.host().to_ascii_lowercase(), format!("/{path}"), format!("\"{path}")])
    }

    /// A text that is no image reference is a user's value, and may contain a password.
    fn shown_image(&self) -> String {
        let image = &*self.container.image;
        if Reference::parse(image).is_ok() { image.to_owned() } else { redact::mark(image) }
    }

    /// `place` precedes the node's message, whose end a finding may cut off.
    fn what(&self, place: &str) -> String {
        let (name, image) = (&self.container.name, self.shown_image());
        let state = if place.is_empty() { "is not available" } else { place };
        format!("does not start: the image {image} of container {name} {state} ({}): {}", self.reason, self.why)
    }

    fn to_edit(&self, place: &str, remedy: &str) -> Fault<'a> {
        self.subject.to_edit(Code::ImageUnavailable, self.what(place), remedy)
    }

    /// For a remedy that leaves the pod as it is.
    fn to_retry(&self, remedy: &str) -> Fault<'a> {
        let remedy = format!("{remedy}; the node retries by itself within 5 minutes");
        self.subject.fault(Code::ImageUnavailable, self.what(""), remedy)
    }

    fn pushed(&self, name: &Reference) -> Fault<'a> {
        let (own, tagged) = (self.namespace(), name.tagged().unwrap_or_else(|| name.name.clone()));
        let Some((namespace, rest)) = cluster_images::split_name(&tagged) else {
            let rest = self.container.image.split_once('/').map_or("", |(_, rest)| rest);
            return self.to_edit("", &format!("add the image's namespace to its name, as in {DOMAIN}/{own}/{rest}"));
        };
        if self.reason == NEVER {
            return self
                .to_edit("", "remove imagePullPolicy: Never, so that the node pulls the image from the cluster");
        }
        let command = format!("`coracle images push -n {namespace} FILE|NAME --name {rest}`");
        match self.failure() {
            Some(PullFailure::NodeDenied) => self.to_retry(&format!(
                "let static pods use these images with `coracle kubectl -n {namespace} create rolebinding pull-nodes \
                 --clusterrole system:coracle:image-puller --group system:nodes`"
            )),
            Some(PullFailure::PodDenied) if namespace != own => {
                let account = &*self.subject.pod.spec.service_account_name;
                let account = if account.is_empty() { "default" } else { account };
                let remedy = format!(
                    "let the pod use the images of the namespace {namespace} with `coracle kubectl -n {namespace} create \
                     rolebinding pull-{own}-{account} --clusterrole system:coracle:image-puller --serviceaccount \
                     {own}:{account}`; or {}",
                    push(own, rest)
                );
                self.to_edit("", &remedy)
            }
            Some(PullFailure::NoPlatform) => self
                .to_retry(&format!("push an image that was built for {} with {command}", architecture(self.subject))),
            Some(PullFailure::NotPushed) => self.to_retry(&format!(
                "compare the name with `coracle images ls --cluster -A`, or push the image with {command}"
            )),
            _ => self.to_retry(
                "correct what the message names; `coracle status` on a server reports missing files of images",
            ),
        }
    }

    fn named(&self, name: &Reference) -> Fault<'a> {
        if let Some(fault) = self.missing_secret() {
            return fault;
        }
        let Some(Holder { node, other_name }) = self.holder(name) else {
            return self.to_edit("", &self.remedy_without_holder(name));
        };
        if let Some(remedy) = self.registry_failure(name) {
            if node == self.node() || other_name.is_some() {
                return self.to_edit("", remedy);
            }
            let remedy = format!("{remedy}; or, since the node {node} has it, {}", self.push_or_import(name, ""));
            return self.to_edit("", &remedy);
        }
        let alias = other_name.as_ref().map(|other| format!(" as {other}")).unwrap_or_default();
        let always = if self.is_always() { " with imagePullPolicy: IfNotPresent" } else { "" };
        match other_name {
            Some(other) if cluster_images::is_in_domain(&other) => {
                let never = if self.reason == NEVER { " without imagePullPolicy: Never" } else { "" };
                self.to_edit(
                    &format!("was pushed to the cluster{alias}"),
                    &format!("write the image as {other}{never}{}", self.registry_alternative(name)),
                )
            }
            Some(other) if node == self.node() => {
                let remedy = format!("write the image as {other}{always}; or, for all nodes, {}", self.push(name));
                self.to_edit(&format!("is on its node {node} only{alias}"), &remedy)
            }
            None if node == self.node() => {
                let remedy = format!(
                    "set imagePullPolicy: IfNotPresent (Always is the default for :latest); or, for all nodes, {}",
                    self.push(name)
                );
                let remedy = remedy + &self.registry_alternative(name);
                self.to_edit(&format!("is on its node {node}, but imagePullPolicy: Always requires a pull"), &remedy)
            }
            other => {
                let rename = other.map(|other| format!(" and name it {other}")).unwrap_or_default();
                let place = format!("is on the node {node}{alias}, but not available on {}", self.node());
                self.to_edit(&place, &(self.push_or_import(name, &rename) + &self.registry_alternative(name)))
            }
        }
    }

    /// The remedy if the response of a registry is the cause. Docker Hub also denies a name that only a local build has.
    fn registry_failure(&self, name: &Reference) -> Option<&'static str> {
        let is_of_registry = matches!(
            self.failure(),
            Some(PullFailure::RateLimited | PullFailure::UntrustedCertificate | PullFailure::NoPlatform)
        );
        let may_be_local = self.is_short() && !is_of_registry;
        if may_be_local || name.loopback_repository().is_some() { None } else { self.specific_remedy() }
    }

    /// The pod's own node comes first, and then its own name.
    fn holder(&self, name: &Reference) -> Option<Holder<'a>> {
        // Such a digest is looked up in the pod's namespace, whichever node has it.
        if name.digest.is_some() && name.loopback_repository().is_some() {
            return None;
        }
        let (cluster, own_node) = (self.subject.cluster, self.node());
        let is_here = |key| cluster.nodes.get(own_node).is_some_and(|node| node.status.images.has(key));
        let elsewhere = |key| cluster.images().other_holder(key, own_node);
        let exact = listed_name(name);
        let key = NameKey::of(&exact);
        if is_here(key) {
            // With another policy, the pod lacks the pull secret with which the image came.
            return (self.is_always() && name.digest.is_none()).then_some(Holder { node: own_node, other_name: None });
        }
        if let Some(node) = elsewhere(key) {
            return Some(Holder { node, other_name: None });
        }
        self.similar_names(name).into_iter().find_map(|other| {
            let key = NameKey::of(&other);
            let node = if is_here(key) { own_node } else { elsewhere(key)? };
            Some(Holder { node, other_name: Some(other) })
        })
    }

    /// The names that a push, Podman and Docker give to an image that was built as `app:1`.
    fn similar_names(&self, name: &Reference) -> Vec<String> {
        if name.digest.is_some() {
            return Vec::new();
        }
        let short = short_name(name);
        let mut names = Vec::from_iter(self.with_domain(name));
        if self.is_short() || name.loopback_repository().is_some() {
            names.extend([format!("{DOMAIN}/{}/{short}", self.namespace()), format!("localhost/{short}"), short]);
        }
        names.iter().filter_map(|other| Reference::parse(other).ok()?.tagged()).collect()
    }

    /// A path that begins with the pod's namespace may be that of a pushed image, with a missing or mistyped domain.
    fn without_namespace(&self, name: &Reference) -> Option<String> {
        Some(short_name(name).strip_prefix(self.namespace())?.strip_prefix('/')?.to_owned())
    }

    fn with_domain(&self, name: &Reference) -> Option<String> {
        let rest = self.without_namespace(name).filter(|_| name.digest.is_none())?;
        Some(format!("{DOMAIN}/{}/{rest}", self.namespace()))
    }

    fn remedy_without_holder(&self, name: &Reference) -> String {
        if name.loopback_repository().is_some() && has_port(name) && self.reason != NEVER {
            let (namespace, short) = (self.namespace(), short_name(name));
            let remedy = if name.digest.is_some() {
                format!("push that digest to the pod's namespace, through `coracle images serve -n {namespace}`")
            } else {
                format!(
                    "each node looks for that name on its own loopback interface: write the image as \
                     {DOMAIN}/{namespace}/{short}, and push it through `coracle images serve -n {namespace}` or with \
                     `coracle images push -n {namespace} FILE|NAME --name {short}`"
                )
            };
            return remedy + &self.registry_alternative(name);
        }
        if name.loopback_repository().is_some() || self.reason == NEVER {
            return self.push_or_import(name, "");
        }
        if self.is_short() && self.registry_failure(name).is_none() {
            return format!("{}; if it is your own build, {}", self.usual_remedy(), self.push_or_import(name, ""));
        }
        match self.with_domain(name).filter(|_| self.specific_remedy().is_none()) {
            Some(pushed) => format!("{}; if you have pushed it, write the image as {pushed}", self.usual_remedy()),
            None => self.usual_remedy().to_owned(),
        }
    }

    fn push(&self, name: &Reference) -> String {
        push(self.namespace(), &self.without_namespace(name).unwrap_or_else(|| short_name(name)))
    }

    fn push_or_import(&self, name: &Reference, rename: &str) -> String {
        let never = if self.reason == NEVER { " without imagePullPolicy: Never" } else { "" };
        let always = if self.is_always() { ", with imagePullPolicy: IfNotPresent" } else { "" };
        format!("{}{never}; or run `coracle images import FILE` on {}{rename}{always}", self.push(name), self.node())
    }

    /// Another node may have pulled the image, and then the failure of this pull is the cause.
    fn registry_alternative(&self, name: &Reference) -> String {
        let remedy = match name.loopback_repository() {
            _ if self.reason == NEVER => None,
            Some(_) if has_port(name) => self.specific_remedy(),
            Some(_) => None,
            None => Some(self.usual_remedy()),
        };
        remedy.map(|remedy| format!("; if a registry has it, {remedy}")).unwrap_or_default()
    }

    fn usual_remedy(&self) -> &'static str {
        if self.reason == NEVER {
            return "import the image on its node (`coracle images import FILE`), or change imagePullPolicy";
        }
        self.specific_remedy().unwrap_or("make the registry reachable from the node, or correct the image's name")
    }

    /// `None` if no registry has responded.
    fn specific_remedy(&self) -> Option<&'static str> {
        Some(match self.failure()? {
            PullFailure::RateLimited => "sign in to the registry with imagePullSecrets, or use a mirror",
            PullFailure::NoPlatform => "use an image that was built for the node's architecture",
            PullFailure::UntrustedCertificate => {
                "give the nodes the registry's CA in registries.yaml, or correct the image"
            }
            PullFailure::Unauthorized => "correct the image's name, or add its registry's imagePullSecrets",
            PullFailure::NotFound => "correct the image's name or tag",
            PullFailure::NotBuiltIn | PullFailure::NodeDenied | PullFailure::PodDenied | PullFailure::NotPushed => {
                return None;
            }
        })
    }

    fn missing_secret(&self) -> Option<Fault<'a>> {
        if self.reason == NEVER {
            return None;
        }
        let Subject { cluster, pod, .. } = *self.subject;
        let secrets = pod.spec.image_pull_secrets.iter().filter(|secret| !secret.name.is_empty());
        let mut secrets = secrets.map(|secret| Kind::Secret.named(self.namespace(), &secret.name));
        let secret = secrets.find(|secret| cluster.is_missing(*secret))?;
        let what = format!(
            "does not start: the pull Secret {:?} does not exist, and {} cannot be pulled: {}",
            secret.name,
            self.shown_image(),
            self.why
        );
        let remedy = "create it with `kubectl create secret docker-registry`, or correct imagePullSecrets";
        Some(self.subject.to_edit(Code::SecretMissing, what, remedy).related(secret))
    }

    fn is_always(&self) -> bool {
        &*self.container.image_pull_policy == "Always"
    }

    /// Whether the name is one that `docker build -t` gives.
    fn is_short(&self) -> bool {
        Reference::parse(&self.container.image).is_ok_and(|name| name.host() == "docker.io")
    }
}

fn push(namespace: &str, short: &str) -> String {
    format!(
        "run `coracle images push -n {namespace} FILE|NAME --name {short}` and write the image as {DOMAIN}/{namespace}/{short}"
    )
}

fn has_port(name: &Reference) -> bool {
    let registry = name.name.split('/').next().unwrap_or_default();
    registry.rsplit(']').next().is_some_and(|end| end.contains(':'))
}

/// The repository as a push keeps it: without the registry and Docker Hub's `library/`.
fn short_path(name: &Reference) -> &str {
    let official = name.name.strip_prefix("docker.io/library/");
    official.or_else(|| Some(name.name.split_once('/')?.1)).unwrap_or(&name.name)
}

fn short_name(name: &Reference) -> String {
    format!("{}:{}", short_path(name), name.tag.as_deref().unwrap_or("latest"))
}
