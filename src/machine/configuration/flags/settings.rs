//! Raw flags become checked settings, once. Every fault is reported in one go, with the flag, the value and what would do.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::bail;
use coracle_apimachinery::names;
use coracle_apimachinery::schedule::Schedule;
use coracle_server::cluster_settings::{self, values};
use coracle_server::settings::Settings;
use nix::sys::socket::{getsockopt, sockopt};

use super::backup_to::{self, Machine};
use super::kubeconfig;
use super::node::secret;
use super::server::ServerArgs;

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

    /// The folder that a flag names by an absolute path; a failure is noted.
    pub(super) fn folder(&mut self, flag: &str, given: Option<&Path>) -> Option<PathBuf> {
        let given = given?;
        let text = given.to_string_lossy();
        if !given.is_absolute() {
            return self.check(flag, &text, Err("expected an absolute path"));
        }
        self.check(flag, &text, coracle_common::files::plain_path(given))
    }
}

/// Checks all flags of `coracle server`.
pub fn check(args: ServerArgs) -> anyhow::Result<Settings> {
    let mut faults = Faults::default();
    let node = args.node.check(&mut faults)?;
    if args.node.metered {
        faults.0.push("--metered: a server cannot save traffic; set it on the agents instead".to_owned());
    }
    let (components, disabled_manifests): (Vec<String>, Vec<String>) =
        args.node.disable.iter().cloned().partition(|name| super::node::is_component(name));
    let named = args.cluster.check(&components, &mut faults);
    let server = args.node.check_server(&mut faults);
    // With stored settings, or those of a cluster to join, the named ones are compared once the store is open.
    let stored = cluster_settings::last_known(&args.node.data_dir);
    let own = node.iter().flat_map(|node| node.ips.clone()).chain(args.advertise_address).chain(args.bind_address);
    super::cluster::check_api_address(&named, stored.as_ref(), &own.collect::<Vec<_>>(), &mut faults);
    let has_node = !args.disable_agent && !args.witness;
    if args.witness && (args.cluster_reset || (server.is_none() && stored.is_none())) {
        faults.0.push("--witness: a witness cannot run a cluster alone; join one with --server and --token".to_owned());
    }
    if has_node {
        super::cluster::check_backend(&named, stored.as_ref(), &mut faults);
    }
    let shared = stored.unwrap_or_else(|| {
        let initial = cluster_settings::initial(&args.node.data_dir, &named);
        if server.is_none() {
            faults.0.extend(values::conflicts(&initial));
        }
        initial
    });
    let mode = &args.write_kubeconfig_mode;
    let kubeconfig_mode = faults.check("write-kubeconfig-mode", mode, kubeconfig::mode(mode));
    let group = args.write_kubeconfig_group.as_deref();
    let kubeconfig_group = group.and_then(|group| {
        faults.check("write-kubeconfig-group", group, kubeconfig::group(group, "/etc/group".as_ref()))
    });
    faults.check("write-kubeconfig-name", &args.write_kubeconfig_name, kubeconfig::name(&args.write_kubeconfig_name));
    faults.check("snapshot-name", &args.snapshot_name, coracle_backup::snapshots::check_name(&args.snapshot_name));
    for san in &args.tls_san {
        let valid = if is_tls_san(san) { Ok(()) } else { Err("expected a DNS name or an IP address") };
        faults.check("tls-san", san, valid);
    }
    let token = args.node.check_token(&mut faults);
    let agent_token = secret("agent-token", args.agent_token.as_deref(), args.agent_token_file.as_deref(), &mut faults);
    let cron = args.snapshot_schedule_cron.trim();
    let parsed = (!cron.is_empty()).then(|| Schedule::parse(cron, jiff::tz::TimeZone::UTC));
    let schedule =
        parsed.and_then(|parsed| faults.check("snapshot-schedule-cron", cron, parsed)).map(|_| cron.to_owned());
    let access = args.access.check(&shared.cluster_domain, args.tokens.check(&mut faults), &mut faults);
    let admission = args.admission.check(&mut faults).into();
    let audit = args.audit.check(&args.node.data_dir, &mut faults);
    let acme = args.acme.check(&mut faults);
    let (alerts, heartbeat) = args.alerts.check(&mut faults);
    let mut volumes = args.volumes.check(&mut faults);
    let place = args.backup_to.as_deref().unwrap_or_default().trim();
    let machine = Machine { data_dir: &args.node.data_dir, has_node };
    let resolved = backup_to::resolve(place, args.s3.options(), volumes.destination, &machine);
    let s3;
    (s3, volumes.destination) = faults.check("backup-to", place, resolved).unwrap_or_default();
    let helm = args.helm.settings(&args.node.data_dir);
    if args.https_listen_port == 0 {
        faults.0.push("--https-listen-port 0: expected a port from 1 to 65535".to_owned());
    }
    let seats = args.max_requests_inflight.saturating_add(args.max_mutating_requests_inflight);
    if seats == 0 {
        let text = "--max-requests-inflight and --max-mutating-requests-inflight: expected a sum greater than 0";
        faults.0.push(text.to_owned());
    }
    let (Some(mut node), Some(kubeconfig_mode), true) = (node, kubeconfig_mode, faults.0.is_empty()) else {
        bail!("invalid settings:\n  {}", faults.0.join("\n  "));
    };
    node.metrics.controller_manager = args.controllers.controller_manager_bind_address;
    node.metrics.scheduler = args.controllers.scheduler_bind_address;
    node.metrics.has_store = args.controllers.etcd_expose_metrics;
    let snapshots = coracle_backup::snapshots::Settings {
        schedule,
        name: args.snapshot_name.clone(),
        retention: if args.snapshot_retention == 0 { usize::MAX } else { args.snapshot_retention },
        dir: args.snapshot_dir.clone().unwrap_or_else(|| args.node.data_dir.join("server/snapshots")),
        s3,
        recorded: Default::default(),
    };
    let mut settings = Settings {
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
        named,
        kubeconfig: args.write_kubeconfig,
        kubeconfig_mode,
        kubeconfig_group,
        kubeconfig_name: args.write_kubeconfig_name,
        event_ttl: args.event_ttl,
        node_monitor: args.controllers.node_monitor(),
        terminated_pods_kept: args.controllers.terminated_pods_kept(),
        agent: has_node,
        is_witness: args.witness,
        disabled_manifests,
        metrics_deployment: !args.node.disable.iter().any(|name| name == "metrics-server"),
        runtime_classes: !args.node.disable.iter().any(|name| name == "runtimes"),
        snapshots,
        access,
        admission,
        audit,
        helm,
        volumes,
        acme,
        alerts: alerts.map(Into::into),
        heartbeat: heartbeat.map(Into::into),
        cluster_reset: args.cluster_reset,
        restore_path: args.cluster_reset_restore_path,
        shown_flags: Default::default(),
        // The rest is cluster-wide and set below.
        api_address: Vec::new(),
        failover_after: None,
        cluster_cidr: Vec::new(),
        node_mask_sizes: Default::default(),
        service_cidr: Vec::new(),
        backend: Default::default(),
        node_ports: 0..=0,
        load_balancer_pool: Default::default(),
        cluster_dns: Vec::new(),
        cluster_domain: String::new(),
        ingress: true,
        local_storage: true,
        service_lb: true,
    };
    shared.apply_to(&mut settings)?;
    Ok(settings)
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

pub(super) fn domain_name(name: &str) -> Result<(), String> {
    if names::dns1123_subdomain(name).is_empty() {
        return Ok(());
    }
    Err("expected lower case letters, digits, '-' and '.', such as \"node-1\" or \"node-1.example.com\"".to_owned())
}

pub(crate) fn is_tls_san(san: &str) -> bool {
    // Docker Compose names hosts with underscores, and clients accept them.
    let name = san.strip_prefix("*.").unwrap_or(san).replace('_', "a");
    san.parse::<IpAddr>().is_ok() || domain_name(&name).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::flags::Start;
    use clap::Parser;
    use coracle_common::overlay::OverlayBackend;
    use coracle_server::join::agreement::Agreement;

    fn parse(flags: &[&str]) -> anyhow::Result<Settings> {
        let argv = ["coracle", "server", "--node-name=n1", "--data-dir=/nonexistent"].iter().chain(flags);
        match Start::try_parse_from(argv)? {
            Start::Server(args) => check(*args),
            other @ Start::Agent(_) => bail!("{other:?}"),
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
            (&["--flannel-backend=ipsec"], "expected vxlan, wireguard-native, host-gw or none"),
            (&["--loadbalancer-pool=10.43.7.0/24"], "overlaps 10.43.0.0/16"),
            (&["--loadbalancer-pool=192.0.2.9,2001:db8::9"], "has IPv6 addresses"),
        ] {
            let text = parse(flags).unwrap_err().to_string();
            assert!(text.contains(part), "{part} is missing in: {text}");
        }
    }

    #[test]
    fn the_api_address_is_an_unused_unicast_address() {
        let addresses = |flag: &str| format!("{:?}", parse(&[flag]).unwrap().api_address);
        assert_eq!(addresses("--api-address=2001:db8::9,198.51.100.9"), "[198.51.100.9, 2001:db8::9]");
        assert_eq!(addresses("--api-address=none"), "[]");
        for (flags, part) in [
            (&["--api-address=198.51.100.9/24"][..], "without a port or prefix length"),
            (&["--api-address=api.example.com"], "--api-address \"api.example.com\": expected an IP address"),
            (&["--api-address=198.51.100.8,198.51.100.9"], "at most one IPv4 and one IPv6"),
            (&["--api-address=10.42.3.4"], "lies in --cluster-cidr 10.42.0.0/16"),
            (&["--api-address=10.43.0.1"], "lies in --service-cidr 10.43.0.0/16"),
            (&["--api-address=198.51.100.9", "--loadbalancer-pool=198.51.100.0/28"], "lies in --loadbalancer-pool"),
            (&["--api-address=198.51.100.9", "--advertise-address=198.51.100.9"], "it is also --node-ip"),
        ] {
            let text = parse(flags).unwrap_err().to_string();
            assert!(text.contains(part), "{part} is missing in: {text}");
        }
        for ip in ["127.0.0.2", "::ffff:127.0.0.1", "::", "224.0.0.18", "ff02::1", "fe80::1", "255.255.255.255"] {
            let text = parse(&[&format!("--api-address={ip}")]).unwrap_err().to_string();
            assert!(text.contains("choose an unused address"), "{ip}: {text}");
        }
    }

    #[test]
    fn mask_sizes_of_nodes_fit_their_family_and_the_cluster() {
        let sizes = |flags: &[&str]| parse(flags).map(|all| (all.node_mask_sizes.ipv4, all.node_mask_sizes.ipv6));
        assert_eq!(sizes(&["--node-cidr-mask-size=22"]).unwrap(), (22, 64));
        assert_eq!(sizes(&["--node-cidr-mask-size=27", "--cluster-cidr=10.42.0.0/25"]).unwrap(), (27, 64));
        let ipv6 = ["--node-cidr-mask-size=112", "--cluster-cidr=fd42::/104", "--service-cidr=fd43::/112"];
        assert_eq!(sizes(&ipv6).unwrap(), (24, 112));
        for (flags, part) in [
            (&["--node-cidr-mask-size=31"][..], "--node-cidr-mask-size \"31\": leaves no address"),
            (&["--node-cidr-mask-size-ipv6=127"], "at most 126"),
            (&["--node-cidr-mask-size-ipv4=15"], "a mask size of 16 or more"),
            (&["--node-cidr-mask-size=22", "--node-cidr-mask-size-ipv4=23"], "contradicts"),
        ] {
            let text = sizes(flags).unwrap_err().to_string();
            assert!(text.contains(part), "{part} is missing in: {text}");
        }
    }

    #[test]
    fn a_server_starts_with_the_stored_settings_and_knows_which_it_names() {
        let dir = tempfile::tempdir().unwrap();
        let stored = Agreement::of(&parse(&["--service-cidr=10.53.0.0/16", "--disable=servicelb,coredns"]).unwrap());
        assert_eq!((stored.disable.len(), &stored.cluster_dns[..]), (2, &[IpAddr::from([10, 53, 0, 10])][..]));
        cluster_settings::keep_received(dir.path(), stored.clone()).unwrap();
        let data_dir = format!("--data-dir={}", dir.path().display());
        for (flag, expected) in [
            ("--disable=network-policy", None),
            ("--disable=none", Some("disable=none")),
            ("--disable=traefik,servicelb", Some("disable=ingress,servicelb")),
            ("--loadbalancer-pool=none", Some("loadbalancer-pool=none")),
            ("--cluster-dns=10.53.0.11", Some("cluster-dns=10.53.0.11")),
        ] {
            let settings = parse(&[&data_dir, flag]).unwrap();
            assert_eq!(Agreement::of(&settings), stored);
            let named = settings.named.texts().pop_first().map(|(flag, value)| format!("{flag}={value}"));
            assert_eq!(named.as_deref(), expected);
        }
    }

    #[test]
    fn a_relative_data_directory_becomes_absolute() {
        let settings = parse(&["--data-dir=./data"]).unwrap();
        assert_eq!(settings.data_dir, std::env::current_dir().unwrap().join("data"));
    }

    #[test]
    fn folders_lose_their_parent_components_as_the_kernel_resolves_them() {
        const FOLDER_FLAGS: [&str; 4] = ["data-dir", "default-local-storage-path", "kubelet-root-dir", "pod-logs-dir"];
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        std::fs::create_dir_all(root.join("disk/inner/deep")).unwrap();
        std::os::unix::fs::symlink("disk/inner", root.join("link")).unwrap();
        for (given, expected) in
            [("disk/inner/../../data", "data"), ("link/../data", "disk/data"), ("link/deep/../data", "link/data")]
        {
            let flags = FOLDER_FLAGS.map(|flag| format!("--{flag}={}/{given}", root.display()));
            let settings = parse(&flags.each_ref().map(String::as_str)).unwrap();
            let node = settings.node;
            for folder in [Some(settings.data_dir), node.storage_dir, node.kubelet_root, node.logs.dir] {
                assert_eq!(folder, Some(root.join(expected)), "{given}");
            }
        }
        for flag in FOLDER_FLAGS {
            let error = parse(&[&format!("--{flag}={}/missing/../data", root.display())]).err().unwrap().to_string();
            assert!(error.contains(flag) && error.contains("/missing is followed by \"..\""), "{error}");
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
