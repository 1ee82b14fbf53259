//! HTTPS services that the API server calls: webhooks (admission, conversion, authentication, authorization), OIDC issuers and
//! aggregated API servers.
//!
//! They are whatever somebody wrote and may do whatever they like: every call has a deadline, every answer a largest size, and
//! no call carries credentials of ours or follows a redirect.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`config`] | [`ClientConfig`]: `url` or `service`, and the authority that must vouch for it |
//! | [`dial`], [`endpoints`] | [`Dialer`]: from a URL or a Service to a connection |
//! | [`connections`] | [`Connections`] to one server, which are kept |
//! | `rotation` | which endpoint of a Service gets the next call |
//! | [`client`] | [`Client`]: calls of a webhook |
//! | [`tls`] | whom a server must prove to be |
#![forbid(unsafe_code)]

pub mod client;
pub mod config;
pub mod connections;
pub mod dial;
pub mod endpoints;
mod rotation;
pub mod tls;

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::expect_used, reason = "for tests")]
pub mod testing;
#[cfg(test)]
mod tests;

pub use client::{Client, url_of};
pub use config::{ClientConfig, ServiceReference};
pub use connections::Connections;
pub use dial::{Dialer, PodNetwork, Target};
pub use endpoints::Pod;
