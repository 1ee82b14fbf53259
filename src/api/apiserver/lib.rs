//! The API: one generic engine over stored bytes.
//!
//! # Layout
//! | file | what it holds |
//! | --- | --- |
//! | [`aggregation`] | aggregated API servers |
//! | [`audit`] | the audit log |
//! | [`confidential`] | error messages that must not be logged |
//! | [`definitions`] | CustomResourceDefinitions, and the kinds that they define |
//! | [`discovery`] | `/api`, `/apis` and below |
//! | [`encoding`] | request and response bodies |
//! | [`failures`] | the log of server-side request failures |
//! | [`flowcontrol`] | API Priority and Fairness (KEP-1040) |
//! | [`footprint`] | the limit on what the objects of a namespace occupy in memory and in the store |
//! | [`health`] | `/livez`, `/readyz`, `/healthz`, `/ping`, `/version` |
//! | `images` | who may use the images that were pushed to the cluster |
//! | [`kinds`] | the kinds that are served |
//! | [`metrics`] | request metrics |
//! | [`nodes`] | requests from the API server to nodes |
//! | [`openapi`] | OpenAPI v2 and v3 documents |
//! | [`reading`] | the verbs get, list and watch |
//! | `refusals` | the requests of service accounts that were refused or named an unknown kind |
//! | [`relay`] | requests that are forwarded to another server |
//! | `request_span` | the span that names a request in the log |
//! | [`reviews`] | access reviews, token reviews and token requests |
//! | [`routing`] | from a URL to a verb |
//! | [`service`] | `ApiServer`: the whole API as one `tower::Service` |
//! | [`subresource`] | subresources |
//! | [`table`] | `meta.k8s.io` Tables: what `kubectl get` prints |
//! | [`transport`] | connections to the API's port |
//! | [`writing`] | the verbs create, update, patch and delete |
//! | [`zpages`] | `/statusz` and `/flagz` |
#![forbid(unsafe_code)]

pub mod aggregation;
pub mod audit;
pub mod confidential;
pub mod definitions;
pub mod discovery;
pub mod encoding;
#[cfg(test)]
mod engine_tests;
pub mod failures;
pub mod flowcontrol;
pub mod footprint;
pub mod health;
mod images;
pub mod kinds;
pub mod metrics;
pub mod nodes;
pub mod openapi;
pub mod reading;
mod refusals;
pub mod relay;
mod request_span;
pub mod reviews;
pub mod routing;
pub mod service;
pub mod subresource;
pub mod table;
pub mod transport;
pub mod writing;
pub mod zpages;

pub use reviews::Answers;
pub use service::{ApiServer, Parts, client};

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::new_without_default, reason = "for tests")]
pub mod testing;
#[cfg(test)]
mod upstream_tests;
