//! One query to one server.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use coracle_common::dns::wire;
use hickory_proto::op::{Message, MessageType, ResponseCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

/// How long one server may take.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A server's response.
#[derive(Debug, Clone)]
pub struct Response {
    /// Decoded.
    pub message: Message,
    /// As received, which is far smaller.
    pub bytes: Vec<u8>,
}

/// Sends a query over UDP, and over TCP if `tcp` is set or the response is truncated.
pub async fn exchange(server: SocketAddr, mut query: Message, tcp: bool) -> io::Result<Response> {
    let exchange = async {
        let response = send(server, &mut query, tcp).await?;
        // A server without EDNS (RFC 6891 section 7).
        let refused = matches!(response.message.metadata.response_code, ResponseCode::FormErr | ResponseCode::NotImp);
        if refused && response.message.edns.is_none() && query.edns.take().is_some() {
            return send(server, &mut query, tcp).await;
        }
        Ok(response)
    };
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no response within {} s", TIMEOUT.as_secs()));
    tokio::time::timeout(TIMEOUT, exchange).await.map_err(timed_out)?
}

async fn send(server: SocketAddr, query: &mut Message, tcp: bool) -> io::Result<Response> {
    // Together with the port that the kernel draws for each socket, this makes responses hard to forge (RFC 5452).
    query.metadata.id = rand::random();
    let bytes = query.to_vec().map_err(io::Error::other)?;
    if !tcp && let Some(response) = datagram(server, query, &bytes).await? {
        return Ok(response);
    }
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&wire::framed(&bytes)?).await?;
    let mut bytes = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut bytes).await?;
    response_to(query, &bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// `None` when the response is truncated.
async fn datagram(server: SocketAddr, query: &Message, bytes: &[u8]) -> io::Result<Option<Response>> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(server).await?;
    socket.send(bytes).await?;
    let mut buffer = vec![0; usize::from(wire::MAX_DATAGRAM)];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let received = &buffer[..length];
        let Some(header) = wire::header(received).filter(|it| it.metadata.id == query.metadata.id) else { continue };
        // A truncated response may end in the middle of a record.
        if header.metadata.truncation || length == buffer.len() {
            return Ok(None);
        }
        if let Some(response) = response_to(query, received) {
            return Ok(Some(response));
        }
    }
}

fn response_to(query: &Message, bytes: &[u8]) -> Option<Response> {
    use ResponseCode::{FormErr, NotImp, Refused, ServFail};
    let message = wire::read(bytes)?;
    // Some servers do not repeat a question that they reject.
    let rejected =
        message.queries.is_empty() && matches!(message.metadata.response_code, FormErr | NotImp | Refused | ServFail);
    let is_response =
        message.metadata.message_type == MessageType::Response && message.metadata.id == query.metadata.id;
    (is_response && (rejected || message.queries == query.queries)).then(|| Response { message, bytes: bytes.to_vec() })
}
