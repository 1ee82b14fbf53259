//! Reads of stored API objects that authentication, authorization and admission need. Always the newest acknowledged
//! state: there is no cache in between that could lag behind a write.

use std::sync::Arc;

use coracle_apimachinery::client::Resource;
use coracle_apimachinery::reading::{Partial, Unreadable};
use coracle_apimachinery::status::Status;
use coracle_store::{KeyValue, Reader, Store, StoreError};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::collection::Scan;

/// A read that failed.
#[derive(Debug, thiserror::Error)]
pub enum ObjectError {
    #[error("reading the store")]
    Store(#[from] StoreError),
    #[error(transparent)]
    Unreadable(#[from] Box<Unreadable>),
    #[error("the stored object {key} cannot be read")]
    Damaged {
        key: String,
        #[source]
        source: serde_json::Error,
    },
}

/// What of `metav1.ObjectMeta` decisions depend on.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Meta {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub deletion_timestamp: Option<String>,
}

/// An object of which only the metadata matters.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Metadata {
    pub metadata: Meta,
}

/// Read access by group, plural, namespace and name.
#[derive(Clone)]
pub struct Objects {
    store: Store,
    pinned: Option<Arc<Reader>>,
}

/// The key prefix of a resource, or of a namespace of it: `/registry/<group or core>/<plural>/[<namespace>/]`.
pub fn prefix(group: &str, plural: &str, namespace: &str) -> String {
    let group = if group.is_empty() { "core" } else { group };
    ["/registry/", group, "/", plural, "/", namespace, if namespace.is_empty() { "" } else { "/" }].concat()
}

impl Objects {
    pub fn new(store: Store) -> Objects {
        Objects { store, pinned: None }
    }

    /// A handle whose scans all show the current revision. Reads of one object still show the newest. See [`Reader`] for the cost.
    pub fn pinned(&self) -> Result<Objects, ObjectError> {
        Ok(Objects { store: self.store.clone(), pinned: Some(self.reader()?) })
    }

    pub(crate) fn reader(&self) -> Result<Arc<Reader>, StoreError> {
        self.pinned.clone().map_or_else(|| self.store.reader().map(Arc::new), Ok)
    }

    /// Prepares a pass over the objects of a resource in `namespace`, or everywhere if that is empty.
    pub fn scan<'a>(&'a self, group: &'a str, plural: &'a str, namespace: &'a str) -> Scan<'a> {
        Scan { objects: self, group, plural, namespace }
    }

    /// As [`Objects::scan`].
    pub fn scan_of<'a>(&'a self, resource: &'a Resource, namespace: &'a str) -> Scan<'a> {
        self.scan(&resource.group, &resource.plural, namespace)
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The stored row; an empty or odd name finds nothing rather than another object.
    pub fn row(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Result<Option<KeyValue>, ObjectError> {
        if name.is_empty() || name.contains(['/', '\0']) || namespace.contains(['/', '\0']) {
            return Ok(None);
        }
        Ok(self.store.get((prefix(group, plural, namespace) + name).as_bytes())?)
    }

    pub fn get<T: DeserializeOwned>(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<T>, ObjectError> {
        self.row(group, plural, namespace, name)?.map(|row| decode(&row)).transpose()
    }

    /// Coracle's own records under a key prefix. The server writes them, and they are short: one for a node, member or port.
    pub fn records(&self, prefix: &'static str) -> Result<Vec<KeyValue>, ObjectError> {
        debug_assert!(!prefix.starts_with("/registry"), "API objects are read with `scan`");
        let reader = self.reader()?;
        let rows: Result<_, StoreError> = reader.rows(prefix.as_bytes()).collect();
        Ok(rows?)
    }
}

/// The result of a scan for a request that needs every object. An unreadable one fails the request, and is named in the response.
pub fn required<T>(read: Result<Partial<T>, ObjectError>) -> Result<T, Status> {
    read.map_err(Status::internal)?.complete().map_err(Status::internal)
}

/// Decodes a stored row.
pub fn decode<T: DeserializeOwned>(row: &KeyValue) -> Result<T, ObjectError> {
    coracle_apimachinery::json::from_slice(&row.value)
        .map_err(|source| ObjectError::Damaged { key: String::from_utf8_lossy(&row.key).into_owned(), source })
}

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::new_without_default, reason = "for tests")]
pub mod testing {
    //! A store with objects in it, for tests of everything that reads through [`Objects`].

    use super::*;
    use bytes::Bytes;
    use coracle_store::{Command, Op, Options, Txn, Writer};
    use serde_json::Value;

    /// A memory store and its writer.
    pub struct World {
        pub objects: Objects,
        writer: Writer,
    }

    impl World {
        pub fn new() -> World {
            let (store, writer) = Store::open(Options::memory()).unwrap();
            World { objects: Objects::new(store), writer }
        }

        fn apply(&mut self, op: Op) {
            let txn = Txn { compare: vec![], then: vec![op], or_else: vec![] };
            self.writer.apply(vec![Command::Txn(txn)], Bytes::new()).unwrap();
        }

        /// Stores `object` under the key that its metadata gives.
        pub fn put(&mut self, group: &str, plural: &str, object: Value) -> &mut World {
            let text = |name: &str| object["metadata"][name].as_str().unwrap_or("").to_owned();
            let key = prefix(group, plural, &text("namespace")) + &text("name");
            self.apply(Op::Put { key: key.into(), value: object.to_string().into(), lease: 0 });
            self
        }

        pub fn delete(&mut self, group: &str, plural: &str, namespace: &str, name: &str) {
            self.apply(Op::Delete { key: (prefix(group, plural, namespace) + name).into() });
        }
    }
}
