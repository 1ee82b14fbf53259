//! The API: one generic engine over stored bytes.
//!
//! # Layout
//! | file | what it holds |
//! | --- | --- |
//! | [`aggregation`] | aggregated API servers |
//! | [`audit`] | the audit log |
//! | [`confidential`] | which refusals stay out of logs |
//! | [`definitions`] | CustomResourceDefinitions, and the kinds that they define |
//! | [`discovery`] | `/api`, `/apis` and below |
//! | [`encoding`] | request and response bodies |
//! | [`failures`] | the log of requests that fail for a reason of the server's own |
//! | [`flowcontrol`] | API Priority and Fairness (KEP-1040) |
//! | [`health`] | `/livez`, `/readyz`, `/healthz`, `/ping`, `/version` |
//! | [`kinds`] | the kinds that are served |
//! | [`metrics`] | what is counted of requests |
//! | [`nodes`] | requests from the API server to nodes |
//! | [`openapi`] | OpenAPI v3 documents, one per group and version, and v2's single one (`v2`, `gnostic`), written from the table and the rows of `RESOURCES` |
//! | [`reading`] | the verbs get, list and watch |
//! | [`relay`] | requests that go on to somebody else's server |
//! | `request_span` | the span that names a request in the log |
//! | [`reviews`] | kinds that are questions: reviews of access and of tokens, and token requests |
//! | [`routing`] | from a URL to a verb |
//! | [`service`] | `ApiServer`: the whole API as one `tower::Service` |
//! | [`subresource`] | Subresources: what lies below an object's path |
//! | [`table`] | `meta.k8s.io` Tables: what `kubectl get` prints |
//! | [`transport`] | connections to the API's port |
//! | [`writing`] | the verbs create, update, patch and delete |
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
pub mod health;
pub mod kinds;
pub mod metrics;
pub mod nodes;
pub mod openapi;
pub mod reading;
pub mod relay;
mod request_span;
pub mod reviews;
pub mod routing;
pub mod service;
pub mod subresource;
pub mod table;
pub mod transport;
pub mod writing;

pub use reviews::Answers;
pub use service::{ApiServer, Parts, client};

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::expect_used, reason = "for tests")]
pub mod testing;
#[cfg(test)]
mod upstream_tests;
