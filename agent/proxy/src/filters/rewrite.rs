//! New paths, for the backend or in a redirect.

use coracle_apimachinery::regexp::{Captures, Exhausted, Steps};
use coracle_routes::filter::{Dialect, Filter, PathChange, Redirect};
use coracle_routes::table::Pattern;
use http::uri::PathAndQuery;
use http::{HeaderValue, StatusCode};

use crate::headers::{X_FORWARDED_PREFIX, X_FORWARDED_PROTO, split_authority};
use crate::path;
use crate::record::Record;
use crate::request::{Exchange, scheme_port};
use crate::response::{self, Response};
use crate::router::after_segments;

/// A replacement that repeats groups must not multiply a long path, in bytes.
const MAX_RESULT: usize = 64 << 10;

/// Applies a rewrite or a redirect, and returns the response if there is one.
pub(super) async fn apply(
    filter: &Filter,
    sanitizes: bool,
    exchange: &mut Exchange,
    record: &mut Record,
) -> Option<Response> {
    let text = match filter {
        Filter::RedirectRegex { .. } if sanitizes => {
            exchange.url(&super::dialect::sanitized(&exchange.outgoing.target))
        }
        Filter::RedirectRegex { .. } => exchange.url(&exchange.outgoing.target),
        Filter::RewritePath(PathChange::Regex { whole: false, .. }) => path::canonical(exchange.outgoing.target.path()),
        _ if expression(filter).is_some() => path::decode(exchange.outgoing.target.path()).into_owned(),
        _ => String::new(),
    };
    let replaced = match replace(filter, &text, &mut exchange.work.inline) {
        Ok(replaced) => Ok(replaced),
        Err(Exhausted) => {
            let (filter, text) = (Box::new(filter.clone()), text.clone());
            let job = move |steps: &mut Steps| replace(&filter, &text, steps);
            Box::pin(exchange.work.queued(&record.connection.shared().matching, record.namespace(), job)).await
        }
    };
    match (filter, replaced) {
        (_, Err(overload)) => Some(response::status(record.overload(&overload))),
        (Filter::RewritePath(change), Ok(replaced)) => rewrite(change, replaced, exchange),
        (Filter::Redirect(to), Ok(replaced)) => redirect(to, replaced, exchange),
        (_, Ok(Some(location))) if location.len() > MAX_RESULT => Some(response::status(StatusCode::URI_TOO_LONG)),
        // The same URL would redirect forever.
        (Filter::RedirectRegex { status, .. }, Ok(Some(location))) if location != text => {
            Some(response::redirect(*status, &path::encode(&location)))
        }
        _ => None,
    }
}

fn rewrite(change: &PathChange, replaced: Option<String>, exchange: &mut Exchange) -> Option<Response> {
    let request = &mut exchange.outgoing;
    let is_replaced = match change {
        PathChange::Regex { replacement, whole: true, .. } if replacement.starts_with("http") => {
            let location = replaced?;
            if location.len() > MAX_RESULT {
                return Some(response::status(StatusCode::URI_TOO_LONG));
            }
            return Some(response::redirect(StatusCode::FOUND, &with_query(&location, &request.target)));
        }
        PathChange::Regex { whole, .. } => !whole && replaced.is_some(),
        other => matches!(other, PathChange::Full(_)) && request.dialect == Some(Dialect::Traefik),
    };
    if is_replaced && let Ok(path) = HeaderValue::from_bytes(request.target.path().as_bytes()) {
        request.headers.insert("x-replaced-path", path);
    }
    let Some((target, stripped)) = changed(change, replaced.as_deref(), &request.target) else {
        return Some(response::status(StatusCode::BAD_REQUEST));
    };
    request.target = target;
    if let Some(prefix) = stripped.and_then(|prefix| HeaderValue::try_from(&*path::encode(prefix)).ok()) {
        request.headers.append(X_FORWARDED_PREFIX, prefix);
    }
    None
}

/// The new target, and the prefix that was stripped. `None` if the change makes a `..`, as stripping `/app` from `/app../x` does.
/// `replaced` is the result of [`replace`].
fn changed<'a>(
    change: &'a PathChange,
    replaced: Option<&'a str>,
    target: &PathAndQuery,
) -> Option<(PathAndQuery, Option<&'a str>)> {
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
        PathChange::Strip(_) | PathChange::StripRegex(_) => {
            let listed = if let PathChange::Strip(prefixes) = change { &prefixes[..] } else { &[] };
            let mut prefixes = listed.iter().map(String::as_str).chain(replaced.filter(|prefix| !prefix.is_empty()));
            let found = prefixes.find_map(|prefix| {
                Some((prefix, sent.strip_prefix(&*path::encode(prefix)).or_else(|| decoded.strip_prefix(prefix))?))
            });
            stripped = found.map(|(prefix, _)| prefix);
            found.map_or(sent, |(_, rest)| rest).to_owned()
        }
        PathChange::Regex { .. } => replaced.unwrap_or(sent).to_owned(),
    };
    if new.len() > MAX_RESULT {
        return None;
    }
    let text = with_query(&if new.starts_with('/') { new } else { format!("/{new}") }, target);
    let target = PathAndQuery::try_from(text).ok()?;
    (!path::has_parent_segment(target.path())).then_some((target, stripped))
}

/// Encodes `new` and appends the query of `old`. As in nginx, a final `?` drops that query.
fn with_query(new: &str, old: &PathAndQuery) -> String {
    let text = path::encode(new);
    match (text.strip_suffix('?'), old.query()) {
        (Some(text), _) => text.to_owned(),
        (None, Some(query)) => format!("{text}{}{query}", if new.contains('?') { '&' } else { '?' }),
        (None, None) => text.into_owned(),
    }
}

/// Expands groups, written as `${1}`, as nginx does: `%2F` becomes a slash, and in a query they cannot add a parameter.
fn expand_decoded(groups: &Captures<'_>, template: &str, steps: &mut Steps) -> Result<String, Exhausted> {
    let mut pieces = template.split("${");
    let mut text = pieces.next().unwrap_or_default().to_owned();
    let mut is_query = text.contains('?');
    for (number, rest) in pieces.filter_map(|piece| piece.split_once('}')) {
        let group = number.parse().map_or("", |number| groups.get(number));
        steps.spend((1 + group.len() + rest.len()) as u64)?;
        let mut group = path::canonical(&group.replace("%2F", "/"));
        for (literal, escape) in [("&", "%26"), ("+", "%2B"), (";", "%3B")].into_iter().filter(|_| is_query) {
            group = group.replace(literal, escape);
        }
        text.extend([group.as_str(), rest]);
        is_query |= rest.contains('?');
        // The callers refuse it.
        if text.len() > MAX_RESULT {
            break;
        }
    }
    Ok(text)
}

/// A filter's regular expression, its replacement, and whether the first match replaces the whole text.
fn expression(filter: &Filter) -> Option<(&Pattern, &str, bool)> {
    let change = match filter {
        Filter::RedirectRegex { url, location, .. } => return Some((url, location, false)),
        Filter::Redirect(redirect) => redirect.path.as_ref()?,
        Filter::RewritePath(change) => change,
        _ => return None,
    };
    match change {
        PathChange::Regex { pattern, replacement, whole, .. } => Some((pattern, replacement, *whole)),
        PathChange::StripRegex(pattern) => Some((pattern, "", true)),
        _ => None,
    }
}

/// What the filter's expression makes of a text, or the prefix to strip; `None` without a match.
fn replace(filter: &Filter, text: &str, steps: &mut Steps) -> Result<Option<String>, Exhausted> {
    match expression(filter) {
        Some((Pattern(regex), "", true)) => Ok(regex.captures(text, steps)?.map(|groups| groups.get(0).to_owned())),
        Some((Pattern(regex), replacement, true)) => {
            let Some(groups) = regex.captures(text, steps)? else { return Ok(None) };
            if matches!(filter, Filter::RewritePath(PathChange::Regex { .. })) {
                return expand_decoded(&groups, replacement, steps).map(Some);
            }
            groups.expand(replacement, steps).map(Some)
        }
        Some((Pattern(regex), replacement, false)) if regex.is_match(text, steps)? => {
            regex.replace_all(text, replacement, steps).map(Some)
        }
        _ => Ok(None),
    }
}

pub(super) fn redirect_scheme(to: &Redirect, exchange: &Exchange) -> Option<Response> {
    let stated = exchange.outgoing.headers.get(X_FORWARDED_PROTO);
    let is_https = stated.map_or(exchange.is_https, |scheme| scheme == "https" || scheme == "wss");
    let (own, usual) = (split_authority(exchange.authority()).unwrap_or_default().1, scheme_port(is_https));
    let is_there =
        is_https == (to.scheme.as_deref() == Some("https")) && own.unwrap_or(usual) == to.port.unwrap_or(usual);
    if is_there { None } else { redirect(to, None, exchange) }
}

fn redirect(redirect: &Redirect, replaced: Option<String>, exchange: &Exchange) -> Option<Response> {
    let scheme = redirect.scheme.as_deref().unwrap_or(exchange.scheme());
    if redirect.only_other_scheme && scheme == exchange.scheme() {
        return None;
    }
    let (host, requested_port) = split_authority(exchange.authority()).unwrap_or_default();
    let usual = scheme_port(scheme == "https");
    let own = requested_port.unwrap_or(exchange.default_port);
    let port = redirect.port.unwrap_or(if redirect.scheme.is_some() { usual } else { own });
    let port = if port == usual { String::new() } else { format!(":{port}") };
    let target =
        match redirect.path.as_ref().map(|change| changed(change, replaced.as_deref(), &exchange.outgoing.target)) {
            Some(Some((target, _))) => target,
            Some(None) => return Some(response::status(StatusCode::BAD_REQUEST)),
            None => exchange.outgoing.target.clone(),
        };
    let host = redirect.host.as_deref().unwrap_or(host);
    Some(response::redirect(redirect.status, &format!("{scheme}://{host}{port}{target}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(change: &PathChange, target: &str) -> Option<String> {
        let (filter, target) = (Filter::RewritePath(change.clone()), target.parse::<PathAndQuery>().unwrap());
        let replaced = replace(&filter, &path::decode(target.path()), &mut Steps::new(u64::MAX)).unwrap();
        changed(change, replaced.as_deref(), &target).map(|(target, _)| target.to_string())
    }

    fn regex(pattern: &str, replacement: &str, whole: bool) -> PathChange {
        PathChange::Regex {
            pattern: Pattern(coracle_apimachinery::regexp::compile(pattern).unwrap()),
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
        assert_eq!(result(&nginx, "/app/a%3Fb%0d%20%C3%A9?q").as_deref(), Some("/a%3Fb%0D%20%C3%A9?q"));
        assert_eq!(result(&nginx, "/app/a%2fb%2B%25").as_deref(), Some("/a/b+%25"));
        assert_eq!(result(&regex("^/(.*)", "/?p=${1}&x?", true), "/a%26b+?q").as_deref(), Some("/?p=a%26b%2B&x"));
        assert_eq!(result(&nginx, "/other").as_deref(), Some("/other"));
        assert_eq!(result(&regex("o+", "0", false), "/foo/box").as_deref(), Some("/f0/b0x"));
        assert_eq!(result(&PathChange::Strip(vec!["/app".into()]), "/app../secret"), None);
        assert_eq!(result(&regex("^/app(.*)", "/public/${1}", true), "/app../secret"), None);
        assert_eq!(result(&regex("(.*)", &"${1}".repeat(100), true), &"/a".repeat(1000)), None);
    }
}
