//! Traefik's rule language, in the syntax of its versions 2 and 3.
//!
//! An invalid part stands for whatever makes the rule match, so that the closed route blocks all that it may have been meant for.

use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::{budget, regexp};

use crate::condition::{Condition, Field};
use crate::ingress::{access, paths};
use crate::table::{Host, Pattern, ValueMatch};

/// Of parentheses and negations. It bounds the recursion of everything that reads a condition.
const DEPTH_MAX: usize = 32;
const NEEDS_V2: &str = "is written for Traefik 2; set syntax: v2 in the route";

/// Which matchers exist.
#[derive(Clone, Copy)]
pub(super) struct Syntax {
    pub is_tcp: bool,
    pub is_v2: bool,
}

/// Compiles a regular expression. The error is a message for users.
pub(super) type Compile<'c> = &'c mut dyn FnMut(&str) -> Result<Pattern, String>;

struct Parser<'a, 'c> {
    rest: &'a str,
    syntax: Syntax,
    compile: Compile<'c>,
    is_negated: bool,
    error: Option<String>,
}

/// The condition of a rule, and its first error as a message for users.
pub(super) fn parse(rule: &str, syntax: Syntax, compile: Compile<'_>) -> (Condition, Option<String>) {
    let mut parser = Parser { rest: rule, syntax, compile, is_negated: false, error: None };
    let condition = parser.expression(0);
    if !parser.rest.trim().is_empty() {
        parser.expected("&& or ||");
    }
    (condition, parser.error)
}

impl Parser<'_, '_> {
    fn expression(&mut self, depth: usize) -> Condition {
        let mut alternatives = Vec::new();
        while alternatives.is_empty() || self.take("||") {
            let mut all = vec![self.operand(depth)];
            while self.take("&&") {
                all.push(self.operand(depth));
            }
            alternatives.push(join(all, Condition::All));
        }
        join(alternatives, Condition::Any)
    }

    fn operand(&mut self, depth: usize) -> Condition {
        if depth > DEPTH_MAX {
            return self.invalid(format!("it is nested more than {DEPTH_MAX} levels deep"));
        }
        if self.take("!") {
            self.is_negated ^= true;
            let inner = self.operand(depth + 1);
            self.is_negated ^= true;
            return Condition::Not(Box::new(inner));
        }
        if self.take("(") {
            let inner = self.expression(depth + 1);
            if !self.take(")") {
                self.expected(")");
            }
            return inner;
        }
        let name;
        (name, self.rest) = self.rest.split_at(self.rest.bytes().take_while(u8::is_ascii_alphabetic).count());
        if !self.take("(") {
            return self.expected("a matcher such as Host(`example.com`)");
        }
        let mut values = Vec::new();
        while let Some(value) = self.string() {
            values.push(value);
            if !self.take(",") {
                break;
            }
        }
        if !self.take(")") || values.is_empty() || values.iter().any(String::is_empty) {
            return self.expected("values in backticks that are not empty, and then )");
        }
        self.matcher(name, &values)
    }

    fn string(&mut self) -> Option<String> {
        if self.take("`") {
            let value;
            (value, self.rest) = self.rest.split_once('`')?;
            return Some(value.to_owned());
        }
        let mut is_escaped = false;
        let end = self.rest.strip_prefix('"')?.bytes().position(|byte| {
            let ends = byte == b'"' && !is_escaped;
            is_escaped = byte == b'\\' && !is_escaped;
            ends
        })?;
        let (quoted, rest) = self.rest.split_at(end + 2);
        let value: serde_json::Value = coracle_apimachinery::json::from_slice(quoted.as_bytes()).ok()?;
        self.rest = rest;
        value.as_str().map(str::to_owned)
    }

    /// Traefik 2 takes several values: all headers or parameters must match, and one of any other kind.
    fn matcher(&mut self, written: &str, values: &[String]) -> Condition {
        let (lower, is_v2) = (written.to_ascii_lowercase(), self.syntax.is_v2);
        let name = match lower.as_str() {
            "hostheader" => "host",
            "headers" => "header",
            "headersregexp" => "headerregexp",
            name => name,
        };
        let (is_header, is_query) = (name.starts_with("header"), name.starts_with("query"));
        let width = 1 + usize::from(is_header || (is_query && !is_v2));
        if !is_v2 && (name != lower || values.len() > width) {
            self.invalid(format!("{written:.40} {NEEDS_V2}"));
        }
        let mut parts = Vec::new();
        for values in values.chunks(width) {
            let part = self.single(name, &values[0], values.get(1).map(String::as_str));
            parts.push(part.unwrap_or_else(|error| self.invalid(format!("{written:.40} {error}"))));
        }
        join(parts, if is_header || is_query { Condition::All } else { Condition::Any })
    }

    fn single(&mut self, name: &str, first: &str, second: Option<&str>) -> Result<Condition, String> {
        let Syntax { is_tcp, is_v2 } = self.syntax;
        let exact = |field, value: &str| Ok(Condition::Value(field, ValueMatch::Exact(value.to_owned())));
        let (field, expression) = match (name, is_tcp) {
            ("clientip", _) => {
                let ranges = access::ranges([first].into_iter());
                return ranges.map(Condition::Client).ok_or_else(|| "needs an address or a CIDR range".to_owned());
            }
            ("hostsni", true) if first == "*" => return Ok(Condition::Host(Host::Any)),
            ("host", false) | ("hostsni", true) => return host(first),
            ("hostregexp", false) | ("hostsniregexp", true) if is_v2 => {
                (Field::Host, format!("(?i){}$", template(first, "[^.]+")?))
            }
            ("hostregexp", false) | ("hostsniregexp", true) if first.starts_with('{') => {
                // It is a valid expression that no name matches.
                self.invalid(format!("\"{first:.100}\" {NEEDS_V2}"));
                return Ok(Condition::Any(Vec::new()));
            }
            ("hostregexp", false) | ("hostsniregexp", true) => (Field::Host, first.to_owned()),
            ("alpn", true) if first != "acme-tls/1" => return exact(Field::Alpn, first),
            (_, true) => return Err("is not HostSNI, HostSNIRegexp, ClientIP, or ALPN other than ACME's".to_owned()),
            ("method", _) => return exact(Field::Method, &first.to_ascii_uppercase()),
            ("path" | "pathprefix", _) if !first.starts_with('/') => return Err("must begin with /".to_owned()),
            ("path" | "pathprefix", _) if is_v2 && first.contains('{') => {
                (Field::Path, template(first, "[^/]+")? + if name == "path" { "$" } else { "" })
            }
            ("path", _) => return exact(Field::Path, &paths::decode(first)),
            ("pathprefix", _) => return Ok(Condition::PathPrefix(paths::decode(first))),
            ("pathregexp", _) => (Field::Path, first.to_owned()),
            ("header" | "headerregexp", _) => {
                let (header, value) = first.parse().ok().zip(second).ok_or("needs the name of a header and a value")?;
                if name == "header" {
                    return exact(Field::Header(header), value);
                }
                (Field::Header(header), value.to_owned())
            }
            ("query" | "queryregexp", _) if is_v2 => {
                let (key, value) = first.split_once('=').ok_or("needs NAME=VALUE")?;
                (Field::Query(key.to_owned()), template(value, ".*")? + if value.is_empty() { "" } else { "$" })
            }
            ("query" | "queryregexp", _) => match second.filter(|_| name != "query") {
                Some(expression) => (Field::Query(first.to_owned()), expression.to_owned()),
                None => return exact(Field::Query(first.to_owned()), second.unwrap_or_default()),
            },
            _ => {
                return Err("is not Host, Path, Header, Query, their Regexp, PathPrefix, Method or ClientIP".to_owned());
            }
        };
        Ok(Condition::Value(field, ValueMatch::Regex((self.compile)(&expression)?)))
    }

    fn take(&mut self, token: &str) -> bool {
        budget::checkpoint();
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    /// The message quotes nothing, since a rule may compare a header with a credential.
    fn expected(&mut self, what: &str) -> Condition {
        self.invalid(format!("expected {what}, {} bytes before its end", self.rest.len()))
    }

    fn invalid(&mut self, error: String) -> Condition {
        self.error.get_or_insert(error);
        if self.is_negated { Condition::Any(Vec::new()) } else { Condition::All(Vec::new()) }
    }
}

/// Names that cover every request for which a condition holds. They do not depend on its regular expressions.
pub(super) fn hosts(condition: &Condition) -> Vec<Host> {
    match condition {
        Condition::Host(host) => vec![host.clone()],
        Condition::Any(parts) => distinct(parts.iter().flat_map(hosts).collect()),
        // The widest host sorts last.
        Condition::All(parts) if !parts.is_empty() => {
            parts.iter().map(hosts).min_by(|a, b| a.last().cmp(&b.last())).unwrap_or_default()
        }
        _ => vec![Host::Any],
    }
}

/// Whether a condition can hold for an arbitrary name.
pub(super) fn is_for_all_hosts(condition: &Condition) -> bool {
    match condition {
        Condition::Host(_) => false,
        Condition::Value(Field::Host, wanted) => {
            wanted.matches(b"any.invalid", &mut regexp::Steps::new(10_000)).unwrap_or(false)
        }
        Condition::All(parts) => parts.iter().all(is_for_all_hosts),
        Condition::Any(parts) => parts.iter().any(is_for_all_hosts),
        _ => true,
    }
}

pub(super) fn distinct(mut hosts: Vec<Host>) -> Vec<Host> {
    hosts.order_by(Ord::cmp);
    hosts.dedup();
    hosts
}

/// What the path of every request begins with for which a condition holds.
pub(super) fn path_start(condition: &Condition) -> &str {
    match condition {
        Condition::PathPrefix(path) | Condition::Value(Field::Path, ValueMatch::Exact(path)) => path,
        Condition::All(parts) => parts.iter().map(path_start).max_by_key(|start| start.len()).unwrap_or_default(),
        Condition::Any(parts) => parts.iter().map(path_start).reduce(crate::closing::common_start).unwrap_or_default(),
        _ => "",
    }
}

fn join(mut parts: Vec<Condition>, list: fn(Vec<Condition>) -> Condition) -> Condition {
    if parts.len() == 1 { parts.remove(0) } else { list(parts) }
}

/// Text that is no name matches no request, as in Traefik, and so leaves the other hosts of its rule served.
fn host(text: &str) -> Result<Condition, String> {
    if !text.is_ascii() {
        return Err(format!("\"{text:.100}\" must be in Punycode"));
    }
    if text.parse::<std::net::Ipv6Addr>().is_ok() {
        return Ok(Condition::Host(Host::of_ingress(&format!("[{text}]"))));
    }
    let name = text.strip_prefix("*.").unwrap_or(text).trim_end_matches('.');
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    Ok(if is_name { Condition::Host(Host::of_ingress(text)) } else { Condition::Any(Vec::new()) })
}

/// The expression for text with `{NAME}` or `{NAME:EXPRESSION}`, anchored at the start.
fn template(mut text: &str, default: &str) -> Result<String, String> {
    let mut expression = "^".to_owned();
    while let Some((literal, rest)) = text.split_once('{') {
        let mut depth = 1;
        let end = rest.bytes().position(|byte| {
            depth += i32::from(byte == b'{') - i32::from(byte == b'}');
            depth == 0
        });
        let end = end.ok_or("has unbalanced braces")?;
        let variable = rest[..end].split_once(':').map_or(default, |(_, own)| own);
        expression.extend([regexp::escape(literal).as_str(), "(?:", variable, ")"]);
        text = &rest[end + 1..];
    }
    Ok(expression + &regexp::escape(text))
}
