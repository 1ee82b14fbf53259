//! Raw flags become checked settings, once. Every fault is reported in one go, with the flag, the value and what would do.

use std::net::IpAddr;

use anyhow::bail;
use coracle_agent::net::OverlayBackend;
use coracle_apimachinery::load_balancer::AddressPool;
use coracle_apimachinery::names;
use coracle_apimachinery::schedule::Schedule;
use ipnet::IpNet;
use nix::sys::socket::{getsockopt, sockopt};

use super::args::ServerArgs;
use super::node::secret;
use crate::server::Settings;
use crate::server::settings::Snapshots;

/// What is wrong with the flags, one line each.
#[derive(Default)]
pub(super) struct Faults(pub(super) Vec<String>);

impl Faults {
    /// What was parsed; a failure is noted.
    pub(super) fn check<T, E: std::fmt::Display>(
        &mut self,
        flag: &str,
        value: &str,
        parsed: Result<T, E>,
    ) -> Option<T> {
        parsed.map_err(|e| self.0.push(format!("--{flag} {value:?}: {e}"))).ok()
    }
}

/// Checks all flags of `coracle server`.
pub fn check(args: ServerArgs) -> anyhow::Result<Settings> {
    let mut faults = Faults::default();
    let node = args.node.check(&mut faults)?;
    let cluster_cidr = faults.check("cluster-cidr", &args.cluster_cidr, cidrs(&args.cluster_cidr, 22, 64));
    let service_cidr = faults.check("service-cidr", &args.service_cidr, cidrs(&args.service_cidr, 28, 124));
    if let (Some(pods), Some(services)) = (&cluster_cidr, &service_cidr) {
        check_ranges(pods, services, &mut faults);
    }
    let ranges: Vec<IpNet> = cluster_cidr.iter().chain(&service_cidr).flatten().copied().collect();
    let pool = args.loadbalancer_pool.join(",");
    let pool = faults.check("loadbalancer-pool", &pool, load_balancer_pool(&pool, &ranges)).unwrap_or_default();
    let backend =
        faults.check("flannel-backend", &args.flannel_backend, args.flannel_backend.parse::<OverlayBackend>());
    let range = &args.service_node_port_range;
    let node_ports = faults.check("service-node-port-range", range, port_range(range));
    let mode = &args.write_kubeconfig_mode;
    let kubeconfig_mode = faults.check("write-kubeconfig-mode", mode, file_mode(mode));
    let domain = args.cluster_domain.trim_end_matches('.').to_owned();
    faults.check("cluster-domain", &domain, domain_name(&domain));
    let dns = service_cidr.as_deref().map(|ranges| cluster_dns(&args.cluster_dns, ranges, &mut faults));
    for san in &args.tls_san {
        let valid = san.parse::<IpAddr>().is_ok() || domain_name(san.strip_prefix("*.").unwrap_or(san)).is_ok();
        let valid = if valid { Ok(()) } else { Err("expected a DNS name or an IP address") };
        faults.check("tls-san", san, valid);
    }
    let server = args.node.check_server(&mut faults);
    let token = args.node.check_token(&mut faults);
    let agent_token = secret("agent-token", args.agent_token.as_deref(), args.agent_token_file.as_deref(), &mut faults);
    let cron = args.snapshot_schedule_cron.trim();
    let parsed = (!cron.is_empty()).then(|| Schedule::parse(cron, jiff::tz::TimeZone::UTC));
    let schedule =
        parsed.and_then(|parsed| faults.check("snapshot-schedule-cron", cron, parsed)).map(|_| cron.to_owned());
    let access = args.access.check(&domain, &mut faults);
    let admission = args.admission.check(&mut faults).into();
    let audit = args.audit.check(&args.node.data_dir, &mut faults);
    if args.https_listen_port == 0 {
        faults.0.push("--https-listen-port 0: expected a port from 1 to 65535".to_owned());
    }
    let seats = args.max_requests_inflight.saturating_add(args.max_mutating_requests_inflight);
    if seats == 0 {
        let text = "--max-requests-inflight and --max-mutating-requests-inflight: expected more than 0 in all";
        faults.0.push(text.to_owned());
    }
    let (
        Some(node),
        Some(cluster_cidr),
        Some(service_cidr),
        Some(node_ports),
        Some(kubeconfig_mode),
        Some(dns),
        Some(backend),
        true,
    ) = (node, cluster_cidr, service_cidr, node_ports, kubeconfig_mode, dns, backend, faults.0.is_empty())
    else {
        bail!("the settings are not usable:\n  {}", faults.0.join("\n  "));
    };
    let snapshots = Snapshots {
        schedule,
        retention: args.snapshot_retention,
        dir: args.snapshot_dir.clone().unwrap_or_else(|| args.node.data_dir.join("server/snapshots")),
    };
    Ok(Settings {
        local_storage: !args.node.disable.iter().any(|name| name == "local-storage"),
        load_balancer_pool: pool,
        service_lb: !args.node.disable.iter().any(|name| name == "servicelb"),
        data_dir: args.node.data_dir,
        node,
        bind_address: args.bind_address.unwrap_or_else(everywhere),
        port: args.https_listen_port,
        advertise_address: args.advertise_address,
        tls_san: args.tls_san,
        seats,
        server,
        token,
        agent_token,
        secrets_encryption: args.secrets_encryption,
        kms_endpoint: args.kms_endpoint.clone(),
        cluster_cidr,
        service_cidr,
        backend,
        node_ports,
        cluster_dns: dns,
        cluster_domain: domain,
        kubeconfig: args.write_kubeconfig,
        kubeconfig_mode,
        agent: !args.disable_agent,
        snapshots,
        access,
        admission,
        audit,
        cluster_reset: args.cluster_reset,
        restore_path: args.cluster_reset_restore_path,
    })
}

/// All addresses: a socket of IPv6 takes connections over IPv4 too, unless the kernel has no IPv6 or keeps them apart
/// (`net.ipv6.bindv6only`).
fn everywhere() -> IpAddr {
    let six = IpAddr::V6(std::net::Ipv6Addr::UNSPECIFIED);
    let socket = std::net::UdpSocket::bind((six, 0));
    match socket.map(|socket| getsockopt(&socket, sockopt::Ipv6V6Only)) {
        Ok(Ok(false)) => six,
        _ => IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED),
    }
}

pub(crate) fn node_name(name: &str) -> Result<String, String> {
    domain_name(name)?;
    Ok(name.to_owned())
}

fn domain_name(name: &str) -> Result<(), String> {
    if names::dns1123_subdomain(name).is_empty() {
        return Ok(());
    }
    Err("expected lower case letters, digits, '-' and '.', such as \"node-1\" or \"node-1.example.com\"".to_owned())
}

/// One range, or one of each family with the primary one first; a prefix may be as long as given for its family.
fn cidrs(text: &str, longest_v4: u8, longest_v6: u8) -> Result<Vec<IpNet>, String> {
    let parse = |text: &str| -> Result<IpNet, String> {
        let expected = "expected a range such as \"10.42.0.0/16\", or one of each family, \"10.42.0.0/16,fd42::/56\"";
        let net: IpNet = text.trim().parse().map_err(|_| expected.to_owned())?;
        let longest = if net.addr().is_ipv4() { longest_v4 } else { longest_v6 };
        if net.prefix_len() > longest {
            return Err(format!("{net} is too small; give a range of at least /{longest}"));
        }
        Ok(net.trunc())
    };
    let nets = text.split(',').map(parse).collect::<Result<Vec<_>, _>>()?;
    match nets.as_slice() {
        [_] => Ok(nets),
        [first, second] if first.addr().is_ipv4() != second.addr().is_ipv4() => Ok(nets),
        _ => Err("give at most one IPv4 and one IPv6 range".to_owned()),
    }
}

/// Addresses outside of the cluster's own `ranges`, in families that the cluster has.
fn load_balancer_pool(text: &str, ranges: &[IpNet]) -> Result<AddressPool, String> {
    let pool: AddressPool = text.parse()?;
    if let Some(range) = ranges.iter().find(|range| pool.overlaps(range)) {
        return Err(format!(
            "overlaps {range}, where pods or Services have their addresses; choose free ones of the nodes' network"
        ));
    }
    for (ipv6, family) in [(false, "IPv4"), (true, "IPv6")] {
        if pool.has_family(ipv6) && !ranges.iter().any(|range| range.addr().is_ipv6() == ipv6) {
            return Err(format!("has {family} addresses, but --cluster-cidr and --service-cidr have none"));
        }
    }
    Ok(pool)
}

fn check_ranges(pods: &[IpNet], services: &[IpNet], faults: &mut Faults) {
    for (pods, services) in pods.iter().flat_map(|pods| services.iter().map(move |services| (pods, services))) {
        if pods.contains(services) || services.contains(pods) {
            faults.0.push(format!(
                "--cluster-cidr {pods} and --service-cidr {services} overlap; choose two separate ranges"
            ));
        }
    }
    let families = |ranges: &[IpNet]| ranges.iter().map(|range| range.addr().is_ipv4()).collect::<Vec<_>>();
    if families(pods) != families(services) {
        faults.0.push(
            "--cluster-cidr and --service-cidr must have ranges of the same families, in the same order".to_owned(),
        );
    }
}

/// The addresses given, or the tenth of each range.
fn cluster_dns(given: &[IpAddr], ranges: &[IpNet], faults: &mut Faults) -> Vec<IpAddr> {
    let chosen: Vec<IpAddr> = match given {
        [] => ranges.iter().filter_map(|range| nth(*range, 10)).collect(),
        given => given.to_vec(),
    };
    for dns in &chosen {
        if !ranges.iter().any(|range| range.contains(dns)) {
            let ranges: Vec<String> = ranges.iter().map(ToString::to_string).collect();
            faults.0.push(format!("--cluster-dns {dns}: must lie in --service-cidr {}", ranges.join(",")));
        }
    }
    chosen
}

fn nth(range: IpNet, n: u8) -> Option<IpAddr> {
    let ip = match range.network() {
        IpAddr::V4(ip) => IpAddr::from(std::net::Ipv4Addr::from_bits(ip.to_bits().checked_add(u32::from(n))?)),
        IpAddr::V6(ip) => IpAddr::from(std::net::Ipv6Addr::from_bits(ip.to_bits().checked_add(u128::from(n))?)),
    };
    range.contains(&ip).then_some(ip)
}

fn port_range(text: &str) -> Result<std::ops::RangeInclusive<u16>, String> {
    let parse = |text: &str| text.trim().parse::<u16>().ok().filter(|p| *p > 0);
    let range = text.split_once('-').and_then(|(from, to)| Some((parse(from)?, parse(to)?)));
    match range {
        Some((from, to)) if from <= to => Ok(from..=to),
        _ => Err("expected two ports such as \"30000-32767\"".to_owned()),
    }
}

fn file_mode(text: &str) -> Result<u32, String> {
    u32::from_str_radix(text, 8)
        .ok()
        .filter(|mode| mode & !0o777 == 0 && mode & 0o400 != 0)
        .ok_or_else(|| "expected an octal mode that the owner can read, such as \"0600\"".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args::{Cli, Command};
    use clap::Parser;

    fn parse(flags: &[&str]) -> anyhow::Result<Settings> {
        let argv = ["coracle", "server", "--node-name=n1"].iter().chain(flags);
        match Cli::try_parse_from(argv)?.command {
            Command::Server(args) => check(*args),
            other => bail!("{other:?}"),
        }
    }

    #[test]
    fn defaults_are_those_of_k3s() {
        let settings = parse(&[]).unwrap();
        assert_eq!(settings.cluster_dns, ["10.43.0.10".parse::<IpAddr>().unwrap()]);
        assert_eq!(settings.backend, OverlayBackend::Vxlan);
        assert_eq!((settings.node_ports, settings.kubeconfig_mode), (30000..=32767, 0o600));
        assert!(settings.agent && settings.node.dns && settings.node.service_proxy);
    }

    #[test]
    fn ranges_of_both_families_are_given_as_k3s_users_do() {
        let settings =
            parse(&["--cluster-cidr=10.42.0.0/16,fd42::/56", "--service-cidr=10.43.0.0/16,fd43::/112"]).unwrap();
        let dns: Vec<String> = settings.cluster_dns.iter().map(ToString::to_string).collect();
        assert_eq!(dns, ["10.43.0.10", "fd43::a"]);
        let settings = parse(&["--cluster-cidr=fd42::/56", "--service-cidr=fd43::/112", "--flannel-backend=host-gw"]);
        assert_eq!(settings.unwrap().backend, OverlayBackend::HostGw);
        let settings = parse(&["--loadbalancer-pool=192.0.2.9", "--loadbalancer-pool=192.0.2.1-192.0.2.3"]).unwrap();
        assert_eq!(settings.load_balancer_pool.to_string(), "192.0.2.9,192.0.2.1-192.0.2.3");
        for (flags, part) in [
            (&["--cluster-cidr=10.42.0.0/16,10.44.0.0/16"][..], "at most one IPv4 and one IPv6"),
            (&["--cluster-cidr=10.42.0.0/16,fd42::/56"], "the same families"),
            (&["--cluster-cidr=fd42::/80", "--service-cidr=fd43::/112"], "at least /64"),
            (&["--flannel-backend=wireguard-native"], "use vxlan or host-gw"),
            (&["--loadbalancer-pool=10.43.7.0/24"], "overlaps 10.43.0.0/16"),
            (&["--loadbalancer-pool=192.0.2.9,2001:db8::9"], "has IPv6 addresses"),
        ] {
            let text = parse(flags).unwrap_err().to_string();
            assert!(text.contains(part), "{part} is missing in: {text}");
        }
    }

    #[test]
    fn all_faults_are_reported_together_with_what_would_do() {
        let flags = [
            "--cluster-cidr=10.0.0.0/8",
            "--service-cidr=10.43.0.0/16",
            "--service-node-port-range=9-1",
            "--write-kubeconfig-mode=9",
            "--node-label=a",
            "--node-taint=a=b:Sometimes",
            "--disable=nonsense",
            "--cluster-dns=1.2.3.4",
            "--tls-san=-",
            "--cluster-domain=X",
        ];
        let text = parse(&flags).unwrap_err().to_string();
        for part in [
            "overlap",
            "--service-node-port-range \"9-1\": expected two ports",
            "--write-kubeconfig-mode \"9\"",
            "--node-label \"a\": expected KEY=VALUE",
            "effect \"Sometimes\"",
            "--disable \"nonsense\"",
            "--cluster-dns 1.2.3.4: must lie in",
            "--tls-san \"-\"",
            "--cluster-domain \"X\"",
        ] {
            assert!(text.contains(part), "{part} is missing in: {text}");
        }
    }
}
