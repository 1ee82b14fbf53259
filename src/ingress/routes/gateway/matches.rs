//! The matches of HTTP and gRPC rules, and their precedence.

use coracle_apimachinery::json::{items, text};
use http::header::CONTENT_TYPE;
use http::{HeaderName, Method};
use serde_json::Value;

use super::condition::Fault;
use crate::builder::{Builder, Precedence};
use crate::ingress::decode_path;
use crate::objects::Kind;
use crate::table::{Match, Origin, PathMatch, Pattern, ValueMatch};

/// More than the characters of a gRPC method's name, so that a longer service name outweighs any.
const GRPC_SERVICE_WEIGHT: usize = 2048;

/// Compiles one entry of a rule's `matches`. `null` matches every request of the route's kind.
pub(super) fn compile(builder: &mut Builder<'_>, route: &Origin, spec: &Value) -> Result<(Match, Precedence), Fault> {
    let mut whole = |expression: &str| {
        let pattern = builder.pattern(&route.name.namespace, &format!("^(?:{expression})$"));
        pattern.map_err(|error| Fault::unsupported(format!("regular expression {expression:?}: {error}")))
    };
    let mut matches = Match::default();
    // Of entries with the same name only the first counts.
    for entry in items(&spec["headers"]) {
        let name = header_name(text(entry, "name"))?;
        if matches.headers.iter().all(|(known, _)| *known != name) {
            matches.headers.push((name, value(entry, &mut whole)?));
        }
    }
    for entry in items(&spec["queryParams"]) {
        let name = text(entry, "name");
        if matches.query.iter().all(|(known, _)| known != name) {
            matches.query.push((name.to_owned(), value(entry, &mut whole)?));
        }
    }
    let length = if route.kind == Kind::GrpcRoute {
        let method = &spec["method"];
        matches.path = grpc_path(method, &mut whole)?;
        // An HTTPRoute can then serve the other requests of the same host.
        matches.headers.push((CONTENT_TYPE, ValueMatch::Regex(whole("application/grpc.*")?)));
        i64::try_from(text(method, "service").len() * GRPC_SERVICE_WEIGHT + text(method, "method").len()).ok()
    } else {
        matches.path = http_path(&spec["path"], &mut whole)?;
        let method = spec["method"].as_str().map(|method| Method::from_bytes(method.as_bytes())).transpose();
        matches.method = method.map_err(|_| Fault::unsupported(format!("{} is not a method", spec["method"])))?;
        match matches.path {
            PathMatch::Exact(_) => Some(i64::MAX),
            PathMatch::Regex(_) => Some(i64::MAX - 1),
            _ => None,
        }
    };
    let precedence = Precedence::of(&matches);
    Ok((matches, Precedence { length: length.unwrap_or(precedence.length), ..precedence }))
}

pub(super) fn header_name(name: &str) -> Result<HeaderName, Fault> {
    HeaderName::from_bytes(name.as_bytes()).map_err(|_| Fault::unsupported(format!("{name:?} is not a header name")))
}

/// Compiles an expression that must match the whole text.
type Compiler<'a> = dyn FnMut(&str) -> Result<Pattern, Fault> + 'a;

fn value(entry: &Value, whole: &mut Compiler<'_>) -> Result<ValueMatch, Fault> {
    match text(entry, "type") {
        "" | "Exact" => Ok(ValueMatch::Exact(text(entry, "value").to_owned())),
        "RegularExpression" => whole(text(entry, "value")).map(ValueMatch::Regex),
        other => Err(unknown_type(other)),
    }
}

fn http_path(spec: &Value, whole: &mut Compiler<'_>) -> Result<PathMatch, Fault> {
    let value = spec["value"].as_str().unwrap_or("/");
    match text(spec, "type") {
        "" | "PathPrefix" => Ok(match decode_path(value).trim_end_matches('/') {
            "" => PathMatch::Any,
            prefix => PathMatch::Segments(prefix.to_owned()),
        }),
        "Exact" => Ok(PathMatch::Exact(decode_path(value))),
        "RegularExpression" => whole(value).map(PathMatch::Regex),
        other => Err(unknown_type(other)),
    }
}

fn grpc_path(spec: &Value, whole: &mut Compiler<'_>) -> Result<PathMatch, Fault> {
    match (text(spec, "type"), spec["service"].as_str(), spec["method"].as_str()) {
        (_, None, None) => Ok(PathMatch::Any),
        ("" | "Exact", Some(service), Some(method)) => Ok(PathMatch::Exact(format!("/{service}/{method}"))),
        ("" | "Exact", Some(service), None) => Ok(PathMatch::Segments(format!("/{service}"))),
        ("" | "Exact", None, Some(method)) => whole(&format!("/[^/]+/{}", regex::escape(method))).map(PathMatch::Regex),
        ("RegularExpression", service, method) => {
            // Anchors would never match in the middle of the path.
            let part = |part: Option<&str>| {
                part.map_or("[^/]+", |it| it.trim_start_matches('^').trim_end_matches('$')).to_owned()
            };
            whole(&format!("/(?:{})/(?:{})", part(service), part(method))).map(PathMatch::Regex)
        }
        (other, ..) => Err(unknown_type(other)),
    }
}

fn unknown_type(name: &str) -> Fault {
    Fault::unsupported(format!("matches of type {name:?} are not supported"))
}
