//! The side of the clients, from a listening socket to requests.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `listener` | accepting, limits on connections, draining |
//! | `workers` | the threads |
//! | `socket` | a stream whose first bytes can be inspected |
//! | `preamble` | what the backend of a stream receives first |
//! | `proxy_protocol`, `tls`, `client_identity` | what may precede HTTP |
//! | `opening` | who the client is, and what its connection carries |
//! | `connection` | the life and the timeouts of one connection |
//! | `passing` | to and from the proxies of other nodes, for the Secrets that a node lacks |
//! | `passthroughs` | detects TLS streams that loop |
//! | `framing` | detects requests with two lengths |

mod client_identity;
mod connection;
mod framing;
mod listener;
mod opening;
pub(crate) mod passing;
mod passthroughs;
pub(crate) mod preamble;
mod proxy_protocol;
mod socket;
mod tls;
mod workers;

pub(crate) use client_identity::ClientIdentity;
pub(crate) use connection::Connection;
pub(crate) use listener::Admission;
pub use listener::Serving;
pub use passing::{PEER_NAME, Peer};
pub(crate) use passthroughs::Passthroughs;
pub(crate) use socket::keep_alive;
pub(crate) use tls::{Identity, Terms, TlsServer};
pub(crate) use workers::Workers;
