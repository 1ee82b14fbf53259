//! The formats of container images, which nodes, the registry and clients share.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`mod@reference`] | names of images and how short ones are completed |
//! | [`compression`] | gzip, zstd, bzip2 and lz4, recognised by content |
//! | `hasher` | SHA-256 of blobs and layers |
//! | [`tar_reader`] | tar streams, read as Go reads them |
//! | [`json`] | JSON, read as Go reads it |
//! | [`platform`] | which images run on this machine |
//! | [`archive`] | the files of an OCI layout or docker archive |
//! | [`catalog`] | the images in an archive and their names |
//! | [`bounds`] | limits on the memory and disk that an image may use |
//! | [`config`] | reading an image's configuration |
//! | [`manifest`] | manifests and indexes, the entry for this machine |
//! | [`saved`] | imported images on their way into a backup and back |
//! | `error` | why an image is not available |
#![forbid(unsafe_code)]

pub mod archive;
pub mod bounds;
pub mod catalog;
pub mod compression;
pub mod config;
mod error;
mod hasher;
pub mod json;
pub mod manifest;
pub mod platform;
pub mod reference;
pub mod saved;
pub mod tar_reader;

pub use config::ImageConfig;
pub use error::{ImageError, ImageResult};
pub use hasher::Hasher;
pub use reference::{BUILTIN_PREFIX, Reference};

/// Bytes for people: `12.3MB`.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    match bytes {
        0..1_000 => format!("{bytes}B"),
        1_000..1_000_000 => format!("{:.1}kB", bytes as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{:.1}MB", bytes as f64 / 1e6),
        _ => format!("{:.2}GB", bytes as f64 / 1e9),
    }
}
