//! The control loops that need the server's keys, its store or its membership. All others are in `coracle_controllers`.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`aggregation`] | the loops behind APIServices |
//! | [`api_endpoints`] | the servers behind `default/kubernetes` |
//! | [`flow_objects`] | writes what API Priority and Fairness needs in the store |
//! | [`housekeeping`] | periodic tasks of the leader |
//! | [`manifests`] | `DATA/server/manifests` |
//! | [`metrics_services`] | the Services by which kube-prometheus finds schedulers and controller managers |
//! | [`objects`] | reads and writes of the objects that the server itself maintains |
//! | [`signer`] | the built-in signers |
//! | [`token_secrets`] | fills such Secrets, deletes them with their account, cleans up unused ones |
#![forbid(unsafe_code)]

pub mod aggregation;
pub mod api_endpoints;
pub mod flow_objects;
pub mod housekeeping;
pub mod manifests;
pub mod metrics_services;
pub mod objects;
pub mod signer;
pub mod token_secrets;
