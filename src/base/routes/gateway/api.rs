//! The `spec` of each kind, as far as it is read. Of a field of type `Value` only the presence matters, unless noted.

use serde_json::{Map, Value};

use crate::decode::{Decode, Reader, structs};

pub(super) type Members<'a> = Option<&'a Map<String, Value>>;

structs! {
    /// The fields of all types of references.
    Reference<'a> {
        "group" => group: Option<&'a str>,
        "kind" => kind: Option<&'a str>,
        "namespace" => namespace: Option<&'a str>,
        "name" => name: &'a str,
        "sectionName" => section_name: Option<&'a str>,
        "port" => port: Option<i64>,
        "weight" => weight: Option<i64>,
        "filters" => filters: Vec<Filter<'a>>,
    }
    /// An address, a header, or a condition on a header or query parameter.
    Entry<'a> { "type" => kind: &'a str, "name" => name: &'a str, "value" => value: &'a str }

    GatewayClass<'a> {
        "controllerName" => controller_name: &'a str,
        "parametersRef" => parameters_ref: Option<&'a Value>,
    }

    Gateway<'a> {
        "gatewayClassName" => class_name: &'a str,
        "listeners" => listeners: Vec<Listener<'a>>,
        "addresses" => addresses: Vec<Entry<'a>>,
        "infrastructure" => infrastructure: Infrastructure<'a>,
        "tls" => tls: GatewayTls<'a>,
        "allowedListeners" => allowed_listeners: Allowed<'a>,
        "defaultScope" => default_scope: &'a str,
    }
    Infrastructure<'a> {
        "labels" => labels: Members<'a>,
        "annotations" => annotations: Members<'a>,
        "parametersRef" => parameters_ref: Option<&'a Value>,
    }
    GatewayTls<'a> { "backend" => backend: BackendTls<'a>, "frontend" => frontend: FrontendTls<'a> }
    BackendTls<'a> { "clientCertificateRef" => client_certificate_ref: Option<Reference<'a>> }
    FrontendTls<'a> { "default" => default: ClientTls<'a>, "perPort" => per_port: Vec<PortTls<'a>> }
    PortTls<'a> { "port" => port: i64, "tls" => tls: ClientTls<'a> }
    ClientTls<'a> { "validation" => validation: Option<&'a Value> }
    Listener<'a> {
        "name" => name: &'a str,
        "hostname" => hostname: &'a str,
        "port" => port: Option<i64>,
        "protocol" => protocol: &'a str,
        "tls" => tls: ListenerTls<'a>,
        "allowedRoutes" => allowed_routes: Allowed<'a>,
    }
    ListenerTls<'a> {
        "mode" => mode: &'a str,
        "certificateRefs" => certificate_refs: Vec<Reference<'a>>,
        "options" => options: Members<'a>,
    }
    Allowed<'a> { "namespaces" => namespaces: Namespaces<'a>, "kinds" => kinds: Vec<Reference<'a>> }
    Namespaces<'a> {
        "from" => from: &'a str,
        /// For `Selector::from_json`.
        "selector" => selector: Option<&'a Value>,
    }

    /// An HTTPRoute, GRPCRoute or TLSRoute.
    Route<'a> {
        /// The status repeats each as it is written.
        "parentRefs" => parent_refs: Vec<(Reference<'a>, &'a Value)>,
        "hostnames" => hostnames: Vec<&'a str>,
        "rules" => rules: Vec<Rule<'a>>,
    }
    Rule<'a> {
        "matches" => matches: Vec<Match<'a>>,
        "filters" => filters: Vec<Filter<'a>>,
        "backendRefs" => backend_refs: Vec<Reference<'a>>,
        "timeouts" => timeouts: Timeouts<'a>,
        "retry" => retry: Option<Retry<'a>>,
        "sessionPersistence" => session_persistence: Option<&'a Value>,
    }
    Timeouts<'a> { "request" => request: Option<&'a str>, "backendRequest" => backend_request: Option<&'a str> }
    Retry<'a> { "attempts" => attempts: Option<i64>, "codes" => codes: Vec<i64>, "backoff" => backoff: Option<&'a str> }
    Match<'a> {
        "path" => path: PathMatch<'a>,
        "method" => method: Method<'a>,
        "headers" => headers: Vec<Entry<'a>>,
        "queryParams" => query_params: Vec<Entry<'a>>,
    }
    PathMatch<'a> { "type" => kind: &'a str, "value" => value: Option<&'a str> }
    GrpcMethod<'a> { "type" => kind: &'a str, "service" => service: Option<&'a str>, "method" => method: Option<&'a str> }
    Filter<'a> {
        "type" => kind: &'a str,
        "requestHeaderModifier" => request_header_modifier: HeaderModifier<'a>,
        "responseHeaderModifier" => response_header_modifier: HeaderModifier<'a>,
        "requestRedirect" => request_redirect: UrlChange<'a>,
        "urlRewrite" => url_rewrite: UrlChange<'a>,
        "requestMirror" => request_mirror: Mirror<'a>,
        "cors" => cors: Cors<'a>,
        "extensionRef" => extension_ref: Reference<'a>,
    }
    HeaderModifier<'a> { "set" => set: Vec<Entry<'a>>, "add" => add: Vec<Entry<'a>>, "remove" => remove: Vec<&'a str> }
    UrlChange<'a> {
        "scheme" => scheme: Option<&'a str>,
        "hostname" => hostname: Option<&'a str>,
        "port" => port: Option<i64>,
        "path" => path: PathModifier<'a>,
        "statusCode" => status_code: Option<i64>,
    }
    PathModifier<'a> {
        "type" => kind: &'a str,
        "replaceFullPath" => replace_full_path: &'a str,
        "replacePrefixMatch" => replace_prefix_match: &'a str,
    }
    Mirror<'a> {
        "backendRef" => backend_ref: Reference<'a>,
        "percent" => percent: Option<i64>,
        "fraction" => fraction: Fraction,
    }
    Fraction { "numerator" => numerator: Option<i64>, "denominator" => denominator: Option<i64> }
    Cors<'a> {
        "allowOrigins" => allow_origins: Vec<&'a str>,
        "allowMethods" => allow_methods: Vec<&'a str>,
        "allowHeaders" => allow_headers: Vec<&'a str>,
        "exposeHeaders" => expose_headers: Vec<&'a str>,
        "allowCredentials" => allow_credentials: bool,
        "maxAge" => max_age: Option<i64>,
    }

    BackendTlsPolicy<'a> {
        "targetRefs" => target_refs: Vec<Reference<'a>>,
        "validation" => validation: Validation<'a>,
        "options" => options: Members<'a>,
    }
    Validation<'a> {
        "hostname" => hostname: &'a str,
        "caCertificateRefs" => ca_certificate_refs: Vec<Reference<'a>>,
        "wellKnownCACertificates" => well_known_ca_certificates: &'a str,
        "subjectAltNames" => subject_alt_names: Vec<SubjectAltName<'a>>,
    }
    SubjectAltName<'a> { "type" => kind: &'a str, "hostname" => hostname: &'a str, "uri" => uri: &'a str }
}

/// A string in an HTTPRoute, and an object in a GRPCRoute.
#[derive(Default)]
pub(crate) struct Method<'a> {
    pub http: Option<&'a str>,
    pub grpc: GrpcMethod<'a>,
}

impl<'a> Decode<'a> for Method<'a> {
    const EXPECTED: &'static str = "a string, or an object in a GRPCRoute";

    fn decode(value: &'a Value, reader: &mut Reader<'a>) -> Option<Self> {
        let http = value.as_str();
        Some(Self {
            http,
            grpc: if http.is_some() { GrpcMethod::default() } else { GrpcMethod::decode(value, reader)? },
        })
    }
}

impl<'a> Rule<'a> {
    /// Its own filters and those of its backends.
    pub(super) fn all_filters(&self) -> impl Iterator<Item = &Filter<'a>> {
        self.filters.iter().chain(self.backend_refs.iter().flat_map(|backend| &backend.filters))
    }
}

/// `None` unless it is from 1 to 65535.
pub(super) fn port(number: Option<i64>) -> Option<u16> {
    u16::try_from(number?).ok().filter(|port| *port != 0)
}
