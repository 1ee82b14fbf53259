//! Where requests may go: names of registries become addresses here, and what a registry refers to must not be this node.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::task::{Context, Poll};

use coracle_common::dns::resolve::Resolver;
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::dns::Name;
use tower::Service;
use url::Url;

/// Which addresses a request may go to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressScope {
    /// All: the user or the administrator named the host.
    Named,
    /// Where an answer of a registry leads. Services of the node and the metadata of clouds must not be read, nor
    /// credentials be sent there.
    Referred {
        /// The registry itself is on this machine, so what it refers to may be, too.
        loopback: bool,
    },
    /// The same for a registry at another address of this machine, whose token service is often beside it.
    ReferredByNode,
}

impl AddressScope {
    /// Whether this address may be connected to.
    pub fn allows(self, ip: IpAddr) -> bool {
        self.allows_given(ip.to_canonical(), is_own)
    }

    fn allows_given(self, ip: IpAddr, is_own: impl Fn(IpAddr) -> bool) -> bool {
        let (loopback, own) = match self {
            Self::Named => return true,
            Self::Referred { loopback } => (loopback, loopback),
            Self::ReferredByNode => (false, true),
        };
        if ip.is_loopback() {
            return loopback;
        }
        let forbidden = match ip {
            IpAddr::V4(four) => {
                // The last one: metadata in Alibaba's cloud.
                four.is_link_local() || four.is_broadcast() || four.octets()[0] == 0 || four == ALIBABA_METADATA
            }
            IpAddr::V6(six) => six.is_unicast_link_local() || six == AMAZON_METADATA,
        };
        !forbidden && !ip.is_unspecified() && !ip.is_multicast() && (own || !is_own(ip))
    }

    /// Whether the URL may be requested. Other names are checked once they are resolved.
    pub fn allows_url(self, url: &Url) -> bool {
        if is_loopback(url) {
            return self.allows(Ipv4Addr::LOCALHOST.into());
        }
        literal(url).is_none_or(|ip| self.allows(ip))
    }
}

const ALIBABA_METADATA: Ipv4Addr = Ipv4Addr::new(100, 100, 100, 200);
const AMAZON_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// Whether a link of this machine has the address.
pub(super) fn is_own(ip: IpAddr) -> bool {
    coracle_host::addresses::of_links().iter().any(|(_, own)| *own == ip.to_canonical())
}

/// The address in a URL that has one instead of a name.
pub(super) fn literal(url: &Url) -> Option<IpAddr> {
    url.host_str()?.trim_matches(['[', ']']).parse().ok()
}

/// Whether a URL names this very machine.
pub fn is_loopback(url: &Url) -> bool {
    literal(url).map_or_else(|| url.host_str().is_some_and(is_localhost), |ip| ip.to_canonical().is_loopback())
}

/// RFC 6761: these names never leave the machine.
fn is_localhost(name: &str) -> bool {
    name == "localhost" || name.ends_with(".localhost")
}

/// `host:port`, with the scheme's port if the URL names none.
pub(super) fn host_and_port(url: &Url) -> String {
    const SOCKS_PORT: u16 = 1080;
    format!("{}:{}", url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or(SOCKS_PORT))
}

/// Resolves names without the C library and refuses forbidden addresses.
#[derive(Clone)]
pub struct Names {
    pub resolver: Resolver,
    pub reach: AddressScope,
}

impl Service<Name> for Names {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let Self { resolver, reach } = self.clone();
        Box::pin(async move {
            let name = name.as_str();
            let found: Vec<IpAddr> = if is_localhost(name) {
                vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
            } else {
                // The port is only there to satisfy the grammar.
                resolver
                    .resolve(&format!("{name}:1"))
                    .await
                    .map_err(io::Error::other)?
                    .iter()
                    .map(SocketAddr::ip)
                    .collect()
            };
            // Port 0 stands for the URL's.
            let allowed: Vec<_> =
                found.into_iter().filter(|ip| reach.allows(*ip)).map(|ip| SocketAddr::new(ip, 0)).collect();
            if allowed.is_empty() {
                return Err(io::Error::other(format!("{name} has an address that a registry must not refer to")));
            }
            Ok(allowed.into_iter())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> Url {
        Url::parse(text).unwrap()
    }

    #[test]
    fn registries_may_not_refer_to_the_node_or_its_neighbours() {
        let (far, near) = (AddressScope::Referred { loopback: false }, AddressScope::Referred { loopback: true });
        for text in [
            "http://169.254.169.254/latest",
            "https://[fe80::1]/",
            "https://[::ffff:169.254.169.254]/",
            "https://0.0.0.0/",
            "https://[::]/",
            "https://100.100.100.200/",
            "https://[fd00:ec2::254]/",
            "https://224.0.0.1/",
        ] {
            assert!(!far.allows_url(&url(text)) && !near.allows_url(&url(text)), "{text}");
            assert!(AddressScope::Named.allows_url(&url(text)));
        }
        for text in ["http://127.0.0.1/", "http://127.1/", "http://2130706433/", "http://[::1]/"] {
            assert!(!far.allows_url(&url(text)) && near.allows_url(&url(text)), "{text}");
            assert!(is_loopback(&url(text)), "{text}");
        }
        assert!(far.allows_url(&url("https://10.0.0.1/")) && far.allows_url(&url("https://cdn.example/")));
        assert!(is_loopback(&url("http://localhost:5000")) && !is_loopback(&url("http://localhost.example")));
    }

    #[tokio::test]
    async fn a_name_that_leads_to_the_node_is_refused_too() {
        let names = |reach| Names { resolver: Resolver::new("/none".into()), reach };
        let name = || "localhost".parse::<Name>().unwrap();
        assert_eq!(names(AddressScope::Named).call(name()).await.unwrap().count(), 2);
        assert!(names(AddressScope::Referred { loopback: false }).call(name()).await.is_err());
    }

    #[test]
    fn only_a_registry_on_the_node_may_refer_to_its_addresses() {
        let (own, other) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        for (scope, expected) in [
            (AddressScope::Referred { loopback: false }, [false, false, true]),
            (AddressScope::ReferredByNode, [false, true, true]),
            (AddressScope::Referred { loopback: true }, [true, true, true]),
        ] {
            let allowed = [Ipv4Addr::LOCALHOST.into(), own, other].map(|ip| scope.allows_given(ip, |ip| ip == own));
            assert_eq!(allowed, expected, "{scope:?}");
        }
    }
}
