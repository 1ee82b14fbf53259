//! Makes decoded objects small: shortens their texts, shares their equal parts, and counts the bytes that remain.
//!
//! The global interner would not do: it keeps an entry for each part that has no equal, and does not say what an object has added.

use std::any::Any;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use coracle_apimachinery::selector::Labels;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::{Deserialize, Deserializer};

use super::images::{ImageId, ListedName, NodeImages};
use super::pod::{Pod, Runtime};
use super::routes::Tls;
use super::workload::Active;
use super::{List, Object, Port, Text, Time, Uid};

/// Bytes that are kept of a [`Text`]. Names are shorter, and a finding quotes half as much.
const TEXT_MAX: usize = 2048;
/// Parts that are remembered. Objects arrive in the order of their names, so siblings are adjacent.
const PARTS_MAX: usize = 1024;
/// The allocator's granularity for small blocks.
const BLOCK: usize = 16;

/// A part that equal objects hold only once.
#[derive(Default, PartialEq)]
pub(crate) struct Shared<T>(Arc<T>);

/// The shared parts of the latest objects.
#[derive(Default)]
pub(crate) struct Pool {
    /// By their hash. A collision only prevents sharing.
    parts: HashMap<u64, Arc<dyn Any + Send + Sync>>,
    /// The hash of the part that is being visited.
    hasher: DefaultHasher,
    /// The size of the object that is being visited.
    bytes: usize,
}

/// An object of the model, or a field of one.
pub(crate) trait Part {
    /// Shortens and shares what it contains, and reports the contents and their allocations to the pool.
    fn compact(&mut self, pool: &mut Pool);
}

impl Pool {
    /// Returns the bytes that the object does not share with earlier ones.
    pub(crate) fn compact(&mut self, object: &mut dyn Part) -> usize {
        if self.parts.len() >= PARTS_MAX {
            self.clear();
        }
        self.bytes = size_of_val(object);
        object.compact(self);
        self.bytes
    }

    pub(crate) fn clear(&mut self) {
        self.parts.clear();
    }

    fn count(&mut self, bytes: usize) {
        self.bytes += bytes.next_multiple_of(BLOCK);
    }

    fn count_text(&mut self, text: &str) {
        text.hash(&mut self.hasher);
        self.count(text.len());
    }
}

impl<T> Shared<T> {
    pub(crate) fn new(part: T) -> Self {
        Self(Arc::new(part))
    }

    /// Returns none once a pool has the part.
    pub(crate) fn get_mut(&mut self) -> Option<&mut T> {
        Arc::get_mut(&mut self.0)
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Shared<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(deserializer).map(Self::new)
    }
}

impl<T: Part + PartialEq + Send + Sync + 'static> Part for Shared<T> {
    fn compact(&mut self, pool: &mut Pool) {
        let Some(part) = self.get_mut() else { return };
        let bytes_before = pool.bytes;
        let outer = std::mem::take(&mut pool.hasher);
        std::any::TypeId::of::<T>().hash(&mut pool.hasher);
        part.compact(pool);
        let hash = std::mem::replace(&mut pool.hasher, outer).finish();
        pool.hasher.write_u64(hash);
        match pool.parts.get(&hash).and_then(|known| known.clone().downcast::<T>().ok()) {
            Some(known) if known == self.0 => {
                self.0 = known;
                pool.bytes = bytes_before;
            }
            _ => {
                pool.count(size_of::<T>() + 2 * size_of::<usize>());
                pool.parts.insert(hash, self.0.clone());
            }
        }
    }
}

macro_rules! scalars {
    ($($type:ty),*) => {
        $(impl Part for $type {
            fn compact(&mut self, pool: &mut Pool) {
                self.hash(&mut pool.hasher);
            }
        })*
    };
}

scalars!(bool, u16, u32, i32, i64, Time, Uid, Runtime, ImageId, ListedName);

impl Part for Text {
    fn compact(&mut self, pool: &mut Pool) {
        shorten(self, TEXT_MAX);
        pool.count_text(self);
    }
}

/// The model uses a `String` for a text that is parsed, and so must stay whole.
impl Part for String {
    fn compact(&mut self, pool: &mut Pool) {
        pool.count_text(self);
    }
}

impl<T: Part> Part for Option<T> {
    fn compact(&mut self, pool: &mut Pool) {
        self.is_some().hash(&mut pool.hasher);
        if let Some(part) = self {
            part.compact(pool);
        }
    }
}

impl<T: Part> Part for Box<T> {
    fn compact(&mut self, pool: &mut Pool) {
        pool.count(size_of::<T>());
        (**self).compact(pool);
    }
}

impl<T: Part> Part for List<T> {
    fn compact(&mut self, pool: &mut Pool) {
        pool.hasher.write_usize(self.len());
        pool.count(size_of_val(&**self));
        self.iter_mut().for_each(|item| item.compact(pool));
    }
}

impl<Spec: Part, Status: Part> Part for Object<Spec, Status> {
    fn compact(&mut self, pool: &mut Pool) {
        self.metadata.compact(pool);
        self.spec.compact(pool);
        self.status.compact(pool);
    }
}

impl Part for Pod {
    fn compact(&mut self, pool: &mut Pool) {
        self.metadata.compact(pool);
        self.node_name.compact(pool);
        self.address.compact(pool);
        self.spec.compact(pool);
        self.status.compact(pool);
    }
}

impl Part for NodeImages {
    fn compact(&mut self, pool: &mut Pool) {
        self.names.compact(pool);
    }
}

impl Part for Labels {
    fn compact(&mut self, pool: &mut Pool) {
        for (key, value) in self.iter() {
            pool.count_text(key);
            pool.count_text(value);
        }
    }
}

impl Part for LabelSelector {
    fn compact(&mut self, pool: &mut Pool) {
        let labels = self.match_labels.iter().flatten().flat_map(|(key, value)| [key, value]);
        let expressions = self.match_expressions.iter().flatten();
        for text in labels.chain(expressions.flat_map(|it| it.values.iter().flatten().chain([&it.key, &it.operator]))) {
            pool.count(size_of::<String>());
            pool.count_text(text);
        }
        if self.match_labels.is_some() {
            // The smallest node of a B-tree has eleven entries.
            pool.count(size_of::<[(String, String); 11]>());
        }
    }
}

impl Part for Port {
    fn compact(&mut self, pool: &mut Pool) {
        match self {
            Port::Number(number) => number.compact(pool),
            Port::Name(name) => name.compact(pool),
        }
    }
}

impl Part for Tls {
    fn compact(&mut self, pool: &mut Pool) {
        match self {
            Tls::Several(entries) => entries.compact(pool),
            Tls::One(entry) => entry.compact(pool),
        }
    }
}

impl Part for Active {
    fn compact(&mut self, pool: &mut Pool) {
        match self {
            Active::Pods(count) => pool.hasher.write_usize(*count),
            Active::Jobs(jobs) => jobs.compact(pool),
        }
    }
}

pub(crate) fn shorten(text: &mut Text, bytes: usize) {
    if text.len() > bytes {
        *text = format!("{}...", &text[..text.floor_char_boundary(bytes)]).into();
    }
}
