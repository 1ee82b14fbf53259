//! Which Ingresses are ours.

use coracle_apimachinery::defaults::WiderDefault;
use coracle_apimachinery::json::text;
use serde_json::Value;

use super::spec::Document;
use crate::objects::{Kind, Objects, annotation};
use crate::table::Name;

/// The name of the IngressClass and the GatewayClass that the leader creates.
pub const CLASS: &str = "coracle";
/// `spec.controller` of our IngressClasses and `spec.controllerName` of our GatewayClasses.
pub const CONTROLLER: &str = "coracle.io/ingress";
/// Classes that are served while no IngressClass of that name exists.
pub const ALIAS_CLASSES: [&str; 2] = ["traefik", "nginx"];
/// Marks the IngressClass of Ingresses that name none.
pub const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
/// The leader sets it on every Ingress that we serve. Its value is the addresses that the leader wrote into the status.
pub const ADDRESSES_ANNOTATION: &str = "coracle.io/ingress-addresses";

/// The annotation that preceded `spec.ingressClassName`.
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// Whether an Ingress has one of our classes.
pub(super) fn is_served(objects: &Objects, ingress: &Document) -> bool {
    let is_ours = |class: &Value| text(&class["spec"], "controller") == CONTROLLER;
    let is_default = |class: &Value| annotation(class, DEFAULT_CLASS_ANNOTATION) == Some("true");
    let (ours, others): (Vec<_>, Vec<_>) =
        objects.all(Kind::IngressClass).map(|(_, class)| class).partition(|class| is_ours(class));
    // Traefik, and ingress-nginx with a flag, serve Ingresses without a class even if their class is not the default.
    let serves_classless = others.is_empty() || ours.iter().any(|class| is_default(class));
    let other_is_default = others.iter().any(|class| is_default(class));
    // Both also accept their usual name in the annotation, whatever their IngressClass is called.
    let runs = |alias: &str| others.iter().any(|class| text(&class["spec"], "controller").contains(alias));

    let cluster = objects.cluster();
    let serves_classless = serves_classless || (cluster.is_on(WiderDefault::ClasslessIngresses) && !runs("traefik"));
    let chart_class = if cluster.class_name.is_empty() { "traefik" } else { &cluster.class_name };
    let chart_selects = |name: &str| {
        let only = &cluster.ingresses.class;
        let has_class = if only.is_empty() { name == "traefik" || name == chart_class } else { name == only };
        has_class && cluster.ingresses.selects(&ingress.head)
    };

    match class_of(ingress) {
        // Installing a second controller must not take running applications offline.
        None => {
            !other_is_default
                && chart_selects(chart_class)
                && (serves_classless || annotation(&ingress.head, ADDRESSES_ANNOTATION).is_some())
        }
        Some(name) => match objects.get(Kind::IngressClass, &Name::new("", name)) {
            Some(class) => is_ours(class),
            None if name == "nginx" => !runs(name),
            None => name == CLASS || (chart_selects(name) && !runs("traefik")),
        },
    }
}

/// The class that an Ingress names. The annotation precedes the field, as the API's documentation requires.
pub(super) fn class_of(ingress: &Document) -> Option<&str> {
    let annotated = annotation(&ingress.head, CLASS_ANNOTATION).filter(|name| !name.is_empty());
    annotated.or(ingress.spec.ingress_class_name.as_deref())
}
