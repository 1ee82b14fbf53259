//! HTTP and TLS connections of every component.
//!
//! hyper, h2, tokio-rustls and tungstenite are generic over stream, body, service and executor, and each combination is another copy
//! of their machine code. Here there is one of each: [`Io`], [`Body`](coracle_apimachinery::body::Body), [`server::Service`] and
//! [`Executor`]. Functions return boxed futures, because the body of an `async fn` is compiled in the crate that awaits it.
//! `clippy.toml` keeps other crates from setting up connections themselves.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `io`, `executor` | the stream and the executor of every connection |
//! | `lenient` | a stream to a server that may close it abruptly |
//! | [`progress`] | deadlines that follow a connection's round trip and progress |
//! | [`tls`] | handshakes, and trust in servers outside the cluster's own PKI |
//! | [`listener`], [`places`] | the accept loop, and which connections are kept at the limit |
//! | [`server`] | the server side of one connection |
//! | [`websocket`] | the WebSocket handshake, and messages on an upgraded connection |
//! | [`client`] | the client side of one connection |
//! | [`addresses`] | loopback, and the addresses that untrusted input must not lead to |
//! | [`proxy`] | which proxy a request goes through |
//! | [`race`] | the first success of several ways to connect |
//! | [`connect`] | from a URL to a stream: TCP, proxy tunnels, TLS |
//! | [`pool`] | a client for URLs that keeps its connections |
//! | [`kubeconfig_file`], [`kubeconfig`] | the entries of kubeconfig files; the server, trust and credential of a context |
//! | [`bearer`] | the bearer token of a request |
//! | [`origin`] | whether a request may come from another web site |
#![forbid(unsafe_code)]

pub mod addresses;
pub mod bearer;
pub mod client;
pub mod connect;
mod executor;
mod io;
pub mod kubeconfig;
pub mod kubeconfig_file;
mod lenient;
pub mod listener;
pub mod origin;
pub mod places;
pub mod pool;
pub mod progress;
pub mod proxy;
pub mod race;
pub mod server;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "for tests")]
pub mod testing;
pub mod tls;
pub mod websocket;

pub use executor::Executor;
pub use io::{Io, Stream, minimize_latency};
pub use lenient::Lenient;
