//! The functions that expressions may call, with their types and what they cost (`k8s.io/apiserver/pkg/cel/library`,
//! `cel-go/ext`). One row each: checks, estimates and evaluation work from it.

use super::types::Type;
use coracle_apimachinery::budget::Lazy;
use std::collections::HashMap;
use std::sync::Arc;

/// What a call costs, beside its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    One,
    /// Each character or item of the first argument is read once.
    Read,
    /// And something of that length is made.
    Copy,
    /// The second argument is looked for in the first.
    Search,
    /// The second argument is a regular expression for the first.
    Pattern,
    /// As [`Cost::Pattern`], with one that is built in.
    Format,
    /// The second argument is read.
    ReadSecond,
    /// The authorizer is asked: twice at most in one expression.
    Authorize,
}

/// Characters of the longest built-in format.
const FORMAT_PATTERN: u64 = 128;

impl Cost {
    /// The cost for arguments of these sizes.
    pub fn of(self, sizes: &[u64]) -> u64 {
        let first = sizes.first().copied().unwrap_or(1);
        let second = sizes.get(1).copied().unwrap_or(1);
        let tenth = |size: u64| size.div_ceil(10);
        match self {
            Cost::One => 1,
            Cost::Read => tenth(first),
            Cost::Copy => first.div_ceil(5),
            Cost::Search => tenth(first).saturating_mul(tenth(second)),
            Cost::Pattern => tenth(first.saturating_add(1)).saturating_mul(second.div_ceil(4)),
            Cost::Format => tenth(first.saturating_add(1)).saturating_mul(FORMAT_PATTERN / 4),
            Cost::ReadSecond => tenth(second),
            Cost::Authorize => 350_000,
        }
    }
}

/// Signature and cost. `T.name(..)` is called on a value of type `T`; `A` and `B` stand for any type, the same one each time.
const FUNCTIONS: &[(&str, Cost)] = &[
    ("size(string) int", Cost::One),
    ("size(bytes) int", Cost::One),
    ("size(list<A>) int", Cost::One),
    ("size(map<A,B>) int", Cost::One),
    ("string.size() int", Cost::One),
    ("bytes.size() int", Cost::One),
    ("list<A>.size() int", Cost::One),
    ("map<A,B>.size() int", Cost::One),
    ("type(A) type", Cost::One),
    ("dyn(A) dyn", Cost::One),
    ("bool(bool) bool", Cost::One),
    ("bool(string) bool", Cost::One),
    ("int(int) int", Cost::One),
    ("int(uint) int", Cost::One),
    ("int(double) int", Cost::One),
    ("int(string) int", Cost::One),
    ("int(timestamp) int", Cost::One),
    ("int(duration) int", Cost::One),
    ("uint(uint) uint", Cost::One),
    ("uint(int) uint", Cost::One),
    ("uint(double) uint", Cost::One),
    ("uint(string) uint", Cost::One),
    ("double(double) double", Cost::One),
    ("double(int) double", Cost::One),
    ("double(uint) double", Cost::One),
    ("double(string) double", Cost::One),
    ("bytes(bytes) bytes", Cost::One),
    ("bytes(string) bytes", Cost::Read),
    ("string(string) string", Cost::One),
    ("string(bool) string", Cost::One),
    ("string(int) string", Cost::One),
    ("string(uint) string", Cost::One),
    ("string(double) string", Cost::One),
    ("string(bytes) string", Cost::Read),
    ("string(timestamp) string", Cost::One),
    ("string(duration) string", Cost::One),
    ("string(ip) string", Cost::One),
    ("string(cidr) string", Cost::One),
    ("timestamp(timestamp) timestamp", Cost::One),
    ("timestamp(string) timestamp", Cost::One),
    ("timestamp(int) timestamp", Cost::One),
    ("duration(duration) duration", Cost::One),
    ("duration(string) duration", Cost::One),
    ("timestamp.getFullYear() int", Cost::One),
    ("timestamp.getFullYear(string) int", Cost::One),
    ("timestamp.getMonth() int", Cost::One),
    ("timestamp.getMonth(string) int", Cost::One),
    ("timestamp.getDayOfYear() int", Cost::One),
    ("timestamp.getDayOfYear(string) int", Cost::One),
    ("timestamp.getDayOfMonth() int", Cost::One),
    ("timestamp.getDayOfMonth(string) int", Cost::One),
    ("timestamp.getDate() int", Cost::One),
    ("timestamp.getDate(string) int", Cost::One),
    ("timestamp.getDayOfWeek() int", Cost::One),
    ("timestamp.getDayOfWeek(string) int", Cost::One),
    ("timestamp.getHours() int", Cost::One),
    ("timestamp.getHours(string) int", Cost::One),
    ("timestamp.getMinutes() int", Cost::One),
    ("timestamp.getMinutes(string) int", Cost::One),
    ("timestamp.getSeconds() int", Cost::One),
    ("timestamp.getSeconds(string) int", Cost::One),
    ("timestamp.getMilliseconds() int", Cost::One),
    ("timestamp.getMilliseconds(string) int", Cost::One),
    ("duration.getHours() int", Cost::One),
    ("duration.getMinutes() int", Cost::One),
    ("duration.getSeconds() int", Cost::One),
    ("duration.getMilliseconds() int", Cost::One),
    ("optional.of(A) optional<A>", Cost::One),
    ("optional.none() optional<A>", Cost::One),
    ("optional.ofNonZeroValue(A) optional<A>", Cost::One),
    ("optional.unwrap(list<optional<A>>) list<A>", Cost::Read),
    ("list<optional<A>>.unwrapOpt() list<A>", Cost::Read),
    ("optional<A>.hasValue() bool", Cost::One),
    ("optional<A>.value() A", Cost::One),
    ("optional<A>.or(optional<A>) optional<A>", Cost::One),
    ("optional<A>.orValue(A) A", Cost::One),
    ("string.contains(string) bool", Cost::Search),
    ("string.startsWith(string) bool", Cost::ReadSecond),
    ("string.endsWith(string) bool", Cost::ReadSecond),
    ("matches(string,string) bool", Cost::Pattern),
    ("string.matches(string) bool", Cost::Pattern),
    ("string.find(string) string", Cost::Pattern),
    ("string.findAll(string) list<string>", Cost::Pattern),
    ("string.findAll(string,int) list<string>", Cost::Pattern),
    ("string.charAt(int) string", Cost::One),
    ("string.indexOf(string) int", Cost::Read),
    ("string.indexOf(string,int) int", Cost::Read),
    ("string.lastIndexOf(string) int", Cost::Read),
    ("string.lastIndexOf(string,int) int", Cost::Read),
    ("string.lowerAscii() string", Cost::Read),
    ("string.upperAscii() string", Cost::Read),
    ("string.trim() string", Cost::Read),
    ("string.substring(int) string", Cost::Read),
    ("string.substring(int,int) string", Cost::Read),
    ("string.replace(string,string) string", Cost::Copy),
    ("string.replace(string,string,int) string", Cost::Copy),
    ("string.split(string) list<string>", Cost::Copy),
    ("string.split(string,int) list<string>", Cost::Copy),
    ("string.format(list<dyn>) string", Cost::Read),
    ("strings.quote(string) string", Cost::Read),
    ("jsonpatch.escapeKey(string) string", Cost::Read),
    ("list<string>.join() string", Cost::Copy),
    ("list<string>.join(string) string", Cost::Copy),
    ("list<A>.isSorted() bool", Cost::Read),
    ("list<A>.sum() A", Cost::Read),
    ("list<A>.min() A", Cost::Read),
    ("list<A>.max() A", Cost::Read),
    ("list<A>.indexOf(A) int", Cost::Read),
    ("list<A>.lastIndexOf(A) int", Cost::Read),
    ("dyn.includes(dyn) bool", Cost::Read),
    ("list<A>.slice(int,int) list<A>", Cost::Read),
    ("list<A>.flatten() list<dyn>", Cost::Copy),
    ("list<A>.flatten(int) list<dyn>", Cost::Copy),
    ("list<A>.reverse() list<A>", Cost::Copy),
    ("list<A>.distinct() list<A>", Cost::Search),
    ("list<A>.sort() list<A>", Cost::Copy),
    ("list<A>.first() optional<A>", Cost::One),
    ("list<A>.last() optional<A>", Cost::One),
    ("lists.range(int) list<int>", Cost::One),
    ("sets.contains(list<A>,list<A>) bool", Cost::Search),
    ("sets.equivalent(list<A>,list<A>) bool", Cost::Search),
    ("sets.intersects(list<A>,list<A>) bool", Cost::Search),
    ("url(string) url", Cost::Read),
    ("isURL(string) bool", Cost::Read),
    ("url.getScheme() string", Cost::One),
    ("url.getHost() string", Cost::One),
    ("url.getHostname() string", Cost::One),
    ("url.getPort() string", Cost::One),
    ("url.getEscapedPath() string", Cost::One),
    ("url.getQuery() map<string,list<string>>", Cost::One),
    ("ip(string) ip", Cost::Read),
    ("isIP(string) bool", Cost::Read),
    ("ip.isCanonical(string) bool", Cost::Copy),
    ("ip.family() int", Cost::One),
    ("ip.isUnspecified() bool", Cost::One),
    ("ip.isLoopback() bool", Cost::One),
    ("ip.isLinkLocalMulticast() bool", Cost::One),
    ("ip.isLinkLocalUnicast() bool", Cost::One),
    ("ip.isGlobalUnicast() bool", Cost::One),
    ("cidr(string) cidr", Cost::Read),
    ("isCIDR(string) bool", Cost::Read),
    ("cidr.containsIP(string) bool", Cost::ReadSecond),
    ("cidr.containsIP(ip) bool", Cost::One),
    ("cidr.containsCIDR(string) bool", Cost::ReadSecond),
    ("cidr.containsCIDR(cidr) bool", Cost::One),
    ("cidr.ip() ip", Cost::One),
    ("cidr.prefixLength() int", Cost::One),
    ("cidr.masked() cidr", Cost::One),
    ("quantity(string) quantity", Cost::Read),
    ("isQuantity(string) bool", Cost::Read),
    ("sign(quantity) int", Cost::One),
    ("quantity.sign() int", Cost::One),
    ("quantity.isInteger() bool", Cost::One),
    ("quantity.asInteger() int", Cost::One),
    ("quantity.asApproximateFloat() double", Cost::One),
    ("quantity.isGreaterThan(quantity) bool", Cost::One),
    ("quantity.isLessThan(quantity) bool", Cost::One),
    ("quantity.compareTo(quantity) int", Cost::One),
    ("quantity.add(quantity) quantity", Cost::One),
    ("quantity.add(int) quantity", Cost::One),
    ("quantity.sub(quantity) quantity", Cost::One),
    ("quantity.sub(int) quantity", Cost::One),
    ("semver(string) semver", Cost::Read),
    ("semver(string,bool) semver", Cost::Read),
    ("isSemver(string) bool", Cost::Read),
    ("isSemver(string,bool) bool", Cost::Read),
    ("semver.major() int", Cost::One),
    ("semver.minor() int", Cost::One),
    ("semver.patch() int", Cost::One),
    ("semver.isGreaterThan(semver) bool", Cost::One),
    ("semver.isLessThan(semver) bool", Cost::One),
    ("semver.compareTo(semver) int", Cost::One),
    ("format.named(string) optional<format>", Cost::One),
    ("format.dns1123Label() format", Cost::One),
    ("format.dns1123Subdomain() format", Cost::One),
    ("format.dns1035Label() format", Cost::One),
    ("format.qualifiedName() format", Cost::One),
    ("format.dns1123LabelPrefix() format", Cost::One),
    ("format.dns1123SubdomainPrefix() format", Cost::One),
    ("format.dns1035LabelPrefix() format", Cost::One),
    ("format.labelValue() format", Cost::One),
    ("format.uri() format", Cost::One),
    ("format.uuid() format", Cost::One),
    ("format.byte() format", Cost::One),
    ("format.date() format", Cost::One),
    ("format.datetime() format", Cost::One),
    ("format.validate(string) optional<list<string>>", Cost::Format),
    ("authorizer.path(string) pathCheck", Cost::One),
    ("authorizer.group(string) groupCheck", Cost::One),
    ("authorizer.serviceAccount(string,string) authorizer", Cost::One),
    ("groupCheck.resource(string) resourceCheck", Cost::One),
    ("resourceCheck.subresource(string) resourceCheck", Cost::One),
    ("resourceCheck.namespace(string) resourceCheck", Cost::One),
    ("resourceCheck.name(string) resourceCheck", Cost::One),
    ("resourceCheck.fieldSelector(string) resourceCheck", Cost::ReadSecond),
    ("resourceCheck.labelSelector(string) resourceCheck", Cost::ReadSecond),
    ("pathCheck.check(string) decision", Cost::Authorize),
    ("resourceCheck.check(string) decision", Cost::Authorize),
    ("decision.allowed() bool", Cost::One),
    ("decision.reason() string", Cost::One),
    ("decision.errored() bool", Cost::One),
    ("decision.error() string", Cost::One),
];

/// Signatures that the previous minor version cannot compile, with the one that added them.
const ADDED: &[(&str, u32)] = &[("dyn.includes(dyn) bool", 37)];

/// Names before a dot that are no types: what follows is a function without target.
const NAMESPACES: [&str; 6] = ["strings", "lists", "sets", "jsonpatch", "optional", "format"];

/// A type in a signature.
#[derive(Debug)]
pub enum Pattern {
    Plain(Type),
    /// `A`, `B`
    Any(usize),
    List(Box<Pattern>),
    Map(Box<(Pattern, Pattern)>),
    Optional(Box<Pattern>),
}

/// What `A` and `B` stand for in one call.
pub type Bound = [Option<Type>; 2];

impl Pattern {
    fn parse(text: &'static str) -> Pattern {
        let inner = |prefix: &str| text.strip_prefix(prefix)?.strip_suffix('>');
        if let Some(item) = inner("list<") {
            return Pattern::List(Box::new(Pattern::parse(item)));
        }
        if let Some(item) = inner("optional<") {
            return Pattern::Optional(Box::new(Pattern::parse(item)));
        }
        if let Some((key, value)) = inner("map<").and_then(|both| both.split_once(',')) {
            return Pattern::Map(Box::new((Pattern::parse(key), Pattern::parse(value))));
        }
        Pattern::Plain(match text {
            "A" => return Pattern::Any(0),
            "B" => return Pattern::Any(1),
            "dyn" => Type::Dyn,
            "bool" => Type::Bool,
            "int" => Type::Int,
            "uint" => Type::Uint,
            "double" => Type::Double,
            "string" => Type::STRING,
            "bytes" => Type::Bytes { max: super::types::REQUEST_MAX },
            "timestamp" => Type::Timestamp,
            "duration" => Type::Duration,
            "type" => Type::Type,
            other => Type::Opaque(other),
        })
    }

    /// Whether a value of this type can be the argument.
    pub fn matches(&self, ty: &Type, bound: &mut Bound) -> bool {
        match (self, ty) {
            (_, Type::Dyn) => true,
            (Pattern::Plain(wanted), ty) => wanted.fits(ty),
            (Pattern::Any(index), ty) => match &bound[*index] {
                Some(before) => before.fits(ty),
                None => {
                    bound[*index] = Some(ty.clone());
                    true
                }
            },
            (Pattern::List(item), Type::List(list)) => item.matches(&list.item, bound),
            (Pattern::Map(both), Type::Map(map)) => {
                both.0.matches(&map.key, bound) && both.1.matches(&map.value, bound)
            }
            (Pattern::Optional(inner), Type::Optional(ty)) => inner.matches(ty, bound),
            _ => false,
        }
    }

    /// The type of a result that has at most `max` elements.
    pub fn result(&self, bound: &Bound, max: u64) -> Type {
        match self {
            Pattern::Plain(Type::String { .. }) => Type::String { max },
            Pattern::Plain(Type::Bytes { .. }) => Type::Bytes { max },
            Pattern::Plain(ty) => ty.clone(),
            Pattern::Any(index) => bound[*index].clone().unwrap_or(Type::Dyn),
            Pattern::List(item) => {
                let item = item.result(bound, max);
                Type::List(Arc::new(super::types::List { item, max, merge: Default::default() }))
            }
            Pattern::Map(both) => {
                let (key, value) = (both.0.result(bound, max), both.1.result(bound, max));
                Type::Map(Arc::new(super::types::Map { key, value, max }))
            }
            Pattern::Optional(inner) => Type::Optional(Arc::new(inner.result(bound, max))),
        }
    }
}

/// One way to call a function.
#[derive(Debug)]
pub struct Overload {
    /// The value it is called on, then the arguments.
    pub args: Vec<Pattern>,
    pub is_method: bool,
    pub result: Pattern,
    pub cost: Cost,
    /// The minor version that added it; 0 if all have it.
    pub since: u32,
}

/// Parts of a list that are not within angle brackets.
fn split(text: &'static str) -> Vec<&'static str> {
    let (mut parts, mut start, mut depth) = (Vec::new(), 0, 0);
    for (at, c) in text.char_indices() {
        match c {
            '<' => depth += 1,
            '>' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts.retain(|part| !part.is_empty());
    parts
}

static TABLE: Lazy<HashMap<&'static str, Vec<Overload>>> = Lazy::new(|| {
    let mut table: HashMap<&str, Vec<Overload>> = HashMap::new();
    for (signature, cost) in FUNCTIONS {
        let Some((head, result)) = signature.rsplit_once(") ") else { continue };
        let Some((path, args)) = head.split_once('(') else { continue };
        let mut args: Vec<Pattern> = split(args).into_iter().map(Pattern::parse).collect();
        let (name, is_method) = match path.rsplit_once('.') {
            Some((space, _)) if is_space(space, path) => (path, false),
            Some((target, name)) => {
                args.insert(0, Pattern::parse(target));
                (name, true)
            }
            None => (path, false),
        };
        let since = ADDED.iter().find(|(added, _)| added == signature).map_or(0, |(_, minor)| *minor);
        let overload = Overload { args, is_method, result: Pattern::parse(result), cost: *cost, since };
        table.entry(name).or_default().push(overload);
    }
    table
});

/// `format` and `ip` name types, and namespaces of a few functions.
fn is_space(space: &str, path: &str) -> bool {
    NAMESPACES.contains(&space) && path != "format.validate" || path == "ip.isCanonical"
}

/// All ways to call a function.
pub fn overloads(name: &str) -> &'static [Overload] {
    TABLE.get(name).map(Vec::as_slice).unwrap_or_default()
}

/// Whether a name with a dot is a function of a namespace.
pub fn is_namespaced(name: &str) -> bool {
    TABLE.contains_key(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_read() {
        assert_eq!(TABLE.values().map(Vec::len).sum::<usize>(), FUNCTIONS.len());
        assert_eq!(TABLE.values().flatten().filter(|overload| overload.since > 0).count(), ADDED.len());
        assert!(
            is_namespaced("optional.ofNonZeroValue") && is_namespaced("ip.isCanonical") && !is_namespaced("ip.family")
        );
        let split = &overloads("split")[0];
        assert!(split.is_method && split.args.len() == 2);
        let query = overloads("getQuery")[0].result.result(&Bound::default(), 1);
        assert_eq!(query.to_string(), "map(string, list(string))");
    }
}
