//! Where requests may go: names of registries become addresses here, and what a registry refers to must not be this node.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use coracle_common::dns::resolve::Resolver;
use coracle_http::addresses::{is_infrastructure, is_loopback, literal};
use coracle_http::connect::Resolve;
use futures::future::BoxFuture;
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
        !is_infrastructure(ip) && (own || !is_own(ip))
    }

    /// Whether the URL may be requested. Other names are checked once they are resolved.
    pub fn allows_url(self, url: &Url) -> bool {
        if is_loopback(url) {
            return self.allows(Ipv4Addr::LOCALHOST.into());
        }
        literal(url).is_none_or(|ip| self.allows(ip))
    }
}

/// Whether a link of this machine has the address.
pub(super) fn is_own(ip: IpAddr) -> bool {
    coracle_host::addresses::of_links().iter().any(|(_, own)| *own == ip.to_canonical())
}

/// Resolves names without the C library and refuses forbidden addresses.
#[derive(Clone)]
pub struct Names {
    pub resolver: Resolver,
    pub reach: AddressScope,
}

impl Resolve for Names {
    fn addresses<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async move {
            let mut allowed = self.resolver.addresses(name).await?;
            allowed.retain(|ip| self.reach.allows(*ip));
            if allowed.is_empty() {
                return Err(io::Error::other(format!("{name} has an address that a registry must not refer to")));
            }
            Ok(allowed)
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
        assert_eq!(names(AddressScope::Named).addresses("localhost").await.unwrap().len(), 2);
        assert!(names(AddressScope::Referred { loopback: false }).addresses("localhost").await.is_err());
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
