//! `coracle dashboard`: serves the [dashboard](coracle_dashboard) until it is interrupted.

use std::io::{BufRead, ErrorKind, IsTerminal};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::Args;
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;
use coracle_common::cluster_client::{Caller, Cluster};
use coracle_dashboard::Dashboard;
use coracle_dashboard::certificate::Certificate;
use coracle_host::addresses;
use coracle_network::names::{LINK_PREFIX, OVERLAY_PREFIX};
use ipnet::IpNet;
use nix::sys::signal::{SigSet, Signal};
use tokio::net::TcpListener;

use super::choice::{Effect, Request, choose};
use super::client::{Instance, print_line};
use super::instance::Lookup;
use super::invocation::{self, Invocation};

const DEFAULT_PORT: u16 = 8642;

/// `coracle dashboard`.
#[derive(Debug, Args)]
pub struct DashboardArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// Kubeconfig of any cluster (default: KUBECONFIG, else this machine's server or your context)
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig (default: the current one)
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
    /// Port to listen on (default: 8642; on loopback any free port if that is in use)
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// Serve other machines on this address, over TLS; people sign in with their own tokens
    #[arg(long, value_name = "IP")]
    pub bind_address: Option<IpAddr>,
    /// Additional host name or address under which browsers reach the dashboard; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = host_name, requires = "bind_address", conflicts_with = "tls_cert_file")]
    pub tls_san: Vec<String>,
    /// Certificate chain in PEM (default: a self-signed certificate)
    #[arg(long, value_name = "FILE", requires_all = ["bind_address", "tls_private_key_file"])]
    pub tls_cert_file: Option<PathBuf>,
    /// Private key of --tls-cert-file in PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    pub tls_private_key_file: Option<PathBuf>,
}

/// Runs the command.
pub fn run(args: &DashboardArgs, lookup: &Lookup) -> anyhow::Result<ExitCode> {
    let choice = choose(&Request::new(lookup, args.kubeconfig.as_deref(), args.context.as_deref(), Effect::Change))?;
    let unusable = || choice.unusable();
    let cluster = choice.open()?;
    // Each watch has its own connection to the cluster.
    coracle_node::process::use_all_descriptors();
    super::runtime()?.block_on(async {
        let socket = listen(args).await?;
        let address = socket.local_addr()?;
        let dashboard = if args.bind_address.is_some() {
            let certificate = certificate(args)?;
            let fingerprint = certificate.fingerprint();
            let dashboard = Dashboard::shared(cluster, certificate).with_context(unusable)?;
            dashboard.cluster().prepare().await.with_context(unusable)?;
            announce_shared(dashboard.cluster(), address, &fingerprint, &args.instance.data_dir);
            dashboard
        } else {
            cluster.prepare().await.with_context(unusable)?;
            let dashboard = Dashboard::local(cluster);
            announce_local(&dashboard, address, &args.instance.data_dir).await?;
            dashboard
        };
        dashboard.serve(socket).await;
        Ok(ExitCode::SUCCESS)
    })
}

fn host_name(text: &str) -> Result<String, String> {
    let name = text.to_ascii_lowercase();
    let is_valid = name.parse::<IpAddr>().is_ok() || names::dns1123_subdomain(&name).is_empty();
    is_valid.then_some(name).ok_or_else(|| "expected an IP address or a host name without scheme and port".to_owned())
}

async fn listen(args: &DashboardArgs) -> anyhow::Result<TcpListener> {
    let ip = args.bind_address.unwrap_or(Ipv4Addr::LOCALHOST.into());
    let address = SocketAddr::new(ip, args.port.unwrap_or(DEFAULT_PORT));
    let is_free_choice = args.port.is_none() && args.bind_address.is_none();
    let bound = match TcpListener::bind(address).await {
        Err(error) if error.kind() == ErrorKind::AddrInUse && is_free_choice => {
            TcpListener::bind(SocketAddr::new(ip, 0)).await
        }
        bound => bound,
    };
    bound.with_context(|| format!("cannot listen on {address}; choose another --port or --bind-address"))
}

fn certificate(args: &DashboardArgs) -> anyhow::Result<Certificate> {
    if let (Some(chain), Some(key)) = (&args.tls_cert_file, &args.tls_private_key_file) {
        let files = format!("--tls-cert-file {} with --tls-private-key-file {}", chain.display(), key.display());
        return Certificate::read(chain, key).context(files);
    }
    let own = addresses::of_links().into_iter().map(|(_, address)| address.to_string());
    let names = own.chain(machine_name()).chain(["localhost".to_owned()]).chain(args.tls_san.iter().cloned());
    Ok(Certificate::self_signed(names.collect())?)
}

fn machine_name() -> Option<String> {
    host_name(nix::unistd::gethostname().ok()?.to_str()?).ok()
}

/// The address of this machine that other machines most likely reach: that of its node.
fn machine_address(data_dir: &Path) -> Option<IpAddr> {
    let configured = Invocation::find(data_dir).and_then(|invocation| invocation.value("node-ip"));
    let configured =
        configured.iter().flat_map(|list| list.split(',')).filter_map(|text| text.trim().parse::<IpAddr>().ok());
    let links = addresses::of_links().into_iter();
    let internal: Vec<IpNet> = links.filter(|(link, _)| is_internal(link)).map(|(_, ip)| ip.into()).collect();
    // The pod ranges only select the families.
    let families: [IpNet; 2] = [IpAddr::from(Ipv4Addr::UNSPECIFIED).into(), IpAddr::from(Ipv6Addr::UNSPECIFIED).into()];
    configured.chain(addresses::default_addresses(&families, &internal)).find(|ip| addresses::is_global(*ip))
}

/// Whether the addresses of a link exist only inside the cluster. That of its DNS is on `lo`.
fn is_internal(link: &str) -> bool {
    let is_overlay = link.strip_prefix(OVERLAY_PREFIX).is_some_and(|rest| rest.get(1..2) == Some("-"));
    link == "lo" || link.starts_with(LINK_PREFIX) || is_overlay
}

/// A variable of the user's session. sudo removes most from this process, but has them itself.
fn session_variable(name: &str) -> Option<String> {
    let of_sudo = || {
        std::env::var_os("SUDO_USER").filter(|_| name == "SSH_CONNECTION")?;
        invocation::ancestors().find_map(|pid| invocation::environment_of(pid).remove(name))
    };
    std::env::var(name).ok().or_else(of_sudo).filter(|value| !value.is_empty())
}

fn announce_shared(cluster: &Cluster, mut address: SocketAddr, fingerprint: &str, data_dir: &Path) {
    if address.ip().is_unspecified() {
        address.set_ip(machine_address(data_dir).unwrap_or(Ipv4Addr::LOCALHOST.into()));
    }
    print_line(format_args!("Dashboard of {}:", cluster.server()));
    print_line("");
    print_line(format_args!("  https://{address}/"));
    print_line("");
    print_line(
        "Sign in with a token, or paste the output of `coracle kubeconfig`. The dashboard has no rights of its own.",
    );
    print_line(format_args!("SHA-256 of its certificate: {fingerprint}"));
}

async fn announce_local(dashboard: &Arc<Dashboard>, address: SocketAddr, data_dir: &Path) -> anyhow::Result<()> {
    let cluster = dashboard.cluster();
    let user = match cluster.review_self(&Caller::default()).await {
        Ok(review) => format!(", as {}", text_at(&review, "/status/userInfo/username")),
        Err(status) if status.code() == 401 => bail!("{} rejects the credential of the kubeconfig", cluster.server()),
        // The page shows an unreachable cluster and waits for it.
        Err(status) => {
            print_line(format_args!("Warning: {status}"));
            String::new()
        }
    };
    print_line(format_args!("Dashboard of {}{user}:", cluster.server()));
    print_line("");
    print_line(format_args!("  http://{address}{}", dashboard.new_link()));
    print_line("");
    let host = || machine_address(data_dir).map(|address| address.to_string()).or_else(machine_name);
    if let Some(command) = tunnel_command(address.port(), session_variable, host) {
        print_line("To open it on another computer, first run this there:");
        print_line("");
        print_line(format_args!("  {command}"));
        print_line("");
    }
    let more = if std::io::stdin().is_terminal() { " Press Enter for another one, and Ctrl-C to stop." } else { "" };
    print_line(format_args!("The link works once.{more}"));
    let dashboard = dashboard.clone();
    std::thread::spawn(move || print_links(&dashboard, address));
    Ok(())
}

/// Prints a new link for each line of input.
fn print_links(dashboard: &Dashboard, address: SocketAddr) {
    // In a background job a read would stop the whole process; with the signal blocked, it fails instead.
    if SigSet::from(Signal::SIGTTIN).thread_block().is_ok() {
        while std::io::stdin().lock().skip_until(b'\n').is_ok_and(|length| length > 0) {
            print_line(format_args!("  http://{address}{}", dashboard.new_link()));
        }
    }
}

/// The ssh command for a machine without a desktop, or one that is used over ssh.
fn tunnel_command(
    port: u16,
    variable: impl Fn(&str) -> Option<String>,
    own_host: impl Fn() -> Option<String>,
) -> Option<String> {
    let connection = variable("SSH_CONNECTION");
    if connection.is_none() && variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY")).is_some() {
        return None;
    }
    // The client's address and port, then the server's. After a tunnel or on a link-local address, the user has typed another one.
    let is_reachable = |host: &str| host.parse().is_ok_and(addresses::is_global);
    let (host, option) = match connection.as_deref().unwrap_or_default().split(' ').collect::<Vec<_>>()[..] {
        [_, _, host, "22"] if is_reachable(host) => (host.to_owned(), String::new()),
        [_, _, host, ssh_port] if is_reachable(host) => (host.to_owned(), format!(" -p {ssh_port}")),
        _ => (own_host().unwrap_or_else(|| "HOST".to_owned()), String::new()),
    };
    let user = variable("SUDO_USER").or_else(|| variable("USER")).map(|user| format!("{user}@")).unwrap_or_default();
    Some(format!("ssh -N -L {port}:127.0.0.1:{port}{option} {user}{host}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(variables: &[(&str, &str)]) -> Option<String> {
        let variable = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.to_string());
        tunnel_command(8642, variable, || Some("192.0.2.1".to_owned()))
    }

    #[test]
    fn only_a_machine_without_its_own_desktop_gets_the_ssh_command() {
        assert_eq!(command(&[("DISPLAY", ":0")]), None);
        let under_sudo = command(&[("USER", "root"), ("SUDO_USER", "pi")]);
        assert_eq!(under_sudo.unwrap(), "ssh -N -L 8642:127.0.0.1:8642 pi@192.0.2.1");
        let forwarded = command(&[("DISPLAY", "localhost:10"), ("SSH_CONNECTION", "10.0.0.9 5000 10.0.0.1 2222")]);
        assert_eq!(forwarded.unwrap(), "ssh -N -L 8642:127.0.0.1:8642 -p 2222 10.0.0.1");
        for connection in ["127.0.0.1 5000 127.0.0.1 22", "fe80::2%eth0 5000 fe80::1%eth0 22"] {
            assert_eq!(command(&[("SSH_CONNECTION", connection)]).unwrap(), "ssh -N -L 8642:127.0.0.1:8642 192.0.2.1");
        }
    }
}
