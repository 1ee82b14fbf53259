//! Sets of fields, and the `fieldsV1` they are stored as. Reference: `structured-merge-diff/v6/fieldpath`.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

use serde_json::{Map, Value};

/// One step from a value to a part of it.
#[derive(Clone, Debug, Eq)]
pub enum Element {
    /// A field of a struct or a key of a map (`f:name`).
    Field(String),
    /// An item of a list by its keys (`k:{"name":"a"}`), as canonical JSON.
    Key(String),
    /// An item of a set by its value (`v:"a"`), as canonical JSON.
    Value(String),
    /// An item by its index (`i:0`); only other servers write these.
    Index(i64),
}

impl PartialEq for Element {
    fn eq(&self, other: &Element) -> bool {
        self.sort_key() == other.sort_key()
    }
}

impl PartialOrd for Element {
    fn partial_cmp(&self, other: &Element) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Element {
    fn cmp(&self, other: &Element) -> Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl Hash for Element {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.sort_key().hash(state);
    }
}

impl Element {
    /// Every comparison and hash goes through here, so that tests can count the work of an operation.
    fn sort_key(&self) -> (u8, &str, i64) {
        #[cfg(test)]
        super::tests::count_step();
        match self {
            Element::Field(name) => (0, name.as_str(), 0),
            Element::Key(json) => (1, json.as_str(), 0),
            Element::Value(json) => (2, json.as_str(), 0),
            Element::Index(index) => (3, "", *index),
        }
    }

    pub(super) fn field(name: &str) -> Element {
        Element::Field(name.to_owned())
    }

    fn parse(text: &str) -> Result<Element, String> {
        let Some((kind, rest)) = text.split_once(':') else {
            return Err(if text.len() < 2 {
                "key must be 2 characters long:".to_owned()
            } else {
                format!("missing colon: {text}")
            });
        };
        let canonical = |rest: &str| {
            coracle_apimachinery::json::from_embedded::<Value>(rest)
                .map(|v| v.to_string())
                .map_err(|e| format!("{text}: {e}"))
        };
        match kind {
            "f" => Ok(Element::field(rest)),
            "k" => canonical(rest).map(Element::Key),
            "v" => canonical(rest).map(Element::Value),
            "i" => rest.parse().map(Element::Index).map_err(|_| format!("invalid index: {text}")),
            _ => Err("unknown path element type".to_owned()),
        }
    }

    fn write(&self) -> String {
        match self {
            Element::Field(name) => ["f:", name].concat(),
            Element::Key(json) => ["k:", json].concat(),
            Element::Value(json) => ["v:", json].concat(),
            Element::Index(index) => format!("i:{index}"),
        }
    }
}

/// As conflicts and errors print it: `.spec`, `[name="a"]`, `[="a"]`.
impl fmt::Display for Element {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Element::Field(name) => write!(out, ".{name}"),
            Element::Value(json) => write!(out, "[={json}]"),
            Element::Index(index) => write!(out, "[{index}]"),
            Element::Key(json) => {
                let keys: Map<String, Value> = serde_json::from_str(json).unwrap_or_default();
                let keys: Vec<String> = keys.iter().map(|(k, v)| format!("{k}={v}")).collect();
                write!(out, "[{}]", keys.join(","))
            }
        }
    }
}

/// Text that is made of one set, in bytes: each path names what is above it, which may be as long as the object.
const MAX_PRINTED: usize = 1024 * 1024;

/// Fields and what is owned of them; sorted by element.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Set {
    entries: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub element: Element,
    /// The element itself is in the set, not only parts of it.
    pub member: bool,
    pub children: Set,
}

impl Set {
    /// The set of one path, without the fields on the way.
    pub fn path(names: &[&str]) -> Set {
        match names {
            [] => Set::default(),
            [last] => {
                Set { entries: vec![Entry { element: Element::field(last), member: true, children: Set::default() }] }
            }
            [first, rest @ ..] => Set {
                entries: vec![Entry { element: Element::field(first), member: false, children: Set::path(rest) }],
            },
        }
    }

    /// The union of several paths.
    pub fn paths(paths: &[&[&str]]) -> Set {
        paths.iter().fold(Set::default(), |set, path| set.union(Set::path(path)))
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Adds an entry that sorts behind all others, or in any order before [`Set::sort`]. Empty ones are left out.
    pub(super) fn push(&mut self, element: &Element, member: bool, children: Set) {
        if member || !children.is_empty() {
            self.entries.push(Entry { element: element.clone(), member, children });
        }
    }

    pub(super) fn sort(&mut self) {
        self.entries.sort_by(|a, b| a.element.cmp(&b.element));
    }

    fn get(&self, element: &Element) -> Option<&Entry> {
        self.entries.binary_search_by(|e| e.element.cmp(element)).ok().map(|i| &self.entries[i])
    }

    pub(super) fn has(&self, element: &Element) -> bool {
        self.get(element).is_some_and(|e| e.member)
    }

    pub(super) fn below(&self, element: &Element) -> Option<&Set> {
        self.get(element).map(|e| &e.children).filter(|c| !c.is_empty())
    }

    /// Keeps of each entry what `cut` leaves of it against its like in the other set, which may be much larger.
    fn cut(mut self, other: &Set, cut: impl Fn(&mut Entry, &Entry)) -> Set {
        if !other.is_empty() {
            self.entries.retain_mut(|entry| {
                if let Some(like) = other.get(&entry.element) {
                    cut(entry, like);
                }
                entry.member || !entry.children.is_empty()
            });
        }
        self
    }

    /// The union of many sets: each is merged with one of its size, not with all before it.
    pub fn union_of(sets: impl IntoIterator<Item = Set>) -> Set {
        let mut sets: Vec<Set> = sets.into_iter().collect();
        while sets.len() > 1 {
            let mut rest = sets.into_iter();
            sets = std::iter::from_fn(|| Some(rest.next()?.union(rest.next().unwrap_or_default()))).collect();
        }
        sets.pop().unwrap_or_default()
    }

    pub fn union(self, other: Set) -> Set {
        if self.is_empty() || other.is_empty() {
            return if self.is_empty() { other } else { self };
        }
        let mut entries = Vec::with_capacity(self.entries.len().max(other.entries.len()));
        let (mut left, mut right) = (self.entries.into_iter().peekable(), other.entries.into_iter().peekable());
        while let (Some(l), Some(r)) = (left.peek(), right.peek()) {
            let order = l.element.cmp(&r.element);
            let l = if order.is_le() { left.next() } else { None };
            let r = if order.is_ge() { right.next() } else { None };
            entries.extend(match (l, r) {
                (Some(l), Some(r)) => Some(Entry {
                    element: l.element,
                    member: l.member || r.member,
                    children: l.children.union(r.children),
                }),
                (l, r) => l.or(r),
            });
        }
        entries.extend(left.chain(right));
        Set { entries }
    }

    pub fn intersection(&self, other: &Set) -> Set {
        // What is in both can be found from either.
        let (small, large) = if self.entries.len() <= other.entries.len() { (self, other) } else { (other, self) };
        let mut out = Set::default();
        for entry in &small.entries {
            let Some(like) = large.get(&entry.element) else { continue };
            out.push(&entry.element, entry.member && like.member, entry.children.intersection(&like.children));
        }
        out
    }

    /// What is in `self` and not in `other`; a field that `other` has leaves the parts of it.
    pub fn difference(self, other: &Set) -> Set {
        self.cut(other, |entry, like| {
            entry.member &= !like.member;
            entry.children = std::mem::take(&mut entry.children).difference(&like.children);
        })
    }

    /// As [`Set::difference`], but a field that `other` has takes its parts along.
    pub fn without(self, other: &Set) -> Set {
        self.cut(other, |entry, like| {
            entry.member &= !like.member;
            let children = std::mem::take(&mut entry.children);
            entry.children = if like.member { Set::default() } else { children.without(&like.children) };
        })
    }

    /// Every path in the set as it is printed, in order; no more than `MAX_PRINTED` of text.
    pub fn printed(&self) -> Vec<String> {
        let mut out = Vec::new();
        self.print("", &mut out, &mut MAX_PRINTED.clone());
        out
    }

    fn print(&self, prefix: &str, out: &mut Vec<String>, left: &mut usize) {
        fn path(prefix: &str, entry: &Entry, left: &mut usize) -> Option<String> {
            let path = (*left > 0).then(|| format!("{prefix}{}", entry.element))?;
            *left = left.saturating_sub(path.len());
            Some(path)
        }
        // Upstream lists the members of one level before what is below them.
        out.extend(self.entries.iter().filter(|e| e.member).map_while(|entry| path(prefix, entry, left)));
        for entry in self.entries.iter().filter(|e| !e.children.is_empty()) {
            let Some(path) = path(prefix, entry, left) else { return };
            entry.children.print(&path, out, left);
        }
    }

    /// Reads `fieldsV1`.
    ///
    /// # Errors
    /// What is wrong with a key.
    pub fn parse(fields: &Value) -> Result<Set, String> {
        let mut set = Set::default();
        let Some(map) = fields.as_object() else { return Ok(set) };
        for (key, value) in map {
            if key == "." {
                continue;
            }
            let below = value.as_object();
            let member = below.is_none_or(|b| b.is_empty() || b.contains_key("."));
            set.entries.push(Entry { element: Element::parse(key)?, member, children: Set::parse(value)? });
        }
        set.sort();
        Ok(set)
    }

    /// Writes `fieldsV1`.
    pub fn write(&self) -> Value {
        self.write_member(false)
    }

    fn write_member(&self, is_member: bool) -> Value {
        let mut map = Map::new();
        if is_member && !self.is_empty() {
            map.insert(".".to_owned(), Value::Object(Map::new()));
        }
        for entry in &self.entries {
            map.insert(entry.element.write(), entry.children.write_member(entry.member));
        }
        Value::Object(map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn set(fields: Value) -> Set {
        Set::parse(&fields).unwrap()
    }

    #[test]
    fn fields_v1_reads_and_writes() {
        let fields = json!({"f:metadata": {"f:labels": {".": {}, "f:a": {}}},
            "f:spec": {"f:containers": {"k:{\"name\":\"x\"}": {".": {}, "f:image": {}}}, "f:finalizers": {"v:\"a\"": {}}}});
        assert_eq!(set(fields.clone()).write(), fields);
        assert!(Set::parse(&json!({"x": {}})).is_err());
    }

    #[test]
    fn paths_print_as_in_conflicts() {
        let fields = json!({"f:spec": {"f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:name": {}}}},
            "f:finalizers": {"v:\"a\"": {}}});
        assert_eq!(
            set(fields).printed(),
            [
                r#".finalizers[="a"]"#,
                r#".spec.ports[port=80,protocol="TCP"]"#,
                r#".spec.ports[port=80,protocol="TCP"].name"#
            ]
        );
    }

    #[test]
    fn long_paths_are_not_printed_without_end() {
        let below: Map<String, Value> = (0..100_000).map(|n| (format!("f:x{n}"), json!({}))).collect();
        let paths = set(json!({ format!("f:{}", "k".repeat(1 << 19)): below })).printed();
        assert!((1..10).contains(&paths.len()));
    }

    #[test]
    fn algebra() {
        let (a, b) = (set(json!({"f:a": {".": {}, "f:x": {}}, "f:b": {}})), set(json!({"f:a": {}, "f:c": {}})));
        let both = set(json!({"f:a": {".": {}, "f:x": {}}, "f:b": {}, "f:c": {}}));
        assert_eq!(a.clone().union(b.clone()), both);
        assert_eq!(Set::union_of([a.clone(), b.clone(), a.clone()]), both);
        assert_eq!(Set::union_of([]), Set::default());
        assert_eq!(a.intersection(&b), set(json!({"f:a": {}})));
        assert_eq!(a.clone().difference(&b), set(json!({"f:a": {"f:x": {}}, "f:b": {}})));
        assert_eq!(a.without(&b), set(json!({"f:b": {}})));
    }
}
