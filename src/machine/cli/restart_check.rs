//! What `coracle show-config` also checks beside a running instance: valid settings with which its restart would still fail.

use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use coracle_images::registry::Registries;
use coracle_node::NodeSettings;
use coracle_server::Settings;
use coracle_server::admin::endpoints;
use coracle_server::admin::next_start::NextStart;
use http::StatusCode;

use super::client::{Client, Instance, Refused};
use crate::configuration::Checked;

/// A server that hangs must not hold up its own restart.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Fails with the first fault. Writes nothing.
pub fn run(checked: &Checked) -> anyhow::Result<()> {
    let settings = match checked {
        Checked::Agent(settings) => return check_node(&settings.node, true),
        Checked::Server(settings) => settings,
    };
    ensure!(
        (!settings.cluster_reset && settings.restore_path.is_none()) || super::cluster_reset::is_applied(settings),
        "--cluster-reset: a restart of the running server would reset the cluster and exit; remove the setting"
    );
    check_node(&settings.node, settings.agent)?;
    check_address("bind-address", settings.bind_address)?;
    check_output("write-kubeconfig", &settings.kubeconfig)?;
    if let Some(path) = settings.audit.as_ref().and_then(|audit| audit.log.as_ref()?.path.as_ref()) {
        check_output("audit-log-path", path)?;
    }
    check_with_server(settings)
}

fn check_node(node: &NodeSettings, runs_pods: bool) -> anyhow::Result<()> {
    if runs_pods {
        Registries::new(node.images.registries.clone(), node.resolv_conf.clone()).map_err(|error| anyhow!(error))?;
    }
    node.metrics.all.map_or(Ok(()), |ip| check_address("metrics-bind-address", ip))
}

fn check_address(flag: &str, ip: IpAddr) -> anyhow::Result<()> {
    let is_foreign = UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable);
    ensure!(!is_foreign, "--{flag} {ip}: expected an address of this machine");
    Ok(())
}

/// Missing folders are created at the start.
fn check_output(flag: &str, path: &Path) -> anyhow::Result<()> {
    ensure!(!path.is_dir(), "--{flag} {path:?}: it is a directory; expected a file");
    if let Some(above) = path.ancestors().find(|above| above.exists()).filter(|above| *above != path) {
        let is_writable = above.is_dir() && nix::unistd::access(above, nix::unistd::AccessFlags::W_OK).is_ok();
        ensure!(is_writable, "--{flag} {path:?}: {above:?} is not a writable directory; choose another path");
    }
    Ok(())
}

/// A server that is older, starting or unreachable has no objection.
fn check_with_server(settings: &Settings) -> anyhow::Result<()> {
    let instance = Instance { data_dir: settings.data_dir.clone(), config: None };
    let request = endpoints::NEXT_START.with(&NextStart::of(settings));
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        sender.send(Client::open(&instance).and_then(|client| client.without_waiting().invoke(request)))
    });
    let error = receiver.recv_timeout(SERVER_TIMEOUT).ok().and_then(Result::err);
    match error.as_ref().and_then(|error| error.downcast_ref::<Refused>()) {
        Some(refused) if refused.code == StatusCode::CONFLICT.as_u16() => bail!("{}", refused.message),
        _ => Ok(()),
    }
}
