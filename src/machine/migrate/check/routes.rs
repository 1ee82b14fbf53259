//! Compiles the routes as the built-in proxy will.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::names;
use coracle_routes::cluster::NAME;
use coracle_routes::cluster::services::{self, Balancer};
use coracle_routes::table::{Name, Origin};
use coracle_routes::{DEFAULT_CLASS_ANNOTATION, Kind, Objects};
use serde_json::Value;

use super::{Options, describe, kind_of, name_of};
use crate::report::{Report, Verdict};
use crate::source::{Source, SourceError};

/// The reasons for which requests that Traefik serves would fail.
const OUTAGES: [&str; 5] = ["HostConflict", "InvalidValues", "LimitExceeded", "NotServed", "RouteClosed"];

/// The finding for an Ingress that is no route of the proxy.
pub(super) const FOREIGN: &str = "left to the controller of its class";

const NGINX: &str = "nginx.ingress.kubernetes.io/";
const TRAEFIK: &str = "traefik.ingress.kubernetes.io/";

#[derive(Default)]
pub(super) struct Routes {
    objects: Objects,
    /// Traefik's HelmChartConfig.
    config: Value,
    /// Whether a Traefik other than k3s's stays in `kube-system`.
    has_traefik: bool,
    /// With their classes.
    udp: Vec<(String, String)>,
}

impl Routes {
    pub(super) fn add(&mut self, object: &Value) {
        match (kind_of(object), name_of(object)) {
            (("helm.cattle.io", "HelmChartConfig"), (NAMESPACE, NAME)) => self.config = object.clone(),
            (("helm.cattle.io", "HelmChart"), (NAMESPACE, NAME)) => self.has_traefik = true,
            (("", "Pod"), (NAMESPACE, _)) => {
                self.has_traefik |= object["metadata"]["labels"]["app.kubernetes.io/name"] == NAME;
            }
            (("traefik.io", "IngressRouteUDP"), _) => {
                self.udp.push((describe(object), class_of(object).unwrap_or_default().to_owned()))
            }
            (names, _) => {
                if let Some(kind) = Kind::ROUTING.into_iter().find(|kind| (kind.names().0, kind.names().1) == names) {
                    self.objects.insert(kind, Arc::new(object.clone()));
                }
            }
        }
    }

    /// Reads the Secrets and ConfigMaps that routes name. Keeping all of them would keep every Helm release in memory.
    pub(super) async fn fetch(&mut self, source: &Source) -> Result<(), SourceError> {
        let mut secrets = Vec::new();
        let entries: Vec<&Value> = items(&self.config["spec"]["valuesSecrets"]).collect();
        for entry in entries {
            secrets.extend(get(source, Kind::Secret, &Name::new(NAMESPACE, text(entry, "name"))).await?);
        }
        self.digest(secrets);
        for (kind, name) in coracle_routes::references(&self.objects) {
            if matches!(kind, Kind::Secret | Kind::ConfigMap)
                && let Some(object) = get(source, kind, &name).await?
            {
                self.objects.insert(kind, Arc::new(object));
            }
        }
        Ok(())
    }

    pub(super) fn digest(&mut self, secrets: Vec<Value>) {
        let system = self.objects.get(Kind::Namespace, &Name::new("", NAMESPACE)).cloned().unwrap_or_default();
        if let Some(settings) =
            coracle_ingress_state::settings_of(system, self.config.take(), secrets, self.has_traefik)
        {
            self.objects.insert(Kind::Settings, Arc::new(settings));
        }
    }

    /// Reports the Ingresses that only one of Traefik and the proxy selects. Moves those of the proxy out of `served`.
    fn check_classes(&self, served: &mut BTreeSet<Origin>, report: &mut Report) -> BTreeSet<Origin> {
        let classes = || self.objects.all(Kind::IngressClass).map(|(_, class)| class);
        let loses_classless = classes()
            .any(|class| class["metadata"]["annotations"][DEFAULT_CLASS_ANNOTATION] == "true")
            && !classes().any(|class| text(&class["spec"], "controller").starts_with("traefik.io/"));
        let mut dormant = BTreeSet::new();
        for (name, ingress) in self.objects.all(Kind::Ingress) {
            let origin = Origin { kind: Kind::Ingress, name: name.clone() };
            match (class_of(ingress), served.contains(&origin)) {
                (Some("nginx"), true) => {
                    let text = "the built-in proxy starts to serve it, because no IngressClass nginx exists";
                    report.differs("route", describe(ingress), text, "delete it if it must not be reachable");
                    dormant.extend(served.take(&origin));
                }
                (None, false) if loses_classless => {
                    let text =
                        "it has no class: Traefik serves it, but the built-in proxy leaves it to the default class";
                    report.blocks("route", describe(ingress), text, "set spec.ingressClassName, such as traefik");
                }
                (_, false) => report.unchanged("route", describe(ingress), FOREIGN),
                (_, true) => {}
            }
        }
        dormant
    }

    /// Reports the ports of Services that lead to Traefik's pods, but to no entry point of the proxy.
    fn check_services(&self, report: &mut Report) {
        for service in services::leading(&self.objects) {
            let served: BTreeMap<_, _> = services::targets(&self.objects, service).into_iter().collect();
            for port in items(&service["spec"]["ports"]).filter(|port| !served.contains_key(text(port, "name"))) {
                report.differs(
                    "traefik-backend",
                    format!("{}, port {}", describe(service), port["port"]),
                    "it and the routes to it lose their backend: the built-in proxy has no such port, as for Traefik's dashboard",
                    "remove them, or keep Traefik; see docs/migrate-check.md",
                );
            }
        }
    }

    /// The annotations of an Ingress that Traefik does not read.
    fn foreign_annotations(&self, origin: &Origin) -> BTreeSet<&str> {
        let ingress = self.objects.get(origin.kind, &origin.name).filter(|_| origin.kind == Kind::Ingress);
        let all = ingress.and_then(|it| it["metadata"]["annotations"].as_object()).into_iter().flatten();
        let is_foreign =
            |key: &&str| key.contains(".ingress.") || key.starts_with("ingress.") || key.starts_with("nginx.");
        all.map(|(key, _)| key.as_str()).filter(is_foreign).filter(|key| !key.starts_with(TRAEFIK)).collect()
    }

    pub(super) fn finish(self, options: &Options, report: &mut Report) {
        self.check_services(report);
        let compiled = coracle_routes::compile(&self.objects, &options.routes);
        let is_route = |kind: Kind| kind.is_ingress() || kind.names().1.ends_with("Route");
        let mut intact: BTreeSet<_> = compiled.reports.keys().filter(|it| is_route(it.kind)).cloned().collect();
        let dormant = self.check_classes(&mut intact, report);
        let mut foreign: BTreeMap<_, _> = intact.iter().map(|it| (it.clone(), self.foreign_annotations(it))).collect();
        let balancer = if options.disabled.contains("servicelb") { Balancer::External } else { Balancer::Nodes };
        for (origin, reason, finding) in coracle_ingress_controller::notices::preview(&self.objects, compiled, balancer)
        {
            let cause = format!("{:?} {}", finding.related, without_place(&finding.what));
            // A route that names a missing object fails in Traefik too, and Traefik's dashboard is no application.
            let is_broken = finding.related.is_some_and(|cause| {
                let mut kinds = Kind::ROUTING.into_iter().chain([Kind::Secret, Kind::ConfigMap]);
                let name = Name::new(&cause.namespace, &cause.name);
                !kinds.any(|kind| kind.names().1 == cause.kind && self.objects.get(kind, &name).is_some())
            });
            let is_lost = OUTAGES.contains(&reason)
                && !is_broken
                && !dormant.contains(&origin)
                && !self.objects.get(origin.kind, &origin.name).is_some_and(is_dashboard);
            let subject = format!("{} {}", origin.kind.names().1, origin.name);
            let verdict = if is_lost { Verdict::Blocks } else { Verdict::Differs };
            let named =
                foreign.get_mut(&origin).and_then(|keys| finding.what.split(' ').find_map(|word| keys.take(word)));
            let remedy = named.map_or_else(|| finding.remedy.replace("coracle kubectl", "kubectl"), removal);
            report.add_caused(&cause, verdict, "route", &subject, &finding.what, &remedy);
            intact.remove(&origin);
        }
        for (origin, key) in foreign
            .iter()
            .flat_map(|(origin, keys)| keys.iter().map(move |key| (origin, key)))
            .filter(|(_, key)| key.starts_with(NGINX))
        {
            let text = format!("the built-in proxy starts to apply the annotation {key}");
            report.differs("route", format!("Ingress {}", origin.name), text, removal(key));
            intact.remove(origin);
        }
        let own = self.objects.cluster().crd.class.as_str();
        let is_replaced = |class: &str| !self.has_traefik && (class == own || (own.is_empty() && class == NAME));
        for (route, _) in self.udp.iter().filter(|(_, class)| is_replaced(class)) {
            let remedy = "expose its pods with a Service of type LoadBalancer, and delete it";
            report.blocks("route", route, "the built-in proxy does not forward UDP", remedy);
        }
        for origin in intact {
            report.unchanged("route", format!("{} {}", origin.kind.names().1, origin.name), "served as written");
        }
    }
}

/// A message of the compiler without the rule or entry point at which it met the problem.
fn without_place(message: &str) -> String {
    let is_place =
        |part: &str| part.starts_with("routes[") || (part.starts_with("entry point ") && part.split(' ').count() == 3);
    Vec::from_iter(message.split(": ").filter(|part| !is_place(part))).join(": ")
}

fn class_of(route: &Value) -> Option<&str> {
    route["metadata"]["annotations"]["kubernetes.io/ingress.class"]
        .as_str()
        .or(route["spec"]["ingressClassName"].as_str())
}

fn removal(key: &str) -> String {
    format!(
        "Traefik ignores it, so remove it, also from your manifests: kubectl -n NAMESPACE annotate ingress NAME {key}-"
    )
}

fn is_dashboard(route: &Value) -> bool {
    let mut services = items(&route["spec"]["routes"]).flat_map(|rule| items(&rule["services"])).peekable();
    services.peek().is_some() && services.all(|service| text(service, "name").ends_with("@internal"))
}

/// Names come from tenants, so only valid ones become part of a URL.
async fn get(source: &Source, kind: Kind, name: &Name) -> Result<Option<Value>, SourceError> {
    if !names::dns1123_subdomain(&name.namespace).is_empty() || !names::dns1123_subdomain(&name.name).is_empty() {
        return Ok(None);
    }
    source.get(&format!("/api/v1/namespaces/{}/{}/{}", name.namespace, kind.names().2, name.name)).await
}
