//! The API server's access to the store.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`backend`] | [`backend::StoreHandle`]: the store to read from and the log to write through |
//! | [`object`] | the stored form of objects: encoding, splicing in the resource version |
//! | [`metrics`] | latency, size and leader of the store |
//! | [`scan`] | reads stored bytes without parsing them |
//! | [`objects`] | [`objects::Objects`]: typed reads of stored objects |
//! | [`collection`] | scans of a resource in bounded memory |
//! | [`live`] | indexes that their readers keep up to date |
//! | [`heavy`] | long computations away from the async workers |
#![forbid(unsafe_code)]

pub mod backend;
pub mod collection;
pub mod heavy;
pub mod live;
pub mod metrics;
pub mod object;
pub mod objects;

pub use coracle_apimachinery::scan;
