//! The control loops that need the server's keys, its store or its membership. All others are in `coracle_controllers`.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`aggregation`] | the controllers of APIServices |
//! | [`api_endpoints`] | the endpoints of `default/kubernetes` |
//! | [`flow_objects`] | the objects of API Priority and Fairness |
//! | [`holder_records`] | deletes the holder records of deleted Nodes |
//! | [`housekeeping`] | periodic tasks of the leader |
//! | [`manifests`] | applies the files in `DATA/server/manifests` |
//! | [`metrics_services`] | the Services by which kube-prometheus finds schedulers and controller managers |
//! | [`objects`] | reads and writes of the objects that the server itself maintains |
//! | [`pod_requests`] | deletes old PodCertificateRequests |
//! | [`server_aliases`] | the external addresses of the servers |
//! | [`serving_bundle`] | publishes the CAs of the API as a ClusterTrustBundle |
//! | [`signer`] | the built-in certificate signers |
//! | [`token_secrets`] | fills and deletes service account token Secrets |
#![forbid(unsafe_code)]

pub mod aggregation;
pub mod api_endpoints;
pub mod flow_objects;
pub mod holder_records;
pub mod housekeeping;
pub mod manifests;
pub mod metrics_services;
pub mod objects;
pub mod pod_requests;
pub mod server_aliases;
pub mod serving_bundle;
pub mod signer;
pub mod token_secrets;
