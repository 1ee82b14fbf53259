//! When a metrics port is open, on which address, and to whom.

use std::future::pending;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::defaults::WiderDefault;
use coracle_auth::pki::LiveKeys;
use coracle_common::findings::{Code, Finding};
use coracle_common::link::NodeLink;
use coracle_kubelet::AgentConfig;
use coracle_tasks::Task;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::port::Port;
use super::{Component, SERVICE_PROXY_PORT};
use crate::NodeSettings;

/// Between attempts to bind, and between reads of the switch where no node watches it.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Where the ports accept any client.
#[derive(Clone, Copy, Debug, Default)]
pub struct Addresses {
    /// `--metrics-bind-address`. The others stand for settings of k3s and need the switch `kubelet-port`.
    pub all: Option<IpAddr>,
    pub kubelet: Option<IpAddr>,
    pub controller_manager: Option<IpAddr>,
    pub scheduler: Option<IpAddr>,
    /// This port and the next are anonymous, so `all` does not open them.
    pub service_proxy: Option<SocketAddr>,
    pub has_store: bool,
}

/// Reads kube-proxy's `--metrics-bind-address`.
///
/// # Errors
/// What would be accepted.
pub fn service_proxy_address(text: &str) -> Result<SocketAddr, &'static str> {
    let text = if text.is_empty() { "127.0.0.1" } else { text };
    let address = text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, SERVICE_PROXY_PORT)).or_else(|_| text.parse());
    address.map_err(|_| "expected an address such as 0.0.0.0, 0.0.0.0:10249 or [::]:10249")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Opening {
    Closed,
    /// To the cluster's pods and nodes.
    Cluster,
    Public(IpAddr),
}

impl Addresses {
    fn shared(&self, component: &Component) -> Option<IpAddr> {
        self.all.filter(|_| !component.is_anonymous())
    }

    /// `is_allowed` is the switch `kubelet-port`.
    fn opening(&self, component: &Component, is_allowed: bool) -> Opening {
        let others = self.scheduler.or(self.controller_manager).filter(|ip| !ip.is_loopback());
        let own = match component {
            Component::Dns if is_allowed => return Opening::Cluster,
            Component::Dns => return Opening::Closed,
            Component::Kubelet { .. } => self.kubelet.or(others),
            Component::ControllerManager => self.controller_manager,
            Component::Scheduler => self.scheduler,
            Component::ServiceProxy { .. } => self.service_proxy.map(|address| address.ip()),
            Component::Store(member) => {
                let is_ipv6 = member.address().is_some_and(|ip| ip.is_ipv6());
                let any: IpAddr = if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
                self.has_store.then_some(any)
            }
        };
        match (self.shared(component), own, is_allowed) {
            (Some(ip), ..) | (_, Some(ip), true) => Opening::Public(ip),
            (.., true) if matches!(component, Component::Kubelet { .. }) => Opening::Cluster,
            _ => Opening::Closed,
        }
    }
}

/// Keeps the ports of a node until `shutdown`. `keys` are those of its server.
pub fn start_node(
    settings: &NodeSettings,
    config: &AgentConfig,
    link: NodeLink,
    api: &Client,
    keys: Option<&LiveKeys>,
    shutdown: &CancellationToken,
) {
    let kubelet = Component::Kubelet { node: config.node_name.clone(), link };
    let proxy = settings.metrics.service_proxy.map(|address| Component::ServiceProxy { port: address.port() });
    for component in [Some(kubelet), proxy, config.dns.then_some(Component::Dns)].into_iter().flatten() {
        let mut port = Port::new(component, settings, api.clone());
        (port.node, port.pods) = (Some(config.metrics_ports.clone()), config.cluster_cidr.clone());
        port.keys = keys.cloned();
        port.start(shutdown);
    }
}

impl Port {
    /// Opens and closes the port as needed, until `shutdown`.
    pub fn start(self, shutdown: &CancellationToken) {
        if self.addresses.opening(&self.component, true) != Opening::Closed {
            let task = Task::MetricsPort.until(shutdown).about(&self.component.port().to_string());
            coracle_tasks::spawn(task.run(Arc::new(self), Port::keep));
        }
    }

    async fn keep(self: Arc<Self>) {
        let mut opening = self.addresses.opening(&self.component, false);
        loop {
            let (served, changed) = (self.listen(opening), Box::pin(self.changed(opening)));
            tokio::select! {
                () = served => {}
                next = changed => opening = next,
            }
        }
    }

    async fn changed(&self, current: Opening) -> Opening {
        if let Some(node) = &self.node {
            let (mut scrapers, mut next) = (node.scrapers.wait().await.clone(), current);
            let changed = scrapers.wait_for(|scrapers| {
                next = self.addresses.opening(&self.component, scrapers.are_allowed);
                next != current
            });
            let has_changed = changed.await.is_ok();
            return if has_changed { next } else { pending().await };
        }
        while self.addresses.shared(&self.component).is_none() {
            if let Ok(namespace) = self.api.get::<Value>("/api/v1/namespaces/kube-system").await {
                let next = self.addresses.opening(&self.component, WiderDefault::KubeletPort.is_on_in(&namespace));
                if next != current {
                    return next;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        pending().await
    }

    /// Returns when binding is to be retried.
    async fn listen(self: &Arc<Self>, opening: Opening) {
        let port = self.component.port();
        let ip = match opening {
            Opening::Closed => {
                self.report(false, None);
                return pending().await;
            }
            // To k3s, 0.0.0.0 means both families.
            Opening::Public(ip) if self.addresses.shared(&self.component).is_some() || ip != Ipv4Addr::UNSPECIFIED => {
                ip
            }
            _ if self.pods.iter().any(|range| range.addr().is_ipv6()) => Ipv6Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        };
        let address = SocketAddr::new(ip, port);
        match TcpListener::bind(address).await {
            Ok(socket) => {
                self.report(true, None);
                self.serve(&socket, opening != Opening::Cluster).await;
            }
            Err(error) => {
                let what = format!("cannot serve metrics on {address}: {error}");
                let remedy = format!("stop the program that `ss -ltnp sport = {port}` shows, or correct the address");
                self.report(false, Some(Finding::new(what, remedy)));
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    fn report(&self, is_open: bool, finding: Option<Finding>) {
        self.findings.set_for(Code::MetricsPortUnavailable, self.component.port(), finding);
        if let Some(node) = &self.node {
            let state = match self.component {
                Component::Dns => &node.dns,
                Component::Kubelet { .. } => &node.kubelet,
                _ => return,
            };
            state.send_if_modified(|state| std::mem::replace(state, is_open) != is_open);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Opening::{Closed, Cluster, Public};
    use super::*;

    #[test]
    fn an_anonymous_port_needs_its_own_setting_and_the_switch() {
        let (proxy, none) = (Component::ServiceProxy { port: 1 }, Addresses::default());
        let address = service_proxy_address("192.0.2.1").unwrap();
        assert_eq!((address.port(), service_proxy_address("[::]:9").unwrap().port()), (10249, 9));
        assert!(service_proxy_address("all").is_err());
        let all = Addresses { all: Some(Ipv4Addr::UNSPECIFIED.into()), ..none };
        let both = Addresses { service_proxy: Some(address), ..all };
        assert_eq!(all.opening(&proxy, true), Closed);
        assert_eq!(both.opening(&proxy, false), Closed);
        assert_eq!(both.opening(&proxy, true), Public(address.ip()));
    }

    #[test]
    fn without_the_switch_only_the_own_flag_opens_a_port() {
        let (ip, none) = (IpAddr::from([192, 0, 2, 1]), Addresses::default());
        let (k3s, own) = (Addresses { scheduler: Some(ip), ..none }, Addresses { all: Some(ip), ..none });
        let kubelet = Component::Kubelet { node: String::new(), link: coracle_common::link::node_link().0 };
        let components = [kubelet, Component::Dns, Component::Scheduler, Component::ControllerManager];
        for (addresses, is_allowed, expected) in [
            (none, true, [Cluster, Cluster, Closed, Closed]),
            (none, false, [Closed; 4]),
            (k3s, true, [Public(ip), Cluster, Public(ip), Closed]),
            (Addresses { kubelet: Some(ip), ..none }, false, [Closed, Closed, Closed, Closed]),
            (k3s, false, [Closed; 4]),
            (own, false, [Public(ip), Closed, Public(ip), Public(ip)]),
        ] {
            assert_eq!(components.each_ref().map(|one| addresses.opening(one, is_allowed)), expected);
        }
    }
}
