//! The types of Traefik's Middleware, with the options that are supported.

use std::time::Duration;

use coracle_apimachinery::duration;
use serde_json::{Map, Value};

use crate::decode::{Decode, Reader, structs};

/// The only member of a Middleware's `spec`.
pub(super) enum Options<'a> {
    AddPrefix(AddPrefix<'a>),
    BasicAuth(BasicAuth<'a>),
    Buffering(Buffering),
    Chain(Chain<'a>),
    Compress(Compress<'a>),
    EncodedCharacters(EncodedCharacters),
    Errors(Errors<'a>),
    ForwardAuth(ForwardAuth<'a>),
    Headers(Box<Headers<'a>>),
    InFlightReq(InFlightReq<'a>),
    IpAllowList(IpAllowList<'a>),
    PassCertificates(PassCertificates),
    RateLimit(RateLimit<'a>),
    RedirectRegex(RedirectRegex<'a>),
    RedirectScheme(RedirectScheme<'a>),
    ReplacePath(ReplacePath<'a>),
    ReplacePathRegex(ReplacePathRegex<'a>),
    Retry(Retry),
    StripPrefix(StripPrefix<'a>),
    StripPrefixRegex(StripPrefixRegex<'a>),
    /// A type that the proxy lacks and that restricts nothing.
    Harmless,
    Unknown,
}

impl<'a> Options<'a> {
    /// `None` if the value is not an object.
    pub(super) fn decode(kind: &str, value: &'a Value, reader: &mut Reader<'a>) -> Option<Self> {
        Some(match kind {
            "addPrefix" => Self::AddPrefix(Decode::decode(value, reader)?),
            "basicAuth" => Self::BasicAuth(Decode::decode(value, reader)?),
            "buffering" => Self::Buffering(Decode::decode(value, reader)?),
            "chain" => Self::Chain(Decode::decode(value, reader)?),
            "compress" => Self::Compress(Decode::decode(value, reader)?),
            "encodedCharacters" => Self::EncodedCharacters(Decode::decode(value, reader)?),
            "errors" => Self::Errors(Decode::decode(value, reader)?),
            "forwardAuth" => Self::ForwardAuth(Decode::decode(value, reader)?),
            "headers" => Self::Headers(Box::new(Decode::decode(value, reader)?)),
            "inFlightReq" => Self::InFlightReq(Decode::decode(value, reader)?),
            "ipAllowList" | "ipWhiteList" => Self::IpAllowList(Decode::decode(value, reader)?),
            "passTLSClientCert" => Self::PassCertificates(Decode::decode(value, reader)?),
            "rateLimit" => Self::RateLimit(Decode::decode(value, reader)?),
            "redirectRegex" => Self::RedirectRegex(Decode::decode(value, reader)?),
            "redirectScheme" => Self::RedirectScheme(Decode::decode(value, reader)?),
            "replacePath" => Self::ReplacePath(Decode::decode(value, reader)?),
            "replacePathRegex" => Self::ReplacePathRegex(Decode::decode(value, reader)?),
            "retry" => Self::Retry(Decode::decode(value, reader)?),
            "stripPrefix" => Self::StripPrefix(Decode::decode(value, reader)?),
            "stripPrefixRegex" => Self::StripPrefixRegex(Decode::decode(value, reader)?),
            "circuitBreaker" | "contentType" | "grpcWeb" => Self::Harmless,
            _ => Self::Unknown,
        })
    }
}

structs! {
    AddPrefix<'a> { "prefix" => prefix: &'a str }
    BasicAuth<'a> {
        "secret" => secret: &'a str,
        "realm" => realm: &'a str,
        "headerField" => header_field: &'a str,
        "removeHeader" => remove_header: bool,
    }
    Buffering {
        "maxRequestBodyBytes" => max_request: Size,
        "maxResponseBodyBytes" => max_response: Size,
        /// The proxy has no files, so these two have no choice to make.
        "memRequestBodyBytes" => request_in_memory: Size,
        "memResponseBodyBytes" => response_in_memory: Size,
    }
    Compress<'a> {
        "encodings" => encodings: Option<Vec<&'a str>>,
        "defaultEncoding" => default: &'a str,
        "includedContentTypes" => included: Vec<&'a str>,
        "excludedContentTypes" => excluded: Vec<&'a str>,
        "minResponseBodyBytes" => min_size: Size,
    }
    EncodedCharacters {
        "allowEncodedSlash" => slash: bool,
        "allowEncodedBackSlash" => backslash: bool,
        "allowEncodedSemicolon" => semicolon: bool,
        "allowEncodedPercent" => percent: bool,
        "allowEncodedQuestionMark" => question_mark: bool,
        "allowEncodedHash" => hash: bool,
    }
    Errors<'a> {
        "status" => statuses: Vec<&'a str>,
        "statusRewrites" => rewrites: Option<&'a Map<String, Value>>,
        "service" => service: PageService<'a>,
        "query" => query: &'a str,
        "errorRequestHeaders" => request_headers: Option<Vec<&'a str>>,
    }
    PageService<'a> {
        "kind" => kind: &'a str,
        "namespace" => namespace: Option<&'a str>,
        "name" => name: &'a str,
        "port" => port: Option<&'a Value>,
        "scheme" => scheme: &'a str,
        "serversTransport" => transport: &'a str,
        "passHostHeader" => pass_host: Option<bool>,
    }
    Chain<'a> { "middlewares" => middlewares: Option<Vec<Link<'a>>> }
    Link<'a> { "namespace" => namespace: Option<&'a str>, "name" => name: &'a str }
    ForwardAuth<'a> {
        "address" => address: &'a str,
        "tls" => tls: ClientTls<'a>,
        "authRequestHeaders" => request_headers: Vec<&'a str>,
        "authResponseHeaders" => response_headers: Vec<&'a str>,
        "preserveRequestMethod" => preserve_request_method: bool,
        "authResponseHeadersRegex" => response_pattern: &'a str,
        "addAuthCookiesToResponse" => cookies: Vec<&'a str>,
        "authSigninURL" => sign_in: &'a str,
        "preserveLocationHeader" => preserve_location: bool,
        "forwardBody" => forward_body: bool,
        "maxBodySize" => max_body: Size,
        "maxResponseBodySize" => max_response: Size,
        "trustForwardHeader" => trust_forward_header: bool,
    }
    ClientTls<'a> {
        "caSecret" => ca_secret: &'a str,
        "certSecret" => cert_secret: &'a str,
        "insecureSkipVerify" => insecure_skip_verify: bool,
    }
    Headers<'a> {
        "sslRedirect" => ssl_redirect: bool,
        "sslTemporaryRedirect" => ssl_temporary_redirect: bool,
        "customRequestHeaders" => request: Option<&'a Map<String, Value>>,
        "customResponseHeaders" => response: Option<&'a Map<String, Value>>,
        "frameDeny" => frame_deny: bool,
        "contentTypeNosniff" => content_type_nosniff: bool,
        "browserXssFilter" => browser_xss_filter: bool,
        "customFrameOptionsValue" => frame_options: Header,
        "customBrowserXSSValue" => browser_xss: Header,
        "contentSecurityPolicy" => content_security_policy: Header,
        "contentSecurityPolicyReportOnly" => content_security_policy_report_only: Header,
        "referrerPolicy" => referrer_policy: Header,
        "permissionsPolicy" => permissions_policy: Header,
        "featurePolicy" => feature_policy: Header,
        "stsSeconds" => sts_seconds: Number,
        "stsIncludeSubdomains" => sts_include_subdomains: bool,
        "stsPreload" => sts_preload: bool,
        "allowedHosts" => allowed_hosts: Vec<&'a str>,
        "hostsProxyHeaders" => host_headers: Vec<&'a str>,
        "sslProxyHeaders" => https_headers: Option<&'a Map<String, Value>>,
        "isDevelopment" => is_development: bool,
        "forceSTSHeader" => force_sts_header: bool,
        "accessControlAllowOriginList" => allow_origins: Vec<&'a str>,
        "accessControlAllowMethods" => allow_methods: Vec<&'a str>,
        "accessControlAllowHeaders" => allow_headers: Vec<&'a str>,
        "accessControlExposeHeaders" => expose_headers: Vec<&'a str>,
        "accessControlAllowCredentials" => allow_credentials: bool,
        "accessControlMaxAge" => max_age: Number,
        "accessControlAllowOriginListRegex" => origin_patterns: Vec<&'a str>,
        "addVaryHeader" => add_vary_header: bool,
    }
    InFlightReq<'a> { "amount" => amount: Number, "sourceCriterion" => criterion: Option<Criterion<'a>> }
    IpAllowList<'a> {
        "sourceRange" => source_range: Vec<&'a str>,
        "ipStrategy" => strategy: IpStrategy<'a>,
        "rejectStatusCode" => status: Number,
    }
    IpStrategy<'a> { "depth" => depth: Number, "excludedIPs" => excluded: Vec<&'a str> }
    Criterion<'a> {
        "ipStrategy" => strategy: Option<IpStrategy<'a>>,
        "requestHeaderName" => header: &'a str,
        "requestHost" => host: bool,
    }
    PassCertificates { "pem" => pem: bool }
    RateLimit<'a> {
        "average" => average: Number,
        "burst" => burst: Number,
        "period" => period: Period,
        "sourceCriterion" => criterion: Option<Criterion<'a>>,
    }
    RedirectRegex<'a> { "regex" => regex: &'a str, "replacement" => replacement: &'a str, "permanent" => permanent: bool }
    RedirectScheme<'a> { "scheme" => scheme: &'a str, "port" => port: Port, "permanent" => permanent: bool }
    ReplacePath<'a> { "path" => path: &'a str }
    ReplacePathRegex<'a> { "regex" => regex: &'a str, "replacement" => replacement: &'a str }
    Retry { "attempts" => attempts: Number, "initialInterval" => initial_interval: Period }
    /// The remaining path always begins with a slash.
    StripPrefix<'a> { "prefixes" => prefixes: Vec<&'a str>, "forceSlash" => force_slash: bool }
    StripPrefixRegex<'a> { "regex" => regex: Vec<&'a str> }
}

/// It may be written as a string.
#[derive(Default)]
pub(crate) struct Number(pub u64);

/// Bytes; `None` unless it is positive.
#[derive(Default)]
pub(crate) struct Size(pub Option<u64>);

/// Zero if it is unset.
#[derive(Default)]
pub(crate) struct Port(pub u16);

/// Seconds as a number, or a duration in Go's notation.
#[derive(Default)]
pub(crate) struct Period(pub Duration);

/// The value of a header; `None` if it is empty.
#[derive(Default)]
pub(crate) struct Header(pub Option<http::HeaderValue>);

impl Number {
    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.0).unwrap_or(u32::MAX)
    }
}

impl<'a> Decode<'a> for Number {
    const EXPECTED: &'static str = "a whole number";

    fn decode(value: &'a Value, _: &mut Reader<'a>) -> Option<Self> {
        value.as_u64().or_else(|| value.as_str()?.parse().ok()).map(Self)
    }
}

impl<'a> Decode<'a> for Size {
    const EXPECTED: &'static str = "a whole number";

    fn decode(value: &'a Value, reader: &mut Reader<'a>) -> Option<Self> {
        if value.as_i64().is_some_and(i64::is_negative) {
            return Some(Self(None));
        }
        Number::decode(value, reader).map(|Number(bytes)| Self((bytes > 0).then_some(bytes)))
    }
}

impl<'a> Decode<'a> for Port {
    const EXPECTED: &'static str = "a whole number of at most 65535";

    fn decode(value: &'a Value, reader: &mut Reader<'a>) -> Option<Self> {
        if is_unset(value) { Some(Self(0)) } else { u16::try_from(Number::decode(value, reader)?.0).ok().map(Self) }
    }
}

impl<'a> Decode<'a> for Period {
    const EXPECTED: &'static str = "a duration such as 1s";

    fn decode(value: &'a Value, reader: &mut Reader<'a>) -> Option<Self> {
        let seconds = Number::decode(value, reader).map(|seconds| Duration::from_secs(seconds.0));
        seconds.or_else(|| duration::parse_unsigned(value.as_str()?)).map(Self)
    }
}

impl<'a> Decode<'a> for Header {
    const EXPECTED: &'static str = "a header value";

    fn decode(value: &'a Value, _: &mut Reader<'a>) -> Option<Self> {
        let value = super::headers::header_value(value.as_str()?)?;
        Some(Self((!value.is_empty()).then_some(value)))
    }
}

/// Whether a value is Go's zero value.
pub(super) fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.values().all(is_unset),
    }
}
