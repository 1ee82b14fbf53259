//! Types of values, with what bounds their size: estimates of costs need it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// Bytes of the largest request, and so of any value in it.
pub const REQUEST_MAX: u64 = 3 * 1024 * 1024;

/// The type of a value. `max` is the most elements (characters, items, entries) that one can have.
#[derive(Clone, Debug)]
pub enum Type {
    /// Known only when evaluated.
    Dyn,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String {
        max: u64,
    },
    Bytes {
        max: u64,
    },
    Timestamp,
    Duration,
    List(Arc<List>),
    Map(Arc<Map>),
    Object(Arc<Object>),
    Optional(Arc<Type>),
    /// What functions make and functions take: `quantity`, `url`, ...
    Opaque(&'static str),
    /// The type of types.
    Type,
}

/// A list type.
#[derive(Debug)]
pub struct List {
    pub item: Type,
    pub max: u64,
    pub merge: Merge,
}

/// How two lists are compared and added (`x-kubernetes-list-type`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Merge {
    /// In order; one behind the other.
    #[default]
    Atomic,
    /// In any order; what both have is there once.
    Set,
    /// As a set of objects told apart by these fields; those of the right list win.
    Keys(Vec<String>),
}

/// A map type.
#[derive(Debug)]
pub struct Map {
    pub key: Type,
    pub value: Type,
    pub max: u64,
}

/// A type with named fields.
#[derive(Debug, Default)]
pub struct Object {
    /// For error texts.
    pub name: String,
    /// By the name that expressions use ([`escape`]).
    pub fields: BTreeMap<String, Field>,
}

impl Object {
    /// The field that an expression selects. As in upstream, a reserved word such as `namespace` needs no escape.
    pub fn field(&self, name: &str) -> Option<&Field> {
        self.fields.get(name).or_else(|| is_keyword(name).then(|| self.fields.get(&escape(name)))?)
    }
}

/// A field of an object.
#[derive(Debug)]
pub struct Field {
    /// The name in JSON.
    pub json: String,
    pub ty: Type,
}

impl Type {
    /// Text of any length.
    pub const STRING: Type = Type::String { max: REQUEST_MAX };

    /// A list of any length, compared in order.
    pub fn list(item: Type) -> Type {
        Type::List(Arc::new(List { item, max: REQUEST_MAX / 2, merge: Merge::Atomic }))
    }

    /// A map from strings.
    pub fn map(value: Type) -> Type {
        Type::Map(Arc::new(Map { key: Type::STRING, value, max: REQUEST_MAX / 6 }))
    }

    /// An object with these fields.
    pub fn object(name: &str, fields: impl IntoIterator<Item = (&'static str, Type)>) -> Type {
        let field = |(name, ty): (&str, Type)| (escape(name), Field { json: name.to_owned(), ty });
        Type::Object(Arc::new(Object { name: name.to_owned(), fields: fields.into_iter().map(field).collect() }))
    }

    /// The most elements of a value; 1 for what has none.
    pub fn max(&self) -> u64 {
        match self {
            Type::String { max } | Type::Bytes { max } => *max,
            Type::List(list) => list.max,
            Type::Map(map) => map.max,
            Type::Dyn => REQUEST_MAX / 2,
            Type::Object(object) => object.fields.len() as u64,
            Type::Optional(inner) => inner.max(),
            _ => 1,
        }
    }

    /// How many lists, maps and optionals are within each other.
    pub fn levels(&self) -> usize {
        let (mut levels, mut ty) = (0, self);
        loop {
            ty = match ty {
                Type::List(list) => &list.item,
                Type::Map(map) => &map.value,
                Type::Optional(inner) => inner,
                _ => return levels,
            };
            levels += 1;
        }
    }

    /// Whether a value of one type can be where the other is wanted. Nothing is known of `dyn`, so it fits everywhere.
    pub fn fits(&self, other: &Type) -> bool {
        match (self, other) {
            (Type::Dyn, _) | (_, Type::Dyn) => true,
            (Type::List(a), Type::List(b)) => a.item.fits(&b.item),
            (Type::Map(a), Type::Map(b)) => a.key.fits(&b.key) && a.value.fits(&b.value),
            (Type::Object(a), Type::Object(b)) => Arc::ptr_eq(a, b) || a.name == b.name,
            (Type::Optional(a), Type::Optional(b)) => a.fits(b),
            (Type::Opaque(a), Type::Opaque(b)) => a == b,
            (a, b) => std::mem::discriminant(a) == std::mem::discriminant(b),
        }
    }

    /// Whether it is a number.
    pub fn is_number(&self) -> bool {
        matches!(self, Type::Int | Type::Uint | Type::Double | Type::Dyn)
    }
}

/// As error texts print it.
impl fmt::Display for Type {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Dyn => out.write_str("dyn"),
            Type::Null => out.write_str("null"),
            Type::Bool => out.write_str("bool"),
            Type::Int => out.write_str("int"),
            Type::Uint => out.write_str("uint"),
            Type::Double => out.write_str("double"),
            Type::String { .. } => out.write_str("string"),
            Type::Bytes { .. } => out.write_str("bytes"),
            Type::Timestamp => out.write_str("timestamp"),
            Type::Duration => out.write_str("duration"),
            Type::List(list) => write!(out, "list({})", list.item),
            Type::Map(map) => write!(out, "map({}, {})", map.key, map.value),
            Type::Object(object) => out.write_str(&object.name),
            Type::Optional(inner) => write!(out, "optional_type({inner})"),
            Type::Opaque(name) => write!(out, "kubernetes.{name}"),
            Type::Type => out.write_str("type"),
        }
    }
}

/// Whether expressions keep this word for themselves. As a field it stands between underscores.
fn is_keyword(name: &str) -> bool {
    matches!(name, "true" | "false" | "null" | "in") || crate::lex::is_reserved(name)
}

/// The name by which expressions reach a field of JSON (`k8s.io/apiserver/pkg/cel.Escape`).
pub fn escape(name: &str) -> String {
    if is_keyword(name) {
        return format!("__{name}__");
    }
    let mut out = String::with_capacity(name.len());
    let mut rest = name;
    while let Some(c) = rest.chars().next() {
        let (taken, written) = match c {
            '_' if rest.starts_with("__") => (2, "__underscores__"),
            '.' => (1, "__dot__"),
            '-' => (1, "__dash__"),
            '/' => (1, "__slash__"),
            c => (c.len_utf8(), &rest[..c.len_utf8()]),
        };
        out.push_str(written);
        rest = &rest[taken..];
    }
    out
}

/// Whether expressions can reach a field of this name at all.
pub fn is_reachable(name: &str) -> bool {
    let escaped = escape(name);
    escaped.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && escaped.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_reached_by_escaped_names() {
        for (name, escaped) in [
            ("namespace", "__namespace__"),
            ("foo-bar", "foo__dash__bar"),
            ("a__b", "a__underscores__b"),
            ("x.y/z", "x__dot__y__slash__z"),
            ("a_b", "a_b"),
        ] {
            assert_eq!(escape(name), escaped);
        }
        assert!(is_reachable("foo-bar") && !is_reachable("1a") && !is_reachable("$ref"));
    }
}
