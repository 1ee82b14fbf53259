//! The entry points of a route, and the Middlewares that they put before its own.

use coracle_apimachinery::defaults::NAMESPACE;
use serde_json::Value;

use super::annotations::{Findings, TRAEFIK, list};
use super::middleware::{Middleware, Middlewares};
use super::settings::Settings;
use super::steps;
use crate::builder::Builder;
use crate::cluster::{self, Cluster, EntryPoint};
use crate::filter::Filter;
use crate::message::Message;
use crate::objects::{Kind, Objects, annotation};
use crate::references::Named;
use crate::table::Name;

/// On an IngressClass: the only entry points of its Ingresses.
const CLASS_ANNOTATION: &str = "coracle.io/entry-points";
const WEB: [&str; 2] = ["web", "websecure"];

/// Traefik's chart does not configure the class `nginx`.
fn settings<'a>(objects: &'a Objects, class: &str) -> &'a Cluster {
    if class == "nginx" && of_class(objects, class).is_none() { Cluster::plain() } else { objects.cluster() }
}

fn of_class<'a>(objects: &'a Objects, class: &str) -> Option<&'a str> {
    annotation(objects.get(Kind::IngressClass, &Name::new("", class))?, CLASS_ANNOTATION)
}

/// Those that serve an Ingress. If it names none that exists, it is closed on those that it would have without the annotation.
pub(super) fn select<'a>(
    objects: &'a Objects,
    ingress: &Value,
    class: &str,
    findings: &mut Findings,
) -> Vec<&'a EntryPoint> {
    let (cluster, of_class) =
        (settings(objects, class), Vec::from_iter(of_class(objects, class).into_iter().flat_map(list)));
    let usual = cluster.entry_points(&of_class);
    if usual.is_empty() {
        findings.close(format!("no entry point exists for its class; see the annotation {CLASS_ANNOTATION} there"));
    }
    let read = |name: &str| annotation(ingress, &format!("{TRAEFIK}router.{name}"));
    let Some(text) = read("entrypoints").or_else(|| read("entryPoints")) else { return usual };
    let names: Vec<&str> = list(text).take(100).collect();
    let is_allowed = |entry: &&EntryPoint| of_class.is_empty() || usual.contains(entry);
    let mut chosen = cluster.entry_points(&names);
    chosen.retain(is_allowed);
    if chosen.is_empty() || names.iter().any(|name| !cluster.entry_points(&[name]).iter().any(is_allowed)) {
        let known: Vec<&str> = cluster.all_entry_points.iter().filter(is_allowed).map(|it| it.name.as_str()).collect();
        let message = format!(
            "annotation {TRAEFIK}router.entrypoints is \"{text:.100}\", but only {} exist",
            known.join(" and ")
        );
        if chosen.is_empty() {
            findings.close(message);
            return usual;
        }
        findings.unsupported(message);
    }
    chosen
}

/// Those on which an Ingress has its host names and certificates: its own, and the web ports, where other routes may rely on them.
pub(super) fn of<'a>(objects: &'a Objects, ingress: &Value, class: &str) -> Vec<&'a EntryPoint> {
    let mut entries = select(objects, ingress, class, &mut Findings::default());
    entries.retain(|entry| !WEB.contains(&entry.name.as_str()));
    [settings(objects, class).entry_points(&WEB), entries].concat()
}

/// Whether the Ingresses of a class are not served, because they would share an entrance by accident.
pub(super) fn is_withheld(objects: &Objects, class: &str, findings: &mut Findings) -> bool {
    if of_class(objects, class).is_some() || !cluster::is_separate_class(objects, Kind::IngressClass, class) {
        return false;
    }
    let message = format!(
        "its class would share the addresses of the other classes; give it other entry points (docs/ingress.md), or accept that with: \
         kubectl annotate ingressclass {class} {CLASS_ANNOTATION}=web,websecure"
    );
    findings.add("NotServed", message);
    true
}

/// They are found on behalf of `kube-system`, so a namespace cannot replace one with its own.
fn middlewares<'a>(objects: &'a Objects, entry: &EntryPoint) -> Result<Vec<Middleware<'a>>, Message> {
    let links: Vec<_> = entry.middlewares.iter().map(|name| (name.as_str(), None)).collect();
    Middlewares(objects).linked(NAMESPACE, &links)
}

/// Adds the Secrets and Services that the default Middlewares name.
pub(super) fn references(objects: &Objects, entry: &EntryPoint, named: &mut Named) {
    middlewares(objects, entry).iter().flatten().for_each(|middleware| steps::references(middleware, named));
}

/// The filters of the default Middlewares, for one route. The error is a message for users.
pub(super) fn filters(builder: &mut Builder<'_>, entry: &EntryPoint) -> Result<Vec<Filter>, Message> {
    let (mut settings, mut findings) = (Settings::default(), Findings::default());
    if entry.is_closed {
        findings.close("the HelmChartConfig kube-system/traefik is invalid".to_owned());
    }
    for middleware in findings.required(middlewares(builder.objects, entry)).unwrap_or_default() {
        steps::add(builder, &middleware, &mut settings, &mut findings);
    }
    builder.reserve_bytes(settings.size)?;
    if settings.retry.is_some() {
        findings.unsupported("a retry Middleware of an entry point has no effect; name it in the route".to_owned());
    }
    findings.problems.into_iter().for_each(|(reason, message)| builder.report().add(reason, message));
    let first = findings.closed.into_iter().next();
    first.map_or(Ok(settings.late_filters), |why| Err(why.prefixed(&format!("entry point {}: ", entry.name))))
}
