//! Applications whose requests through the ingress proxy get only server errors.

use std::collections::HashMap;
use std::net::SocketAddr;

use coracle_common::evidence::responses::{Cause, Confirmation, Failures, Responses};
use coracle_common::findings::Code;

use super::logs::Excerpt;
use super::pods::Subject;
use super::{OVERDUE, duration};
use crate::cluster::Cluster;
use crate::faults::{Fault, FaultId, Faults};
use crate::kind::Kind;
use crate::model::network::Service;
use crate::model::pod::Pod;
use crate::reference::Ref;

/// Seconds after the last failure for which it shows the present state. Only a client's request can show a repair.
const CURRENT: u32 = 300;
/// Containers whose logs are read besides that of the serving one.
const FURTHER_CONTAINERS: usize = 2;
/// The status of the proxy, or of a web server, whose backend is too slow.
pub(super) const GATEWAY_TIMEOUT: u16 = 504;

/// The failures of one backend, which have lasted long enough.
struct Outage<'c, 'a> {
    cluster: &'c Cluster<'a>,
    entry: &'a Responses,
    failures: Failures,
    routes: Vec<Ref<'a>>,
    seconds: i64,
}

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let mut routes = HashMap::new();
    for entry in cluster.all_evidence().flat_map(|evidence| &evidence.responses) {
        let (Some(failures), Some(seconds)) = (entry.judged_failures(), entry.failed_for().map(i64::from)) else {
            continue;
        };
        if seconds < OVERDUE || (failures.confirmation.is_none() && failures.last > CURRENT) {
            continue;
        }
        if routes.is_empty() {
            let all = cluster.all.routes.iter().map(|route| route.id());
            routes.extend(all.map(|id| ((id.kind, id.namespace, id.name), id)));
        }
        let route = routes.get(&(entry.route_kind.as_str(), entry.namespace.as_str(), entry.route.as_str()));
        let outage = Outage { cluster, entry, failures, routes: Vec::from_iter(route.copied()), seconds };
        if entry.service.is_empty() {
            outage.of_route(faults);
        } else if let Some(service) = cluster.services.get(&Kind::Service.named(&entry.namespace, &entry.service)) {
            outage.of_service(service, faults);
        }
    }
}

impl<'a> Outage<'_, 'a> {
    fn of_route(&self, faults: &mut Faults<'a>) {
        let Some(&route) = self.routes.first() else { return };
        let backend = if self.entry.is_authentication { "its authentication server" } else { "its external backend" };
        let remedy = format!("repair {backend}, or correct the address and the protocol that the route has for it");
        faults.add(self.fault(route, backend, remedy).edit());
    }

    fn of_service(mut self, service: &'a Service, faults: &mut Faults<'a>) {
        let (cluster, id) = (self.cluster, service.id());
        let leading = cluster.routes.get(&id).map_or(&[][..], Vec::as_slice);
        if self.entry.route.is_empty() && cluster.affords(id.namespace, leading.len()) {
            self.routes.extend(leading.iter().map(|(route, _)| route.id()).filter(|it| it.namespace != id.namespace));
        }
        let selection = cluster.select(service).unwrap_or_default();
        if selection.is_scaled_to_zero() && self.failures.last <= CURRENT {
            let what = format!("has had requests fail for {}, because it is scaled to zero", duration(self.seconds));
            let owner = selection.workloads.first().map_or(id, |workload| workload.id());
            let fault = Fault::new(Code::RequestsFailing, owner, what, "if it should serve them, raise its replicas");
            let fault = faults.add(fault.advice());
            return faults.affect(fault, id);
        }
        let ready: Vec<&Pod> = selection.pods.into_iter().filter(|pod| pod.ready_since().is_some()).collect();
        // Other rules judge a Service without endpoints.
        let failing = ready.iter().copied().find(|pod| self.has_failed(pod));
        if failing.is_none() && (service.has_selector() || !cluster.is_served(service)) {
            return;
        }
        let fault = match (self.explanation(id, &ready, faults), failing) {
            (Some(_), _) if self.failures.confirmation.is_none() || self.failures.last > CURRENT => return,
            (Some(known), _) => known,
            (None, Some(pod)) => faults.add(self.of_pod(service, pod)),
            (None, None) => {
                let remedy = "repair the server at the addresses in its EndpointSlices, or correct those";
                faults.add(self.fault(id, "its endpoint", remedy.to_owned()))
            }
        };
        let owners = ready.iter().map(|pod| cluster.owner(pod));
        for object in owners.chain([id]).chain(self.routes) {
            faults.affect(fault, object);
        }
    }

    /// Whether the pod has served for a minute of the failures. A new pod or process is not blamed for the one that it replaces.
    fn has_failed(&self, pod: &Pod) -> bool {
        let last = i64::from(self.failures.last);
        let is_new = pod.last_start.is_set() && self.cluster.since(pod.last_start) - last < OVERDUE;
        // A snapshot does not distinguish longer times of readiness.
        !is_new && pod.ready_since().is_some_and(|time| self.cluster.since(time) >= OVERDUE)
    }

    /// A known problem on the way of the requests. That of a route's certificate, or of a pod that gets none, is not.
    fn explanation(&self, service: Ref<'a>, ready: &[&'a Pod], faults: &Faults<'a>) -> Option<FaultId> {
        let of_service = faults.of_backend(service);
        let mut of_routes = self.routes.iter().filter_map(|route| faults.of(*route));
        let of_route = of_routes.find(|it| faults.get(*it).related == Some(service));
        of_service.or(of_route).or_else(|| ready.iter().find_map(|pod| faults.of(pod.id())))
    }

    fn of_pod(&self, service: &Service, pod: &'a Pod) -> Fault<'a> {
        let subject = Subject { cluster: self.cluster, pod, owner: self.cluster.owner(pod) };
        let remedy = match self.failures.confirmation.map(|confirmation| confirmation.cause) {
            // A program that speaks plain HTTP may wait for the end of a line in the TLS handshake.
            Some(Cause::Connection) if self.failures.confirmation.is_some_and(|it| it.status == GATEWAY_TIMEOUT) => {
                "check that the route's backend protocol is what the program speaks on that port, that the program still accepts \
                 connections, and the network between the nodes"
            }
            None => "if users need that page, correct the error in the log",
            Some(Cause::Connection | Cause::NoAddress) => {
                "have the program listen on 0.0.0.0 at the Service's targetPort, and check the network between the nodes"
            }
            Some(Cause::Handshake | Cause::Protocol) => {
                "set the route's backend protocol to what the program speaks on that port, or correct the error in its log"
            }
            Some(Cause::Timeout) => "find in its log what it waits for",
            Some(Cause::Response | Cause::Unknown) => "correct the error in its log",
        };
        quote_logs(self.fault(subject.owner, "it", remedy.to_owned()), subject, service).0
    }

    fn fault(&self, object: Ref<'a>, backend: &str, remedy: String) -> Fault<'a> {
        let route = self.routes.first().filter(|route| **route != object && route.namespace == object.namespace);
        let through = route.map(|route| format!(" through {route}")).unwrap_or_default();
        let lasted = duration(self.seconds);
        let Some(confirmation) = self.failures.confirmation else {
            let what = format!(
                "has had requests{through} fail with {} for {lasted} without a success, but they may all be for one broken page",
                self.failures.status
            );
            return Fault::new(Code::RequestsFailing, object, what, remedy).advice();
        };
        let why = describe(confirmation, backend);
        let what = format!("has failed its requests{through} for {lasted} without a success: {why}");
        if self.failures.last > CURRENT {
            let what = format!("{what}; the last of them was {} ago", duration(self.failures.last.into()));
            let remedy = format!("test the site with `coracle status URL`; if it still fails, {remedy}");
            return Fault::new(Code::RequestsFailing, object, what, remedy).advice();
        }
        let fault = Fault::new(Code::RequestsFailing, object, what, remedy).critical();
        // The program is not involved before the handshake has succeeded.
        if confirmation.cause == Cause::Handshake { fault.conclusive() } else { fault }
    }
}

/// Adds the last errors of the pod that serves a Service, and the command for its log. Also returns whether there is such an error.
pub(super) fn quote_logs<'a>(mut fault: Fault<'a>, subject: Subject<'_, 'a>, service: &Service) -> (Fault<'a>, bool) {
    let spec = &subject.pod.spec;
    let ports: Vec<u16> = service.spec.ports.iter().take(8).filter_map(|it| spec.resolve(&it.target())).collect();
    let serving = spec.containers.iter().find(|it| it.ports.iter().any(|port| ports.contains(&port.container_port)));
    let Some(container) = serving.or(spec.containers.first()) else { return (fault, false) };
    let own = subject.excerpt(&container.name, false);
    let mut has_error = own.is_some_and(|it| it.is_error);
    if let Some(line) = own.filter(|it| !it.is_request()).map(|it| &it.line) {
        fault.finding.what += &format!("; its log has: {line}{}", refusing_service(subject, line).unwrap_or_default());
    }
    // A web server often only passes the requests to another container, such as PHP-FPM.
    for other in spec.containers.iter().filter(|it| it.name != container.name).take(FURTHER_CONTAINERS) {
        if let Some(line) = subject.error_behind(&other.name, subject.owner) {
            fault.finding.what += &format!("; the log of container {} has: {line}", other.name);
            has_error = true;
        }
    }
    if own.is_some_and(Excerpt::is_request) && !has_error {
        fault.finding.remedy += "; the log ends only with requests, so also open the page, which may show the error";
    }
    (fault.command(subject.logs(&container.name, false)), has_error)
}

/// Names the Service at an address that has refused the pod. A Service with endpoints does so only if those do not listen.
fn refusing_service(subject: Subject<'_, '_>, line: &str) -> Option<String> {
    let (cluster, namespace) = (subject.cluster, &*subject.pod.metadata.namespace);
    if !line.to_ascii_lowercase().contains("refused") {
        return None;
    }
    let words = line.split(|c: char| !c.is_ascii_digit() && c != '.' && c != ':');
    let mut addresses = words.filter_map(|word| word.trim_matches(':').parse::<SocketAddr>().ok());
    addresses.find_map(|address| {
        let ip = address.ip().to_string();
        let mut services = cluster.all.services.iter().filter(|it| &*it.metadata.namespace == namespace);
        let service = services.find(|it| *it.spec.cluster_ip == ip).filter(|it| cluster.has_ready_pod(it))?;
        let target = service.spec.ports.iter().find(|port| port.port == address.port())?.target();
        Some(format!("; that address is {}, whose pods must listen on its targetPort {target}", service.id()))
    })
}

fn describe(Confirmation { status, cause }: Confirmation, backend: &str) -> String {
    let why = match cause {
        Cause::Response => return format!("{backend} responds with {status}"),
        Cause::NoAddress => format!("the proxy has no address for {backend}"),
        Cause::Connection if status == GATEWAY_TIMEOUT => {
            format!("the connection to {backend}, or its TLS handshake, times out")
        }
        Cause::Connection => format!("the proxy cannot connect to {backend}"),
        Cause::Handshake => format!("the TLS handshake with {backend} fails"),
        Cause::Protocol => format!("{backend} ends the connection without a valid HTTP response"),
        Cause::Timeout => format!("{backend} does not respond in time"),
        Cause::Unknown => format!("the proxy gets no response that it can use from {backend}"),
    };
    format!("they get {status}, because {why}")
}
