//! Services without endpoints or without their external address.

use coracle_apimachinery::defaults::BUILT_IN_LABEL;
use coracle_common::findings::Code;

use super::{OVERDUE, SETTLED, labels};
use crate::cluster::{Cluster, Namespace, Selection};
use crate::faults::{Fault, FaultId, Faults};
use crate::kind::Kind;
use crate::model::network::Service;
use crate::model::workload::Workload;
use crate::reference::Ref;

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    for service in cluster.all.services.iter().filter(|service| !service.metadata.is_deleted()) {
        let selection = cluster.select(service);
        if let Some(fault) = selection.as_ref().and_then(|selection| of_backends(cluster, selection, faults)) {
            faults.affect(fault, service.id());
        }
        if cluster.age(&service.metadata) > SETTLED {
            let is_empty = selection.is_some_and(|it| it.pods.is_empty() && it.workloads.is_empty());
            let unselected = is_empty.then(|| selects_nothing(cluster, service)).flatten();
            if let Some(fault) = unselected {
                // Operators give a label such as the leader's to a pod only while it works.
                let cause = fault
                    .related
                    .filter(|meant| lacks_only_roles(cluster, service, *meant))
                    .and_then(|it| faults.of(it));
                let fault = faults.add(fault);
                cause.into_iter().for_each(|cause| faults.explain(fault, cause));
            }
            for fault in without_selector(cluster, service).into_iter().chain(without_address(cluster, service)) {
                faults.add(fault);
            }
        }
    }
}

/// Whether the workload's template has some labels of the selector, and contradicts none.
fn lacks_only_roles(cluster: &Cluster<'_>, service: &Service, workload: Ref<'_>) -> bool {
    let Some(template) = cluster.workloads.get(&workload).and_then(|workload| workload.template()) else {
        return false;
    };
    let pairs =
        || service.spec.selector.iter().filter_map(|(key, value)| Some((template.metadata.labels.get(key)?, value)));
    pairs().next().is_some() && pairs().all(|(own, wanted)| own == wanted)
}

/// The fault that leaves it without a ready pod.
fn of_backends<'a>(cluster: &Cluster<'a>, selection: &Selection<'a>, faults: &Faults<'a>) -> Option<FaultId> {
    let is_lost = |pod: &crate::model::pod::Pod| {
        faults.of(pod.id()).is_some_and(|it| faults.get(it).code == Code::NodeUnreachable)
    };
    if selection.pods.iter().any(|pod| pod.ready_since().is_some() && !is_lost(pod)) {
        return None;
    }
    let pods = selection.pods.iter().flat_map(|pod| [pod.id(), cluster.owner(pod)]);
    let workloads = selection.workloads.iter().filter(|workload| workload.wanted() > 0).map(|workload| workload.id());
    pods.chain(workloads).find_map(|object| faults.of(object))
}

fn selects_nothing<'a>(cluster: &Cluster<'a>, service: &'a Service) -> Option<Fault<'a>> {
    let (id, selector) = (service.id(), labels(&service.spec.selector));
    // Every node of Coracle serves the cluster's DNS, so it lacks endpoints only for want of nodes.
    let dns = cluster.workloads.get(&Kind::Deployment.named("kube-system", "coredns")).and_then(|it| it.template());
    let is_built_in = dns.is_some_and(|template| template.metadata.labels.get(BUILT_IN_LABEL).is_some());
    if cluster.is_served(service) || (is_built_in && id == Kind::Service.named("kube-system", "kube-dns")) {
        return None;
    }
    // One that is scaled to zero may be the target.
    if ![Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet].iter().all(|kind| cluster.knows(*kind, id.namespace)) {
        return None;
    }
    let what = format!("has no ready endpoints: its selector {selector} matches no pod");
    let fault = match nearest(cluster, service).and_then(|workload| Some((workload.id(), workload.template()?))) {
        Some((meant, template)) if template.metadata.labels.get(BUILT_IN_LABEL).is_some() => {
            let remedy = "delete the Service and its routes, or deploy the application that it is meant for";
            Fault::new(Code::SelectorMismatch, id, format!("{what}; {meant} is built in and has none"), remedy)
        }
        Some((meant, template)) => {
            let what = format!("{what}; those of {meant} have {}", labels(&template.metadata.labels));
            Fault::new(Code::SelectorMismatch, id, what, "set spec.selector to labels of those pods").related(meant)
        }
        None => Fault::new(
            Code::SelectorMismatch,
            id,
            what,
            "deploy the application in this namespace, or correct spec.selector",
        ),
    };
    let is_routed = cluster.routes.contains_key(&id);
    // Operators keep Services for roles that may be vacant, such as the replicas of a single database.
    let has_role = service.spec.selector.iter().any(|(key, _)| key.to_ascii_lowercase().ends_with("role"));
    let is_optional = !is_routed && (service.metadata.controller().is_some() || (has_role && fault.related.is_some()));
    Some(if is_routed { fault.critical() } else { fault }.edit().advice_if(is_optional))
}

/// The workload that the Service was probably meant for: by its name, or by a part of its selector.
fn nearest<'a>(cluster: &Cluster<'a>, service: &'a Service) -> Option<&'a Workload> {
    let (namespace, selector) = (&*service.metadata.namespace, &service.spec.selector);
    let Namespace { workloads, template_labels, .. } = cluster.namespaces.get(namespace)?;
    // The only workload may be this Service's client, which would then call itself.
    let has_service = |workload: &Workload| {
        let namesake = cluster.services.get(&Kind::Service.named(namespace, &workload.metadata.name));
        namesake.is_some_and(|other| cluster.has_ready_pod(other))
    };
    let score = |workload: &Workload| {
        let own = workload.template().into_iter().flat_map(|template| template.metadata.labels.iter());
        let shared = own.filter(|(key, value)| {
            selector.get(key) == Some(value) || selector.iter().take(8).any(|(_, it)| it == *value)
        });
        shared.count()
            + 2 * usize::from(workload.metadata.name == service.metadata.name)
            + usize::from(workloads.len() == 1 && !has_service(workload))
    };
    let scored =
        cluster.affords(namespace, *template_labels).then(|| workloads.iter().map(|one| (score(one), *one)))?;
    scored.filter(|(score, _)| *score > 0).max_by_key(|(score, _)| *score).map(|(_, workload)| workload)
}

fn without_selector<'a>(cluster: &Cluster<'a>, service: &'a Service) -> Option<Fault<'a>> {
    let (id, metadata) = (service.id(), &service.metadata);
    if service.is_alias() {
        let name = &*service.spec.external_name;
        // An ingress controller connects to such an address without DNS.
        return (name.parse::<std::net::Ipv4Addr>().is_ok() && !cluster.routes.contains_key(&id)).then(|| {
            let what = format!("has the externalName {name}, which DNS returns as a name and not as an address");
            Fault::new(
                Code::ExternalNameInvalid,
                id,
                what,
                "use a Service without a selector, and an EndpointSlice with that address",
            )
            .advice()
        });
    }
    // Coracle serves some of the Services in kube-system without endpoints.
    let is_needed = !service.has_selector() && cluster.routes.contains_key(&id) && id.namespace != "kube-system";
    let is_empty = is_needed
        && cluster.age(metadata) > OVERDUE
        && !cluster.is_served(service)
        && cluster.knows(Kind::EndpointSlice, id.namespace);
    is_empty.then(|| {
        let what = "has no ready endpoints: it has neither a selector nor an EndpointSlice";
        Fault::new(Code::NoEndpoints, id, what, "create an EndpointSlice for it, or set spec.selector")
            .edit()
            .critical()
    })
}

fn without_address<'a>(cluster: &Cluster<'a>, service: &'a Service) -> Option<Fault<'a>> {
    let spec = &service.spec;
    let is_pending = &*spec.kind == "LoadBalancer"
        && spec.load_balancer_class.is_none()
        && service.status.load_balancer.ingress.is_empty();
    is_pending.then(|| {
        let why = cluster
            .events(&service.metadata)
            .next()
            .map_or("no load balancer has assigned one", |event| &event.message);
        let remedy = "provide a free address or a load balancer, or choose another port or the type NodePort";
        Fault::new(Code::LoadBalancerPending, service.id(), format!("has no address: {why}"), remedy).edit()
    })
}
