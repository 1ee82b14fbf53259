//! The schemas of IngressRoute, IngressRouteTCP, TraefikService and MiddlewareTCP.

use serde_json::{Map, Value};

use crate::decode::{Decode, Reader, structs};
use crate::ingress::options::Size;
use crate::ingress::transport::ProxyProtocol;

structs! {
    Spec<'a> {
        "ingressClassName" => class: Option<&'a str>,
        "entryPoints" => entry_points: Vec<&'a str>,
        "routes" => routes: Vec<&'a Value>,
        "tls" => tls: Option<&'a Map<String, Value>>,
        "parentRefs" => parents: Vec<&'a Value>,
    }
    Router<'a> {
        "match" => rule: &'a str,
        "kind" => kind: &'a str,
        "priority" => priority: i64,
        "syntax" => syntax: &'a str,
        "services" => services: Vec<Service<'a>>,
        "middlewares" => middlewares: Vec<Link<'a>>,
        "observability" => observability: Option<&'a Value>,
    }
    Link<'a> { "name" => name: &'a str, "namespace" => namespace: Option<&'a str> }
    /// Also a mirror, and a weighted or mirroring TraefikService.
    Service<'a> {
        "name" => name: &'a str,
        "namespace" => namespace: Option<&'a str>,
        "kind" => kind: &'a str,
        "port" => port: Option<&'a Value>,
        "weight" => weight: Option<i64>,
        "scheme" => scheme: &'a str,
        "passHostHeader" => pass_host: Option<bool>,
        "serversTransport" => transport: &'a str,
        "sticky" => sticky: Sticky<'a>,
        "middlewares" => middlewares: Vec<Link<'a>>,
        "strategy" => strategy: &'a str,
        "healthCheck" => health_check: Option<&'a Value>,
        "passiveHealthCheck" => passive_health_check: Option<&'a Value>,
        /// Both lead to the same endpoints.
        "nativeLB" => _native: bool,
        "nodePortLB" => _node_port: bool,
        /// Responses are always flushed at once.
        "responseForwarding" => _forwarding: Option<&'a Value>,
        "terminationDelay" => termination_delay: Option<i64>,
        "tls" => tls: bool,
        "proxyProtocol" => proxy_protocol: Option<ProxyProtocol>,
        "services" => services: Vec<Service<'a>>,
        "mirrors" => mirrors: Vec<Service<'a>>,
        "mirrorBody" => mirror_body: Option<bool>,
        "maxBodySize" => mirror_size: Option<i64>,
        "percent" => percent: i64,
    }
    Sticky<'a> { "cookie" => cookie: Option<StickyCookie<'a>> }
    StickyCookie<'a> {
        "name" => name: &'a str,
        "path" => path: Option<&'a str>,
        "domain" => domain: Option<&'a str>,
        "maxAge" => max_age: i64,
        "sameSite" => same_site: &'a str,
        "secure" => secure: bool,
        "httpOnly" => http_only: bool,
    }
    TraefikService<'a> {
        "weighted" => weighted: Option<Service<'a>>,
        "mirroring" => mirroring: Option<Service<'a>>,
        "failover" => failover: Option<Failover<'a>>,
    }
    Failover<'a> { "service" => service: Service<'a>, "fallback" => fallback: Service<'a>, "errors" => errors: Errors<'a> }
    Errors<'a> { "status" => statuses: Vec<&'a str>, "maxRequestBodyBytes" => max_body: Size }
    MiddlewareTcp<'a> {
        "ipAllowList" => allow_list: Option<Ranges<'a>>,
        "ipWhiteList" => white_list: Option<Ranges<'a>>,
        "inFlightConn" => in_flight: Option<Amount>,
    }
    Ranges<'a> { "sourceRange" => ranges: Vec<&'a str> }
    Amount { "amount" => amount: i64 }
}

/// The readable part of a field, and a message for users if that is not all. An unknown field may be a protection.
pub(super) fn read<'a, T: Decode<'a> + Default>(key: &'a str, value: &'a Value) -> (T, Option<String>) {
    let (mut decoded, mut reader) = (T::default(), Reader::default());
    reader.field(key, value, &mut decoded);
    let unknown = reader.unknown.iter().find(|(_, value)| !value.is_null());
    let unknown = unknown.map(|(field, _)| format!("the field {field:.60} in {key} is not supported; remove it"));
    (decoded, reader.error.or(unknown))
}
