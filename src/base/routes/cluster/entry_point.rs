//! Traefik's entry points, and the ports of the nodes that stand for them.

use coracle_apimachinery::load_balancer::MACHINE_TCP_PORTS;
use ipnet::IpNet;

use super::telemetry::{METRICS, METRICS_PORT};
use super::{Cluster, Unset, flag, list, services, timeout};
use crate::{HTTP_PORT, HTTPS_PORT};

/// The ports from here on serve the entry points that clients reach only through a Service.
pub const PRIVATE_PORTS_START: u16 = 65024;
/// Of entry points, each of which repeats the rules of routes, and of the certificates of one.
const COUNT_MAX: usize = 32;

/// A port that routes choose by name.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EntryPoint {
    /// In lower case.
    pub name: String,
    /// On the nodes.
    pub port: u16,
    /// In the chart's Services.
    pub public: u16,
    pub tls: bool,
    pub redirection: Option<Redirection>,
    /// Whether routes for ACME challenges precede the redirection.
    pub passes_challenges: bool,
    /// They precede those of each route.
    pub middlewares: Vec<String>,
    /// Peers whose `X-Forwarded-*` headers are kept.
    pub forwarded_headers_from: Vec<IpNet>,
    pub proxy_protocol_from: Vec<IpNet>,
    /// This and the next two apply to routes without TLS settings of their own.
    pub resolver: String,
    /// The names of each certificate, the main one first.
    pub domains: Vec<Vec<String>>,
    pub tls_options: String,
    /// The values are unreadable, and may have protected its routes.
    pub(crate) is_closed: bool,
    pub(super) is_default: bool,
    /// The keys of the chart's Services that have it.
    pub(super) exposed_by: Vec<String>,
    /// In Traefik's pod. Zero stands for none, as in the next two.
    pub(super) container_port: u16,
    pub(super) host_port: u16,
    pub(super) node_port: u16,
    /// To one address, which the proxy cannot do. Its `host_port` would be open on all of them.
    pub(super) is_bound: bool,
    is_removed: bool,
}

/// Where an entry point sends the requests that no route takes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Redirection {
    /// Zero if `to` names nothing.
    pub port: u16,
    pub is_http: bool,
    pub is_temporary: bool,
    pub(super) to: String,
    priority: Option<i64>,
}

impl EntryPoint {
    /// Whether the redirection precedes a route of this priority, which then must have no rule here.
    pub fn redirects(&self, priority: i64) -> bool {
        self.redirection.as_ref().is_some_and(|it| it.priority.is_none_or(|own| own >= priority))
    }

    /// Whether it serves Traefik's metrics instead of routes.
    pub fn is_for_metrics(&self) -> bool {
        self.name == METRICS
    }

    pub(super) fn of_chart() -> Vec<Self> {
        let entry = |name: &str, public, container_port| Self {
            name: name.to_owned(),
            public,
            container_port,
            tls: public == HTTPS_PORT,
            exposed_by: list(services::DEFAULT),
            ..Self::default()
        };
        let metrics = Self { exposed_by: Vec::new(), ..entry(METRICS, METRICS_PORT, METRICS_PORT) };
        vec![entry("web", HTTP_PORT, 8000), entry("websecure", HTTPS_PORT, 8443), metrics]
    }

    fn set(&mut self, option: &str, value: &str) -> Result<(), Unset> {
        let everyone = || if flag(value)? { ranges("0.0.0.0/0,::/0") } else { Ok(Vec::new()) };
        match option {
            "removed" => self.is_removed = true,
            "protocol" => self.is_removed |= !value.eq_ignore_ascii_case("tcp"),
            "address" => {
                let (address, protocol) = value.split_once('/').unwrap_or((value, "tcp"));
                let (host, number) = address.rsplit_once(':').unwrap_or(("", address));
                self.container_port = port(number)?;
                self.set("hostip", host)?;
                self.set("protocol", protocol)?;
            }
            "port" => self.container_port = port(value)?,
            "exposedport" => self.public = port(value)?,
            "hostport" => self.host_port = port(value)?,
            "nodeport" => self.node_port = port(value)?,
            "asdefault" => self.is_default = flag(value)?,
            "allowacmebypass" => self.passes_challenges = flag(value)?,
            "http.middlewares" => self.middlewares = list(value),
            "http.tls" => self.tls = flag(value)?,
            "http.tls.certresolver" => (self.tls, self.resolver) = (true, value.to_lowercase()),
            "http.tls.options" => (self.tls, self.tls_options) = (true, value.to_owned()),
            "forwardedheaders.trustedips" => self.forwarded_headers_from.extend(ranges(value)?),
            "forwardedheaders.insecure" => self.forwarded_headers_from.extend(everyone()?),
            "proxyprotocol.trustedips" => self.proxy_protocol_from.extend(ranges(value)?),
            "proxyprotocol.insecure" => self.proxy_protocol_from.extend(everyone()?),
            // The proxy bounds stalls, and never the total time.
            "transport.respondingtimeouts.readtimeout" | "transport.respondingtimeouts.writetimeout"
                if timeout(value)?.is_some_and(|it| it.is_zero() || it.as_secs() >= 60) => {}
            "hostip" => self.is_bound |= !matches!(value, "" | "0.0.0.0" | "::" | "[::]"),
            _ => return self.set_member(option, value),
        }
        Ok(())
    }

    fn set_member(&mut self, option: &str, value: &str) -> Result<(), Unset> {
        if let Some(service) = option.strip_prefix("expose.") {
            self.exposed_by.retain(|other| other != service);
            self.exposed_by.extend(flag(value)?.then(|| service.to_owned()));
        } else if let Some(option) = option.strip_prefix("http.redirections.entrypoint.") {
            let redirection = self.redirection.get_or_insert_default();
            match option {
                "to" => redirection.to = value.to_lowercase(),
                "scheme" => redirection.is_http = value == "http",
                "permanent" => redirection.is_temporary = !flag(value)?,
                "priority" => redirection.priority = Some(value.parse().map_err(|_| Unset::Invalid("a number"))?),
                _ => return Err(Unset::Ignored),
            }
        } else {
            let domain = option.strip_prefix("http.tls.domains[").and_then(|rest| rest.split_once("]."));
            let (index, field) = domain.ok_or(Unset::Ignored)?;
            let index = index.parse::<usize>().ok().filter(|index| *index < COUNT_MAX).ok_or(Unset::Unsupported)?;
            self.domains.resize(self.domains.len().max(index + 1), Vec::new());
            let (known, new) = (std::mem::take(&mut self.domains[index]), list(value));
            (self.tls, self.domains[index]) =
                (true, if field == "main" { [new, known] } else { [known, new] }.concat());
        }
        Ok(())
    }
}

/// Sets an option of the entry point `name`, which is added if necessary.
pub(super) fn set(all: &mut Vec<EntryPoint>, name: &str, option: &str, value: &str) -> Result<(), Unset> {
    // It serves Traefik's own dashboard.
    if name == "traefik" {
        return Err(Unset::Ignored);
    }
    if all.iter().filter(|entry| !entry.is_for_metrics()).count() < COUNT_MAX
        && all.iter().all(|entry| entry.name != name)
    {
        all.push(EntryPoint { name: name.to_owned(), ..EntryPoint::default() });
    }
    let entry = all.iter_mut().find(|entry| entry.name == name);
    entry.ok_or(Unset::Invalid("in one of at most 32 entry points"))?.set(option, value)
}

/// Gives each entry point the port that k3s would open for it on the nodes, or else a private one.
pub(super) fn place(cluster: &mut Cluster) {
    let (all, service) = (&mut cluster.all_entry_points, &cluster.services[services::DEFAULT]);
    all.retain(|entry| !entry.is_removed && entry.container_port != 0);
    let mut used = Vec::from(MACHINE_TCP_PORTS);
    for entry in all.iter_mut() {
        if entry.public == 0 {
            entry.public = entry.container_port;
        }
        if entry.is_bound {
            entry.host_port = 0;
        } else if cluster.has_host_network {
            entry.host_port = entry.container_port;
        }
        let is_public = services::has_address(service) && entry.exposed_by.iter().any(|key| key == services::DEFAULT);
        let is_public = is_public && !(entry.is_for_metrics() && entry.public == METRICS_PORT);
        // Derived from its own port, so that another entry point does not inherit it while Services still lead there.
        let private = (0..=u16::MAX).map(|step| PRIVATE_PORTS_START | entry.container_port.wrapping_add(step));
        let mut ports = is_public.then_some(entry.public).into_iter().chain([entry.host_port]).chain(private);
        entry.port = ports.find(|port| *port != 0 && !used.contains(port)).unwrap_or_default();
        entry.tls = entry.port != HTTP_PORT && (entry.tls || [entry.port, entry.public].contains(&HTTPS_PORT));
        entry.redirection.take_if(|redirection| redirection.to.is_empty());
        entry.domains.retain(|names| !names.is_empty());
        used.push(entry.port);
    }
    for at in 0..all.len() {
        let Some(redirection) = all[at].redirection.take() else { continue };
        let named = all.iter().find(|entry| entry.name == redirection.to).map(|entry| entry.public);
        let port = named.or_else(|| redirection.to.strip_prefix(':')?.parse().ok()).unwrap_or_default();
        all[at].redirection = Some(Redirection { port, ..redirection });
    }
}

fn port(text: &str) -> Result<u16, Unset> {
    text.parse().map_err(|_| Unset::Invalid("a port up to 65535"))
}

pub(super) fn ranges(text: &str) -> Result<Vec<IpNet>, Unset> {
    crate::ingress::ranges(list(text).iter().map(String::as_str)).ok_or(Unset::Invalid("addresses or CIDR ranges"))
}
