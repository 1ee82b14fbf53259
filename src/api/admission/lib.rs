//! What every write passes after it was authorized and before it is stored: plug-ins that fill in and plug-ins that refuse.
//!
//! The API service calls [`Admission::mutate`], applies schema and strategy, then calls [`Admission::validate`]; or
//! [`Admission::admit`] where nothing lies between (deletes, connects). The plug-ins are upstream's default set, in its order;
//! webhooks and policies come before the quota. When one of them has changed the object, the mutating phase runs once more.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`request`], [`interfaces`] | [`Request`], [`Operation`]; what they need of the API server |
//! | [`plugins`] | which plug-ins run, and their configuration |
//! | [`pod`] | walking pod specs in JSON |
//! | [`namespace_lifecycle`] | NamespaceLifecycle |
//! | [`limit_ranger`] | LimitRanger |
//! | [`service_account`] | ServiceAccount |
//! | [`node_restriction`] | NodeRestriction |
//! | [`node_writes`] | the fields of a node's objects that others act on |
//! | [`pod_security`] | PodSecurity |
//! | [`priority`] | Priority |
//! | [`defaults`] | DefaultTolerationSeconds, TaintNodesByCondition, DefaultStorageClass, DefaultIngressClass, StorageObjectInUseProtection, RuntimeClass, PodTopologyLabels |
//! | [`optional`], [`event_rate`] | off by default: AlwaysPullImages, DenyServiceExternalIPs; EventRateLimit |
//! | [`claim_resize`] | PersistentVolumeClaimResize |
//! | [`certificates`] | CertificateApproval, CertificateSigning, ClusterTrustBundleAttest, CertificateSubjectRestriction |
//! | [`node_features`], [`pod_resize`] | NodeDeclaredFeatureValidator; PodResizeValidator |
//! | [`rbac_escalation`] | nobody grants what they do not hold |
//! | [`helm`] | only administrators write HelmCharts |
//! | [`volume_operations`] | only they request backups, restores and moves of volumes |
//! | [`volume_hold`] | a released volume stays until a migration from k3s is finished |
//! | [`configurations`], [`matching`] | webhooks and policies in force; which requests they are for |
//! | [`manifests`] | webhooks and policies from files |
//! | [`webhooks`] | MutatingAdmissionWebhook, ValidatingAdmissionWebhook |
//! | [`policy`], [`expressions`] | MutatingAdmissionPolicy, ValidatingAdmissionPolicy; what CEL sees |
//! | [`quota`] | ResourceQuota |
//! | [`metrics`] | what is counted |
#![forbid(unsafe_code)]

pub mod certificates;
pub mod claim_resize;
pub mod configurations;
pub mod defaults;
pub mod event_rate;
pub mod expressions;
pub mod helm;
pub mod interfaces;
pub mod limit_ranger;
pub mod manifests;
pub mod matching;
pub mod metrics;
pub mod namespace_lifecycle;
pub mod node_features;
pub mod node_restriction;
pub mod node_writes;
pub mod optional;
pub mod plugins;
pub mod pod;
pub mod pod_resize;
pub mod pod_security;
pub mod policy;
pub mod priority;
pub mod quota;
pub mod rbac_escalation;
pub mod request;
pub mod service_account;
pub mod volume_hold;
pub mod volume_operations;
pub mod webhooks;

pub use request::{Operation, Request, Warnings};

use configurations::{Configurations, Configured};
use coracle_apimachinery::status::Status;
use coracle_auth::Authorizer;
use coracle_common::dns::resolve::Resolver;
use coracle_storage::backend::StoreHandle;
use coracle_storage::live::{Facts, Live};
use coracle_storage::objects::{prefix, required};
use coracle_webhook::{Dialer, PodNetwork};
use plugins::{Plugin, Plugins};
use serde::de::DeserializeOwned;
use std::sync::{Arc, OnceLock};
use webhooks::mutating::Rounds;

/// Runs a step if its plug-in is enabled.
macro_rules! when {
    ($world:ident, $plugin:ident, $step:expr) => {
        if $world.plugins.has(Plugin::$plugin) {
            $step;
        }
    };
}

fn only_if<T: Default>(is_enabled: bool, configured: T) -> T {
    if is_enabled { configured } else { T::default() }
}

/// The chain of plug-ins in upstream's order. Cheap to clone.
#[derive(Clone)]
pub struct Admission {
    world: Arc<World>,
}

/// What plug-ins decide by: the objects in the store and the rights of callers.
pub struct World {
    pub authorizer: Authorizer,
    pub backend: StoreHandle,
    pub configurations: Configurations,
    pub dialer: Dialer,
    pub plugins: Arc<Plugins>,
    /// Every write in a namespace needs these two, which an index answers in a tenth of the store's time.
    namespaces: Live<Facts<namespace_lifecycle::Phase>>,
    quotas: Live<Facts<()>>,
    quota_locks: quota::Locks,
    node_network: OnceLock<node_writes::NodeNetwork>,
}

impl World {
    /// A stored object.
    pub fn get<T: DeserializeOwned>(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<T>, Status> {
        self.authorizer.objects().get(group, plural, namespace, name).map_err(Status::internal)
    }

    /// Shows each object of a resource in `namespace`, or everywhere if that is empty, until `visit` fails. An unreadable object
    /// fails the request, because it might have forbidden it.
    pub fn try_each(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        visit: &mut dyn FnMut(serde_json::Value) -> Result<(), Status>,
    ) -> Result<(), Status> {
        let scan = self.authorizer.objects().scan(group, plural, namespace);
        required(scan.find(|item| Ok(visit(item.decode()?).err())))?.map_or(Ok(()), Err)
    }
}

impl Admission {
    /// The chain over a store. `resolver` finds webhooks that are configured by URL.
    pub fn new(backend: StoreHandle, authorizer: Authorizer, resolver: Resolver) -> Admission {
        Admission::with_plugins(backend, authorizer, resolver, Arc::default())
    }

    /// The same with other plug-ins than the default ones.
    pub fn with_plugins(
        backend: StoreHandle,
        authorizer: Authorizer,
        resolver: Resolver,
        plugins: Arc<Plugins>,
    ) -> Admission {
        let configurations = Configurations::new(backend.store().clone());
        let dialer = Dialer::new(authorizer.objects().clone(), resolver);
        let namespaces = Live::new(backend.store().clone(), &prefix("", "namespaces", ""));
        let quotas = Live::new(backend.store().clone(), &prefix("", "resourcequotas", ""));
        let node_network = OnceLock::new();
        let world = World {
            authorizer,
            backend,
            configurations,
            dialer,
            plugins,
            namespaces,
            quotas,
            quota_locks: quota::Locks::default(),
            node_network,
        };
        Admission { world: Arc::new(world) }
    }

    /// Says how webhooks in pods are reached.
    pub fn set_pod_network(&self, pods: Arc<dyn PodNetwork>) {
        self.world.dialer.set_pod_network(pods);
    }

    /// Sets the ranges that the addresses of nodes and pods are checked against; only the first call counts.
    pub fn set_node_network(&self, network: node_writes::NodeNetwork) {
        let _ = self.world.node_network.set(network);
    }

    /// The way to webhooks.
    pub fn dialer(&self) -> &Dialer {
        &self.world.dialer
    }

    /// The directories of static manifests.
    pub fn manifests(&self) -> &[manifests::Directory] {
        &self.world.plugins.manifests
    }

    /// The webhooks and policies that a request passes: first the static ones.
    fn configured(&self, request: &Request<'_>) -> Result<Configured, Status> {
        if matching::is_review(request) {
            return Ok(Configured::default());
        }
        let stored = self.stored(request)?;
        Ok(self.manifests().iter().fold(stored, |later, directory| directory.configured().before(later)))
    }

    /// Those of the API.
    fn stored(&self, request: &Request<'_>) -> Result<Configured, Status> {
        let (skips_policies, skips_webhooks) = (matching::skips_policies(request), matching::skips_webhooks(request));
        if skips_policies && skips_webhooks {
            return Ok(Configured::default());
        }
        let (all, on) = (self.world.configurations.read()?, |plugin| self.world.plugins.has(plugin));
        let calls = |plugin| on(plugin) && !skips_webhooks;
        let applies = |plugin| on(plugin) && !skips_policies;
        Ok(Configured {
            mutating_policies: only_if(applies(Plugin::MutatingAdmissionPolicy), all.mutating_policies),
            mutating_webhooks: only_if(calls(Plugin::MutatingAdmissionWebhook), all.mutating_webhooks),
            validating_policies: only_if(applies(Plugin::ValidatingAdmissionPolicy), all.validating_policies),
            validating_webhooks: only_if(calls(Plugin::ValidatingAdmissionWebhook), all.validating_webhooks),
        })
    }

    /// The mutating phase: may change `request.object`.
    pub async fn mutate(&self, request: &mut Request<'_>) -> Result<Warnings, Status> {
        let world = &*self.world;
        let configured = self.configured(request)?;
        let (mut warnings, mut rounds) = (Warnings::new(), Rounds::default());
        loop {
            self.complete(request).await?;
            if !rounds.is_again {
                node_writes::check(world, request)?;
            }
            let (policies, hooks) = (&configured.mutating_policies, &configured.mutating_webhooks);
            if policies.is_empty() && hooks.is_empty() {
                return Ok(warnings);
            }
            // Boxed: their state is large, and most clusters have none of them.
            Box::pin(policy::mutating::mutate(policies, world, request, &mut rounds)).await?;
            warnings.extend(Box::pin(webhooks::mutating::mutate(hooks, world, request, &mut rounds)).await?);
            if rounds.is_again || !rounds.wanted {
                return Ok(warnings);
            }
            rounds.is_again = true;
        }
    }

    /// Runs the plug-ins that fill in.
    async fn complete(&self, request: &mut Request<'_>) -> Result<(), Status> {
        let world = &*self.world;
        when!(world, NamespaceLifecycle, namespace_lifecycle::check(world, request)?);
        when!(world, LimitRanger, limit_ranger::mutate(world, request)?);
        when!(world, ServiceAccount, service_account::mutate(world, request).await?);
        node_restriction::check(world, request)?;
        when!(world, TaintNodesByCondition, defaults::taint_new_node(request));
        when!(world, AlwaysPullImages, optional::set_pull_policy(request));
        when!(world, Priority, priority::mutate(world, request)?);
        when!(world, DefaultTolerationSeconds, defaults::toleration_seconds(request, world.plugins.toleration_seconds));
        when!(world, DefaultStorageClass, defaults::storage_class(world, request)?);
        when!(world, StorageObjectInUseProtection, defaults::protect_storage(request));
        when!(world, RuntimeClass, defaults::runtime_class(world, request)?);
        certificates::mutate(request);
        when!(world, DefaultIngressClass, defaults::ingress_class(world, request)?);
        when!(world, PodTopologyLabels, defaults::topology_labels(world, request)?);
        Ok(())
    }

    /// The validating phase: changes nothing but may charge quotas, so call it last and once per attempt.
    pub async fn validate(&self, request: &Request<'_>) -> Result<Warnings, Status> {
        let world = &*self.world;
        let mut warnings = Warnings::new();
        when!(world, LimitRanger, limit_ranger::validate(world, request)?);
        when!(world, ServiceAccount, service_account::validate(world, request)?);
        when!(world, AlwaysPullImages, optional::check_pull_policy(request)?);
        when!(world, PodSecurity, warnings.extend(pod_security::validate(world, request)?));
        when!(world, Priority, priority::validate(world, request)?);
        world.plugins.event_rate.iter().try_for_each(|limits| limits.check(request))?;
        when!(world, PersistentVolumeClaimResize, claim_resize::validate(world, request)?);
        certificates::validate(world, request)?;
        when!(world, DenyServiceExternalIPs, optional::deny_external_ips(request)?);
        when!(world, NodeDeclaredFeatureValidator, node_features::validate(world, request)?);
        when!(world, PodResizeValidator, pod_resize::validate(world, request)?);
        rbac_escalation::check(world, request).await?;
        helm::check(world, request).await?;
        volume_operations::check(world, request).await?;
        volume_hold::check(world, request)?;
        policy::authorization::check(world, request)?;
        let configured = self.configured(request)?;
        let (policies, hooks) = (&configured.validating_policies, &configured.validating_webhooks);
        if !policies.is_empty() || !hooks.is_empty() {
            warnings.extend(Box::pin(policy::validating::validate(policies, world, request)).await?);
            warnings.extend(Box::pin(webhooks::validating::validate(hooks, world, request)).await?);
        }
        when!(world, ResourceQuota, quota::charge(world, request).await?);
        Ok(warnings)
    }

    /// Both phases.
    pub async fn admit(&self, request: &mut Request<'_>) -> Result<Warnings, Status> {
        let mut warnings = self.mutate(request).await?;
        warnings.extend(self.validate(request).await?);
        Ok(warnings)
    }
}
