//! Flags of a node's ingress proxy.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use coracle_apimachinery::address::parse_range;
use coracle_common::ingress::Settings;
use ipnet::IpNet;

use super::settings::Faults;

/// What the proxy logs and whom it trusts.
#[derive(Debug, Clone, Args)]
pub struct NodeIngressArgs {
    /// Log each request to Ingresses and Gateways to this file; it is rotated to FILE.1 at 20 MiB (default: no log)
    #[arg(long, env = "CORACLE_INGRESS_ACCESS_LOG", value_name = "FILE", help_heading = "Ingress")]
    pub ingress_access_log: Option<PathBuf>,
    /// Address or range of load balancers that may send the client's address by the PROXY protocol; may be repeated
    #[arg(
        long,
        env = "CORACLE_INGRESS_PROXY_PROTOCOL_FROM",
        value_delimiter = ',',
        value_name = "CIDR",
        help_heading = "Ingress"
    )]
    pub ingress_proxy_protocol_from: Vec<String>,
    /// Address or range of proxies whose X-Forwarded-* headers are kept; may be repeated
    #[arg(
        long,
        env = "CORACLE_INGRESS_TRUSTED_PROXIES",
        value_delimiter = ',',
        value_name = "CIDR",
        help_heading = "Ingress"
    )]
    pub ingress_trusted_proxies: Vec<String>,
}

impl NodeIngressArgs {
    /// Records invalid values in `faults`.
    pub(super) fn check(&self, faults: &mut Faults) -> Settings {
        if let Some(file) = self.ingress_access_log.as_deref().filter(|file| !file.is_absolute()) {
            faults.0.push(format!("--ingress-access-log {file:?}: expected an absolute path"));
        }
        let mut ranges = |flag, texts: &[String]| -> Vec<IpNet> {
            texts
                .iter()
                .filter(|text| !text.is_empty())
                .filter_map(|text| faults.check(flag, text, range(text)))
                .collect()
        };
        Settings {
            access_log: self.ingress_access_log.clone(),
            proxy_protocol_from: ranges("ingress-proxy-protocol-from", &self.ingress_proxy_protocol_from),
            trusted_proxies: ranges("ingress-trusted-proxies", &self.ingress_trusted_proxies),
        }
    }
}

fn range(text: &str) -> Result<IpNet, &'static str> {
    let range = parse_range(text).or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    range.ok_or("expected an address or a range, such as 192.0.2.0/24")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_count_as_ranges_and_every_invalid_value_is_reported() {
        let args = NodeIngressArgs {
            ingress_access_log: Some("access.log".into()),
            ingress_proxy_protocol_from: vec!["192.0.2.7".into(), "all".into()],
            ingress_trusted_proxies: vec!["2001:db8::/32".into()],
        };
        let mut faults = Faults(Vec::new());
        let settings = args.check(&mut faults);
        assert_eq!(
            format!("{:?}", [settings.proxy_protocol_from, settings.trusted_proxies]),
            "[[192.0.2.7/32], [2001:db8::/32]]"
        );
        assert_eq!(faults.0.len(), 2);
        assert!(
            faults.0[1].starts_with("--ingress-proxy-protocol-from \"all\": expected an address"),
            "{:?}",
            faults.0
        );
    }
}
