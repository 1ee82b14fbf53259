//! The fields of objects that the rules read. Everything else is skipped while decoding.
//! [`reduction`] drops more of a pod, and [`pool`] shares the rest among replicas, each of which then takes about 250 bytes.

/// Structs whose fields are all optional in JSON.
macro_rules! fields {
    ($($(#[$outer:meta])* struct $name:ident { $($(#[$inner:meta])* $field:ident: $type:ty,)* })*) => {
        $($(#[$outer])*
        #[derive(Default, PartialEq, serde::Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(crate) struct $name {
            $($(#[$inner])* pub $field: $type,)*
        }

        impl crate::model::pool::Part for $name {
            fn compact(&mut self, _pool: &mut crate::model::pool::Pool) {
                $(crate::model::pool::Part::compact(&mut self.$field, _pool);)*
            }
        })*
    };
}

pub(crate) mod images;
pub(crate) mod network;
pub(crate) mod other;
pub(crate) mod pod;
pub(crate) mod pool;
mod reduction;
pub(crate) mod routes;
pub(crate) mod workload;

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use coracle_apimachinery::selector::Labels;
use coracle_apimachinery::time::epoch;
use serde::{Deserialize, Deserializer};

use self::pool::Shared;
use crate::kind::Kind;
use crate::reference::Ref;

pub(crate) type Text = Box<str>;
pub(crate) type List<T> = Box<[T]>;

/// Seconds since 1970, or 0 if it is not set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Time(pub i64);

/// The [`digest`] of a UID, which serves only to find the events of an object within its namespace.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(from = "String")]
pub(crate) struct Uid(u64);

/// The number or the name of a port.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
#[serde(untagged)]
pub(crate) enum Port {
    Number(u16),
    Name(Text),
}

/// An object with its kind, which the items of a list lack.
#[derive(Default, Deserialize)]
#[serde(default, bound = "Spec: Default + Deserialize<'de>, Status: Default + Deserialize<'de>")]
pub(crate) struct Object<Spec, Status> {
    #[serde(skip)]
    pub kind: Option<Kind>,
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
}

fields! {
    struct Metadata {
        name: Text,
        namespace: Text,
        uid: Uid,
        labels: Shared<Labels>,
        annotations: Option<Shared<Annotations>>,
        creation_timestamp: Time,
        deletion_timestamp: Time,
        finalizers: Shared<List<Text>>,
        #[serde(rename = "ownerReferences", deserialize_with = "controller")]
        controller: Option<Shared<OwnerReference>>,
    }

    struct Annotations {
        #[serde(rename = "coracle.io/ingress-addresses")]
        ingress_addresses: Option<Text>,
        #[serde(rename = "kubernetes.io/ingress.class")]
        ingress_class: Option<Text>,
        #[serde(rename = "nginx.ingress.kubernetes.io/auth-secret")]
        auth_secret: Option<Text>,
        #[serde(rename = "volume.kubernetes.io/selected-node")]
        selected_node: Option<Text>,
        #[serde(rename = "pv.kubernetes.io/provisioned-by")]
        provisioned_by: Option<Text>,
        #[serde(rename = "deployment.kubernetes.io/revision")]
        revision: Option<Text>,
        #[serde(rename = "migration.coracle.io/from")]
        migrated_from: Option<Text>,
        #[serde(rename = "migration.coracle.io/pending")]
        pending: Option<Text>,
        #[serde(rename = "coracle.io/replication-status")]
        replication_status: Option<Text>,
        #[serde(rename = "coracle.io/replication-deferred")]
        replication_deferred: Option<Text>,
    }

    struct OwnerReference {
        api_version: Text,
        kind: Text,
        name: Text,
        controller: bool,
    }

    struct Condition {
        #[serde(rename = "type")]
        kind: Text,
        status: Text,
        reason: Text,
        message: Text,
        last_transition_time: Time,
    }

    struct Conditions {
        conditions: List<Condition>,
    }

    /// A reference within the namespace.
    struct Named {
        name: Text,
    }

    /// A member of which only the presence matters.
    struct Present {}
}

impl Time {
    pub(crate) fn is_set(self) -> bool {
        self.0 != 0
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Time, D::Error> {
        Ok(Time(Option::<String>::deserialize(deserializer)?.as_deref().and_then(epoch).map_or(0, |(at, _)| at)))
    }
}

impl From<String> for Uid {
    fn from(text: String) -> Uid {
        Uid(digest(&text))
    }
}

impl fmt::Display for Port {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Port::Number(number) => write!(out, "{number}"),
            Port::Name(name) => write!(out, "{name:?}"),
        }
    }
}

impl<Spec, Status> Object<Spec, Status> {
    pub(crate) fn id(&self) -> Ref<'_> {
        self.kind.unwrap_or(Kind::Pod).named(&self.metadata.namespace, &self.metadata.name)
    }

    pub(crate) fn is(&self, kind: Kind) -> bool {
        self.kind == Some(kind)
    }
}

impl Metadata {
    pub(crate) fn controller(&self) -> Option<Ref<'_>> {
        let owner = self.controller.as_ref()?;
        Some(Ref::new(&owner.api_version, &owner.kind, &self.namespace, &owner.name))
    }

    pub(crate) fn annotation(&self, which: fn(&Annotations) -> &Option<Text>) -> Option<&str> {
        which(self.annotations.as_deref()?).as_deref()
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.deletion_timestamp.is_set()
    }
}

/// The condition `kind`, if it has that status.
pub(crate) fn condition<'a>(conditions: &'a [Condition], kind: &str, status: bool) -> Option<&'a Condition> {
    conditions.iter().find(|one| &*one.kind == kind && &*one.status == if status { "True" } else { "False" })
}

/// Stands for a value that is only compared. Two of a million values collide with a probability of 3 in 100 million.
pub(crate) fn digest(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// As [`Vec::retain`].
pub(crate) fn retain<T>(list: &mut List<T>, is_kept: impl FnMut(&T) -> bool) {
    let mut items = std::mem::take(list).into_vec();
    items.retain(is_kept);
    *list = items.into();
}

fn controller<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Shared<OwnerReference>>, D::Error> {
    let owners: Vec<OwnerReference> = nullable(from)?;
    Ok(owners.into_iter().find(|owner| owner.controller).map(Shared::new))
}

/// For the members that Go writes as `null` when they are empty.
pub(crate) fn nullable<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}
