//! Compiles Ingresses and Gateway API objects into a routing table and a report on each. It performs no I/O, so the proxies and the
//! leader reach the same result from the same objects.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | [`table`], [`filter`] | the output for the proxy |
//! | `objects` | the input |
#![forbid(unsafe_code)]

pub mod filter;
mod objects;
pub mod table;

pub use objects::{Kind, Objects};
