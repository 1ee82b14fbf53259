//! The matches of HTTP and gRPC rules, and their precedence.

use http::header::CONTENT_TYPE;
use http::{HeaderName, Method};

use super::api;
use super::condition::Fault;
use crate::builder::{Builder, Precedence};
use crate::closing;
use crate::ingress::decode_path;
use crate::objects::Kind;
use crate::table::{Match, Origin, PathMatch, Pattern, ValueMatch};

/// More than the characters of a gRPC method's name, so that a longer service name outweighs any.
const GRPC_SERVICE_WEIGHT: usize = 2048;

/// Compiles one entry of a rule's `matches`. An empty one matches every request of the route's kind.
pub(super) fn compile(
    builder: &mut Builder<'_>,
    route: &Origin,
    spec: &api::Match<'_>,
) -> Result<(Match, Precedence), Fault> {
    let mut whole = |expression: &str| {
        if builder.closure.is_some() {
            return Ok(None);
        }
        let pattern = builder.pattern(&format!("^(?:{expression})$"));
        pattern.map(Some).map_err(|error| Fault::unsupported(format!("regular expression {expression:?}: {error}")))
    };
    // The conditions on headers and the query that a closed route lacks still count for its precedence.
    let (mut matches, mut skipped) = (Match::default(), (0, 0));
    // Of entries with the same name only the first counts.
    for entry in &spec.headers {
        let name = header_name(entry.name)?;
        if matches.headers.iter().all(|(known, _)| *known != name) {
            let value = value(entry, &mut whole)?;
            skipped.0 += usize::from(value.is_none());
            matches.headers.extend(value.map(|value| (name, value)));
        }
    }
    for entry in &spec.query_params {
        let name = entry.name;
        if matches.query.iter().all(|(known, _)| known != name) {
            let value = value(entry, &mut whole)?;
            skipped.1 += usize::from(value.is_none());
            matches.query.extend(value.map(|value| (name.to_owned(), value)));
        }
    }
    let length = if route.kind == Kind::GrpcRoute {
        let method = &spec.method.grpc;
        matches.path = grpc_path(method, &mut whole)?;
        // An HTTPRoute can then serve the other requests of the same host.
        let content_type = whole("application/grpc.*")?;
        skipped.0 += usize::from(content_type.is_none());
        matches.headers.extend(content_type.map(|pattern| (CONTENT_TYPE, ValueMatch::Regex(pattern))));
        i64::try_from(method.service.map_or(0, str::len) * GRPC_SERVICE_WEIGHT + method.method.map_or(0, str::len)).ok()
    } else {
        matches.path = http_path(&spec.path, &mut whole)?;
        let method = |name: &str| {
            Method::from_bytes(name.as_bytes()).map_err(|_| Fault::unsupported(format!("{name:?} is not a method")))
        };
        matches.method = spec.method.http.map(method).transpose()?;
        match matches.path {
            PathMatch::Exact(_) => Some(i64::MAX),
            PathMatch::Regex(_) | PathMatch::AnyCase(_) => Some(i64::MAX - 1),
            _ => None,
        }
    };
    let precedence = Precedence::of(&matches);
    let (headers, query) = (precedence.headers + skipped.0, precedence.query + skipped.1);
    Ok((matches, Precedence { length: length.unwrap_or(precedence.length), headers, query, ..precedence }))
}

pub(super) fn header_name(name: &str) -> Result<HeaderName, Fault> {
    HeaderName::from_bytes(name.as_bytes()).map_err(|_| Fault::unsupported(format!("{name:?} is not a header name")))
}

/// Compiles an expression that must match the whole text. A closed route gets `None`.
type Compiler<'a> = dyn FnMut(&str) -> Result<Option<Pattern>, Fault> + 'a;

fn value(entry: &api::Entry<'_>, whole: &mut Compiler<'_>) -> Result<Option<ValueMatch>, Fault> {
    coracle_apimachinery::budget::checkpoint();
    match entry.kind {
        "" | "Exact" => Ok(Some(ValueMatch::Exact(entry.value.to_owned()))),
        "RegularExpression" => Ok(whole(entry.value)?.map(ValueMatch::Regex)),
        other => Err(unknown_type(other)),
    }
}

fn http_path(spec: &api::PathMatch<'_>, whole: &mut Compiler<'_>) -> Result<PathMatch, Fault> {
    let value = spec.value.unwrap_or("/");
    match spec.kind {
        "" | "PathPrefix" => Ok(match decode_path(value).trim_end_matches('/') {
            "" => PathMatch::Any,
            prefix => PathMatch::Segments(prefix.to_owned()),
        }),
        "Exact" => Ok(PathMatch::Exact(decode_path(value))),
        "RegularExpression" => path_pattern(value, whole),
        other => Err(unknown_type(other)),
    }
}

fn grpc_path(spec: &api::GrpcMethod<'_>, whole: &mut Compiler<'_>) -> Result<PathMatch, Fault> {
    match (spec.kind, spec.service, spec.method) {
        (_, None, None) => Ok(PathMatch::Any),
        ("" | "Exact", Some(service), Some(method)) => Ok(PathMatch::Exact(format!("/{service}/{method}"))),
        ("" | "Exact", Some(service), None) => Ok(PathMatch::Segments(format!("/{service}"))),
        ("" | "Exact", None, Some(method)) => {
            path_pattern(&format!("/[^/]+/{}", coracle_apimachinery::regexp::escape(method)), whole)
        }
        ("RegularExpression", service, method) => {
            // Anchors would never match in the middle of the path.
            let part = |part: Option<&str>| {
                part.map_or("[^/]+", |it| it.trim_start_matches('^').trim_end_matches('$')).to_owned()
            };
            path_pattern(&format!("/(?:{})/(?:{})", part(service), part(method)), whole)
        }
        (other, ..) => Err(unknown_type(other)),
    }
}

fn path_pattern(expression: &str, whole: &mut Compiler<'_>) -> Result<PathMatch, Fault> {
    Ok(whole(expression)?.map_or_else(|| closing::instead_of(expression), PathMatch::Regex))
}

fn unknown_type(name: &str) -> Fault {
    Fault::unsupported(format!("matches of type {name:?} are not supported"))
}
