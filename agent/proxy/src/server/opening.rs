//! Reads what precedes the first request: who the client is, and what its connection carries.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use coracle_routes::condition::Subject;
use coracle_routes::table::Name;
use ipnet::IpNet;
use tokio::io::AsyncWriteExt;

use super::listener::Slot;
use super::preamble::{self, Preamble};
use super::socket::Socket;
use super::tls::{ACME_PROTOCOL, HTTP_PROTOCOLS, Hello, Session, Terms};
use super::{passing, proxy_protocol};
use crate::batch::Batched;
use crate::options::contains;
use crate::paced::Paced;
use crate::proxy::Shared;
use crate::router::Stream;

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n";
const TLS_HANDSHAKE: &[u8] = &[0x16];
const NOT_TLS: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 25\r\n\r\nThis port requires HTTPS\n";

/// What is known about a client so far. The fields are described at [`super::Connection`].
pub(super) struct Arrival {
    pub port: u16,
    pub client: SocketAddr,
    pub local: SocketAddr,
    pub is_trusted: bool,
    pub trusted_proxies: Option<Box<[IpNet]>>,
    pub passes: u8,
    /// Whether its request for TLS has been accepted.
    pub starttls: bool,
    pub is_tls: bool,
    pub server_name: Option<String>,
    pub session: Option<Session>,
}

pub(super) enum Content {
    Http1,
    Http2,
    Stream(Arc<Stream>, Preamble),
    /// Only a node with these Secrets can serve it.
    Withheld {
        secrets: Vec<Name>,
        starttls: bool,
    },
}

pub(super) struct Opened {
    pub arrival: Arrival,
    pub socket: Socket,
    pub content: Content,
}

/// How the bytes of a client begin.
enum Start {
    Hello(Box<Hello>),
    /// Without a stream, it is HTTP.
    Plain(Option<Arc<Stream>>),
}

pub(super) async fn read(slot: &mut Slot, stream: Batched, mut peer: IpAddr) -> io::Result<Opened> {
    let shared = slot.listener.shared.clone();
    stream.socket().set_nodelay(true)?;
    let local = stream.socket().local_addr()?;
    let peer_port = stream.socket().peer_addr().map_or(0, |address| address.port());
    let mut socket = Socket::new(Box::new(Paced::new(stream, &shared.gauge)));
    let (options, entry) = (&shared.options, &slot.entrance.entry);
    if contains(&options.proxy_protocol_from, peer) || contains(&entry.proxy_protocol_from, peer) {
        peer = proxy_protocol::read(&mut socket).await?.unwrap_or(peer);
    }
    let mut arrival = Arrival {
        port: slot.port,
        client: SocketAddr::new(peer, peer_port),
        local: SocketAddr::new(local.ip().to_canonical(), local.port()),
        is_trusted: contains(&options.forwarded_headers_from, peer) || contains(&entry.forwarded_headers_from, peer),
        trusted_proxies: None,
        passes: 0,
        starttls: false,
        is_tls: false,
        server_name: None,
        session: None,
    };
    let start = match arrival.start(&shared, &mut socket).await? {
        Start::Hello(hello) if hello.protocols() == [passing::PROTOCOL] => {
            (socket, arrival) = Box::pin(passing::accept(slot, socket, *hello)).await?;
            arrival.start(&shared, &mut socket).await?
        }
        start => start,
    };
    match start {
        Start::Hello(hello) => arrival.after_hello(&shared, socket, *hello).await,
        Start::Plain(stream) => arrival.finish(socket, stream).await,
    }
}

impl Arrival {
    fn subject(&self) -> Subject<'static> {
        Subject { peer: Some(self.client.ip()), ..Subject::default() }
    }

    async fn start(&mut self, shared: &Shared, socket: &mut Socket) -> io::Result<Start> {
        self.is_tls = shared.router().port(self.port).is_some_and(|port| port.is_tls);
        if self.session.is_some() {
            return Ok(Start::Plain(None));
        }
        // In protocols such as SMTP the server speaks first.
        if !self.is_tls
            && let Some(stream) = shared.router().stream(self.port, true, &self.subject())?
        {
            return Ok(Start::Plain(Some(stream)));
        }
        self.starttls = self.starttls || preamble::accept_starttls(socket).await?;
        if socket.starts_with(TLS_HANDSHAKE).await? {
            return Ok(Start::Hello(Box::new(Hello::read(socket).await?)));
        }
        let stream = if self.is_tls { shared.router().stream(self.port, true, &self.subject())? } else { None };
        if self.is_tls && stream.is_none() {
            socket.write_all(NOT_TLS).await?;
            return Err(io::Error::other("the client did not begin a TLS handshake"));
        }
        Ok(Start::Plain(stream))
    }

    async fn after_hello(mut self, shared: &Shared, socket: Socket, hello: Hello) -> io::Result<Opened> {
        self.server_name = hello.server_name();
        let (port, host, alpn) = (self.port, self.server_name.as_deref().unwrap_or(""), hello.protocols());
        let challenge = (alpn == [ACME_PROTOCOL]).then(|| shared.router().challenge(host)).flatten();
        if let Some(identity) = challenge {
            let terms = Terms { identities: vec![identity], policy: None };
            shared.tls.accept(socket, hello, terms, &[ACME_PROTOCOL]).await?;
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let stream = shared.router().stream(port, false, &Subject { host, alpn: &alpn, ..self.subject() })?;
        if !stream.as_ref().map_or(self.is_tls, |stream| stream.terminate) {
            return self.finish(socket, stream).await;
        }
        let (_, identities) = shared.router().handshake(port, host);
        let terms = shared.router().terms(port, host, identities, stream.as_ref().map(|it| &*it.stats));
        let of_stream = stream.iter().flat_map(|stream| stream.withheld.iter().cloned());
        let secrets: Vec<Name> = hello.withheld(&terms).into_iter().chain(of_stream).collect();
        if !secrets.is_empty() {
            let content = Content::Withheld { secrets, starttls: self.starttls };
            return Ok(Opened { arrival: self, socket, content });
        }
        // Traefik negotiates HTTP for streams too, which gRPC requires.
        let offers_http = alpn.iter().any(|protocol| HTTP_PROTOCOLS.contains(&&protocol[..]));
        let is_http = stream.as_ref().is_none_or(|stream| offers_http && stream.tcp.condition.is_some());
        let (io, session) = shared.tls.accept(socket, hello, terms, if is_http { HTTP_PROTOCOLS } else { &[] }).await?;
        self.session = Some(session);
        // The buffer of hyper is above TLS.
        self.finish(Socket::new(Box::new(Paced::new(io, &shared.gauge))), stream).await
    }

    async fn finish(self, mut socket: Socket, stream: Option<Arc<Stream>>) -> io::Result<Opened> {
        let content = match stream {
            Some(stream) if !stream.withheld.is_empty() => {
                Content::Withheld { secrets: stream.withheld.to_vec(), starttls: self.starttls }
            }
            Some(stream) => {
                let starttls = self.starttls && !stream.terminate;
                let preamble = Preamble::new(stream.tcp.proxy_protocol, self.client, self.local, starttls);
                Content::Stream(stream, preamble)
            }
            None => match socket.starts_with(HTTP2_PREFACE).await? {
                true => Content::Http2,
                false => Content::Http1,
            },
        };
        Ok(Opened { arrival: self, socket, content })
    }
}
