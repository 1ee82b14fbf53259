//! Request and response bodies.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`codec`] | bodies in and out |
//! | [`convert`] | conversion between served versions and the storage version, for the few kinds that have more than one shape |
//! | [`yaml`] | answers as YAML |

pub mod codec;
pub mod convert;
pub mod yaml;
