//! Generic code that several crates need, instantiated here once.
//!
//! When it optimizes for size, rustc links an instance of a generic function from a dependency if one has it, and otherwise compiles
//! its own. The decoder of a Pod is half a MiB. Nothing calls these functions, and the linker drops what no crate uses.

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::{authentication, certificates, discovery, resource, storage};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::json;

/// Public so that it is compiled.
pub static INSTANCES: &[fn(&[u8])] = &[
    codec::<core::Node>,
    codec::<core::Pod>,
    decoder::<authentication::v1::TokenRequest>,
    decoder::<certificates::v1::CertificateSigningRequest>,
    decoder::<core::ConfigMap>,
    decoder::<core::PersistentVolume>,
    decoder::<core::PersistentVolumeClaim>,
    decoder::<core::Secret>,
    decoder::<discovery::v1::EndpointSlice>,
    decoder::<resource::v1::ResourceClaim>,
    decoder::<storage::v1::CSIDriver>,
    decoder::<storage::v1::VolumeAttachment>,
    tasks::<()>,
    tasks::<std::io::Result<()>>,
];

fn decoder<T: DeserializeOwned>(bytes: &[u8]) {
    drop(json::from_slice::<T>(bytes));
}

fn codec<T: DeserializeOwned + Serialize>(bytes: &[u8]) {
    if let Ok(object) = json::from_slice::<T>(bytes) {
        drop((serde_json::to_vec(&object), serde_json::to_value(&object)));
    }
}

fn tasks<T: Send + 'static>(_: &[u8]) {
    coracle_tasks::spawn(std::future::pending::<T>());
    coracle_tasks::spawn_blocking::<T>(|| unreachable!());
    tokio_util::task::TaskTracker::new().spawn(coracle_tasks::boxed(std::future::pending::<T>()));
}
