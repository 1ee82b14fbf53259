//! A connection between two proxies, on a port that the second serves anyway.
//!
//! It is TLS 1.3 with its own ALPN protocol, and each end must have the certificate that its Node reports. An address proves
//! nothing here, because pods can connect from the address of their node. The first proxy describes the client in a [`Header`], the
//! second accepts that with one byte, and the client's bytes follow.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::client::Backoff;
use coracle_http::Io;
use coracle_http::race::first_success;
use coracle_http::tls::{self, ConfigError, OwnCertificate, Trust};
use coracle_routes::table::Name;
use futures::FutureExt;
use ipnet::IpNet;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::Error;
use super::peers::Candidate;
use crate::paced::Paced;
use crate::proxy::Shared;
use crate::server::listener::Slot;
use crate::server::opening::Arrival;
use crate::server::socket::Socket;
use crate::server::tls::{Hello, Session};
use crate::server::{Connection, keep_alive};

/// The name in the certificate of every proxy.
pub const PEER_NAME: &str = "coracle-proxy.invalid";
pub(in crate::server) const PROTOCOL: &[u8] = b"coracle-proxy/1";
/// For a connection with its handshake, and again for the response to the header.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Proxies learn of each other and of moved keys at slightly different times, so a refused client is offered again this long.
const RETRY_PERIOD: Duration = Duration::from_secs(2);
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// One pass for the key, one for the passwords of a request, and one for a Secret that has moved meanwhile.
const PASSES_MAX: u8 = 3;
/// It can have a client's certificates, which TLS limits to 64 KiB.
const HEADER_MAX: u32 = 256 << 10;
const ACCEPTED: u8 = 1;

/// The certificate and key of this proxy.
pub(super) struct Credential {
    own: OwnCertificate,
    server: Arc<ServerConfig>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    /// The key in the table.
    port: u16,
    client: SocketAddr,
    local: SocketAddr,
    is_trusted: bool,
    /// Each machine has its own, and those of the first apply.
    trusted_proxies: Vec<String>,
    /// Including this one.
    passes: u8,
    /// Namespaces and names.
    secrets: Vec<(String, String)>,
    /// Whether the client's request for TLS has been accepted already.
    starttls: bool,
    /// Present if the first proxy has ended the client's TLS.
    handshake: Option<Handshake>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Handshake {
    server_name: Option<String>,
    suite: Option<u16>,
    /// As in [`Session::certificates`].
    certificates: Option<String>,
}

impl Credential {
    pub(super) fn new(pem: &str) -> Result<Self, ConfigError> {
        let own = OwnCertificate::from_pem(pem.as_bytes(), pem.as_bytes())?;
        let provider = Arc::new(coracle_http::tls::server_provider());
        let key = SingleCertAndKey::from(own.certified(&provider)?);
        let builder =
            ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13])?;
        let builder = builder.with_client_cert_verifier(tls::client_verifier(None, true));
        let mut server = builder.with_cert_resolver(Arc::new(key));
        server.alpn_protocols = vec![PROTOCOL.to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(Self { own, server: Arc::new(server) })
    }

    async fn dial(&self, candidate: &Candidate) -> io::Result<Io> {
        let expected = BASE64_STANDARD.decode(&candidate.peer.certificate).map_err(io::Error::other)?;
        let config = tls::config(Trust::Only(vec![expected.into()]), Some(&self.own)).map_err(io::Error::other)?;
        let mut config = Arc::unwrap_or_clone(config);
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        config.resumption = rustls::client::Resumption::disabled();
        let stream = TcpStream::connect(candidate.address).await?;
        stream.set_nodelay(true)?;
        keep_alive(&stream)?;
        let name = ServerName::try_from(PEER_NAME).map_err(io::Error::other)?;
        Ok(tls::connect(Arc::new(config), name, Box::new(stream)).await?)
    }

    /// The first candidate that responds, with its position. Each has a head start over the next.
    async fn dial_any(&self, candidates: &[Candidate]) -> Option<io::Result<(usize, Io)>> {
        let attempts = candidates.iter().enumerate().map(|(at, candidate)| {
            async move { Ok((at, timeout(STEP_TIMEOUT, self.dial(candidate)).await??)) }.boxed()
        });
        let race = attempts.rev().reduce(|later, earlier| first_success(earlier, vec![later]))?;
        Some(race.await)
    }
}

/// Connects to a proxy that holds `secrets` and has taken over the client.
pub(super) async fn open(connection: &Connection, secrets: &[Name], starttls: bool) -> Result<(Io, SocketAddr), Error> {
    if connection.passes >= PASSES_MAX {
        return Err(Error::TooManyPasses);
    }
    let (begin, header) = (Instant::now(), Header::of(connection, secrets, starttls));
    let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
    loop {
        match offer_to_holders(connection, secrets, &header).await {
            Err(Error::Unreachable(..)) if begin.elapsed() < RETRY_PERIOD => tokio::time::sleep(backoff.delay()).await,
            outcome => return outcome,
        }
    }
}

async fn offer_to_holders(
    connection: &Connection,
    secrets: &[Name],
    header: &Header,
) -> Result<(Io, SocketAddr), Error> {
    let (shared, secret) = (connection.shared(), || secrets.first().cloned().unwrap_or_default());
    let own = shared.peers.own().ok_or_else(|| Error::NoHolder(secret()))?;
    let mut candidates = shared.peers.candidates(secrets, connection.peer);
    // A plain stream would take the link for one of its clients. The client's own port is known to wait for a first byte.
    let router = shared.router();
    let is_taken =
        |port| router.port(port).is_some_and(|it| !it.is_tls) && router.first_stream(port, true, "").is_some();
    candidates
        .iter_mut()
        .filter(|it| is_taken(it.address.port()))
        .for_each(|it| it.address.set_port(connection.port()));
    drop(router);
    let mut failure = Error::NoHolder(secret());
    while let Some(dialed) = own.dial_any(&candidates).await {
        let (at, mut io) = dialed.map_err(|error| Error::Unreachable(secret(), error))?;
        shared.peers.avoid(&candidates[..at]);
        let Candidate { peer, address } = candidates[at].clone();
        match timeout(STEP_TIMEOUT, header.offer(&mut io)).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(()) => return Ok((Box::new(Paced::new(io, &shared.gauge)), address)),
            Err(error) => failure = Error::Unreachable(secret(), error),
        }
        candidates.retain(|other| !Arc::ptr_eq(&other.peer, &peer));
    }
    Err(failure)
}

/// Takes over the client of the proxy that has sent `hello`, if this one can serve it.
pub(in crate::server) async fn accept(slot: &mut Slot, socket: Socket, hello: Hello) -> io::Result<(Socket, Arrival)> {
    let shared = slot.listener.shared.clone();
    let own = shared.peers.own().ok_or_else(|| io::Error::other(Error::Declined))?;
    let mut stream = hello.accept(socket, own.server.clone()).await?;
    let certificate = stream.session().peer_certificates().and_then(<[_]>::first);
    if !certificate.is_some_and(|certificate| shared.peers.is_known(certificate)) {
        return Err(io::Error::other(Error::Stranger));
    }
    let (length, mut text) = (stream.read_u32().await?, Vec::new());
    (&mut stream).take(length.min(HEADER_MAX).into()).read_to_end(&mut text).await?;
    let arrival = serde_json::from_slice::<Header>(&text)?.arrive(&shared).filter(|arrival| slot.reassign(arrival));
    let arrival = arrival.ok_or_else(|| io::Error::other(Error::Declined))?;
    stream.write_u8(ACCEPTED).await?;
    stream.flush().await?;
    Ok((Socket::new(Box::new(Paced::new(stream, &shared.gauge))), arrival))
}

impl Header {
    fn of(connection: &Connection, secrets: &[Name], starttls: bool) -> Self {
        let handshake = connection.session.as_ref().map(|session| Handshake {
            server_name: connection.server_name.clone(),
            suite: session.suite.map(u16::from),
            certificates: session.certificates.as_ref().and_then(|text| text.to_str().ok()).map(str::to_owned),
        });
        Self {
            port: connection.port(),
            client: SocketAddr::new(connection.peer, connection.peer_port),
            local: connection.local,
            is_trusted: connection.is_trusted,
            trusted_proxies: connection.trusted_proxies().iter().map(IpNet::to_string).collect(),
            passes: connection.passes + 1,
            secrets: secrets.iter().map(|secret| (secret.namespace.clone(), secret.name.clone())).collect(),
            starttls,
            handshake,
        }
    }

    async fn offer(&self, io: &mut Io) -> io::Result<()> {
        let text = serde_json::to_vec(self)?;
        let length = u32::try_from(text.len()).map_err(io::Error::other)?;
        io.write_all(&[&length.to_be_bytes(), &text[..]].concat()).await?;
        io.flush().await?;
        match io.read_u8().await {
            Ok(ACCEPTED) => Ok(()),
            _ => Err(io::Error::other(Error::Declined)),
        }
    }

    /// `None` while the two proxies have different tables, so that the first tries another node.
    fn arrive(self, shared: &Shared) -> Option<Arrival> {
        let router = shared.router();
        let is_lacking = self.secrets.iter().any(|(namespace, name)| shared.peers.lacks(&Name::new(namespace, name)));
        if is_lacking || router.port(self.port).is_none() {
            return None;
        }
        let (mut server_name, mut session) = (None, None);
        if let Some(Handshake { server_name: name, suite, certificates }) = self.handshake {
            let decode = |text| BASE64_STANDARD.decode(text).ok().map(CertificateDer::from);
            let chain: Vec<_> =
                certificates.iter().flat_map(|all| all.split(',')).map(decode).collect::<Option<_>>()?;
            let policy = router.terms(self.port, name.as_deref().unwrap_or(""), Vec::new(), None).policy;
            session = Some(Session::of_peer(policy, suite.map(Into::into), &chain)?);
            server_name = name;
        }
        Some(Arrival {
            port: self.port,
            client: self.client,
            local: self.local,
            is_trusted: self.is_trusted,
            trusted_proxies: Some(self.trusted_proxies.iter().filter_map(|text| text.parse().ok()).collect()),
            passes: self.passes,
            starttls: self.starttls,
            is_tls: session.is_some(),
            server_name,
            session,
        })
    }
}
