//! Names become addresses as with glibc, but without it, since its static form cannot load NSS: `/etc/hosts`, then the search
//! domains and servers of a resolv.conf.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_http::addresses::is_localhost;
use coracle_http::connect::Resolve;
use futures::future::BoxFuture;
use hickory_proto::rr::Name;
use parking_lot::Mutex;

use super::name_server::{Failure, NameServer};
use crate::dns::resolv_conf::ResolvConf;

/// `host:port` does not lead anywhere.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// Neither `host:port` nor `[v6]:port`.
    #[error("{0:?} is not of the form HOST:PORT")]
    Malformed(String),
    /// No address for the name.
    #[error("no address found for the name {0:?}")]
    Unknown(String),
    /// It is not known whether the name exists.
    #[error("no address found for the name {0:?}: {1}")]
    Failed(String, Failure),
}

/// Resolves names. Clones share one cache.
#[derive(Debug, Clone)]
pub struct Resolver {
    resolv_conf: PathBuf,
    hosts: PathBuf,
    /// Built by the first query, and again when the file has changed.
    servers: Arc<Mutex<Option<Arc<NameServers>>>>,
}

#[derive(Debug)]
struct NameServers {
    conf: ResolvConf,
    servers: Vec<NameServer>,
}

impl Resolver {
    /// Follows `resolv_conf`, which need not exist.
    #[must_use]
    pub fn new(resolv_conf: PathBuf) -> Resolver {
        Resolver { resolv_conf, hosts: PathBuf::from("/etc/hosts"), servers: Arc::default() }
    }

    /// All addresses of `host:port`, the better ones first.
    ///
    /// # Errors
    /// When it has none.
    pub async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, ResolveError> {
        let (host, port) = split(address)?;
        Ok(self.lookup(host).await?.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
    }

    /// All addresses of a host, the better ones first.
    ///
    /// # Errors
    /// When it has none.
    pub async fn lookup(&self, host: &str) -> Result<Vec<IpAddr>, ResolveError> {
        if let Ok(ip) = host.parse() {
            return Ok(vec![ip]);
        }
        let mut ips = from_hosts(&self.hosts, host.strip_suffix('.').unwrap_or(host));
        if ips.is_empty() && !host.is_empty() {
            let failed = |failure| ResolveError::Failed(host.to_owned(), failure);
            let servers = self.name_servers().map_err(failed)?;
            ips = Box::pin(servers.search(host)).await.map_err(failed)?;
        }
        if ips.is_empty() { Err(ResolveError::Unknown(host.to_owned())) } else { Ok(ips) }
    }

    /// The recursive servers, for queries of other types.
    pub fn servers(&self) -> Vec<SocketAddr> {
        ResolvConf::read(&self.resolv_conf).servers
    }

    fn name_servers(&self) -> Result<Arc<NameServers>, Failure> {
        let conf = ResolvConf::read(&self.resolv_conf);
        let mut current = self.servers.lock();
        match current.as_ref().filter(|current| current.conf == conf) {
            Some(current) => Ok(current.clone()),
            None => Ok(current.insert(Arc::new(NameServers::new(conf)?)).clone()),
        }
    }
}

impl Resolve for Resolver {
    fn addresses<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async move {
            if is_localhost(name) {
                return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
            }
            self.lookup(name).await.map_err(io::Error::other)
        })
    }
}

impl NameServers {
    fn new(conf: ResolvConf) -> Result<Self, Failure> {
        let servers = conf.servers.iter().map(|address| NameServer::new(*address, &conf)).collect::<Result<_, _>>()?;
        Ok(Self { conf, servers })
    }

    /// The addresses of the first candidate that has any.
    async fn search(&self, host: &str) -> Result<Vec<IpAddr>, Failure> {
        let mut outcome = Ok(Vec::new());
        for name in self.conf.candidates(host).iter().filter_map(|name| Name::from_str_relaxed(name).ok()) {
            match self.query(&name).await {
                Ok(ips) if ips.is_empty() => {}
                // One broken search domain must not hide the others.
                Err(failure @ Failure::Rejected(..)) => outcome = Err(failure),
                result => return result,
            }
        }
        outcome
    }

    /// The first response that is not an error.
    async fn query(&self, name: &Name) -> Result<Vec<IpAddr>, Failure> {
        let mut servers: Vec<&NameServer> = self.servers.iter().collect();
        servers.sort_by_cached_key(|server| server.is_silent());
        let mut outcome = Ok(Vec::new());
        for server in std::iter::repeat_n(&servers, self.conf.attempts).flatten() {
            match server.lookup(name).await {
                Ok(ips) => return Ok(ips),
                Err(_) if matches!(outcome, Err(Failure::Rejected(..))) => {}
                failure => outcome = failure,
            }
        }
        outcome
    }
}

/// Host (without brackets) and port.
///
/// # Errors
/// When it is neither `host:port` nor `[v6]:port`.
pub fn split(address: &str) -> Result<(&str, u16), ResolveError> {
    let malformed = || ResolveError::Malformed(address.to_owned());
    let (host, port) = address.rsplit_once(':').ok_or_else(malformed)?;
    let port = port.parse::<u16>().ok().filter(|port| *port > 0).ok_or_else(malformed)?;
    let host = match host.strip_prefix('[').map(|rest| rest.strip_suffix(']')) {
        Some(Some(six)) => six,
        Some(None) => return Err(malformed()),
        None if host.is_empty() || host.contains(':') => return Err(malformed()),
        None => host,
    };
    Ok((host, port))
}

/// hosts(5): an address, then its names.
fn from_hosts(file: &Path, host: &str) -> Vec<IpAddr> {
    // Not bounded: lists that block advertisements make this file large.
    let bytes = std::fs::read(file).unwrap_or_default();
    let text = coracle_schema::text::decode_lossy(&bytes);
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default());
    let found = lines.filter_map(|line| {
        let mut words = line.split_whitespace();
        let ip = words.next()?.parse().ok()?;
        words.any(|name| name.eq_ignore_ascii_case(host)).then_some(ip)
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::ResponseCode;

    use super::*;
    use crate::dns::fake::{FakeServer, with_address};
    use crate::dns::wire;

    #[test]
    fn hosts_and_resolv_conf_are_read_in_any_saved_form() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut forms = coracle_schema::text::saved_forms("192.0.2.7 nas\n");
        forms.push(("Latin-1", b"# caf\xe9\n192.0.2.7 nas\n".to_vec()));
        for (form, bytes) in forms {
            std::fs::write(file.path(), bytes).unwrap();
            assert_eq!(from_hosts(file.path(), "nas"), [IpAddr::from([192, 0, 2, 7])], "{form}");
        }
        for (form, bytes) in coracle_schema::text::saved_forms("nameserver 192.0.2.1\nsearch lan\n") {
            std::fs::write(file.path(), bytes).unwrap();
            let conf = ResolvConf::read(file.path());
            assert_eq!(
                (conf.servers[0].to_string(), conf.search),
                ("192.0.2.1:53".into(), vec!["lan".into()]),
                "{form}"
            );
        }
    }

    fn name_servers(text: &str, servers: &[&FakeServer]) -> NameServers {
        let servers = servers.iter().map(|server| server.address).collect();
        NameServers::new(ResolvConf { servers, ..ResolvConf::parse(text, "") }).unwrap()
    }

    /// Knows `nas.lan.test`, over TCP only, and fails for `broken.test`.
    fn lan() -> FakeServer {
        FakeServer::start(|query, tcp| {
            let mut response = match wire::text(&query.queries[0].name).as_str() {
                "nas.lan.test." => with_address(query, "192.0.2.7"),
                name if name.ends_with("broken.test.") => return Some(wire::response(query, ResponseCode::ServFail)),
                _ => return Some(wire::response(query, ResponseCode::NXDomain)),
            };
            response.metadata.truncation = !tcp;
            response.answers.retain(|_| tcp);
            Some(response)
        })
    }

    #[tokio::test]
    async fn a_short_name_is_found_past_a_refusing_server_and_a_broken_search_domain() {
        let refusing = FakeServer::start(|query, _| Some(wire::response(query, ResponseCode::Refused)));
        let servers = name_servers("search other.test broken.test lan.test", &[&refusing, &lan()]);
        assert_eq!(servers.search("nas").await.unwrap(), [IpAddr::from([192, 0, 2, 7])]);
        assert!(servers.search("absent.lan.test.").await.unwrap().is_empty());
        let failure = name_servers("", &[&refusing]).search("nas").await.unwrap_err();
        assert_eq!(failure.to_string(), "the name server 127.0.0.1 responded with REFUSED");
    }

    #[tokio::test]
    async fn a_silent_server_delays_only_the_first_query() {
        let silent = FakeServer::start(|_, _| None);
        let servers = name_servers("search other.test lan.test\noptions timeout:1", &[&silent, &lan()]);
        assert_eq!(servers.search("nas").await.unwrap(), [IpAddr::from([192, 0, 2, 7])]);
        let mut names = silent.names();
        names.dedup();
        assert_eq!(names, ["nas.other.test."]);
    }

    #[test]
    fn hosts_and_ports_are_told_apart() {
        assert_eq!(split("a.b:6443").unwrap(), ("a.b", 6443));
        assert_eq!(split("[fd00::1]:1").unwrap(), ("fd00::1", 1));
        for bad in ["a", "a:0", "a:x", ":1", "fd00::1", "[fd00::1:1", "a:b:1"] {
            assert!(split(bad).is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn the_hosts_file_comes_before_the_network() {
        let dir = tempfile::tempdir().unwrap();
        let hosts = dir.path().join("hosts");
        std::fs::write(&hosts, "# x\n192.0.2.7 one Two # three\nfd00::7 two\n").unwrap();
        let resolver = Resolver { hosts, ..Resolver::new(dir.path().join("none")) };
        let found = resolver.resolve("two:1").await.unwrap();
        assert_eq!(found, ["192.0.2.7:1".parse::<SocketAddr>().unwrap(), "[fd00::7]:1".parse().unwrap()]);
        assert_eq!(resolver.resolve("192.0.2.1:5").await.unwrap().len(), 1);
        assert!(resolver.servers.lock().is_none(), "nothing is built before the first query");
        assert!(matches!(resolver.resolve("three:1").await, Err(ResolveError::Unknown(_))));
    }
}
