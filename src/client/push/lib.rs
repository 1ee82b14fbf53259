//! Sends images to the cluster, and serves them on loopback. It is the client of the protocol in
//! [`coracle_common::cluster_images`], and needs nothing but a kubeconfig.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`name`] | the names of images in the cluster |
//! | [`source`], [`engine`] | what an argument means; archives from Docker, Podman and Buildah |
//! | [`files`] | the files of an archive or a directory |
//! | [`manifest`] | an image or an index with everything that it refers to |
//! | [`plan`] | which images are pushed under which names |
//! | [`remote`] | requests to the cluster, and when they are repeated |
//! | [`push`], [`upload`] | the order of a push; the upload of one blob |
//! | [`nodes`] | whether any node can run an image |
//! | [`workloads`] | what runs another digest of a pushed tag, and its restart |
//! | [`serve`] | the registry on loopback |
#![forbid(unsafe_code)]

pub mod engine;
pub mod files;
pub mod manifest;
pub mod name;
pub mod nodes;
pub mod plan;
pub mod push;
pub mod remote;
pub mod serve;
pub mod source;
pub mod upload;
pub mod workloads;
