//! What differs between kinds when an object is written: conditional defaults, validation, names, generation.
//!
//! The engine of the API server is the same for all kinds; the row of each points to one [`Strategy`].
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`admission`] | webhook configurations, admission policies |
//! | [`address`] | IPAddresses, ServiceCIDRs |
//! | [`api_service`] | APIServices |
//! | [`autoscaler`] | HorizontalPodAutoscalers |
//! | [`built_in`] | the Deployments that stand for built-in components |
//! | [`certificate`] | CertificateSigningRequests, ClusterTrustBundles, PodCertificateRequests |
//! | [`conditions`] | lists of `metav1.Condition` |
//! | [`config`] | ConfigMaps, Secrets, Namespaces |
//! | [`declarative`] | errors of the rules that upstream declares in its types |
//! | [`device`] | kinds of `resource.k8s.io` |
//! | [`event`] | Events of both groups |
//! | [`endpoints`] | Endpoints and EndpointSlices |
//! | [`flow`] | FlowSchemas, PriorityLevelConfigurations |
//! | [`field`], [`selector`] | a value with its path, under validation; labels and selectors |
//! | [`fixed`] | fields that must not change, and kinds with few rules |
//! | [`gated`] | fields that are dropped because their feature gate is off |
//! | [`internal`], [`diff`] | values and changes as upstream's errors show them |
//! | [`job`] | Jobs and CronJobs |
//! | [`migration`] | StorageVersionMigrations |
//! | [`network`] | Ingresses, IngressClasses, NetworkPolicies |
//! | [`node`] | Nodes, taints, tolerations, RuntimeClasses |
//! | [`pod`] | pods and pod templates |
//! | [`rbac`] | roles and bindings |
//! | [`resources`] | amounts: requests and limits, LimitRanges, ResourceQuotas |
//! | [`service`] | Services, their addresses and node ports |
//! | [`storage`] | kinds of `storage.k8s.io` |
//! | [`stricter`] | rules that refuse only new violations |
//! | [`volume`] | PersistentVolumes, claims, and the kinds of volumes |
//! | [`warnings`] | what is accepted, but deprecated or probably a mistake |
//! | [`workload`] | what has a selector, a template and a count |
//! | [`value`] | small readings of JSON objects |
//! | [`catalog`] | compressed tables of text: descriptions of fields and columns |
//!
//! The schema's own defaults and structural checks have already run when these are called, and objects are in the
//! storage version.
#![forbid(unsafe_code)]

pub mod address;
pub mod admission;
pub mod api_service;
pub mod autoscaler;
pub mod built_in;
pub mod catalog;
pub mod certificate;
pub mod conditions;
pub mod config;
pub mod declarative;
pub mod device;
pub mod diff;
pub mod endpoints;
pub mod event;
pub mod field;
pub mod fixed;
pub mod flow;
pub mod gated;
pub mod internal;
pub mod job;
pub mod migration;
pub mod network;
pub mod node;
pub mod pod;
pub mod rbac;
pub mod resources;
pub mod selector;
pub mod service;
pub mod storage;
pub mod stricter;
pub mod value;
pub mod volume;
pub mod warnings;
pub mod workload;

use crate::field::Field;
use crate::fixed::Fixed;
use crate::service::allocation::ServiceNetwork;
use crate::warnings::Warnings;
use bytes::Bytes;
use coracle_admission::interfaces::ObjectInterfaces;
use coracle_apimachinery::field::ErrorList;
use coracle_apimachinery::status::Status;
use coracle_auth::{Authorizer, Identity};
use coracle_storage::backend::StoreHandle;
use futures::future::BoxFuture;
use serde_json::Value;
use std::collections::BTreeMap;

/// Which write this is.
pub struct Context<'a> {
    /// Fields that must not change.
    pub fixed: &'static [Fixed],
    /// Empty for the resource itself; `status`, `ephemeralcontainers`, `resize`, `approval`, ...
    pub subresource: &'a str,
    /// Empty for cluster scope.
    pub namespace: &'a str,
    pub name: &'a str,
    pub identity: &'a Identity,
    /// As authorization saw it: `create`, `update`, `patch`, ...
    pub verb: &'a str,
    /// For fields that need a right of their own.
    pub authorizer: &'a Authorizer,
    /// Now, RFC 3339 in seconds, as it goes into `metav1.Time` fields.
    pub now: &'a str,
    pub dry_run: bool,
    /// What is known of kinds.
    pub interfaces: &'a dyn ObjectInterfaces,
    /// For what must be unique in the cluster.
    pub backend: &'a StoreHandle,
    /// Where Services get their addresses.
    pub services: &'a ServiceNetwork,
}

/// What names a kind allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameRule {
    /// RFC 1123 subdomain: most kinds.
    Subdomain,
    /// RFC 1123 label: namespaces.
    Label,
    /// RFC 1123 label, and before 1.36 RFC 1035 label.
    Service,
    /// Anything that fits in one path segment: RBAC, webhooks' kinds of old.
    PathSegment,
    /// An IP address in its canonical form.
    Address,
}

/// The rules of one kind. Function pointers, so that a row of the table is plain data.
pub struct Strategy {
    /// Fields that are dropped before anything else is prepared.
    pub gated: &'static [gated::Gated],
    /// Conditional defaults, and dropping what a client may not set (for example `status` is already dropped by the engine).
    pub prepare_create: fn(&Context<'_>, new: &mut Value),
    /// The same for updates, also through subresources (the engine has already kept `spec` or `status` of the old object).
    pub prepare_update: fn(&Context<'_>, new: &mut Value, old: &Value),
    /// What the first delete of an object leaves in it, for those that clean up.
    pub prepare_delete: fn(old: &mut Value),
    /// Everything wrong with a new object, in upstream's order; metadata is checked by the engine.
    pub validate_create: fn(&Context<'_>, new: &Value) -> ErrorList,
    /// Everything wrong with an update, in upstream's order; metadata is checked by the engine.
    pub validate_update: fn(&Context<'_>, new: &Value, old: &Value) -> ErrorList,
    /// Rules that a stored object may violate.
    pub stricter: stricter::Rules,
    /// Rights that an update needs beyond that to write the object.
    pub stricter_rights: fn(&Context<'_>, new: &Value, old: &Value) -> ErrorList,
    /// Adds texts for `Warning:` headers about a valid object; `old` is none for a create. Of subresources, only for scale.
    pub warnings: fn(new: &Field, old: Option<&Value>, &mut Warnings),
    /// The same for a write of the status.
    pub status_warnings: fn(status: &Field, &mut Warnings),
    /// What needs the cluster's state before the write, e.g. Service addresses and node ports. `old` is none for a create.
    /// It writes nothing; after a failed write the next attempt calls it again.
    pub allocate: Option<Allocate>,
    /// The records by which an object holds what `allocate` chose for it; `now` is the time for new ones. The transaction that
    /// writes or deletes the object writes and deletes them too, and fails if another object has one of them.
    pub reservations: Option<fn(object: &Value, now: &str) -> Reservations>,
    /// Key of a record, if it exists, that the transaction which deletes the object of this name deletes too.
    pub deleted_with: Option<fn(name: &str) -> Bytes>,
    pub names: NameRule,
    /// Whether `metadata.generation` counts changes outside `metadata` and `status`.
    pub generation: bool,
    /// The field of `metadata` whose changes it counts, too.
    pub counted_metadata: Option<&'static str>,
    /// Whether a new object has no generation yet.
    pub counts_from_zero: bool,
    /// Whether a write of the status leaves all metadata as it is.
    pub status_keeps_metadata: bool,
    /// Whether a PUT of a name that does not exist creates it.
    pub create_on_update: bool,
    /// Whether a PUT without a resource version overwrites whatever is there.
    pub unconditional_update: bool,
}

/// See [`Strategy::allocate`].
pub type Allocate = for<'a> fn(
    context: &'a Context<'a>,
    new: &'a mut Value,
    old: Option<&'a Value>,
) -> BoxFuture<'a, Result<(), Status>>;

/// Values by store key; see [`Strategy::reservations`].
pub type Reservations = BTreeMap<Bytes, Bytes>;

fn no_prepare_create(_: &Context<'_>, _: &mut Value) {}
fn no_prepare_update(_: &Context<'_>, _: &mut Value, _: &Value) {}
fn no_validate_create(_: &Context<'_>, _: &Value) -> ErrorList {
    ErrorList::new()
}

impl Strategy {
    /// Nothing beyond what the schema says.
    pub const DEFAULT: Strategy = Strategy {
        gated: &[],
        prepare_create: no_prepare_create,
        prepare_update: no_prepare_update,
        prepare_delete: |_| {},
        validate_create: no_validate_create,
        validate_update: fixed::changes,
        stricter: |_, _, _| ErrorList::new(),
        stricter_rights: |_, _, _| ErrorList::new(),
        warnings: |_, _, _| {},
        status_warnings: |_, _| {},
        allocate: None,
        reservations: None,
        deleted_with: None,
        names: NameRule::Subdomain,
        generation: false,
        counted_metadata: None,
        counts_from_zero: false,
        status_keeps_metadata: false,
        create_on_update: false,
        unconditional_update: true,
    };
}

/// A kind with nothing of its own.
pub static DEFAULT: Strategy = Strategy::DEFAULT;

/// A kind that must be updated with its resource version, counting generations.
pub static CONDITIONAL_GENERATION: Strategy =
    Strategy { unconditional_update: false, generation: true, ..Strategy::DEFAULT };
