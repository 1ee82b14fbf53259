//! The Gateways of our classes, as far as their own fields decide.

use coracle_apimachinery::load_balancer::SOURCE_RANGES_ANNOTATION;
use coracle_apimachinery::selector::Selector;
use serde_json::{Map, Value};

use super::api::{self, Reference};
use super::condition::Fault;
use super::{GROUP, address, class};
use crate::decode;
use crate::objects::{Kind, Objects, annotation};
use crate::table::{Host, Name};

/// The API's limit, which a definition without its schema would not enforce.
const LISTENERS_MAX: usize = 64;

/// A Gateway of one of our classes.
pub(super) struct Gateway<'a> {
    pub name: &'a Name,
    pub object: &'a Value,
    /// Without its listeners.
    pub spec: api::Gateway<'a>,
    /// Names a field of the wrong type, which closes the Gateway.
    pub malformed: Option<String>,
    /// Nothing of a refused Gateway is served.
    pub refusal: Option<Fault>,
    /// Otherwise it shares the nodes' addresses with Ingresses and other Gateways.
    pub has_own_address: bool,
    /// Nothing decides on its address explicitly, and it seems meant for another network.
    pub is_separate: bool,
    pub listeners: Vec<Listener<'a>>,
}

/// An entry of `spec.listeners`.
pub(super) struct Listener<'a> {
    spec: api::Listener<'a>,
    pub name: &'a str,
    pub port: u16,
    pub host: Host,
    /// `None` is not supported.
    pub protocol: Option<Protocol>,
    pub refusal: Option<Fault>,
    /// The kinds of routes that may attach.
    pub kinds: Vec<Kind>,
    /// Set if `allowedRoutes` names other kinds too.
    pub invalid_kinds: Option<Fault>,
    pub namespaces: Namespaces,
}

/// A listener's protocol together with its TLS mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    Https,
    TlsTerminate,
    TlsPassthrough,
}

/// The namespaces whose routes may attach to a listener.
pub(super) enum Namespaces {
    All,
    Only(String),
    /// `None` selects nothing.
    Selected(Option<Selector>),
}

/// The Gateways of our classes, the oldest first.
pub(super) fn gateways(objects: &Objects) -> Vec<Gateway<'_>> {
    let all = objects.by_age(Kind::Gateway).into_iter();
    all.filter_map(|(name, object)| Gateway::new(objects, name, object)).collect()
}

impl<'a> Gateway<'a> {
    /// `None` if it does not exist, or belongs to another controller.
    pub(super) fn named(objects: &'a Objects, name: &Name) -> Option<Self> {
        let (name, object) = objects.get_with_name(Kind::Gateway, name)?;
        Self::new(objects, name, object)
    }

    fn new(objects: &Objects, name: &'a Name, object: &'a Value) -> Option<Self> {
        let (mut spec, malformed) = decode::spec::<api::Gateway<'a>>(object);
        let class = class::of(objects, &spec)?;
        let per_gateway = class::has_address_per_gateway(class);
        let is_separate = spec.addresses.is_empty()
            && annotation(class, class::ADDRESSES_ANNOTATION).is_none()
            && address::is_separate(objects, name, &spec);
        let has_own_address = per_gateway == Ok(true) || !spec.addresses.is_empty() || is_separate;
        let refusal = match per_gateway {
            Ok(_) => check(&spec).err(),
            Err(fault) => Some(fault.at("the GatewayClass is not accepted")),
        };
        let listeners = std::mem::take(&mut spec.listeners).into_iter().take(LISTENERS_MAX);
        let mut listeners: Vec<_> = listeners.map(|item| Listener::new(name, &spec.tls.frontend, item)).collect();
        for at in 0..listeners.len() {
            let listener = &listeners[at];
            let conflict = listeners.iter().find_map(|other| listener.conflict_with(other));
            let reserved = address::check_shared_port(objects, listener.port).err().filter(|_| !has_own_address);
            listeners[at].refusal = listener.refusal.clone().or(conflict).or(reserved);
        }
        Some(Self { name, object, spec, malformed, refusal, has_own_address, is_separate, listeners })
    }

    /// The reference to the certificate that backends receive.
    pub(super) fn client_certificate_ref(&self) -> Option<&Reference<'a>> {
        self.spec.tls.backend.client_certificate_ref.as_ref()
    }

    /// Describes the fields that have no effect, but whose absence exposes nothing.
    pub(super) fn unsupported_fields(&self) -> Option<Fault> {
        let spec = &self.spec;
        let has_metadata = has_members(spec.infrastructure.labels) || has_members(spec.infrastructure.annotations);
        let fields = [
            (
                !matches!(spec.allowed_listeners.namespaces.from, "" | "None"),
                "spec.allowedListeners: ListenerSets are not supported; move their listeners into the Gateway",
            ),
            (
                !matches!(spec.default_scope, "" | "None"),
                "spec.defaultScope: default Gateways are not supported; name the Gateway in each route",
            ),
            (
                has_metadata && !self.has_own_address,
                "spec.infrastructure: only a Gateway with its own address has a Service to label; set spec.addresses",
            ),
        ];
        let messages: Vec<_> = fields.iter().filter(|(is_set, _)| *is_set).map(|(_, message)| *message).collect();
        (!messages.is_empty()).then(|| Fault::new("IgnoredFields", messages.join(". ")))
    }
}

fn check(gateway: &api::Gateway<'_>) -> Result<(), Fault> {
    if gateway.listeners.len() > LISTENERS_MAX {
        return Err(Fault::new("Invalid", format!("spec.listeners: a Gateway can have at most {LISTENERS_MAX}")));
    }
    let infrastructure = &gateway.infrastructure;
    if infrastructure.parameters_ref.is_some() {
        let message = "spec.infrastructure.parametersRef: this controller takes no parameters; remove the field";
        return Err(Fault::new("InvalidParameters", message));
    }
    // It would restrict only the Gateway's own address, while its private ports can be open on the nodes' addresses.
    if infrastructure.annotations.is_some_and(|all| all.contains_key(SOURCE_RANGES_ANNOTATION)) {
        let message = format!("{SOURCE_RANGES_ANNOTATION} is not supported; give the routes an ipAllowList Middleware");
        return Err(Fault::new("Invalid", message));
    }
    address::requested(gateway).map(drop)
}

impl<'a> Listener<'a> {
    fn new(gateway: &Name, frontend: &api::FrontendTls<'_>, spec: api::Listener<'a>) -> Self {
        let protocol = match (spec.protocol, spec.tls.mode) {
            ("HTTP", _) => Some(Protocol::Http),
            ("HTTPS", "" | "Terminate") => Some(Protocol::Https),
            ("TLS", "Passthrough") => Some(Protocol::TlsPassthrough),
            ("TLS", _) => Some(Protocol::TlsTerminate),
            _ => None,
        };
        let allowed = &spec.allowed_routes;
        let (kinds, invalid_kinds) = route_kinds(protocol, &allowed.kinds);
        let namespaces = match allowed.namespaces.from {
            "All" => Namespaces::All,
            "Selector" => {
                Namespaces::Selected(Selector::from_json(allowed.namespaces.selector.unwrap_or(&Value::Null)))
            }
            _ => Namespaces::Only(gateway.namespace.clone()),
        };
        let mut listener = Self {
            name: spec.name,
            port: api::port(spec.port).unwrap_or_default(),
            host: Host::of_gateway(spec.hostname),
            spec,
            protocol,
            refusal: None,
            kinds,
            invalid_kinds,
            namespaces,
        };
        listener.refusal = listener.check(frontend).err();
        listener
    }

    pub(super) fn is_tls(&self) -> bool {
        self.protocol != Some(Protocol::Http)
    }

    /// Whether the proxy performs the TLS handshake.
    pub(super) fn terminates(&self) -> bool {
        matches!(self.protocol, Some(Protocol::Https | Protocol::TlsTerminate))
    }

    /// The references to the certificates that it presents.
    pub(super) fn certificate_refs(&self) -> &[Reference<'a>] {
        if self.terminates() { self.spec.tls.certificate_refs.as_slice() } else { &[] }
    }

    fn check(&self, frontend: &api::FrontendTls<'_>) -> Result<(), Fault> {
        if self.protocol.is_none() {
            let message = format!("protocol {:?} is not supported; use HTTP, HTTPS or TLS", self.spec.protocol);
            return Err(Fault::new("UnsupportedProtocol", message));
        }
        if self.port == 0 {
            return Err(Fault::new("PortUnavailable", "the port must be between 1 and 65535"));
        }
        if has_members(self.spec.tls.options) {
            return Err(Fault::unsupported("tls.options: this controller has no options; remove the field"));
        }
        let per_port = frontend.per_port.iter().find(|entry| entry.port == i64::from(self.port));
        let client_tls = per_port.map_or(&frontend.default, |entry| &entry.tls);
        if self.terminates() && client_tls.validation.is_some() {
            let message = "spec.tls.frontend: client certificates cannot be validated; pass TLS through to the backend";
            return Err(Fault::unsupported(message));
        }
        Ok(())
    }

    /// Within one Gateway no listener wins a conflict.
    fn conflict_with(&self, other: &Listener<'_>) -> Option<Fault> {
        if self.name == other.name || self.port != other.port || other.protocol.is_none() {
            None
        } else if self.is_tls() != other.is_tls() {
            Some(Fault::new("ProtocolConflict", format!("listener {} has this port with another protocol", other.name)))
        } else {
            let message = || format!("listener {} has the same port and host name", other.name);
            (self.host == other.host).then(|| Fault::new("HostnameConflict", message()))
        }
    }
}

/// The kinds of `allowedRoutes.kinds` that the protocol supports, and a fault if there are others.
fn route_kinds(protocol: Option<Protocol>, allowed: &[Reference<'_>]) -> (Vec<Kind>, Option<Fault>) {
    let possible: &[Kind] = match protocol {
        Some(Protocol::Http | Protocol::Https) => &[Kind::HttpRoute, Kind::GrpcRoute],
        Some(Protocol::TlsTerminate | Protocol::TlsPassthrough) => &[Kind::TlsRoute],
        None => return (Vec::new(), None),
    };
    if allowed.is_empty() {
        return (possible.to_vec(), None);
    }
    let is =
        |entry: &Reference<'_>, kind: Kind| entry.kind == Some(kind.names().1) && entry.group.unwrap_or(GROUP) == GROUP;
    let kinds = possible.iter().copied().filter(|kind| allowed.iter().any(|entry| is(entry, *kind))).collect();
    let invalid = allowed.iter().find(|entry| !possible.iter().any(|kind| is(entry, *kind))).map(|entry| {
        let names: Vec<_> = possible.iter().map(|kind| kind.names().1).collect();
        let message = format!(
            "allowedRoutes.kinds: {:?} is not supported here; use {}",
            entry.kind.unwrap_or_default(),
            names.join(" or ")
        );
        Fault::new("InvalidRouteKinds", message)
    });
    (kinds, invalid)
}

impl Namespaces {
    pub(super) fn admit(&self, objects: &Objects, namespace: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(only) => only == namespace,
            Self::Selected(selector) => {
                // Every listener with a selector reads all namespaces, so they are not decoded each time.
                let labels =
                    objects.derived(Kind::Namespace, &Name::new("", namespace), |it| it["metadata"]["labels"].clone());
                selector
                    .as_ref()
                    .zip(labels)
                    .is_some_and(|(selector, labels)| selector.matches(labels.as_object().unwrap_or(&Map::new())))
            }
        }
    }

    /// The admitted namespaces; `*` is all.
    pub(super) fn list(&self, objects: &Objects) -> Vec<String> {
        match self {
            Self::All => vec!["*".to_owned()],
            Self::Only(only) => vec![only.clone()],
            Self::Selected(_) => {
                let names = objects.names(Kind::Namespace).map(|name| &name.name);
                names.filter(|name| self.admit(objects, name)).cloned().collect()
            }
        }
    }
}

/// Whether a map exists and is not empty.
pub(super) fn has_members(map: api::Members<'_>) -> bool {
    map.is_some_and(|map| !map.is_empty())
}
