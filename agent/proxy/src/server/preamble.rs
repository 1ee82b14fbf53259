//! What precedes the bytes of a forwarded connection: the PROXY protocol, and PostgreSQL's request for TLS.

use std::io;
use std::net::{IpAddr, SocketAddr};

use coracle_http::Io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::proxy_protocol::BINARY;
use super::socket::Socket;

/// PostgreSQL's SSLRequest, and the response after which the handshake begins.
const STARTTLS: &[u8] = &[0, 0, 0, 8, 4, 210, 22, 47];
const ACCEPTED: u8 = b'S';

/// Accepts the request if the client begins with it.
pub(super) async fn accept_starttls(socket: &mut Socket) -> io::Result<bool> {
    let is_requested = socket.starts_with(STARTTLS).await?;
    if is_requested {
        socket.consume(STARTTLS.len());
        socket.write_all(&[ACCEPTED]).await?;
    }
    Ok(is_requested)
}

/// What a backend receives first.
pub(crate) struct Preamble {
    header: Vec<u8>,
    starttls: bool,
}

impl Preamble {
    /// `version` is that of the PROXY protocol, or 0 for none.
    pub(super) fn new(version: u8, from: SocketAddr, to: SocketAddr, starttls: bool) -> Self {
        let is_v4 = from.is_ipv4() && to.is_ipv4();
        let [source, destination] = [from, to].map(|address| match address.ip() {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        });
        let header = match version {
            0 => Vec::new(),
            1 if is_v4 => format!("PROXY TCP4 {} {} {} {}\r\n", from.ip(), to.ip(), from.port(), to.port()).into(),
            1 => format!("PROXY TCP6 {source} {destination} {} {}\r\n", from.port(), to.port()).into(),
            _ => {
                let (head, start) = if is_v4 { ([0x21, 0x11, 0, 12], 12) } else { ([0x21, 0x21, 0, 36], 0) };
                let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()];
                [BINARY, &head, &source.octets()[start..], &destination.octets()[start..], ports.as_flattened()]
                    .concat()
            }
        };
        Self { header, starttls }
    }

    pub(crate) async fn send(&self, backend: &mut Io) -> io::Result<()> {
        backend.write_all(&self.header).await?;
        if self.starttls {
            backend.write_all(STARTTLS).await?;
            if backend.read_u8().await? != ACCEPTED {
                return Err(io::Error::other("the PostgreSQL server refuses TLS"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_second_proxy_reads_the_client_and_the_request_for_tls() {
        for (version, from) in [(1, "192.0.2.1:5"), (2, "192.0.2.1:5"), (1, "[2001:db8::1]:5"), (2, "[2001:db8::1]:5")]
        {
            let (from, (near, far)) = (from.parse().unwrap(), tokio::io::duplex(256));
            let preamble = Preamble::new(version, from, "192.0.2.2:6".parse().unwrap(), true);
            let (mut near, mut far): (Io, _) = (Box::new(near), Socket::new(Box::new(far)));
            let receive = async {
                assert_eq!(super::super::proxy_protocol::read(&mut far).await.unwrap(), Some(from.ip()));
                assert!(accept_starttls(&mut far).await.unwrap());
            };
            tokio::join!(preamble.send(&mut near), receive).0.unwrap();
        }
    }
}
