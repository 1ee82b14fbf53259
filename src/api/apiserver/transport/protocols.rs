//! What is not the API on the API's port.
//!
//! * Protocols of our own: TLS connections whose ALPN is not HTTP, between servers and from agents. Unlike on the API a client
//!   certificate is demanded: without one that our client CA signed no handler ever sees the connection.
//! * Paths that check credentials themselves, because those who ask are no users of the API yet (joining machines) or must be
//!   served when the API cannot be (servers looking for each other).

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_auth::pki::server_name;
use coracle_auth::routes;
use coracle_auth::{PeerCertificate, UserInfo};
use coracle_common::routes::Entrance;
use coracle_http::Io;
use coracle_http::progress::Progress;
use futures::future::BoxFuture;
use http::{Request, Response};
use parking_lot::RwLock;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

/// Raft between servers.
pub const PEER: &[u8] = b"coracle-peer/1";
/// Connections of a server that its peers cannot dial.
pub const CALLBACK: &[u8] = b"coracle-callback/1";
/// An agent's tunnel, on which the agent serves and we ask.
pub const LINK: &[u8] = b"coracle-link/1";
/// Datagrams between nodes.
pub const RELAY: &[u8] = b"coracle-relay/1";
/// The tunnel of a metered agent. One of the previous release offers [`LINK`] too, so this must be preferred.
pub const METERED_LINK: &[u8] = coracle_common::link::METERED_ALPN;
/// What TLS offers beside HTTP, in the order of preference.
pub const ALL: [&[u8]; 5] = [PEER, CALLBACK, METERED_LINK, LINK, RELAY];

/// Takes a connection over; it is cut when the returned future ends, and the future is dropped when the server stops (after
/// the API has drained).
pub type Handler = Arc<dyn Fn(Io, Progress, PeerIdentity, SocketAddr) -> BoxFuture<'static, ()> + Send + Sync>;

/// Whom the verified client certificate names.
#[derive(Clone, Debug)]
pub struct PeerIdentity {
    /// CN and O of the leaf.
    pub user: Arc<UserInfo>,
    /// When the leaf ends; long connections should not outlive it by much.
    pub not_after: SystemTime,
}

impl PeerIdentity {
    /// The id of the server that this is, if it is one.
    pub fn server_id(&self) -> Option<u64> {
        server_name::id_of_user(&self.user)
    }

    /// The name of the node that this is, if it is one.
    pub fn node_name(&self) -> Option<&str> {
        let is_node = self.user.groups.iter().any(|group| group == "system:nodes");
        self.user.name.strip_prefix("system:node:").filter(|name| is_node && !name.is_empty())
    }
}

/// Answers a request that nobody authenticated; the certificate is what the handshake brought along.
pub type UnauthenticatedHandler =
    Arc<dyn Fn(Request<Body>, PeerCertificate, SocketAddr) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// Whether a server or an agent may connect.
pub type MemberFilter = Arc<dyn Fn(&PeerIdentity) -> bool + Send + Sync>;

/// Receives the local and the remote address of a connection from a server or an agent.
pub type MemberObserver = Arc<dyn Fn(SocketAddr, SocketAddr) + Send + Sync>;

type Registry<K, V> = Arc<RwLock<Vec<(&'static K, V)>>>;

/// The handlers by protocol and path. Cheap to clone; all clones are one registry.
#[derive(Clone, Default)]
pub struct Protocols {
    handlers: Registry<[u8], Handler>,
    unauthenticated: Registry<str, UnauthenticatedHandler>,
    member_filter: Arc<RwLock<Option<MemberFilter>>>,
    member_observer: Arc<RwLock<Option<MemberObserver>>>,
}

impl Protocols {
    /// Gives requests for paths below `prefix` to `handler`, unauthenticated.
    pub fn on_path(&self, prefix: &'static str, handler: UnauthenticatedHandler) {
        self.unauthenticated.write().push((prefix, handler));
    }

    /// Who answers for a path, if it is not the API.
    pub fn unauthenticated_handler(&self, path: &str) -> Option<UnauthenticatedHandler> {
        self.unauthenticated
            .read()
            .iter()
            .find(|(prefix, _)| path.starts_with(prefix))
            .map(|(_, handler)| handler.clone())
    }

    /// Hands connections of this protocol (one of [`ALL`]) to `handler`, in place of an earlier one. A connection of a protocol
    /// that has no handler is closed.
    pub fn on(&self, alpn: &'static [u8], handler: Handler) {
        let mut handlers = self.handlers.write();
        handlers.retain(|(known, _)| *known != alpn);
        handlers.push((alpn, handler));
    }

    /// A registry with the same paths and the same filter, whose only protocol beside HTTP is this one.
    pub fn with_only(&self, alpn: &'static [u8], handler: Handler) -> Protocols {
        Protocols { handlers: Arc::new(RwLock::new(vec![(alpn, handler)])), ..self.clone() }
    }

    /// Closes new connections of the servers and agents that `filter` rejects, whatever their protocol.
    pub fn filter_members(&self, filter: MemberFilter) {
        *self.member_filter.write() = Some(filter);
    }

    /// Reports each accepted connection of a server or an agent to `observer`, whatever its protocol.
    pub fn observe_members(&self, observer: MemberObserver) {
        *self.member_observer.write() = Some(observer);
    }

    /// Reports an accepted connection if its peer is a server or an agent.
    pub(super) fn report(&self, peer: &PeerCertificate, local: SocketAddr, remote: SocketAddr) {
        let is_member = identity(peer.clone()).is_some_and(|it| it.server_id().is_some() || it.node_name().is_some());
        if is_member && let Some(observer) = self.member_observer.read().as_ref() {
            observer(local, remote);
        }
    }

    /// Whether the connection of this peer stays open.
    pub fn accepts(&self, peer: &PeerCertificate) -> bool {
        let member = identity(peer.clone()).filter(|it| it.server_id().is_some() || it.node_name().is_some());
        member.is_none_or(|member| self.member_filter.read().as_ref().is_none_or(|filter| filter(&member)))
    }

    /// The handler of a protocol, if its row in [`routes`] includes the peer.
    pub fn handler(&self, alpn: &[u8], peer: &PeerIdentity) -> Option<Handler> {
        let callers = routes::callers(Entrance::Protocol, "", std::str::from_utf8(alpn).ok()?).ok()?;
        if !routes::includes_peer(callers, Some(&peer.user)) {
            tracing::debug!(user = peer.user.name, reason = callers.refusal(), "refused a connection");
            return None;
        }
        self.handlers.read().iter().find(|(known, _)| *known == alpn).map(|(_, handler)| handler.clone())
    }
}

/// Checks a request for an [`UnauthenticatedHandler`] against its row in [`routes`].
///
/// # Errors
/// 404 without a row, 401 without the certificate that the row requires.
pub fn authorize(request: &Request<Body>, peer: &PeerCertificate) -> Result<(), Status> {
    let callers = routes::callers(Entrance::Listener, request.method().as_str(), request.uri().path())?;
    let is_included = routes::includes_peer(callers, identity(peer.clone()).as_ref().map(|peer| &*peer.user));
    if is_included { Ok(()) } else { Err(Status::unauthorized()) }
}

/// The identity of a peer that showed a good certificate.
pub fn identity(peer: PeerCertificate) -> Option<PeerIdentity> {
    match peer {
        PeerCertificate::Verified { user, not_after } => Some(PeerIdentity { user, not_after }),
        PeerCertificate::None | PeerCertificate::Rejected => None,
    }
}
