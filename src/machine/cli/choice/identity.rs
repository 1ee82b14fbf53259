//! Whether two kubeconfigs, or a kubeconfig and an agent, belong to one cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_http::kubeconfig_file::Cluster;
use coracle_http::tls::certificates;
use coracle_schema::text;
use rustls_pki_types::CertificateDer;

/// What is known of a cluster; by default, nothing.
#[derive(Default)]
pub struct Identity {
    /// The URL of the API, without a login.
    pub server: Option<String>,
    authorities: Vec<CertificateDer<'static>>,
}

impl Identity {
    pub fn of(cluster: &Cluster) -> Identity {
        let mut identity = cluster.certificate_authority.as_deref().map(Identity::of_authority).unwrap_or_default();
        if let Some(data) = cluster.certificate_authority_data.as_ref().filter(|data| !data.is_empty()) {
            let bundle = BASE64_STANDARD.decode(String::from_iter(data.split_whitespace())).unwrap_or_default();
            identity.authorities = certificates(&bundle);
        }
        let server = match (cluster.server.split_once("://"), cluster.server.rsplit_once('@')) {
            (Some((scheme, _)), Some((_, address))) => format!("{scheme}://{address}"),
            _ => cluster.server.clone(),
        };
        Identity { server: Some(server), ..identity }
    }

    /// From a file with the CAs of the API.
    pub fn of_authority(path: &Path) -> Identity {
        Identity { server: None, authorities: certificates(&text::read_bytes(path).unwrap_or_default()) }
    }

    pub fn is_known(&self) -> bool {
        !self.authorities.is_empty()
    }

    /// A cluster has many addresses, but one port on loopback: a throw-away cluster into which a snapshot was restored has its CA too.
    /// A copy from before a reinstallation has another CA, but can only reach what is now at its URL.
    pub fn is_same(&self, other: &Identity) -> bool {
        let loopback_port = |it: &Identity| it.address().filter(|(ip, _)| ip.is_loopback()).map(|(_, port)| port);
        if let (Some(port), Some(other_port)) = (loopback_port(self), loopback_port(other)) {
            return port == other_port;
        }
        (self.server.is_some() && self.server == other.server) || share_signer(&self.authorities, &other.authorities)
    }

    /// Whether the URL has an address of this machine. Names are not resolved.
    pub fn is_on_this_machine(&self) -> bool {
        let is_own = |ip: IpAddr| coracle_host::addresses::of_links().iter().any(|(_, own)| *own == ip);
        self.address().is_some_and(|(ip, _)| ip.is_loopback() || is_own(ip))
    }

    fn address(&self) -> Option<(IpAddr, Option<u16>)> {
        let url: http::Uri = self.server.as_ref()?.parse().ok()?;
        let ip = match url.host()?.trim_matches(['[', ']']) {
            "localhost" => Ipv4Addr::LOCALHOST.into(),
            host => host.parse().ok()?,
        };
        Some((ip, url.port_u16()))
    }

    pub fn differs_from(&self, other: &Identity) -> bool {
        self.is_known() && !self.is_same(other)
    }
}

/// Whether two bundles of CAs are those of one cluster. The CA that signs comes first. It is followed by its chain, which other
/// clusters may have too, and during a rotation by the second CA.
pub fn share_signer<T: PartialEq>(one: &[T], other: &[T]) -> bool {
    one.first().is_some_and(|signer| other.contains(signer)) || other.first().is_some_and(|signer| one.contains(signer))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter of `authorities` is one CA.
    fn identity(address: &str, authorities: &str) -> Identity {
        let authorities = authorities.bytes().map(|letter| CertificateDer::from(vec![letter])).collect();
        Identity { server: Some(format!("https://{address}")), authorities }
    }

    #[test]
    fn a_cluster_is_known_by_the_ca_that_signs_or_by_its_port_on_loopback() {
        let own = identity("127.0.0.1:6443", "ar");
        for (address, authorities, is_same) in [
            ("k8s.example.com", "ar", true),
            ("192.0.2.1:6443", "bar", true),
            ("localhost:6443", "x", true),
            ("[::1]:6443", "", true),
            ("192.0.2.9:6443", "xr", false),
            ("192.0.2.9:6443", "", false),
            ("127.0.0.1:40000", "ar", false),
        ] {
            let other = identity(address, authorities);
            assert_eq!(own.is_same(&other), is_same, "{address} {authorities}");
            assert_eq!(other.is_same(&own), is_same, "{address} {authorities}");
        }
        assert!(!Identity::default().is_same(&Identity::default()));
    }
}
