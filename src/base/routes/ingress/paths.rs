//! Path types and regular expressions.

use coracle_apimachinery::percent;
use http::StatusCode;

use super::annotations::{Findings, NGINX, TRAEFIK};
use super::settings::{Matcher, Settings};
use super::spec::{Ingress, Path};
use crate::builder::{Builder, Precedence};
use crate::closing;
use crate::filter::{Filter, PathChange, Redirect};
use crate::table::{Host, Match, PathMatch, Priority};

/// Characters that end the literal start of a regular expression.
const SPECIAL: [char; 12] = ['\\', '^', '$', '.', '|', '?', '*', '+', '(', ')', '[', '{'];
/// Characters of Traefik's rule around a host and a path. Its default priority is the length of the rule.
const TRAEFIK_HOST: &str = "Host(``) && ";
const TRAEFIK_PATH: &str = "PathPrefix(``)";

/// How one path is matched.
pub(super) struct Matching {
    pub matches: Match,
    pub precedence: Precedence,
    pub rewrite: Option<Filter>,
}

/// nginx redirects `/app` to its location `/app/`, unless another one has that very path.
pub(super) fn slash_redirect(matched: &PathMatch) -> Option<Matching> {
    let (PathMatch::Exact(text) | PathMatch::Characters(text)) = matched else { return None };
    let bare = text.strip_suffix('/').filter(|bare| !bare.is_empty())?;
    let (status, path) = (StatusCode::MOVED_PERMANENTLY, Some(PathChange::Full(text.clone())));
    let redirect = Redirect { status, only_other_scheme: false, scheme: None, host: None, port: None, path };
    Some(Matching {
        matches: Match { path: PathMatch::Exact(bare.to_owned()), ..Match::default() },
        precedence: Precedence { length: length(bare.len()) - 1, exact: true, ..Precedence::default() },
        rewrite: Some(Filter::Redirect(redirect)),
    })
}

/// Compiles a path. An invalid expression closes the Ingress, and matches all that the expression could have matched.
pub(super) fn compile(
    builder: &mut Builder<'_>,
    ingress: &Ingress<'_>,
    path: &Path<'_>,
    matcher: Matcher,
    settings: &Settings,
    findings: &mut Findings,
) -> Matching {
    let text = if path.path.is_empty() { "/" } else { path.path };
    let is_specific = !matches!(path.path_type, "Exact" | "Prefix");
    let is_exact = path.path_type == "Exact" || (is_specific && matcher == Matcher::TraefikExact);
    let is_traefik = ingress.class == "traefik"
        || settings.priority.is_some()
        || crate::objects::annotation(ingress.object, &format!("{TRAEFIK}router.middlewares")).is_some();
    let (as_traefik, as_nginx) = (ingress.class == "traefik", ingress.class == "nginx");
    let is_exact = is_exact && !(as_nginx && matcher == Matcher::NginxRegex);
    // Without a class too, a Middleware on `/admin` must cover `/admin.json` as it does in Traefik.
    let is_loose = as_traefik || (is_traefik && ingress.class.is_empty());
    let by_characters =
        (is_loose && !builder.objects.cluster().has_strict_prefixes) || (as_nginx && text.ends_with('/'));
    let looks_like_regex = text.contains(['*', '(', '[', '|', '^', '\\']);
    let expression = match matcher {
        Matcher::NginxRegex if looks_like_regex || !(is_exact || text == "/") => Some(format!("(?i)^(?:{text})")),
        Matcher::TraefikRegex if is_specific => Some(text.to_owned()),
        _ => None,
    };
    let matched = match &expression {
        Some(expression) => match builder.pattern(expression) {
            Ok(pattern) => PathMatch::Regex(pattern),
            Err(error) => {
                findings.close(format!("path \"{text:.100}\" must be in RE2 syntax, without lookaround: {error}"));
                let is_anchored = matcher == Matcher::NginxRegex || text.starts_with('^');
                closing::instead_of(if is_anchored { text } else { "" })
            }
        },
        None if is_exact => PathMatch::Exact(decode(text)),
        None if text == "/" => PathMatch::Any,
        None if is_specific || by_characters => PathMatch::Characters(decode(text)),
        None => PathMatch::Segments(decode(text.trim_end_matches('/'))),
    };
    if expression.is_none() && looks_like_regex {
        let setting = match ingress.class == "traefik" {
            true => format!("{TRAEFIK}router.pathmatcher to PathRegexp and pathType to ImplementationSpecific"),
            false => format!("{NGINX}use-regex"),
        };
        let message = format!("path \"{text:.100}\" is matched literally; set {setting} for a regular expression");
        findings.add("LiteralPath", message);
    }

    let rewrite = settings.rewrite.clone().and_then(|replacement| {
        // A literal path has no groups, and it matched already.
        let pattern = match &matched {
            PathMatch::Regex(pattern) => pattern.clone(),
            _ => findings.required(builder.pattern("^"))?,
        };
        (replacement != text).then_some(Filter::RewritePath(PathChange::Regex { pattern, replacement, whole: true }))
    });
    let mut matches = Match { path: matched, ..Match::default() };
    let mut precedence = Precedence::of(&matches);
    let own = length(text.len()) - if is_exact { length("Prefix".len()) } else { 0 };
    if let Some(priority) = settings.priority {
        precedence.length = priority.saturating_sub(traefik_offset(&path.host));
    } else if as_traefik && is_exact {
        // The prefix `/` counts as 0, although its rule is longer by one.
        precedence.length = if own == 0 { -1 } else { own };
    } else if expression.is_some() {
        precedence.length = length(text.len());
    }
    let value = settings.priority.unwrap_or_else(|| traefik_offset(&path.host) + own);
    matches.priority = (!as_nginx).then_some(Priority { value, is_traefik });
    Matching { matches, precedence, rewrite }
}

/// The difference between a priority of Traefik and [`Precedence::length`].
pub(super) fn traefik_offset(host: &Host) -> i64 {
    length(TRAEFIK_PATH.len() + if *host == Host::Any { 0 } else { TRAEFIK_HOST.len() + host.to_string().len() })
}

pub(super) fn length(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// The text with which every match of a path or an expression begins.
pub(crate) fn literal_start(path: &str) -> &str {
    let Some(end) = path.find(SPECIAL) else { return path };
    if has_alternatives(path) {
        return "";
    }
    let mut start = path[..end].chars();
    // These make the preceding character optional.
    if path[end..].starts_with(['?', '*', '{']) {
        start.next_back();
    }
    start.as_str()
}

/// Whether an expression may have a `|` outside all groups.
fn has_alternatives(expression: &str) -> bool {
    if expression.contains('|') && expression.contains(['\\', '[']) {
        return true;
    }
    let mut depth = 0;
    expression.chars().any(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        c == '|' && depth <= 0
    })
}

/// The form in which the proxy compares paths: decoded, except for `%2F`.
pub(crate) fn decode(path: &str) -> String {
    let path = path.replace("%2f", "%2F");
    let pieces: Vec<_> = path.split("%2F").map(|piece| percent::decode(piece).unwrap_or(piece.into())).collect();
    pieces.join("%2F")
}
