//! DNS messages over TCP, without a cache.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use coracle_common::dns::resolve::{Resolver, split};
use coracle_common::dns::wire;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(5);
/// Aliases that are followed, and name servers that are checked.
const MAX_NAMES: usize = 8;

/// Equivalent servers, of which the first that responds is used.
pub(super) struct Servers(Vec<SocketAddr>);

impl Servers {
    /// Those `listed` as `HOST[:PORT]`, or else the machine's.
    pub(super) async fn recursive(resolver: &Resolver, listed: &[String]) -> Self {
        let mut addresses = if listed.is_empty() { resolver.servers() } else { Vec::new() };
        for text in listed {
            let (host, port) = split(text).unwrap_or((text, wire::PORT));
            addresses.extend(resolver.lookup(host).await.into_iter().flatten().map(|ip| SocketAddr::new(ip, port)));
        }
        Self(addresses)
    }

    pub(super) async fn exchange(&self, request: &[u8]) -> io::Result<Message> {
        let mut result = Err(io::Error::other("it has no address"));
        for address in &self.0 {
            let exchange = async {
                let mut stream = TcpStream::connect(*address).await?;
                stream.write_all(&wire::framed(request)?).await?;
                let mut response = vec![0; stream.read_u16().await?.into()];
                stream.read_exact(&mut response).await?;
                wire::read(&response).ok_or(io::Error::from(io::ErrorKind::InvalidData))
            };
            result = tokio::time::timeout(TIMEOUT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
            if result.as_ref().is_ok_and(|response| response.metadata.response_code != ResponseCode::Refused) {
                break;
            }
        }
        result
    }

    /// The records of exactly this name in the answer.
    async fn query(&self, name: &str, kind: RecordType) -> io::Result<Vec<RData>> {
        let (mut request, name) = (Message::query(), wire::name(name).ok_or(io::ErrorKind::InvalidInput)?);
        request.metadata.recursion_desired = true;
        request.queries.push(Query::query(name.clone(), kind));
        let response = Box::pin(self.exchange(&wire::encode(&request, u16::MAX).unwrap_or_default())).await?;
        Ok(response
            .answers
            .into_iter()
            .filter(|it| it.name == name && it.record_type() == kind)
            .map(|it| it.data)
            .collect())
    }

    /// The end of a chain of aliases.
    pub(super) async fn canonical(&self, name: &str) -> String {
        let mut name = name.to_owned();
        for _ in 0..MAX_NAMES {
            let Some(RData::CNAME(target)) = self.query(&name, RecordType::CNAME).await.unwrap_or_default().pop()
            else {
                break;
            };
            name = text(&target.0);
        }
        name
    }

    /// The zone that contains a name. A private one may be a top-level domain.
    pub(super) async fn zone<'a>(&self, name: &'a str) -> io::Result<Option<&'a str>> {
        for domain in super::domains(name).into_iter().chain(name.rsplit('.').next()) {
            if !self.query(domain, RecordType::SOA).await?.is_empty() {
                return Ok(Some(domain));
            }
        }
        Ok(None)
    }

    /// Whether all authoritative servers have a TXT value. `None` if that is not known.
    pub(super) async fn is_published(&self, name: &str, value: &str) -> Option<bool> {
        let hosts = self.query(self.zone(name).await.ok()??, RecordType::NS).await.ok()?;
        for host in hosts.iter().take(MAX_NAMES) {
            let (RData::NS(host), mut server) = (host, Self(Vec::new())) else { return None };
            for kind in [RecordType::A, RecordType::AAAA] {
                let found = self.query(&text(&host.0), kind).await.ok()?;
                server.0.extend(found.iter().find_map(RData::ip_addr).map(|ip| SocketAddr::new(ip, wire::PORT)));
            }
            let is_value = |data: &RData| matches!(data, RData::Unknown { rdata, .. } if rdata.anything.ends_with(value.as_bytes()));
            if !server.query(name, RecordType::TXT).await.ok()?.iter().any(is_value) {
                return Some(false);
            }
        }
        Some(!hosts.is_empty())
    }
}

fn text(name: &Name) -> String {
    wire::text(name).trim_end_matches('.').to_owned()
}
