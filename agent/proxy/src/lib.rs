//! The data plane of ingress: executes a routing table. It knows no Kubernetes objects, and neither binds ports nor writes files.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `options`, `proxy` | the interface: table, endpoints, listeners, metrics |
//! | `server` | threads, accepting, PROXY protocol, TLS, the life of a client's connection, and passing it on to another node |
//! | `entrance` | the peers and the redirection of an entry point |
//! | `request` | the tower service: checks a request, routes it and forwards it |
//! | `path`, `headers` | the normalized path; hop-by-hop and forwarding headers |
//! | `oddities` | requests that only Traefik or only nginx refuses |
//! | `clients` | the clients of a request that passes several times |
//! | `work`, `queue` | the budget of a request; long work, for which namespaces take turns |
//! | `gauge`, `paced` | how full the process's memory is; streams that give buffers back and keep within it |
//! | `memory` | each namespace's share of the memory for buffered and compressed bodies |
//! | `router` | the table, indexed by host and path |
//! | `filters` | the steps between a match and a backend |
//! | `upstream` | endpoints, pooled connections, timeouts and retries |
//! | `upload`, `response`, `tunnel` | bodies in both directions, and connections that are forwarded as bytes |
//! | `batch` | makes the small writes of all connections together |
//! | `record`, `metrics` | the access log and Prometheus metrics |
//! | `health` | whether backends work, as evidence for the diagnosis |
//! | `traefik` | the same under Traefik's names, when its chart's values or a monitor need them |
//!
//! # Tasks
//! A connection stays on one thread together with the backend connections that it uses, so a request wakes no other thread.
//!
//! | task | begins | ends |
//! | --- | --- | --- |
//! | acceptor of a port | with [`Proxy::serve`] | when its [`Serving`] stops accepting |
//! | client connection, HTTP/2 stream, tunnel | with the client | with the client, a limit or a drain |
//! | backend connection | with a request that finds none | when it is idle or its request is abandoned |
//! | timeout of an upload | when the response ends before it | with the upload, or when the backend stops reading |
//! | batch of writes | with the first small write of a turn | after one poll |
//! | rest of a write | when a batch finds a socket full | when it is written, or with its connection |
//! | sweeper of a pool | with the first pooled connection | when the pool is empty |
#![forbid(unsafe_code)]

mod batch;
mod clients;
mod entrance;
mod filters;
mod gauge;
mod headers;
mod health;
mod memory;
mod metrics;
mod oddities;
mod options;
mod paced;
mod path;
mod proxy;
mod queue;
mod record;
mod request;
mod response;
mod router;
mod server;
#[cfg(test)]
mod tests;
mod timer;
mod traefik;
mod tunnel;
mod upload;
mod upstream;
mod work;

pub use gauge::ProcessMemory;
pub use options::{AccessLog, Limits, Options};
pub use proxy::Proxy;
pub use server::{PEER_NAME, Peer, Serving};
