//! The ports on the host's loopback address that lead to the nodes, and the ports on the bridge that lead to the host.
//!
//! Connections are copied in user space, so they need no link, rule or setting on the host.

use std::io;
use std::net::{self, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::dns;
use crate::DevError;
use crate::error::Step;
use crate::folder::Record;
use crate::network::addresses;
use crate::network::switch::Switch;
use crate::node::API_PORT;
use crate::spec::Role;

/// Further connections to a port wait in its backlog.
const MAX_CONNECTIONS: usize = 4096;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const HELLO_TIMEOUT: Duration = Duration::from_secs(30);
/// After this time, the next candidate is tried beside one that has not responded.
const PATIENCE: Duration = Duration::from_secs(2);
const TLS_HANDSHAKE: u8 = 22;
const TLS_HEADER: usize = 5;
/// The pause after a failure such as a lack of file descriptors.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A node that is running and has its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub address: Ipv4Addr,
    pub role: Role,
}

/// Where the connections to a port go.
#[derive(Clone, Copy)]
enum Destination {
    Api,
    Nodes { port: u16 },
    Host(SocketAddr),
    NameServers,
}

/// The ports before they are served.
pub(super) struct Forwarder {
    pub api_port: u16,
    switch: Arc<Switch>,
    listeners: Vec<(net::TcpListener, Destination)>,
    dns: Option<net::UdpSocket>,
}

#[derive(Clone)]
struct Route {
    destination: Destination,
    switch: Arc<Switch>,
    targets: watch::Receiver<Vec<Target>>,
}

impl Forwarder {
    pub fn bind(record: &Record, switch: &Arc<Switch>) -> Result<Forwarder, DevError> {
        let bind = |port, flag| {
            net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|source| DevError::Port { port, flag, source })
        };
        let mut listeners = Vec::new();
        for publish in &record.spec.publish {
            listeners
                .push((bind(publish.host_port, "--publish HOSTPORT:PORT")?, Destination::Nodes { port: publish.port }));
        }
        let api = match bind(record.api_port.unwrap_or(0), "--api-port") {
            // Another program has taken the port while the cluster was stopped.
            Err(_) if record.spec.api_port.is_none() => bind(0, "--api-port")?,
            bound => bound?,
        };
        let api_port = api.local_addr().step("read the API's port")?.port();
        listeners.push((api, Destination::Api));
        let mut forwarder = Forwarder { api_port, switch: switch.clone(), listeners, dns: None };
        if !record.spec.offline {
            let address = forwarder.listen_on_bridge(dns::PORT, Destination::NameServers)?;
            forwarder.dns = Some(switch.inside(|| net::UdpSocket::bind(address))?.step("open the cluster's DNS port")?);
        }
        Ok(forwarder)
    }

    /// Returns an address at which the nodes reach this address of the host.
    pub fn expose(&mut self, address: SocketAddr) -> Result<SocketAddr, DevError> {
        self.listen_on_bridge(0, Destination::Host(address))
    }

    /// Serves the ports on a thread of their own, with the targets that are sent to the result.
    pub fn start(self) -> Result<watch::Sender<Vec<Target>>, DevError> {
        let step = "start forwarding";
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().step(step)?;
        let (sender, targets) = watch::channel(Vec::new());
        let mut servers: Vec<BoxFuture<'static, ()>> = Vec::new();
        let context = runtime.enter();
        for (listener, destination) in self.listeners {
            let listener = listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener)).step(step)?;
            servers.push(
                serve(listener, Route { destination, switch: self.switch.clone(), targets: targets.clone() }).boxed(),
            );
        }
        if let Some(socket) = self.dns {
            let socket =
                socket.set_nonblocking(true).and_then(|()| tokio::net::UdpSocket::from_std(socket)).step(step)?;
            servers.push(dns::serve(socket).boxed());
        }
        drop(context);
        let thread = std::thread::Builder::new().name("forwarder".to_owned());
        thread.spawn(move || runtime.block_on(join_all(servers))).step(step)?;
        Ok(sender)
    }

    fn listen_on_bridge(&mut self, port: u16, destination: Destination) -> Result<SocketAddr, DevError> {
        let gateway = addresses::gateway(self.switch.subnet);
        let listener = self.switch.inside(|| net::TcpListener::bind((gateway, port)))?.step("listen on the bridge")?;
        let address = listener.local_addr().step("listen on the bridge")?;
        self.listeners.push((listener, destination));
        Ok(address)
    }
}

async fn serve(listener: TcpListener, route: Route) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((client, _)) => drop(connections.spawn(route.clone().forward(client))),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            },
        }
    }
}

impl Route {
    /// Closes the client's connection if no candidate accepts it.
    async fn forward(self, mut client: TcpStream) {
        let mut hello = Vec::new();
        if matches!(self.destination, Destination::Api) {
            let Ok(Ok(record)) = timeout(HELLO_TIMEOUT, read_client_hello(&mut client)).await else { return };
            hello = record;
        }
        let Some((mut server, node)) = self.choose(&hello).await else { return };
        let _ = client.set_nodelay(true).and(server.set_nodelay(true));
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
            () = self.loss_of(node) => {}
        }
    }

    /// A node that is cut off or killed sends no reset, and the client would wait instead of connecting to another.
    async fn loss_of(&self, node: Option<Target>) {
        let is_lost = |targets: &Vec<Target>| node.is_some_and(|node| !targets.contains(&node));
        let _ = self.targets.clone().wait_for(is_lost).await;
    }

    /// The connection to the first candidate that responds. A slow one is not given up, since the others may be no better.
    async fn choose(&self, hello: &[u8]) -> Option<(TcpStream, Option<Target>)> {
        let attempt = |(address, node): (SocketAddr, Option<Target>)| async move {
            tokio::select! {
                server = self.connect(address, node.is_some(), hello) => Some((server.ok()?, node)),
                () = self.loss_of(node) => None,
            }
        };
        let mut candidates = self.candidates().into_iter();
        let mut attempts = FuturesUnordered::new();
        loop {
            attempts.extend(candidates.next().map(attempt));
            if let Ok(outcome) = timeout(PATIENCE, attempts.next()).await
                && let Some(connection) = outcome?
            {
                return Some(connection);
            }
        }
    }

    fn candidates(&self) -> Vec<(SocketAddr, Option<Target>)> {
        let targets = self.targets.borrow();
        let at = |port| move |target: &Target| (SocketAddr::from((target.address, port)), Some(*target));
        match self.destination {
            Destination::Api => targets.iter().filter(|target| target.role == Role::Server).map(at(API_PORT)).collect(),
            Destination::Nodes { port } => targets.iter().map(at(port)).collect(),
            Destination::Host(address) => vec![(address, None)],
            Destination::NameServers => dns::servers().into_iter().map(|address| (address, None)).collect(),
        }
    }

    /// The kernel also accepts connections for a server that hangs, so only the response to `hello` shows that it works.
    async fn connect(&self, address: SocketAddr, is_in_cluster: bool, hello: &[u8]) -> io::Result<TcpStream> {
        let create = if address.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
        let socket = if is_in_cluster { self.switch.inside(create).map_err(io::Error::other)? } else { create() };
        let mut server = timeout(CONNECT_TIMEOUT, socket?.connect(address)).await??;
        if !hello.is_empty() {
            server.write_all(hello).await?;
            if timeout(HELLO_TIMEOUT, server.peek(&mut [0])).await?? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(server)
    }
}

/// Takes the first record of a TLS client, which can be sent to several servers without effect. Other clients' data stays unread.
async fn read_client_hello(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut start = [0; TLS_HEADER + 4];
    let peeked = client.peek(&mut start).await?;
    let [kind, _, _, record_high, record_low, _, top, high, low] = start;
    let length = u16::from_be_bytes([record_high, record_low]);
    // No server responds to a part of a message.
    let is_whole = u32::from_be_bytes([0, top, high, low]) + 4 == u32::from(length);
    if peeked < start.len() || kind != TLS_HANDSHAKE || !is_whole {
        return Ok(Vec::new());
    }
    let mut record = vec![0; TLS_HEADER + usize::from(length)];
    client.read_exact(&mut record).await?;
    Ok(record)
}
