//! New paths, for the backend or in a redirect.

use coracle_routes::filter::{PathChange, Redirect};
use coracle_routes::table::Pattern;
use http::uri::PathAndQuery;
use http::{HeaderValue, StatusCode};

use crate::headers::{X_FORWARDED_PREFIX, split_authority};
use crate::path;
use crate::request::{Exchange, scheme_port};
use crate::response::{self, Response};
use crate::router::after_segments;
use crate::upstream::Outgoing;

/// A replacement that repeats groups must not multiply a long path, in bytes.
const MAX_RESULT: usize = 64 << 10;

/// Returns whether the result is a valid path.
pub(super) fn rewrite(change: &PathChange, request: &mut Outgoing) -> bool {
    let Some((target, stripped)) = changed(change, &request.target) else { return false };
    request.target = target;
    if let Some(prefix) = stripped.and_then(|prefix| HeaderValue::try_from(&*path::encode(prefix)).ok()) {
        request.headers.append(X_FORWARDED_PREFIX, prefix);
    }
    true
}

/// The new target, and the prefix that was stripped. `None` if the change makes a `..`, as stripping `/app` from `/app../x` does.
fn changed<'a>(change: &'a PathChange, target: &PathAndQuery) -> Option<(PathAndQuery, Option<&'a str>)> {
    let (sent, decoded) = (target.path(), path::decode(target.path()));
    let mut stripped = None;
    // The rest keeps the client's escapes unless the prefix matches only without them.
    let new = match change {
        PathChange::Full(new) => new.clone(),
        PathChange::Prepend(prefix) => format!("{}{sent}", prefix.trim_end_matches('/')),
        PathChange::Prefix { from, to } => {
            match after_segments(sent, from).or_else(|| after_segments(&decoded, from)) {
                Some("") if to.ends_with('/') => to.clone(),
                Some(rest) => format!("{}{rest}", to.trim_end_matches('/')),
                None => sent.to_owned(),
            }
        }
        PathChange::Strip(prefixes) => {
            let found = prefixes.iter().find_map(|prefix| {
                Some((prefix, sent.strip_prefix(prefix.as_str()).or_else(|| decoded.strip_prefix(prefix.as_str()))?))
            });
            stripped = found.map(|(prefix, _)| prefix.as_str());
            found.map_or(sent, |(_, rest)| rest).to_owned()
        }
        PathChange::Regex { pattern, replacement, whole } if pattern.0.is_match(&decoded) => {
            replace(pattern, &decoded, replacement, *whole)?
        }
        PathChange::Regex { .. } => sent.to_owned(),
    };
    let mut text = if new.starts_with('/') { String::new() } else { "/".to_owned() };
    text.push_str(&path::encode(&new));
    if let Some(query) = target.query() {
        text.push(if new.contains('?') { '&' } else { '?' });
        text.push_str(query);
    }
    let target = PathAndQuery::try_from(text).ok()?;
    (!path::has_parent_segment(target.path())).then_some((target, stripped))
}

/// Replaces each match, or with `whole` all of the text by the first.
fn replace(pattern: &Pattern, text: &str, replacement: &str, whole: bool) -> Option<String> {
    // Each search can scan the whole text, so their number is bounded too.
    const MAX_MATCHES: usize = 64;
    if replacement.matches('$').count().saturating_mul(text.len()) > 16 * MAX_RESULT {
        return None;
    }
    let (mut result, mut end) = (String::new(), 0);
    for (index, groups) in pattern.0.captures_iter(text).enumerate() {
        let found = groups.get(0)?;
        if !whole {
            result.push_str(&text[end..found.start()]);
        }
        groups.expand(replacement, &mut result);
        end = if whole { text.len() } else { found.end() };
        if result.len() > MAX_RESULT || index >= MAX_MATCHES {
            return None;
        }
        if whole {
            break;
        }
    }
    Some(result + &text[end..])
}

pub(super) fn redirect(redirect: &Redirect, exchange: &Exchange) -> Option<Response> {
    let scheme = redirect.scheme.as_deref().unwrap_or(exchange.scheme());
    if redirect.only_other_scheme && scheme == exchange.scheme() {
        return None;
    }
    let (host, requested_port) = split_authority(exchange.authority()).unwrap_or_default();
    let usual = scheme_port(scheme == "https");
    let own = requested_port.unwrap_or(exchange.default_port);
    let port = redirect.port.unwrap_or(if redirect.scheme.is_some() { usual } else { own });
    let port = if port == usual { String::new() } else { format!(":{port}") };
    let target = match redirect.path.as_ref().map(|change| changed(change, &exchange.outgoing.target)) {
        Some(Some((target, _))) => target,
        Some(None) => return Some(response::status(StatusCode::BAD_REQUEST)),
        None => exchange.outgoing.target.clone(),
    };
    let host = redirect.host.as_deref().unwrap_or(host);
    Some(response::redirect(redirect.status, &format!("{scheme}://{host}{port}{target}")))
}

pub(super) fn redirect_regex(
    url: &Pattern,
    location: &str,
    status: StatusCode,
    exchange: &Exchange,
) -> Option<Response> {
    let requested = exchange.url(&exchange.outgoing.target);
    if !url.0.is_match(&requested) {
        return None;
    }
    match replace(url, &requested, location, false) {
        // It would redirect forever.
        Some(location) if location == requested => None,
        Some(location) => Some(response::redirect(status, &path::encode(&location))),
        None => Some(response::status(StatusCode::URI_TOO_LONG)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(change: &PathChange, target: &str) -> Option<String> {
        changed(change, &target.parse().unwrap()).map(|(target, _)| target.to_string())
    }

    fn regex(pattern: &str, replacement: &str, whole: bool) -> PathChange {
        PathChange::Regex {
            pattern: Pattern(regex::Regex::new(pattern).unwrap()),
            replacement: replacement.into(),
            whole,
        }
    }

    #[test]
    fn prefixes_are_replaced_by_whole_segments() {
        for (target, from, to, expected) in [
            ("/foo/bar?a", "/foo", "/xyz", "/xyz/bar?a"),
            ("/foo/bar", "/foo/", "/xyz/", "/xyz/bar"),
            ("/foo", "/foo", "/xyz", "/xyz"),
            ("/foo/", "/foo", "/xyz", "/xyz/"),
            ("/foo/bar", "/foo", "/", "/bar"),
            ("/foo", "/foo", "", "/"),
            ("/foo", "/", "/xyz", "/xyz/foo"),
            ("/foo/a%2Fb%2B", "/foo", "", "/a%2Fb%2B"),
            ("//foo/a%20b", "/foo", "", "/a%20b"),
        ] {
            let change = PathChange::Prefix { from: from.into(), to: to.into() };
            assert_eq!(result(&change, target).as_deref(), Some(expected), "{target}");
        }
    }

    #[test]
    fn a_rewrite_cannot_create_a_query_a_parent_or_a_huge_path() {
        let nginx = regex("^/app(/|$)(.*)", "/${2}", true);
        assert_eq!(result(&nginx, "/app/a%3Fb%0d%20%C3%A9?q").as_deref(), Some("/a%3Fb%0d%20%C3%A9?q"));
        assert_eq!(result(&nginx, "/other").as_deref(), Some("/other"));
        assert_eq!(result(&regex("o+", "0", false), "/foo/box").as_deref(), Some("/f0/b0x"));
        assert_eq!(result(&PathChange::Strip(vec!["/app".into()]), "/app../secret"), None);
        assert_eq!(result(&regex("^/app(.*)", "/public/${1}", true), "/app../secret"), None);
        assert_eq!(result(&regex("(.*)", &"${1}".repeat(100), true), &"/a".repeat(1000)), None);
    }
}
