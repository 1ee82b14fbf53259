//! The loop of the process: applies the feed and the agent's messages to the proxy, which serves on threads of its own.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use coracle_network::proxy::stranded::Fate;
use coracle_proxy::{Options, Proxy, Serving};
use coracle_routes::Compiler;
use futures::FutureExt;
use futures::future::OptionFuture;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::task::TaskTracker;

use super::confinement::{self, Inherited};
use super::memory::Memory;
use super::{access_log, frontends, log};
use crate::feed::{Changes, Mirror};
use crate::protocol::{DRAIN_TIMEOUT, Launch, Link, Message};

/// How long requests may take after SIGTERM, which a machine sends when it shuts down.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the last lines of the access log may take.
const FLUSH_DELAY: Duration = Duration::from_millis(100);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

struct Port {
    /// Copies for the next agent.
    sockets: Vec<OwnedFd>,
    serving: Vec<Serving>,
}

struct Process {
    proxy: Proxy,
    compiler: Compiler,
    pod_ranges: Vec<String>,
    has_service_proxy: bool,
    release_memory: fn(),
    agent: Option<Link>,
    feed: Option<Lines<BufReader<UnixStream>>>,
    mirror: Mirror,
    is_ready: bool,
    ports: BTreeMap<u16, Port>,
    /// One task for each listener that drains. Closed when the process is to exit after them.
    draining: TaskTracker,
}

fn stream(socket: OwnedFd) -> io::Result<UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(socket);
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

fn reply(socket: Option<OwnedFd>, text: String) {
    if let Some(Ok(mut reader)) = socket.map(stream) {
        coracle_tasks::spawn(async move { reader.write_all(text.as_bytes()).await });
    }
}

/// Returns when the process is to exit.
pub(super) async fn run(launch: Launch, inherited: Inherited, release_memory: fn()) -> io::Result<()> {
    let (settings, bodies) = (launch.settings, usize::try_from(launch.memory / 3).unwrap_or_default());
    let mut terminate = signal(SignalKind::terminate())?;
    inherited.agents.set_nonblocking(true)?;
    let agents = UnixListener::from_std(inherited.agents)?;
    let ranges = |texts: &[String]| texts.iter().filter_map(|text| text.parse().ok()).collect();
    let proxy = Proxy::new(Options {
        access_log: inherited.access_log.map(access_log::Files::into_sink).transpose()?,
        proxy_protocol_from: ranges(&settings.proxy_protocol_from),
        forwarded_headers_from: ranges(&settings.trusted_proxies),
        name_servers: settings.cluster_dns.iter().map(|ip| SocketAddr::new(*ip, coracle_network::dns::PORT)).collect(),
        cluster_domain: settings.cluster_domain.clone(),
        limits: coracle_proxy::Limits { bodies, ..Default::default() },
        memory: Some(Arc::new(Memory { cgroup: inherited.cgroup, release: release_memory })),
    });
    confinement::report_started(inherited.null)?;
    let mut entries = log::start();
    let mut process = Process {
        proxy,
        compiler: Compiler::new(coracle_routes::Options { cluster_domain: settings.cluster_domain }),
        pod_ranges: settings.pod_ranges,
        has_service_proxy: settings.has_service_proxy,
        release_memory,
        agent: None,
        feed: None,
        mirror: Mirror::default(),
        is_ready: false,
        ports: BTreeMap::new(),
        draining: TaskTracker::new(),
    };
    loop {
        let has_agent = process.agent.is_some();
        let is_behind = process.compiler.is_behind() && process.mirror.is_consistent;
        let retry = process.compiler.retry_at().map(|due| tokio::time::sleep_until(due.into()));
        tokio::select! {
            accepted = agents.accept() => match accepted {
                Ok((stream, _)) => process.greet(Link::new(stream)).await,
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            },
            Some(message) = OptionFuture::from(process.agent.as_mut().map(Link::receive)) => match message {
                Some((message, sockets)) => process.obey(message, sockets),
                None => process.agent = None,
            },
            Some(line) = OptionFuture::from(process.feed.as_mut().map(Lines::next_line)) => process.read(line).await,
            Some(entry) = entries.recv(), if has_agent => process.send(&entry, &[]).await,
            () = tokio::task::yield_now(), if is_behind => process.apply(Changes::default()),
            Some(()) = OptionFuture::from(retry), if process.mirror.is_consistent => process.apply(Changes::default()),
            _ = terminate.recv() => {
                process.drain();
                let _ = tokio::time::timeout(TERMINATE_TIMEOUT, process.draining.wait()).await;
                break;
            }
            () = process.draining.wait() => break,
        }
    }
    tokio::time::sleep(FLUSH_DELAY).await;
    Ok(())
}

impl Process {
    /// A failure shows as the end of the agent's messages.
    async fn send(&self, message: &Message, sockets: &[OwnedFd]) {
        if let Some(agent) = &self.agent {
            let _ = agent.send(message, sockets).await;
        }
    }

    async fn greet(&mut self, agent: Link) {
        self.agent = Some(agent);
        for (port, Port { sockets, .. }) in &self.ports {
            self.send(&Message::Listen { port: *port }, sockets).await;
        }
        self.send(&Message::Greeted { passes_on: true }, &[]).await;
    }

    fn obey(&mut self, message: Message, mut sockets: Vec<OwnedFd>) {
        match message {
            Message::Listen { port } => {
                self.close(port);
                let serve = |socket: &OwnedFd| self.proxy.serve(port, socket.try_clone()?.into());
                match sockets.iter().map(serve).collect() {
                    Ok(serving) => drop(self.ports.insert(port, Port { sockets, serving })),
                    Err(error) => {
                        // The agent reports the port as served, so it must start a process that does.
                        tracing::error!(port, %error, "failed to serve a port");
                        self.drain();
                    }
                }
            }
            Message::Credential { pem } => {
                if let Err(error) = self.proxy.set_credential(&pem) {
                    tracing::warn!(%error, "failed to load the key for the proxies of other nodes");
                }
            }
            Message::Close { port } => self.close(port),
            Message::Feed => {
                self.feed =
                    sockets.pop().and_then(|socket| stream(socket).ok()).map(|feed| BufReader::new(feed).lines());
            }
            Message::Metrics => reply(sockets.pop(), self.proxy.metrics()),
            Message::Responses => {
                reply(sockets.pop(), serde_json::to_string(&self.proxy.responses()).unwrap_or_default());
            }
            Message::ChartLog => {
                match access_log::Files::from_descriptors(sockets).map(access_log::Files::into_sink).transpose() {
                    Ok(sink) => self.proxy.set_traefik_log(sink),
                    Err(error) => tracing::warn!(%error, "failed to start the access log"),
                }
            }
            Message::Stranded { endpoints } => {
                self.proxy.set_unreachable(endpoints.iter().map(|(ip, _)| *ip).collect());
                let withdrawn = endpoints.iter().filter(|(_, fate)| *fate == Fate::Withdrawn);
                self.proxy.disconnect(&withdrawn.map(|(ip, _)| *ip).collect());
            }
            Message::Drain => self.drain(),
            Message::Greeted { .. } | Message::Ready | Message::Log { .. } => {}
        }
    }

    fn close(&mut self, port: u16) {
        for serving in self.ports.remove(&port).into_iter().flat_map(|port| port.serving) {
            self.draining.spawn(serving.drain(DRAIN_TIMEOUT));
        }
    }

    fn drain(&mut self) {
        Vec::from_iter(self.ports.keys().copied()).into_iter().for_each(|port| self.close(port));
        self.draining.close();
    }

    /// Applies a line of the feed, and the further commits that have arrived, with one compilation.
    async fn read(&mut self, mut line: io::Result<Option<String>>) {
        let (mut changes, mut is_consistent) = (Changes::default(), false);
        loop {
            let (Ok(Some(text)), Some(feed)) = (line, &mut self.feed) else {
                self.feed = None;
                break;
            };
            let committed = self.mirror.apply(&text);
            is_consistent = committed.is_some();
            if let Some(committed) = committed {
                changes.objects.extend(committed.objects);
                changes.endpoints.extend(committed.endpoints);
                changes.peers.extend(committed.peers);
                changes.holders.extend(committed.holders);
            }
            match tokio::task::unconstrained(feed.next_line()).now_or_never() {
                Some(next) => line = next,
                None => break,
            }
        }
        if !is_consistent {
            return self.mirror.postpone(changes);
        }
        self.apply(changes);
        if !std::mem::replace(&mut self.is_ready, true) {
            self.send(&Message::Ready, &[]).await;
        }
    }

    /// Endpoints and holders exist before the table that names them, and go after it.
    fn apply(&mut self, changes: Changes) {
        if let Some(addresses) = frontends::after(&self.mirror.objects, &changes.objects) {
            self.proxy.set_frontends(addresses);
            frontends::set_entry_points(&self.proxy, &self.mirror.objects, &self.pod_ranges);
            if self.has_service_proxy {
                let pods = self.pod_ranges.iter().filter_map(|range| range.parse().ok());
                self.proxy.set_private_ports(frontends::private_ports(&self.mirror.objects), pods.collect());
            }
        }
        let (lost, others): (Vec<_>, Vec<_>) = changes.endpoints.into_iter().partition(|(_, list)| list.is_empty());
        others.into_iter().for_each(|(target, addresses)| self.proxy.set_endpoints(&target, addresses));
        changes.peers.into_iter().for_each(|(node, peer)| self.proxy.set_peer(&node, peer));
        let (gained, withheld): (Vec<_>, Vec<_>) = changes.holders.into_iter().partition(|(_, nodes)| nodes.is_none());
        withheld.into_iter().for_each(|(secret, nodes)| self.proxy.set_holders(&secret, nodes));
        if !changes.objects.is_empty() || self.compiler.is_behind() {
            self.proxy
                .change_table(|apply| drop(self.compiler.update(&mut self.mirror.objects, &changes.objects, apply)));
            (self.release_memory)();
        }
        gained.into_iter().for_each(|(secret, _)| self.proxy.set_holders(&secret, None));
        lost.into_iter().for_each(|(target, addresses)| self.proxy.set_endpoints(&target, addresses));
    }
}
