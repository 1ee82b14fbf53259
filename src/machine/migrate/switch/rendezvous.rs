//! How machines coordinate while neither control plane runs.
//!
//! The first server listens on its API port, which is free by then and open in every firewall. That it listens announces its
//! decision; the other machines report there that they have stopped. Each side sends a nonce and then one message, whose HMAC
//! covers both nonces and the sender's role. Nothing in the messages is confidential.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use ring::hmac;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

const MAGIC: [u8; 8] = *b"coracle1";
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_MESSAGE: u16 = 1024;
const MAX_CONNECTIONS: usize = 512;

/// Authenticates the machines of one migration to each other. It grants no access to the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Secret([u8; 16]);

#[derive(Debug, thiserror::Error)]
#[error("expected the 32 hexadecimal digits that `coracle migrate --status` prints on the first server")]
pub struct InvalidSecret;

/// What a machine sends.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub node: String,
    /// The distribution that is stopped there, and cannot start.
    pub stopped: Option<Distribution>,
}

/// The first server's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub stop: Distribution,
    /// Every machine that had to stop it has done so.
    pub is_complete: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Distribution {
    K3s,
    Coracle,
}

impl Secret {
    pub fn generate() -> Secret {
        Secret(rand::random())
    }

    pub fn text(&self) -> String {
        hex::encode(self.0)
    }

    /// The public name of the migration.
    pub fn id(&self) -> String {
        hex::encode(&hmac::sign(&self.key(), b"id").as_ref()[..6])
    }

    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }
}

impl FromStr for Secret {
    type Err = InvalidSecret;

    fn from_str(text: &str) -> Result<Secret, InvalidSecret> {
        hex::FromHex::from_hex(text).map(Secret).map_err(|_| InvalidSecret)
    }
}

/// The first server's end.
pub struct Rendezvous {
    listener: TcpListener,
    secret: Secret,
    exchanges: FuturesUnordered<BoxFuture<'static, Option<(Report, Decision)>>>,
}

impl Rendezvous {
    /// Listens on all addresses of the family of `address`, which may itself be behind NAT.
    pub async fn listen(address: SocketAddr, secret: Secret) -> io::Result<Rendezvous> {
        let any = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        Ok(Rendezvous::new(TcpListener::bind(SocketAddr::new(any, address.port())).await?, secret))
    }

    pub(super) fn new(listener: TcpListener, secret: Secret) -> Rendezvous {
        Rendezvous { listener, secret, exchanges: FuturesUnordered::new() }
    }

    /// The next authentic report, with the decision that its sender received. Clients of the API connect too, and are dropped.
    pub async fn next(&mut self, decision: Decision) -> io::Result<(Report, Decision)> {
        loop {
            let has_room = self.exchanges.len() < MAX_CONNECTIONS;
            tokio::select! {
                accepted = self.listener.accept(), if has_room => {
                    let exchange = timeout(EXCHANGE_TIMEOUT, respond(accepted?.0, self.secret.key(), decision));
                    self.exchanges.push(exchange.map(move |report| Some((report.ok()?.ok()?, decision))).boxed());
                }
                Some(exchanged) = self.exchanges.next() => {
                    if let Some(exchanged) = exchanged {
                        return Ok(exchanged);
                    }
                }
            }
        }
    }
}

/// Sends a report; `None` unless the first server of this migration listens at `address`.
pub async fn report(address: SocketAddr, secret: &Secret, report: &Report) -> Option<Decision> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let nonces = [send_nonce(&mut stream).await?, receive_nonce(&mut stream).await?].concat();
        let mut session = Session { stream, key: secret.key(), nonces };
        session.send(b"report", report).await?;
        session.receive(b"decision").await
    };
    timeout(EXCHANGE_TIMEOUT, exchange).await.ok()?.ok()
}

async fn respond(mut stream: TcpStream, key: hmac::Key, decision: Decision) -> io::Result<Report> {
    let nonces = [receive_nonce(&mut stream).await?, send_nonce(&mut stream).await?].concat();
    let mut session = Session { stream, key, nonces };
    let report = session.receive(b"report").await?;
    session.send(b"decision", &decision).await?;
    Ok(report)
}

async fn send_nonce(stream: &mut TcpStream) -> io::Result<[u8; 16]> {
    let nonce: [u8; 16] = rand::random();
    stream.write_all(&[&MAGIC[..], &nonce].concat()).await?;
    Ok(nonce)
}

async fn receive_nonce(stream: &mut TcpStream) -> io::Result<[u8; 16]> {
    if stream.read_u64().await?.to_be_bytes() != MAGIC {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(stream.read_u128().await?.to_be_bytes())
}

struct Session {
    stream: TcpStream,
    key: hmac::Key,
    nonces: Vec<u8>,
}

impl Session {
    async fn send(&mut self, role: &[u8], message: &impl Serialize) -> io::Result<()> {
        let json = serde_json::to_vec(message)?;
        let length = u16::try_from(json.len()).map_err(io::Error::other)?.to_be_bytes();
        let tag = hmac::sign(&self.key, &[role, &self.nonces, &json].concat());
        self.stream.write_all(&[&length[..], &json, tag.as_ref()].concat()).await
    }

    async fn receive<T: DeserializeOwned>(&mut self, role: &[u8]) -> io::Result<T> {
        // A longer message fails the verification.
        let (mut json, mut tag) = (vec![0; self.stream.read_u16().await?.min(MAX_MESSAGE).into()], [0; 32]);
        self.stream.read_exact(&mut json).await?;
        self.stream.read_exact(&mut tag).await?;
        hmac::verify(&self.key, &[role, &self.nonces, &json].concat(), &tag).map_err(|_| io::ErrorKind::InvalidData)?;
        Ok(serde_json::from_slice(&json)?)
    }
}
