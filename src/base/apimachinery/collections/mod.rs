//! An ordered map and set with little machine code, in place of the standard library's B-trees.
//!
//! A `BTreeMap` compiles to about 8 KiB for each pair of key and value types, and the program has hundreds of such pairs.
//! These types keep their entries in a sorted list of short sorted lists, which needs only the code of `Vec`. Their methods,
//! order, hashes, debug output and serialized form are those of `BTreeMap` and `BTreeSet`.
//!
//! Maps that Kubernetes types contain, such as labels, stay `BTreeMap`s, because those instances exist anyway.

mod entry;
mod iter;
mod map;
mod serialization;
mod set;
#[cfg(test)]
mod tests;

pub use entry::{Entry, OccupiedEntry, VacantEntry};
pub use iter::{IntoIter, IntoKeys, Iter, IterMut, Keys, Values};
pub use map::OrdMap;
pub use set::OrdSet;
