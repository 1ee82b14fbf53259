//! [`Resource`]: one row per kind. Routes, discovery, OpenAPI, storage keys, types, conversion, printing and the rules of
//! writes follow from it. The rows of built-in kinds stand in [`super::rows`]; those of custom resources have the same type.

use crate::definitions::definition::Definition;
use crate::encoding::codec::Kind;
use crate::encoding::convert::{self, Conversion};
use crate::table::{self, Printing};
use bytes::Bytes;
use coracle_schema::Schema;
use coracle_storage::object;
use coracle_strategy::Strategy;
use coracle_strategy::fixed::Fixed;
use serde_json::Value;
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

pub use super::groups::{is_builtin_group, priorities};
pub use super::rows::{RESOURCES, builtin};
pub use super::verbs::{Dependents, Scope, Subresource, SubresourceKind, Verbs, Virtual};

/// Text of a row: static for built-in kinds, owned for custom ones.
pub type Text = Cow<'static, str>;

/// Where the types of a kind's versions are.
#[derive(Clone)]
pub enum Types {
    /// In the table of all built-in types.
    Builtin,
    Defined(Arc<Definition>),
}

/// Where objects of a kind keep what a Scale shows.
#[derive(Clone, Debug)]
pub struct ScalePaths {
    /// Wanted replicas.
    pub spec: Vec<String>,
    /// Replicas that there are.
    pub status: Vec<String>,
    /// The text of a label selector.
    pub selector: Option<Vec<String>>,
}

/// One kind of object.
#[derive(Clone)]
pub struct Resource {
    /// API group, empty for core.
    pub group: Text,
    /// Served versions, the preferred one first.
    pub versions: Vec<Text>,
    /// The version objects are stored in.
    pub storage_version: Text,
    pub kind: Text,
    /// The kind of lists.
    pub list_kind: Text,
    pub plural: Text,
    pub singular: Text,
    pub short_names: Vec<Text>,
    pub categories: Vec<Text>,
    pub scope: Scope,
    pub verbs: Verbs,
    pub subresources: Vec<Subresource>,
    pub types: Types,
    /// How versions become each other.
    pub conversion: &'static Conversion,
    /// What `kubectl get` prints.
    pub printing: Printing,
    /// Conditions of an object's row, beside its cells.
    pub row_conditions: fn(&Value) -> Option<Value>,
    pub strategy: &'static Strategy,
    /// Fields that must not change.
    pub fixed: &'static [Fixed],
    /// Fields a field selector may name besides `metadata.name` and `metadata.namespace`.
    pub fields: Vec<Text>,
    /// Seconds after which an object disappears by itself; 0 keeps it.
    pub ttl_seconds: u64,
    /// Set when nothing is stored.
    pub answers: Option<Virtual>,
    /// Whether a delete answers with the object instead of a `Status`.
    pub returns_deleted: bool,
    /// What a delete without a policy does to dependents.
    pub dependents: Dependents,
    /// The warning for such a delete.
    pub orphan_warning: Option<&'static str>,
    /// Whether a new object keeps the status it was sent with.
    pub comes_with_status: bool,
    /// Whether finalizers may be names without a domain.
    pub any_finalizer: bool,
    /// None for `spec.replicas`, `status.replicas` and `spec.selector`.
    pub scale: Option<ScalePaths>,
    /// A warning for each request to a deprecated version.
    pub deprecation: Option<String>,
    /// Whether the kind is being deleted: no objects are created any more.
    pub is_closing: bool,
    /// Whether stored objects may lack a default, because it came later.
    pub has_later_defaults: bool,
    /// `apiVersion` of stored values.
    storage_api_version: String,
    shared: bool,
    /// `/registry/<group or "core">/<plural>/`.
    prefix: Bytes,
    /// `{"apiVersion":"..","kind":"..","metadata":{` with which each stored value begins.
    head: Bytes,
}

impl Resource {
    /// A row with the usual verbs, stored under its own group and plural in the first of `versions`.
    pub fn new(
        group: impl Into<Text>,
        versions: &[&'static str],
        kind: impl Into<Text>,
        plural: impl Into<Text>,
        scope: Scope,
    ) -> Resource {
        let kind = kind.into();
        let mut row = Resource {
            group: group.into(),
            versions: versions.iter().map(|v| Text::Borrowed(*v)).collect(),
            storage_version: versions.first().map_or(Text::Borrowed("v1"), |v| Text::Borrowed(*v)),
            singular: Text::Owned(kind.to_ascii_lowercase()),
            list_kind: Text::Owned(format!("{kind}List")),
            kind,
            plural: plural.into(),
            short_names: Vec::new(),
            categories: Vec::new(),
            scope,
            verbs: Verbs::ALL,
            subresources: Vec::new(),
            types: Types::Builtin,
            conversion: &convert::NONE,
            printing: Printing::Builtin(&table::DEFAULT),
            row_conditions: |_| None,
            strategy: &coracle_strategy::DEFAULT,
            fixed: &[],
            fields: Vec::new(),
            ttl_seconds: 0,
            answers: None,
            returns_deleted: false,
            dependents: Dependents::Background,
            orphan_warning: None,
            comes_with_status: false,
            any_finalizer: false,
            scale: None,
            deprecation: None,
            is_closing: false,
            has_later_defaults: false,
            storage_api_version: String::new(),
            shared: false,
            prefix: Bytes::new(),
            head: Bytes::new(),
        };
        row.set_storage(None);
        row
    }

    /// Derives key prefix and head of stored values; call after changing group, plural, kind or storage version.
    /// `shared` names the group, version and plural that hold the objects when it is another resource's storage.
    pub fn set_storage(&mut self, shared: Option<(&str, &str, &str)>) {
        let (group, version, plural) = shared.unwrap_or((&self.group, &self.storage_version, &self.plural));
        let folder = if group.is_empty() { "core" } else { group };
        let api_version = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
        self.prefix = format!("/registry/{folder}/{plural}/").into();
        self.head = object::head(&api_version, &self.kind);
        (self.shared, self.storage_api_version) = (shared.is_some(), api_version);
    }

    /// Whether objects live in a namespace.
    pub fn is_namespaced(&self) -> bool {
        self.scope == Scope::Namespaced
    }

    /// Whether a value of this revision was written under the schema of now. Older ones may have to be brought into its form.
    pub fn is_current(&self, revision: u64) -> bool {
        self.definition().is_none_or(|definition| revision > definition.revision)
    }

    /// The types of all versions.
    pub fn schema(&self) -> &Schema {
        match &self.types {
            Types::Builtin => coracle_schema::builtin(),
            Types::Defined(definition) => definition.schema(),
        }
    }

    /// What defines a custom kind; none for built-in ones.
    pub fn definition(&self) -> Option<&Definition> {
        match &self.types {
            Types::Builtin => None,
            Types::Defined(definition) => Some(definition),
        }
    }

    /// Whether only a webhook makes versions of each other.
    pub fn needs_webhook(&self) -> bool {
        self.definition().is_some_and(|definition| definition.converter().is_some())
    }

    /// The kind of bodies in a version.
    pub fn in_version<'a>(&'a self, version: &'a str) -> Kind<'a> {
        Kind { group: &self.group, version, kind: &self.kind, schema: self.schema() }
    }

    /// Whether objects have a protobuf form. Those of custom resources have none.
    pub fn has_protobuf(&self) -> bool {
        matches!(self.types, Types::Builtin)
    }

    /// Whether this version is served.
    pub fn serves(&self, version: &str) -> bool {
        self.versions.iter().any(|v| v == version)
    }

    /// The subresource of this name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|s| s.name == name)
    }

    /// `group/version`, or the version alone for core.
    pub fn api_version(&self, version: &str) -> String {
        if self.group.is_empty() { version.to_owned() } else { format!("{}/{version}", self.group) }
    }

    /// Whether the status of a new object is the server's to say.
    pub fn resets_status(&self) -> bool {
        self.subresource("status").is_some() && !self.comes_with_status
    }

    /// `apiVersion` of stored values.
    pub fn storage_api_version(&self) -> String {
        self.storage_api_version.clone()
    }

    /// Whether the objects are stored as those of another group (events).
    pub fn shares_storage(&self) -> bool {
        self.shared
    }

    /// The key prefix of all objects of the kind; ends in a slash.
    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    /// The bytes each stored value begins with, up to and including the brace that opens `metadata`.
    pub fn head(&self) -> &Bytes {
        &self.head
    }

    /// The key prefix of a namespace's objects (all objects when `namespace` is empty); ends in a slash.
    pub fn collection_key(&self, namespace: &str) -> Bytes {
        if namespace.is_empty() {
            return self.prefix.clone();
        }
        let mut key = Vec::with_capacity(self.prefix.len() + namespace.len() + 1);
        key.extend_from_slice(&self.prefix);
        key.extend_from_slice(namespace.as_bytes());
        key.push(b'/');
        key.into()
    }

    /// The key of one object; `namespace` is empty for cluster scope.
    pub fn key(&self, namespace: &str, name: &str) -> Bytes {
        let mut key = Vec::with_capacity(self.prefix.len() + namespace.len() + 1 + name.len());
        key.extend_from_slice(&self.prefix);
        if !namespace.is_empty() {
            key.extend_from_slice(namespace.as_bytes());
            key.push(b'/');
        }
        key.extend_from_slice(name.as_bytes());
        key.into()
    }
}

impl fmt::Debug for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.plural, self.group)
    }
}
