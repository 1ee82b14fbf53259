//! The server's part: forwards datagrams between the connections of nodes.
//!
//! A datagram names only its destination. The hub replaces that name with the one under which the connection was authenticated,
//! and opens no connection itself, so it can reach nothing but the nodes that have connected to it.
//!
//! Hubs do not forward to each other, and admit nodes by their own server's copy of the store, so the relay needs no leader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use coracle_http::Io;
use coracle_http::progress::Progress;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout};

use crate::connection::Connection;
use crate::metrics::HUB;
use crate::wire::Frame;

/// A node may know one server under several addresses, and a dead connection lingers.
const MAX_CONNECTIONS: usize = 4;
/// A connection is not notified about further nodes, and learns of them when it asks again.
const MAX_FOLLOWED: usize = 1024;
/// How often the admission of an open connection is checked.
const ADMISSION_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two invitations of one node.
const INVITATION_INTERVAL: Duration = Duration::from_secs(1);
/// How long a refused node has to read the refusal.
const LINGER: Duration = Duration::from_secs(2);
/// The buffer of the stream to the server's own node.
const PIPE_BYTES: usize = 128 << 10;

/// Whether a node may use the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Granted,
    /// The cluster's switch is off.
    Disabled,
    /// There is no Node of that name.
    NoNode,
    /// The store could not be read. Open connections stay, and new ones are refused.
    Unknown,
}

/// What the hub needs from its server.
pub trait Nodes: Send + Sync {
    /// Whether the node may use the relay now.
    fn admission(&self, node: &str) -> Admission;

    /// Starts to ask the node to connect. Returns `false` if the server has no tunnel to it.
    fn invite(&self, node: &str) -> bool;
}

/// The hub of one server. Clones are one hub.
#[derive(Clone)]
pub struct Hub(Arc<Shared>);

struct Shared {
    nodes: Box<dyn Nodes>,
    own_node: Option<String>,
    /// The last connection of a node receives its datagrams. Presence is reported under this lock, and therefore in order.
    members: RwLock<Members>,
    invited: Mutex<BTreeMap<String, Instant>>,
}

type Members = BTreeMap<String, Vec<Arc<Member>>>;

struct Member {
    node: String,
    connection: Connection,
    /// The nodes whose arrival and departure are reported to this one.
    followed: Mutex<BTreeSet<String>>,
}

/// Removes a member when its connection ends or is dropped.
struct Registration<'a> {
    hub: &'a Shared,
    member: Arc<Member>,
}

impl Hub {
    /// `own_node` names the node in the server's process.
    pub fn new(nodes: Box<dyn Nodes>, own_node: Option<String>) -> Self {
        Self(Arc::new(Shared { nodes, own_node, members: RwLock::default(), invited: Mutex::default() }))
    }

    /// Serves a connection that the caller has authenticated as that of `node`.
    pub fn serve(&self, node: String, source: IpAddr, stream: Io, progress: Progress) -> BoxFuture<'static, ()> {
        let hub = self.0.clone();
        Box::pin(async move {
            if hub.own_node.as_ref() == Some(&node) {
                return tracing::debug!(%source, "another machine uses the name of this server's own node");
            }
            hub.serve(&node, Some(source), stream, progress).await;
        })
    }

    /// A connection in memory for the server's own node, if there is one.
    pub fn connect_own_node(&self) -> Option<Io> {
        let hub = self.0.clone();
        let node = hub.own_node.clone()?;
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        coracle_tasks::spawn(async move { hub.serve(&node, None, Box::new(far), Progress::default()).await });
        Some(Box::new(near))
    }
}

impl Shared {
    async fn serve(&self, node: &str, source: Option<IpAddr>, stream: Io, progress: Progress) {
        let admission = self.nodes.admission(node);
        if admission != Admission::Granted {
            tracing::debug!(node, ?admission, "refused a relay connection");
            if admission == Admission::Disabled {
                let _ = timeout(LINGER, report_disabled(stream)).await;
            }
            return;
        }
        let registration = self.register(node);
        let member = &*registration.member;
        if let Some(source) = source {
            member.connection.send(Frame::Observed(&source.to_canonical().to_string()));
        }
        let handle = |frame: Frame<'_>| match frame {
            Frame::Datagram { node, channel, payload } => self.forward(member, node, channel, payload),
            Frame::Find(node) => self.find(member, node),
            _ => {}
        };
        let expelled = async {
            while matches!(self.nodes.admission(node), Admission::Granted | Admission::Unknown) {
                sleep(ADMISSION_INTERVAL).await;
            }
        };
        tokio::select! {
            reason = member.connection.run(stream, progress, &handle) => {
                tracing::debug!(node, %reason, "relay connection closed");
            }
            () = expelled => tracing::debug!(node, "closing a relay connection that is no longer admitted"),
        }
    }

    fn register(&self, node: &str) -> Registration<'_> {
        let connection = Connection::new(&HUB);
        connection.send(Frame::Welcome(self.own_node.as_deref().unwrap_or_default()));
        let member = Arc::new(Member { node: node.to_owned(), connection, followed: Mutex::default() });
        let mut members = self.members.write();
        let connections = members.entry(node.to_owned()).or_default();
        connections.push(member.clone());
        if connections.len() > MAX_CONNECTIONS {
            connections.remove(0).connection.close();
        }
        for other in members.values().flatten().filter(|other| other.followed.lock().contains(node)) {
            other.connection.send(Frame::Present(node));
        }
        Registration { hub: self, member }
    }

    fn forward(&self, sender: &Member, destination: &str, channel: u8, payload: &[u8]) {
        sender.follow(destination);
        let members = self.members.read();
        if let Some(receiver) = members.get(destination).and_then(|all| all.last()) {
            receiver.connection.send(Frame::Datagram { node: &sender.node, channel, payload });
        } else {
            HUB.no_route_drops.fetch_add(1, Relaxed);
            sender.connection.send(Frame::Absent(destination));
        }
    }

    /// After an invitation, the response follows when the node has connected.
    fn find(&self, requester: &Member, node: &str) {
        requester.follow(node);
        let members = self.members.read();
        if members.contains_key(node) {
            requester.connection.send(Frame::Present(node));
        } else if !self.invite(node) {
            requester.connection.send(Frame::Absent(node));
        }
    }

    fn invite(&self, node: &str) -> bool {
        let now = Instant::now();
        let mut invited = self.invited.lock();
        if invited.get(node).is_some_and(|at| now - *at < INVITATION_INTERVAL) {
            return true;
        }
        if !self.nodes.invite(node) {
            return false;
        }
        invited.retain(|_, at| now - *at < INVITATION_INTERVAL);
        invited.insert(node.to_owned(), now);
        true
    }
}

impl Member {
    fn follow(&self, node: &str) {
        let mut followed = self.followed.lock();
        if !followed.contains(node) && followed.len() < MAX_FOLLOWED {
            followed.insert(node.to_owned());
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let node = self.member.node.as_str();
        let mut members = self.hub.members.write();
        let Some(connections) = members.get_mut(node) else { return };
        connections.retain(|other| !Arc::ptr_eq(other, &self.member));
        if !connections.is_empty() {
            return;
        }
        members.remove(node);
        for other in members.values().flatten() {
            if other.followed.lock().remove(node) {
                other.connection.send(Frame::Absent(node));
            }
        }
    }
}

async fn report_disabled(mut stream: Io) -> std::io::Result<u64> {
    stream.write_all(&Frame::Disabled.encode()).await?;
    stream.shutdown().await?;
    // Closing a socket with unread data resets the connection, which may discard the frame.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
}
