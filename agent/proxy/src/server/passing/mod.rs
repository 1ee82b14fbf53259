//! Passes what needs a Secret that this node lacks on to the proxy of a node that holds it.
//!
//! A connection is passed on as bytes if its handshake or its stream needs the Secret. Otherwise this proxy reads the requests, and
//! passes on those whose routes need one. The other proxy serves both as if the client had connected to it.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `peers` | the proxies of the cluster, and the order in which they are tried |
//! | `link` | TLS between two proxies, and the description of the client |
//! | `requests` | single requests |

mod link;
mod peers;
mod requests;

use std::io;
use std::sync::Arc;

use coracle_routes::table::Name;

pub use self::link::PEER_NAME;
pub(super) use self::link::{PROTOCOL, accept};
pub use self::peers::Peer;
pub(crate) use self::peers::Peers;
pub(super) use self::requests::Links;
pub(crate) use self::requests::divert;
use super::Connection;
use super::socket::Socket;
use crate::record::Record;
use crate::tunnel;
use crate::upstream::DEFAULT_READ_TIMEOUT;

/// Why a client is not passed on, or not taken over.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("no other node with a proxy holds Secret {0}")]
    NoHolder(Name),
    #[error("the connection has been passed on too often")]
    TooManyPasses,
    #[error("no node that holds Secret {0} accepts the connection")]
    Unreachable(Name, #[source] io::Error),
    #[error("the peer is not the proxy of a node")]
    Stranger,
    #[error("the proxy of that node cannot serve the client")]
    Declined,
    #[error("the exchange with the proxy of another node failed")]
    Exchange(#[from] hyper::Error),
}

/// Passes a connection on with the bytes that `socket` has received, or closes it.
pub(super) async fn forward(connection: Arc<Connection>, socket: Socket, secrets: Vec<Name>, starttls: bool) {
    let mut record = Record::of_passing(connection.clone());
    match link::open(&connection, &secrets, starttls).await {
        Ok((holder, address)) => {
            record.backend = Some(address);
            // A reset from the holder must reach the client.
            connection.closer.reset_unless_shut_down();
            tunnel::copy(Box::new(socket), holder, DEFAULT_READ_TIMEOUT, &mut record).await;
        }
        Err(error) => record.fail_to_pass(&error),
    }
}
