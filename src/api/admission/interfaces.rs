//! What admission needs of the API server: other versions of an object, and notes for the audit log.

use coracle_apimachinery::selector::Selector;
use coracle_apimachinery::status::Status;
use coracle_cel::types::Type;
use futures::future::BoxFuture;
use serde_json::Value;

/// Group, version and kind (or lower-case plural).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct GroupVersion {
    pub group: String,
    pub version: String,
    /// `Deployment`, or `deployments`.
    pub name: String,
}

impl GroupVersion {
    pub fn new(group: &str, version: &str, name: &str) -> GroupVersion {
        GroupVersion { group: group.to_owned(), version: version.to_owned(), name: name.to_owned() }
    }

    /// From `apps/v1` or `v1`, and a name.
    pub fn parse(api_version: &str, name: &str) -> GroupVersion {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        GroupVersion::new(group, version, name)
    }

    /// `apps/v1`, or the version alone for core.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.clone() } else { format!("{}/{}", self.group, self.version) }
    }
}

/// A resource as one of its versions serves it. The kind of a subresource may be of another group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Form {
    pub resource: GroupVersion,
    pub kind: GroupVersion,
}

/// Upstream's `admission.ObjectInterfaces`, with the audit log of its `Attributes`.
pub trait ObjectInterfaces: Send + Sync {
    /// Whether the request is recorded in the audit log: what only annotations need can be left out otherwise.
    fn is_recorded(&self) -> bool;

    /// Whether the audit log may hold contents of the request's object.
    fn records_objects(&self) -> bool;

    /// Adds an annotation to the audit events of the request. The first text of a key stays.
    fn annotate(&self, key: &str, text: String);

    /// All forms in which the object of the request is served, that of the request first. `subresource` is that of the admission
    /// request: an eviction also asks about the deletion of the pod.
    fn forms(&self, subresource: &str) -> Vec<Form>;

    /// The object (storage version) in a form.
    fn show<'a>(&'a self, object: &'a Value, form: &'a Form) -> BoxFuture<'a, Result<Value, Status>>;

    /// An object in a form, as a webhook or policy left it, in the storage version. Unknown fields are dropped and defaults filled
    /// in. `current` is what it was before.
    fn read<'a>(&'a self, object: Value, form: &'a Form, current: &'a Value) -> BoxFuture<'a, Result<Value, Status>>;

    /// Merges a configuration into an object of a form, as server-side apply merges fields, without owners.
    ///
    /// # Errors
    /// The configuration does not fit the type, or would replace a list or map as a whole of which it may know only a part.
    fn merge(&self, object: &Value, configuration: Value, form: &Form) -> Result<Value, String>;

    /// Go's texts for the fields of an object that its form does not have. Custom resources have none: they are pruned.
    ///
    /// # Errors
    /// A value has the wrong type.
    fn unknown_fields(&self, object: &Value, form: &Form) -> Result<Vec<String>, String>;

    /// The kind of a served resource (named by its plural).
    fn kind_of(&self, resource: &GroupVersion) -> Option<GroupVersion>;

    /// The lower-case plural of a kind.
    fn resource_of(&self, kind: &GroupVersion) -> Option<String>;

    /// The type of a kind for expressions.
    fn type_of(&self, kind: &GroupVersion) -> Option<Type>;

    /// Whether objects of a kind live in namespaces; none when there is no such kind.
    fn is_namespaced(&self, kind: &GroupVersion) -> Option<bool>;

    /// The stored objects of a kind in a namespace (empty: of the cluster) with these labels.
    ///
    /// # Errors
    /// They cannot be read, or are more than anybody should decide by.
    fn select<'a>(
        &'a self,
        kind: &'a GroupVersion,
        namespace: &'a str,
        labels: &'a Selector,
    ) -> BoxFuture<'a, Result<Vec<Value>, Status>>;

    /// A stored object, if it exists.
    fn get<'a>(
        &'a self,
        kind: &'a GroupVersion,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<Value>, Status>>;
}

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::expect_used, reason = "for tests")]
pub mod testing {
    //! No API server: the fake beside [`ObjectInterfaces`].

    use super::*;
    use futures::FutureExt;
    use std::future::ready;

    /// Knows only ConfigMaps, and only in one version.
    pub struct ConfigMapsOnly;

    impl ObjectInterfaces for ConfigMapsOnly {
        fn is_recorded(&self) -> bool {
            false
        }

        fn records_objects(&self) -> bool {
            false
        }

        fn annotate(&self, _: &str, _: String) {}

        fn forms(&self, _: &str) -> Vec<Form> {
            let (resource, kind) =
                (GroupVersion::new("", "v1", "configmaps"), GroupVersion::new("", "v1", "ConfigMap"));
            vec![Form { resource, kind }]
        }

        fn show<'a>(&'a self, object: &'a Value, _: &'a Form) -> BoxFuture<'a, Result<Value, Status>> {
            ready(Ok(object.clone())).boxed()
        }

        fn read<'a>(&'a self, object: Value, _: &'a Form, _: &'a Value) -> BoxFuture<'a, Result<Value, Status>> {
            ready(Ok(object)).boxed()
        }

        fn merge(&self, object: &Value, configuration: Value, _: &Form) -> Result<Value, String> {
            Ok(coracle_schema::patch::merge(object.clone(), configuration))
        }

        fn unknown_fields(&self, _: &Value, _: &Form) -> Result<Vec<String>, String> {
            Ok(Vec::new())
        }

        fn kind_of(&self, _: &GroupVersion) -> Option<GroupVersion> {
            None
        }

        fn resource_of(&self, _: &GroupVersion) -> Option<String> {
            None
        }

        fn type_of(&self, _: &GroupVersion) -> Option<Type> {
            None
        }

        fn is_namespaced(&self, _: &GroupVersion) -> Option<bool> {
            Some(true)
        }

        fn select<'a>(
            &'a self,
            _: &'a GroupVersion,
            _: &'a str,
            _: &'a Selector,
        ) -> BoxFuture<'a, Result<Vec<Value>, Status>> {
            ready(Ok(Vec::new())).boxed()
        }

        fn get<'a>(
            &'a self,
            _: &'a GroupVersion,
            _: &'a str,
            name: &'a str,
        ) -> BoxFuture<'a, Result<Option<Value>, Status>> {
            let found = serde_json::json!({ "metadata": { "name": name }, "data": { "max": "2" } });
            ready(Ok((name != "gone").then_some(found))).boxed()
        }
    }
}
