//! What the two scans of a collection share: [`Client::scan`](crate::client::Client::scan) over the API, and `Objects::scan` in
//! the crate `storage` over the store.
//!
//! A scan holds one page of bytes and shows each object to its caller, which keeps only what it needs. An object that cannot be
//! decoded is recorded in [`unreadable`] and skipped. The result is therefore a [`Partial`], which yields its value only once the
//! caller has chosen what a skipped object means.

pub mod unreadable;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use serde::de::DeserializeOwned;

pub use self::unreadable::Unreadable;
use crate::{json, scan};

/// One object during a scan.
#[derive(Clone, Copy, Debug)]
pub struct Item<'a> {
    /// Empty for cluster scope.
    pub namespace: &'a str,
    /// `metadata.name`.
    pub name: &'a str,
    /// The resource version. The JSON of an object from the store does not contain it.
    pub revision: u64,
    /// The whole object.
    pub json: &'a [u8],
}

/// What a scan's visitor returns. An error marks the object as unreadable, and the scan continues.
pub type Step = serde_json::Result<ControlFlow<()>>;

impl Item<'_> {
    /// Decodes the object with `null` for its `managedFields`. An update with that value leaves them unchanged.
    ///
    /// # Errors
    /// The object is no `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        json::from_slice(&without_managed_fields(self.json))
    }
}

pub(crate) fn without_managed_fields(json: &[u8]) -> Cow<'_, [u8]> {
    let Some(fields) = scan::find(json, &["metadata", "managedFields"]) else { return Cow::Borrowed(json) };
    let (before, rest) = json.split_at(fields.as_ptr().addr() - json.as_ptr().addr());
    Cow::Owned([before, b"null", &rest[fields.len()..]].concat())
}

/// The objects that a scan has skipped.
#[derive(Clone, Debug, Default)]
pub struct Gaps {
    first: Option<Box<Unreadable>>,
    namespaces: BTreeSet<String>,
}

impl Gaps {
    /// Adds an object, and reports it.
    pub fn record(&mut self, object: Unreadable) {
        object.report();
        self.add(object);
    }

    /// Adds an object without reporting it, because the fault may lie elsewhere.
    pub fn add(&mut self, object: Unreadable) {
        self.namespaces.insert(object.namespace.clone());
        self.first.get_or_insert_with(|| Box::new(object));
    }

    /// The first object that was skipped.
    #[must_use]
    pub fn first(&self) -> Option<&Unreadable> {
        self.first.as_deref()
    }

    /// The namespaces of the objects that were skipped. An empty name stands for cluster scope.
    pub fn namespaces(&self) -> impl Iterator<Item = &str> {
        self.namespaces.iter().map(String::as_str)
    }

    /// Whether an object of this namespace, or one of cluster scope, was skipped.
    #[must_use]
    pub fn affects(&self, namespace: &str) -> bool {
        self.namespaces.contains(namespace) || self.namespaces.contains("")
    }
}

/// The result of a scan, which lacks the objects that could not be decoded.
#[derive(Debug)]
#[must_use = "choose what an unreadable object means: `complete`, `noting` or `skip_unreadable`"]
pub struct Partial<T = ()> {
    value: T,
    gaps: Gaps,
}

impl<T> Partial<T> {
    /// A value that was computed without the objects in `gaps`.
    pub fn new(value: T, gaps: Gaps) -> Self {
        Self { value, gaps }
    }

    /// Another value with the same gaps.
    pub fn with<U>(self, value: U) -> Partial<U> {
        Partial { value, gaps: self.gaps }
    }

    /// For a decision that needs every object, such as admitting a request or deleting what nothing uses. Over the objects of all
    /// namespaces, use [`Partial::noting`] where possible, so that one tenant cannot stop the others.
    ///
    /// # Errors
    /// The first object that was skipped.
    pub fn complete(self) -> Result<T, Box<Unreadable>> {
        self.gaps.first.map_or(Ok(self.value), Err)
    }

    /// For decisions by namespace: adds what was skipped to `gaps`, which the caller consults before each decision.
    pub fn noting(mut self, gaps: &mut Gaps) -> T {
        gaps.namespaces.append(&mut self.gaps.namespaces);
        gaps.first = gaps.first.take().or(self.gaps.first);
        self.value
    }

    /// For reports, and for work in which a missing object only means that nothing is done or granted for it.
    pub fn skip_unreadable(self) -> T {
        self.value
    }
}
