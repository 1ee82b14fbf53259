//! A name server on loopback, for tests.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::wire;

/// A response that has this address if the query is for its type.
pub fn with_address(query: &Message, ip: &str) -> Message {
    let mut response = wire::response(query, ResponseCode::NoError);
    let (question, data) = (&query.queries[0], RData::from(ip.parse::<IpAddr>().unwrap()));
    if data.record_type() == question.query_type {
        response.answers.push(Record::from_rdata(question.name.clone(), 60, data));
    }
    response
}

pub fn query(name: &str, record_type: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), record_type));
    message
}

/// A name server on a port of its own; it ends with the runtime.
pub struct FakeServer {
    pub address: SocketAddr,
    names: Arc<Mutex<Vec<String>>>,
}

impl FakeServer {
    /// `respond` gets each query and whether it came over TCP.
    pub fn start(respond: impl Fn(&Message, bool) -> Option<Message> + Send + 'static) -> Self {
        let bind = || {
            let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            Some((std::net::TcpListener::bind(udp.local_addr().unwrap()).ok()?, udp))
        };
        let (tcp, udp) = (0..100).find_map(|_| bind()).unwrap();
        tcp.set_nonblocking(true).unwrap();
        udp.set_nonblocking(true).unwrap();
        let server = Self { address: udp.local_addr().unwrap(), names: Arc::default() };
        let (tcp, udp) =
            (tokio::net::TcpListener::from_std(tcp).unwrap(), tokio::net::UdpSocket::from_std(udp).unwrap());
        let names = server.names.clone();
        let respond = move |bytes: &[u8], tcp| {
            let query = wire::read(bytes).unwrap();
            names.lock().push(wire::text(&query.queries[0].name));
            respond(&query, tcp).map(|response| response.to_vec().unwrap())
        };
        coracle_tasks::spawn(async move {
            let mut buffer = vec![0; 512];
            loop {
                tokio::select! {
                    Ok((length, peer)) = udp.recv_from(&mut buffer) => {
                        let Some(bytes) = respond(&buffer[..length], false) else { continue };
                        udp.send_to(&bytes, peer).await.unwrap();
                    }
                    Ok((mut stream, _)) = tcp.accept() => {
                        let mut query = vec![0; usize::from(stream.read_u16().await.unwrap())];
                        stream.read_exact(&mut query).await.unwrap();
                        let Some(bytes) = respond(&query, true) else { continue };
                        stream.write_all(&wire::framed(&bytes).unwrap()).await.unwrap();
                    }
                }
            }
        });
        server
    }

    /// The names of all queries so far.
    pub fn names(&self) -> Vec<String> {
        self.names.lock().clone()
    }
}
