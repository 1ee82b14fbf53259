//! Flags of the machine and its node, which `coracle server` and `coracle agent` share.

mod cni;
mod devices;
mod eviction;
mod runtime;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{ArgAction, Args};
use coracle_apimachinery::names;
use coracle_common::dns::resolve;
use coracle_common::files;
use coracle_host::addresses;
use coracle_kubelet::eviction::signals::{TRANSITION_PERIOD, Thresholds};
use coracle_kubelet::lifecycle::backoff::MAX_RESTART_DELAY;
use coracle_node::{DATA_DIR, NodeSettings};
use coracle_server::cluster_settings::named::NONE;
use coracle_server::join::agreement::CLUSTER_COMPONENTS;
use coracle_volumes::csi;
use k8s_openapi::api::core::v1::Taint;

use super::settings::{Faults, node_name};
use crate::configuration::CONFIG;

/// Port of a server whose URL names none.
const PORT: u16 = 6443;
/// Components that `--disable` turns off on one machine.
pub(crate) const MACHINE_COMPONENTS: [&str; 5] = ["cni", "firewall-rules", "kube-proxy", "network-policy", "runtimes"];
/// Names that k3s users disable and that Coracle never had: accepted, nothing to do.
pub(crate) const ABSENT: [&str; 6] =
    ["cloud-controller", "metrics-server", "gateway-api-crd", "ccm", "rolebindings", "flannel"];
/// The name that k3s has for the component `ingress`.
pub(crate) const TRAEFIK: &str = "traefik";

/// Flags that a server and an agent have; the keys of the configuration file are the same names.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// Configuration file.
    ///
    /// Drop-in files are read from `FILE.d/*.yaml`.
    #[arg(long, short, env = "CORACLE_CONFIG_FILE", default_value = CONFIG, value_name = "FILE")]
    pub config: PathBuf,
    /// Directory for all state
    #[arg(long, short, env = "CORACLE_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    // Paths below it are stored in volumes and links, where no working directory applies.
    #[arg(value_parser = PathBufValueParser::new().try_map(|path| files::plain_path(&path)))]
    pub data_dir: PathBuf,
    /// URL of a server to join, `https://ADDRESS:6443`.
    ///
    /// Any server of the cluster can be used. Not needed after this machine has joined.
    #[arg(long, short, env = "CORACLE_URL", value_name = "URL", help_heading = "Cluster")]
    pub server: Option<String>,
    /// Token for joining a cluster.
    ///
    /// A server's DATA/server/token admits servers and agents; its DATA/server/agent-token and tokens from `coracle
    /// token create` admit agents. The secret part alone is sufficient. On the first server of a cluster, this flag
    /// sets the secret of the server token.
    #[arg(long, short, env = "CORACLE_TOKEN", value_name = "TOKEN", hide_env_values = true, help_heading = "Cluster")]
    pub token: Option<String>,
    /// File containing the join token
    #[arg(long, env = "CORACLE_TOKEN_FILE", value_name = "FILE", help_heading = "Cluster")]
    pub token_file: Option<PathBuf>,
    /// Port on 127.0.0.1 at which this node relays to the API; 0 for none (default: 6444 with --flannel-backend none or
    /// without kube-proxy)
    #[arg(long, env = "CORACLE_LB_SERVER_PORT", value_name = "PORT", help_heading = "Cluster")]
    pub lb_server_port: Option<u16>,
    /// Name of this node (default: its registered name, else the host name)
    #[arg(long, env = "CORACLE_NODE_NAME", value_name = "NAME", help_heading = "Node")]
    pub node_name: Option<String>,
    /// IP address of this node.
    ///
    /// If omitted, the node starts with the address of the default route, or else the first global address.
    #[arg(long, short = 'i', env = "CORACLE_NODE_IP", value_delimiter = ',', value_name = "IP", help_heading = "Node")]
    pub node_ip: Vec<IpAddr>,
    /// IP address of this node outside the cluster's network
    #[arg(long, env = "CORACLE_NODE_EXTERNAL_IP", value_delimiter = ',', value_name = "IP", help_heading = "Node")]
    pub node_external_ip: Vec<IpAddr>,
    /// Network interface whose address this node uses; an alternative to --node-ip
    #[arg(long, env = "CORACLE_FLANNEL_IFACE", value_name = "LINK", help_heading = "Node")]
    pub flannel_iface: Option<String>,
    /// Label to register this node with; may be repeated
    #[arg(long, env = "CORACLE_NODE_LABEL", value_delimiter = ',', value_name = "KEY=VALUE", help_heading = "Node")]
    pub node_label: Vec<String>,
    /// Taint to register this node with; may be repeated
    #[arg(
        long,
        env = "CORACLE_NODE_TAINT",
        value_delimiter = ',',
        value_name = "KEY=VALUE:EFFECT",
        help_heading = "Node"
    )]
    pub node_taint: Vec<String>,
    /// Maximum number of pods on this node
    #[arg(long, env = "CORACLE_MAX_PODS", default_value_t = 110, value_name = "N", help_heading = "Node")]
    pub max_pods: u32,
    /// Thresholds below which pods are evicted, such as "memory.available<100Mi,nodefs.available<10%"; unlisted signals
    /// are not monitored (default: 10% or 100Mi of memory, 5% or 2Gi of a disk, 5% of its inodes, 10% of process IDs)
    #[arg(long, env = "CORACLE_EVICTION_HARD", value_name = "THRESHOLDS", help_heading = "Node")]
    pub eviction_hard: Option<String>,
    #[command(flatten)]
    eviction: eviction::EvictionArgs,
    /// Time for which a pressure condition outlasts its shortage; 0s selects the default (default: 5m)
    #[arg(long, env = "CORACLE_EVICTION_PRESSURE_TRANSITION_PERIOD", value_name = "DURATION", help_heading = "Node")]
    pub eviction_pressure_transition_period: Option<String>,
    /// Longest delay before a container that keeps exiting is restarted, from 1s to 5m
    #[arg(long, default_value = "5m", value_parser = restart_period, value_name = "TIME", help_heading = "Node")]
    pub max_container_restart_period: Duration,
    /// Resolver configuration for pods with dnsPolicy Default and for names outside the cluster
    #[arg(
        long,
        env = "CORACLE_RESOLV_CONF",
        default_value = "/etc/resolv.conf",
        value_name = "FILE",
        help_heading = "Node"
    )]
    pub resolv_conf: PathBuf,
    /// Apply the runtime's default seccomp profile to containers that specify none
    #[arg(long, env = "CORACLE_SECCOMP_DEFAULT", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, help_heading = "Node")]
    pub seccomp_default: bool,
    /// Apply the seLinuxOptions of pods if the kernel supports SELinux
    #[arg(long, env = "CORACLE_SELINUX", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, help_heading = "Node")]
    pub selinux: bool,
    /// Namespaced sysctl that pods may set in addition to the safe ones, as a name or a prefix ending in `*`; may be
    /// repeated
    #[arg(
        long,
        env = "CORACLE_ALLOWED_UNSAFE_SYSCTLS",
        value_delimiter = ',',
        value_name = "PATTERN",
        help_heading = "Node"
    )]
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Directory for volumes of the local-path storage class, accessible only to root (default: DATA/storage)
    #[arg(long, env = "CORACLE_DEFAULT_LOCAL_STORAGE_PATH", value_name = "DIR", help_heading = "Node")]
    pub default_local_storage_path: Option<PathBuf>,
    /// Directory in which CSI drivers and device plug-ins register (default: /var/lib/kubelet, or DATA/agent/kubelet for
    /// a further instance)
    #[arg(long, env = "CORACLE_KUBELET_ROOT_DIR", value_name = "DIR", help_heading = "Node")]
    pub kubelet_root_dir: Option<PathBuf>,
    /// Address on which any client reaches the read-only metrics ports: 10250, and on servers also 10257 and 10259.
    /// Requests need an authorized token; 0.0.0.0 or :: selects all addresses (default: only 10250, for pods and nodes)
    #[arg(long, env = "CORACLE_METRICS_BIND_ADDRESS", value_name = "IP", help_heading = "Node")]
    pub metrics_bind_address: Option<IpAddr>,
    /// Address on which any client reaches port 10250, unless --metrics-bind-address is set
    #[arg(long, env = "CORACLE_KUBELET_BIND_ADDRESS", value_name = "IP", help_heading = "Node")]
    pub kubelet_bind_address: Option<IpAddr>,
    /// Address on which any client reads the service proxy's metrics, without a token; the default port is 10249
    #[arg(long, value_parser = coracle_node::metrics::opening::service_proxy_address, value_name = "IP[:PORT]", help_heading = "Node")]
    pub service_proxy_metrics_address: Option<std::net::SocketAddr>,
    /// What its pods leave to the machine.
    #[command(flatten)]
    pub resources: super::node_resources::NodeResourceArgs,
    /// Save traffic on a paid link, at the price of noticing failures later; for agents only
    #[arg(long, env = "CORACLE_METERED", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, help_heading = "Node")]
    pub metered: bool,
    /// Make the container's user and group the owner of block volumes and of the devices of plug-ins
    #[arg(long, env = "CORACLE_NONROOT_DEVICES", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, help_heading = "Node")]
    pub nonroot_devices: bool,
    /// The devices of its pods.
    #[command(flatten)]
    pub devices: devices::NodeDeviceArgs,
    /// Its other names.
    #[command(flatten)]
    pub identity: super::node_identity::NodeIdentityArgs,
    /// The logs of its containers.
    #[command(flatten)]
    pub logs: super::node_logs::NodeLogArgs,
    /// What runs them.
    #[command(flatten)]
    pub runtime: runtime::NodeRuntimeArgs,
    /// The node's images.
    #[command(flatten)]
    pub images: super::node_images::NodeImageArgs,
    /// Its CNI plug-ins.
    #[command(flatten)]
    pub cni: cni::NodeCniArgs,
    /// Its ingress proxy.
    #[command(flatten)]
    pub ingress: super::node_ingress::NodeIngressArgs,
    /// Flag of the upstream kubelet; may be repeated. See docs/coming-from-k3s.md
    #[arg(long, value_name = "NAME=VALUE", help_heading = "Node")]
    pub kubelet_arg: Vec<String>,
    /// Component to disable; may be repeated.
    ///
    /// On this machine: cni (CNI plug-ins), firewall-rules (accept rules for pods in the host's iptables), kube-proxy, network-policy,
    /// runtimes (the RuntimeClasses of a new cluster).
    /// Cluster-wide, until a server sets another list or `none`: coredns, ingress (or traefik), local-storage, servicelb.
    /// Any other name is that of a file or folder in DATA/server/manifests, whose objects are then deleted.
    #[arg(long, env = "CORACLE_DISABLE", value_delimiter = ',', value_name = "NAME")]
    pub disable: Vec<String>,
    /// Log debug messages; repeat to include those of libraries.
    ///
    /// CORACLE_LOG sets a filter instead, such as "info,openraft=error,coracle_scheduler=debug".
    #[arg(long = "verbose", short, action = ArgAction::Count)]
    pub verbose: u8,
    /// Where the log goes.
    #[command(flatten)]
    pub logging: super::log::LoggingArgs,
}

impl NodeArgs {
    /// The node's settings; what is wrong is noted. `None` without a usable name.
    pub(super) fn check(&self, faults: &mut Faults) -> anyhow::Result<Option<NodeSettings>> {
        let name = self.node_name.clone().map_or_else(host_name, Ok)?;
        // As the kubelet treats it.
        let name = self.identity.name(name.to_lowercase(), &self.data_dir);
        let registered = self.node_name.is_none().then(|| super::registered_name::read(&self.data_dir, &name));
        let name = registered.flatten().unwrap_or(name);
        let dns_names = self.identity.dns_names(faults);
        let has_cloud_provider = self.identity.has_cloud_provider(faults);
        let name = faults.check("node-name", &name, node_name(&name));
        let labels = self.node_label.iter().filter_map(|text| faults.check("node-label", text, label(text))).collect();
        let taints = self.node_taint.iter().filter_map(|text| faults.check("node-taint", text, taint(text))).collect();
        // To the kubelet an unspecified address means the machine's default one.
        let mut ips: Vec<_> = self.node_ip.iter().copied().filter(|ip| !ip.is_unspecified()).collect();
        if let (Some(link), true) = (&self.flannel_iface, ips.is_empty()) {
            let found = addresses::of_link(link);
            let found =
                if found.is_empty() { Err("no network interface with this name has an address") } else { Ok(found) };
            ips = faults.check("flannel-iface", link, found).unwrap_or_default();
        }
        if self.max_pods == 0 {
            faults.0.push("--max-pods 0: expected at least 1; use --disable-agent to run without a node".to_owned());
        }
        let storage_dir = faults.folder("default-local-storage-path", self.default_local_storage_path.as_deref());
        let kubelet_root = faults.folder("kubelet-root-dir", self.kubelet_root_dir.as_deref());
        let well_known = super::standard_dirs::belong_to(&self.data_dir).then(|| csi::root::WELL_KNOWN.into());
        let eviction = self
            .eviction_hard
            .as_ref()
            .and_then(|text| faults.check("eviction-hard", text, text.parse::<Thresholds>()));
        let policy = self.eviction.check(faults);
        let transition = self.eviction_pressure_transition_period.as_ref().and_then(|text| {
            faults.check("eviction-pressure-transition-period", text, coracle_auth::component_config::duration(text))
        });
        let patterns = self.allowed_unsafe_sysctls.iter().filter(|text| !text.is_empty());
        let sysctls = patterns.filter_map(|text| faults.check("allowed-unsafe-sysctls", text, text.parse())).collect();
        let logs = self.logs.check(&self.data_dir, faults);
        let images = self.images.check(faults);
        let devices = self.devices.check(faults);
        let runtime = self.runtime.check(faults);
        let ingress = self.ingress.check(faults);
        let (reserves, shutdown) =
            (self.resources.reserves(&self.data_dir, faults), self.resources.grace_periods(faults));
        let cpu_period = self.resources.cpu_period(faults);
        let fence_watchdog = self.resources.fence_watchdog.clone();
        if let Some(device) = fence_watchdog.as_ref().filter(|device| !device.is_absolute()) {
            faults
                .0
                .push(format!("--fence-watchdog {device:?}: expected the path of a device, such as \"/dev/watchdog\""));
        }
        self.check_components(faults);
        let disabled = |name: &str| self.disable.iter().any(|disabled| disabled == name);
        let cni = self.cni.check(!disabled("cni"), faults);
        Ok(name.map(|name| NodeSettings {
            name,
            ips,
            external_ips: self.node_external_ip.clone(),
            dns_names,
            provider_id: self.identity.provider_id.clone(),
            has_cloud_provider,
            nonroot_devices: self.nonroot_devices,
            devices,
            runtime,
            labels,
            taints,
            max_pods: self.max_pods,
            eviction: eviction.unwrap_or_default().with_policy(policy),
            pressure_transition: transition.filter(|period| !period.is_zero()).unwrap_or(TRANSITION_PERIOD),
            max_restart_delay: self.max_container_restart_period,
            reserves,
            cpu_period,
            shutdown,
            fence_watchdog,
            resolv_conf: self.resolv_conf.clone(),
            seccomp_default: self.seccomp_default,
            selinux: self.selinux,
            allowed_unsafe_sysctls: sysctls,
            storage_dir,
            kubelet_root: kubelet_root.or(well_known),
            metrics: coracle_node::metrics::opening::Addresses {
                all: self.metrics_bind_address,
                service_proxy: self.service_proxy_metrics_address.filter(|_| !disabled("kube-proxy")),
                kubelet: self.kubelet_bind_address.or(disabled("metrics-server").then_some(IpAddr::from([0u8; 4]))),
                ..Default::default()
            },
            local_api_port: self.lb_server_port,
            logs,
            images,
            dns: !disabled("coredns"),
            service_proxy: !disabled("kube-proxy"),
            network_policy: !disabled("network-policy"),
            firewall_rules: !disabled("firewall-rules"),
            cni,
            ingress,
            runs_ingress: !disabled("ingress") && !disabled(TRAEFIK),
            findings: coracle_common::findings::Findings::default(),
        }))
    }

    /// `--server` as `host:port`.
    pub(super) fn check_server(&self, faults: &mut Faults) -> Option<String> {
        let url = self.server.as_deref().filter(|url| !url.is_empty())?;
        faults.check("server", url, server_address(url))
    }

    /// `--token`, or what `--token-file` holds; whether it is one shows when it is needed. A fault never repeats the text.
    pub(super) fn check_token(&self, faults: &mut Faults) -> Option<String> {
        secret("token", self.token.as_deref(), self.token_file.as_deref(), faults)
    }

    fn check_components(&self, faults: &mut Faults) {
        let components = [&CLUSTER_COMPONENTS[..], &MACHINE_COMPONENTS].concat().join(", ");
        for name in self.disable.iter().filter(|name| !is_component(name) && !is_manifest(&self.data_dir, name)) {
            faults.0.push(format!("--disable {name:?}: no such component; expected one of {components}"));
        }
    }
}

/// Whether a name in `--disable` has a fixed meaning. It then never means a manifest, which may install the replacement.
pub(super) fn is_component(name: &str) -> bool {
    [&CLUSTER_COMPONENTS[..], &MACHINE_COMPONENTS, &ABSENT, &["", NONE, TRAEFIK]].concat().contains(&name)
}

/// Whether it names a file or folder in the manifests directory.
pub(crate) fn is_manifest(data_dir: &std::path::Path, name: &str) -> bool {
    // Neither `.` nor `/` may disable all of them.
    !name.starts_with(['.', '/'])
        && ["", ".yaml", ".yml", ".json"]
            .iter()
            .any(|end| data_dir.join(format!("server/manifests/{name}{end}")).exists())
}

/// The value of `--<flag>`, or what the file of `--<flag>-file` holds.
pub(super) fn secret(
    flag: &str,
    given: Option<&str>,
    file: Option<&std::path::Path>,
    faults: &mut Faults,
) -> Option<String> {
    if let Some(text) = given.filter(|text| !text.is_empty()) {
        return Some(text.to_owned());
    }
    let file = file?;
    let read = coracle_schema::text::read_trimmed(file).map_err(|error| error.without_file());
    faults.check(&format!("{flag}-file"), &file.to_string_lossy(), read).filter(|text| !text.is_empty())
}

/// `https://host[:port]` as `host:port`.
pub(crate) fn server_address(url: &str) -> Result<String, String> {
    let form = || "expected https://ADDRESS:PORT, such as \"https://192.0.2.1:6443\"".to_owned();
    let rest = url.strip_prefix("https://").ok_or_else(form)?.trim_end_matches('/');
    let has_port = rest.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok()) && !rest.ends_with(']');
    let address = if has_port { rest.to_owned() } else { format!("{rest}:{PORT}") };
    if rest.contains(['/', '?', '#', '@']) || resolve::split(&address).is_err() {
        return Err(form());
    }
    Ok(address)
}

/// The host's name, in the form a Node may have.
pub(crate) fn host_name() -> anyhow::Result<String> {
    let name = nix::unistd::gethostname()?;
    Ok(name.to_string_lossy().to_lowercase())
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    let faults: Vec<String> = names::qualified_name(key).into_iter().chain(names::label_value(value)).collect();
    if faults.is_empty() { Ok((key.to_owned(), value.to_owned())) } else { Err(faults.join("; ")) }
}

fn taint(text: &str) -> Result<Taint, String> {
    let (key_value, effect) = text.rsplit_once(':').ok_or("expected KEY=VALUE:EFFECT or KEY:EFFECT")?;
    if !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
        return Err(format!("effect {effect:?} is not one of NoSchedule, PreferNoSchedule, NoExecute"));
    }
    let (key, value) = key_value.split_once('=').unwrap_or((key_value, ""));
    let (key, value) = label(&format!("{key}={value}"))?;
    let value = Some(value).filter(|v| !v.is_empty());
    Ok(Taint { key, value, effect: effect.to_owned(), time_added: None })
}

/// The range is the kubelet's.
fn restart_period(text: &str) -> Result<Duration, &'static str> {
    let period = coracle_auth::component_config::duration(text).ok();
    period
        .filter(|period| (Duration::from_secs(1)..=MAX_RESTART_DELAY).contains(period))
        .ok_or("expected a duration from 1s to 5m")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_file_may_be_in_any_saved_form() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (form, bytes) in coracle_schema::text::saved_forms("chosen \n\n") {
            std::fs::write(file.path(), bytes).unwrap();
            let read = secret("token", None, Some(file.path()), &mut Faults::default());
            assert_eq!(read.as_deref(), Some("chosen"), "{form}");
        }
    }

    #[test]
    fn a_server_is_an_https_url_with_or_without_port() {
        for (url, address) in [
            ("https://a.example:7443/", "a.example:7443"),
            ("https://192.0.2.1", "192.0.2.1:6443"),
            ("https://[fd00::1]", "[fd00::1]:6443"),
            ("https://[fd00::1]:1", "[fd00::1]:1"),
        ] {
            assert_eq!(server_address(url).as_deref(), Ok(address), "{url}");
        }
        for url in
            ["http://a:1", "a:1", "https://", "https://a:0", "https://a/path", "https://u@a:1", "https://fd00::1"]
        {
            assert!(server_address(url).is_err(), "{url}");
        }
    }
}
