//! k3s's Traefik gives way to the built-in proxy, which reads the same HelmChartConfig. Where that could not serve the same routes,
//! Traefik moves like any other chart. Its definitions and its claim always stay.

use std::collections::{BTreeSet, HashSet};

use coracle_apimachinery::client::resource::SECRETS;
use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::helm::{CHARTS, CONFIGS};
use coracle_apimachinery::json::{items, text, text_at};
use coracle_apimachinery::load_balancer::SOURCE_RANGES_ANNOTATION;
use coracle_common::ingress::NODE_LABEL;
use coracle_ingress_state::migration::ENABLED;
use coracle_routes::cluster::NAME;
use coracle_routes::cluster::services::{ADOPTED, BALANCER_FIELDS, LABEL};
use coracle_routes::{Kind as RouteKind, owners};
use coracle_storage::object::meta;
use coracle_strategy::built_in;
use serde_json::{Value, json};

use super::{Fate, Subject, charts, describe};
use crate::report::Report;
use crate::source::kinds::Kind;
use crate::source::pages::Pages;
use crate::source::{Source, SourceError};

const CHART_NAMES: [&str; 2] = [NAME, "traefik-crd"];
/// The kinds of the release that only serve its pods, or that the proxy derives from the values itself.
const DROPPED: &str = "DaemonSet ServiceAccount Role RoleBinding ClusterRole ClusterRoleBinding HorizontalPodAutoscaler \
    PodDisruptionBudget ServiceMonitor PrometheusRule TLSOption TLSStore";

pub(super) struct Traefik {
    is_replaced: bool,
    /// The value of the annotations that share with all namespaces that have routes.
    tenants: String,
    node_addresses: HashSet<String>,
    has_several_nodes: bool,
}

impl Traefik {
    pub async fn read(
        source: &Source,
        kinds: &[Kind],
        nodes: &[Value],
        has_proxy: bool,
        findings: &mut Report,
    ) -> Result<Traefik, SourceError> {
        let chart = source.get(&CHARTS.object(NAMESPACE, NAME)).await?.unwrap_or_default();
        let mut is_replaced = has_proxy && text_at(&chart, "/spec/chart").contains("/static/charts/traefik-");
        if is_replaced && let Some(why) = obstacle(source).await? {
            let text = format!("Traefik keeps running as a pod, and upgrading it is up to you, because {why}");
            findings.differs(
                "traefik-stays",
                describe(&chart),
                text,
                "delete this HelmChart to use the built-in proxy",
            );
            is_replaced = false;
        }
        let labelled = |key: &str| nodes.iter().filter(|node| node["metadata"]["labels"][key] == "true").count();
        if is_replaced && labelled(ENABLED) > 0 && nodes.len() > 1 && labelled(NODE_LABEL) == 0 {
            let text = "open on every node, because the built-in proxy does not follow ServiceLB's labels";
            let remedy =
                format!("kubectl label node -l {ENABLED}=true {NODE_LABEL}=true, and move those machines first");
            findings.differs("ingress-nodes", "Ports 80 and 443", text, remedy);
        }
        let addresses = nodes.iter().flat_map(|node| items(&node["status"]["addresses"]));
        Ok(Traefik {
            is_replaced,
            tenants: tenants(source, kinds).await?,
            node_addresses: addresses.map(|it| text(it, "address").to_owned()).collect(),
            has_several_nodes: nodes.len() > 1,
        })
    }

    pub fn convert(&self, subject: &mut Subject<'_>, findings: &mut Report) -> Option<Fate> {
        self.share(subject, findings);
        if !self.is_replaced {
            return None;
        }
        let is_dropped = match subject.resource {
            charts::RESOURCE => subject.is_system() && CHART_NAMES.contains(&subject.name()),
            "jobs.batch" => subject.is_system() && CHART_NAMES.contains(&subject.label(charts::CHART_LABEL)),
            "secrets" => subject.is_system() && subject.label("owner") == "helm" && subject.label("name") == NAME,
            _ if !is_of_release(subject.object) => false,
            "deployments.apps" if subject.name() == NAME => return Some(Fate::Replace(&built_in::INGRESS)),
            "deployments.apps" => true,
            "ingressclasses.networking.k8s.io" => {
                let text = "is removed, so new Ingresses do not default to it; the built-in proxy serves this class without it";
                findings.differs("ingress-class", describe(subject.object), text, "");
                true
            }
            "services" if subject.name() == NAME || subject.object["spec"]["type"] == "LoadBalancer" => {
                self.adopt(subject.object, findings);
                return Some(Fate::Detach);
            }
            _ => DROPPED.split(' ').any(|kind| subject.object["kind"] == kind),
        };
        is_dropped.then_some(Fate::Drop)
    }

    /// Traefik isolates no namespaces. Those that have routes today keep their rights; only new ones are isolated.
    fn share(&self, subject: &mut Subject<'_>, findings: &mut Report) {
        match subject.resource {
            "namespaces" if subject.name() == NAMESPACE && self.tenants.contains([',', '*']) => {
                let key = owners::SHARE_ANNOTATION;
                subject.annotate(key, &self.tenants);
                if self.is_replaced && subject.annotation(key) != "*" {
                    let text = "stay shared by the namespaces that have routes today; a new namespace cannot use those of others";
                    let remedy =
                        format!("to share with all: kubectl annotate --overwrite namespace {NAMESPACE} {key}='*'");
                    findings.differs("shared-hosts", "Host names", text, remedy);
                }
            }
            "middlewares.traefik.io" | "middlewares.traefik.containo.us"
                if coracle_routes::holds_credential(&subject.object["spec"]) =>
            {
                subject.annotate(coracle_routes::SHARE_ANNOTATION, &self.tenants);
            }
            // Other Middlewares and transports follow Traefik's rules without an annotation.
            "serverstransports.traefik.io" | "serverstransports.traefik.containo.us"
                if subject.object["spec"]["certificatesSecrets"][0].is_string() =>
            {
                subject.annotate(coracle_routes::SHARE_ANNOTATION, &self.tenants);
            }
            _ => {}
        }
    }

    /// Makes a Service the ingress controller's own, with its addresses and node ports.
    fn adopt(&self, service: &mut Value, findings: &mut Report) {
        let spec = &service["spec"];
        let is_on_nodes = spec["type"] == "LoadBalancer"
            && spec["loadBalancerClass"].is_null()
            && items(&service["status"]["loadBalancer"]["ingress"])
                .all(|it| self.node_addresses.contains(text(it, "ip")));
        // As a load balancer it would take the nodes' ports from the proxies.
        if is_on_nodes {
            let has_node_ports = items(&spec["ports"]).all(|port| port["nodePort"].is_number());
            let kind = if has_node_ports { "NodePort" } else { "ClusterIP" };
            let text =
                format!("gets the type {kind}, because the built-in proxy listens on the nodes' addresses itself");
            findings.differs("traefik-service", describe(service), text, "");
            // Otherwise the ingress controller has kube-proxy forward them.
            let needs_client = spec["externalTrafficPolicy"] == "Local"
                || spec["loadBalancerSourceRanges"].is_array()
                || service["metadata"]["annotations"][SOURCE_RANGES_ANNOTATION].is_string();
            if self.has_several_nodes && needs_client {
                let remedy = "move the machines that receive this traffic first";
                findings.differs(
                    "traefik-ports",
                    "Ports 80 and 443",
                    "are closed on an agent until it has moved",
                    remedy,
                );
            }
            service["spec"]["type"] = kind.into();
            service["status"] = json!({});
            if !has_node_ports && service["spec"]["externalIPs"].is_null() {
                service["spec"]["externalTrafficPolicy"] = Value::Null;
            }
        }
        if let Some(spec) = service["spec"].as_object_mut() {
            spec.retain(|field, _| field != "selector" && !(is_on_nodes && BALANCER_FIELDS.contains(&field.as_str())));
        }
        service["metadata"]["labels"][LABEL] = ADOPTED.into();
        // The controller applies new values under Helm's name, and must be able to remove what Helm 3 has set.
        let entries = service.pointer_mut("/metadata/managedFields").and_then(Value::as_array_mut);
        let of_helm = entries.into_iter().flatten().filter(|entry| entry["manager"] == "helm");
        if let Some(entry) = of_helm.min_by_key(|entry| entry["operation"] != "Apply") {
            entry["operation"] = "Apply".into();
        }
    }
}

fn is_of_release(object: &Value) -> bool {
    let annotations = &object["metadata"]["annotations"];
    annotations["meta.helm.sh/release-name"] == NAME && annotations["meta.helm.sh/release-namespace"] == NAMESPACE
}

/// Why the built-in proxy cannot take Traefik's place.
async fn obstacle(source: &Source) -> Result<Option<String>, SourceError> {
    let mut classes = source.list("/apis/networking.k8s.io/v1/ingressclasses").await?;
    classes.retain(|class| !is_of_release(class));
    classes.extend(source.list("/apis/gateway.networking.k8s.io/v1/gatewayclasses").await?);
    let names_traefik = |class: &&Value| {
        ["controller", "controllerName"].iter().any(|field| text(&class["spec"], field).starts_with("traefik.io/"))
    };
    if let Some(class) = classes.iter().find(names_traefik) {
        return Ok(Some(format!("the {} names Traefik's controller", describe(class))));
    }
    let config = source.get(&CONFIGS.object(NAMESPACE, NAME)).await?.unwrap_or_default();
    let mut secrets = Vec::new();
    for entry in items(&config["spec"]["valuesSecrets"]) {
        secrets.extend(source.get(&SECRETS.object(NAMESPACE, text(entry, "name"))).await?);
    }
    let settings = coracle_ingress_state::settings_of(Value::Null, config, secrets, false).unwrap_or_default();
    if !text_at(&settings, "/spec/resolvers").is_empty() {
        return Ok(Some("the built-in proxy would have to request all certificates of acme.json again".to_owned()));
    }
    let unsupported = [text(&settings, "error"), text(&settings, "unsupported")].into_iter().find(|it| !it.is_empty());
    Ok(unsupported.map(|what| format!("the built-in proxy cannot follow its HelmChartConfig: {what}")))
}

async fn tenants(source: &Source, kinds: &[Kind]) -> Result<String, SourceError> {
    let mut namespaces = BTreeSet::new();
    for (group, _, plural) in RouteKind::ROUTING.into_iter().filter(|kind| kind.is_ingress()).map(RouteKind::names) {
        let Some(kind) = kinds.iter().find(|it| it.resource.group == group && it.resource.plural == plural) else {
            continue;
        };
        let mut pages = Pages::of_metadata(source, &kind.path());
        while let Some(route) = pages.next().await? {
            namespaces.insert(meta(&route, "namespace").to_owned());
        }
    }
    Ok(if namespaces.len() > owners::SHARES_MAX { "*".to_owned() } else { Vec::from_iter(namespaces).join(",") })
}
