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

/// One entry of a rule's `matches`.
pub(super) struct Compiled {
    pub matches: Match,
    pub precedence: Precedence,
    /// Names a condition that cannot be applied. `matches` then takes every request that the entry could have meant.
    pub fault: Option<Fault>,
}

/// Compiles the conditions of one entry.
struct Conditions<'a, 'b> {
    builder: &'a mut Builder<'b>,
    fault: Option<Fault>,
}

/// An empty entry matches every request of the route's kind. The error is a condition that no request can meet.
pub(super) fn compile(builder: &mut Builder<'_>, route: &Origin, spec: &api::Match<'_>) -> Result<Compiled, Fault> {
    let mut conditions = Conditions { builder, fault: None };
    // The conditions on headers and the query that a closed route lacks still count for its precedence.
    let (mut matches, mut skipped) = (Match::default(), (0, 0));
    // Of entries with the same name only the first counts.
    for entry in &spec.headers {
        let name = header_name(entry.name)?;
        if matches.headers.iter().all(|(known, _)| *known != name) {
            let value = conditions.value(entry);
            skipped.0 += usize::from(value.is_none());
            matches.headers.extend(value.map(|value| (name, value)));
        }
    }
    for entry in &spec.query_params {
        let name = entry.name;
        if matches.query.iter().all(|(known, _)| known != name) {
            let value = conditions.value(entry);
            skipped.1 += usize::from(value.is_none());
            matches.query.extend(value.map(|value| (name.to_owned(), value)));
        }
    }
    let length = if route.kind == Kind::GrpcRoute {
        let method = &spec.method.grpc;
        matches.path = conditions.grpc_path(method);
        // An HTTPRoute can then serve the other requests of the same host.
        let content_type = conditions.whole("application/grpc.*");
        skipped.0 += usize::from(content_type.is_none());
        matches.headers.extend(content_type.map(|pattern| (CONTENT_TYPE, ValueMatch::Regex(pattern))));
        i64::try_from(method.service.map_or(0, str::len) * GRPC_SERVICE_WEIGHT + method.method.map_or(0, str::len)).ok()
    } else {
        matches.path = conditions.http_path(&spec.path);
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
    let precedence = Precedence { length: length.unwrap_or(precedence.length), headers, query, ..precedence };
    Ok(Compiled { matches, precedence, fault: conditions.fault })
}

pub(super) fn header_name(name: &str) -> Result<HeaderName, Fault> {
    HeaderName::from_bytes(name.as_bytes()).map_err(|_| Fault::unsupported(format!("{name:?} is not a header name")))
}

impl Conditions<'_, '_> {
    /// Compiles an expression that must match the whole text. `None` if it is invalid, or if the route is closed.
    fn whole(&mut self, expression: &str) -> Option<Pattern> {
        if self.builder.closure.is_some() {
            return None;
        }
        let pattern = self.builder.pattern(&format!("^(?:{expression})$"));
        pattern.map_err(|error| self.fail(format!("regular expression {expression:?}: {error}"))).ok()
    }

    /// An invalid condition takes any value, so that requests without the header or parameter keep their routes.
    fn value(&mut self, entry: &api::Entry<'_>) -> Option<ValueMatch> {
        coracle_apimachinery::budget::checkpoint();
        let pattern = match entry.kind {
            "" | "Exact" => return Some(ValueMatch::Exact(entry.value.to_owned())),
            "RegularExpression" => self.whole(entry.value),
            other => {
                self.fail(unknown_type(other));
                None
            }
        };
        pattern.or_else(|| self.builder.pattern("^").ok()).map(ValueMatch::Regex)
    }

    fn http_path(&mut self, spec: &api::PathMatch<'_>) -> PathMatch {
        let value = spec.value.unwrap_or("/");
        match spec.kind {
            "" | "PathPrefix" => match decode_path(value).trim_end_matches('/') {
                "" => PathMatch::Any,
                prefix => PathMatch::Segments(prefix.to_owned()),
            },
            "Exact" => PathMatch::Exact(decode_path(value)),
            "RegularExpression" => self.path_pattern(value),
            other => {
                self.fail(unknown_type(other));
                closing::instead_of(value)
            }
        }
    }

    fn grpc_path(&mut self, spec: &api::GrpcMethod<'_>) -> PathMatch {
        match (spec.kind, spec.service, spec.method) {
            (_, None, None) => PathMatch::Any,
            ("" | "Exact", Some(service), Some(method)) => PathMatch::Exact(format!("/{service}/{method}")),
            ("" | "Exact", Some(service), None) => PathMatch::Segments(format!("/{service}")),
            ("" | "Exact", None, Some(method)) => {
                self.path_pattern(&format!("/[^/]+/{}", coracle_apimachinery::regexp::escape(method)))
            }
            ("RegularExpression", service, method) => {
                // Anchors would never match in the middle of the path.
                let part = |part: Option<&str>| {
                    part.map_or("[^/]+", |it| it.trim_start_matches('^').trim_end_matches('$')).to_owned()
                };
                self.path_pattern(&format!("/(?:{})/(?:{})", part(service), part(method)))
            }
            (other, ..) => {
                self.fail(unknown_type(other));
                PathMatch::Any
            }
        }
    }

    fn path_pattern(&mut self, expression: &str) -> PathMatch {
        self.whole(expression).map_or_else(|| closing::instead_of(expression), PathMatch::Regex)
    }

    fn fail(&mut self, message: String) {
        self.fault.get_or_insert_with(|| Fault::unsupported(message));
    }
}

fn unknown_type(name: &str) -> String {
    format!("matches of type {name:?} are not supported")
}
