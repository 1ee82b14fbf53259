//! The HTTP proxies of the nodes, which are those of the command that has started the cluster.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use url::{Host, Url};

use super::forwarder::Forwarder;
use crate::DevError;
use crate::folder::{Cluster, Record};

const PROXIES: [&str; 6] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "http_proxy", "https_proxy", "all_proxy"];
const EXCEPTIONS: [&str; 2] = ["NO_PROXY", "no_proxy"];

/// The proxy variables of this process.
pub(crate) fn variables() -> Vec<(String, String)> {
    PROXIES.iter().chain(&EXCEPTIONS).filter_map(|name| Some(((*name).to_owned(), value(name)?))).collect()
}

/// The variables for the nodes. A proxy on the host's loopback address gets a port on the bridge.
pub(super) fn for_nodes(
    cluster: &Cluster,
    record: &Record,
    forwarder: &mut Forwarder,
) -> Result<Vec<(String, String)>, DevError> {
    let mut variables = Vec::new();
    for name in PROXIES {
        let Some(mut proxy) = value(name) else { continue };
        if let Some((url, address)) = on_loopback(&proxy) {
            proxy = moved(url, forwarder.expose(address)?);
        }
        variables.push((name.to_owned(), proxy));
    }
    if !variables.is_empty() {
        let mut exceptions = Vec::from_iter(EXCEPTIONS.into_iter().find_map(value));
        exceptions.push(record.subnet.to_string());
        exceptions.extend(record.spec.nodes(cluster.name()).into_iter().map(|node| node.name));
        variables.extend(EXCEPTIONS.map(|name| (name.to_owned(), exceptions.join(","))));
    }
    Ok(variables)
}

fn value(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn on_loopback(proxy: &str) -> Option<(Url, SocketAddr)> {
    let url = if proxy.contains("://") { Url::parse(proxy) } else { Url::parse(&format!("http://{proxy}")) }.ok()?;
    let ip: IpAddr = match url.host()? {
        Host::Domain("localhost") => Ipv4Addr::LOCALHOST.into(),
        Host::Domain(other) => other.parse().ok()?,
        Host::Ipv4(ip) => ip.into(),
        Host::Ipv6(ip) => ip.into(),
    };
    let address = SocketAddr::new(ip, url.port_or_known_default()?);
    ip.is_loopback().then_some((url, address))
}

fn moved(mut url: Url, address: SocketAddr) -> String {
    // Both fail only for a URL without a host.
    let _ = url.set_ip_host(address.ip()).and(url.set_port(Some(address.port())));
    url.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_proxy_on_loopback_is_moved_and_it_keeps_its_credentials() {
        let (url, address) = on_loopback("jane:secret@localhost:3128").unwrap();
        assert_eq!(address.to_string(), "127.0.0.1:3128");
        assert_eq!(moved(url, "10.213.0.254:4000".parse().unwrap()), "http://jane:secret@10.213.0.254:4000/");
        assert_eq!(on_loopback("http://proxy.example:3128"), None);
        assert_eq!(on_loopback("http://192.0.2.1:3128"), None);
    }
}
