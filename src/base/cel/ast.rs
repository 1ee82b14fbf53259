//! Expressions as trees. Macros (`all`, `map`, `cel.bind`, ...) are nodes of their own, so that checks and evaluation treat
//! them as what they are.

use std::sync::Arc;

/// An expression and where it stands.
#[derive(Debug)]
pub struct Expr {
    /// Offset in bytes of what errors point to: the operator, the dot, the opening parenthesis, else the first character.
    pub at: usize,
    /// Levels below, itself included; bounded by [`crate::parse::DEPTH_MAX`], so that walks may recurse.
    pub depth: u16,
    pub node: Node,
}

impl Expr {
    /// `a.b.c`, when the expression is nothing but names.
    pub fn path(&self) -> Option<String> {
        match &self.node {
            Node::Ident(name) => Some(name.clone()),
            Node::Select { of, field, optional: false } => Some(format!("{}.{field}", of.path()?)),
            _ => None,
        }
    }

    /// `a.b.c` of `has(a.b.c)`.
    pub fn tested_path(&self) -> Option<String> {
        let Node::Has { of, field } = &self.node else { return None };
        Some(format!("{}.{field}", of.path()?))
    }
}

/// What an expression is.
#[derive(Debug)]
pub enum Node {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Arc<str>),
    Bytes(Arc<Vec<u8>>),
    Ident(String),
    /// `of.field`, `of.?field`
    Select {
        of: Box<Expr>,
        field: String,
        optional: bool,
    },
    /// `has(of.field)`
    Has {
        of: Box<Expr>,
        field: String,
    },
    /// `of[key]`, `of[?key]`
    Index {
        of: Box<Expr>,
        key: Box<Expr>,
        optional: bool,
    },
    List(Vec<Item>),
    Map(Vec<Entry>),
    /// `Object{field: value}`
    Struct {
        name: Arc<str>,
        fields: Vec<(Arc<str>, Item)>,
    },
    /// Functions of a namespace (`math.greatest`) have no target.
    Call {
        name: String,
        target: Option<Box<Expr>>,
        args: Vec<Expr>,
    },
    Not(Box<Expr>),
    Negate(Box<Expr>),
    Binary(Binary, Box<Expr>, Box<Expr>),
    /// `a && b && c`: false as soon as one is.
    And(Vec<Expr>),
    /// `a || b || c`: true as soon as one is.
    Or(Vec<Expr>),
    /// `condition ? yes : no`
    Choose(Box<[Expr; 3]>),
    Loop(Box<Loop>),
    /// `cel.bind(name, value, body)`
    Bind(Box<Bind>),
}

/// An element of a list; `?element` is left out when it is an empty optional.
#[derive(Debug)]
pub struct Item {
    pub value: Expr,
    pub optional: bool,
}

/// An entry of a map.
#[derive(Debug)]
pub struct Entry {
    pub key: Expr,
    pub value: Expr,
    pub optional: bool,
}

/// Operators with two operands that are both evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Binary {
    Equal,
    NotEqual,
    Less,
    LessEqual,
    Greater,
    GreaterEqual,
    In,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

impl Binary {
    /// The name that error texts give it.
    pub fn name(self) -> &'static str {
        match self {
            Binary::Equal => "_==_",
            Binary::NotEqual => "_!=_",
            Binary::Less => "_<_",
            Binary::LessEqual => "_<=_",
            Binary::Greater => "_>_",
            Binary::GreaterEqual => "_>=_",
            Binary::In => "@in",
            Binary::Add => "_+_",
            Binary::Subtract => "_-_",
            Binary::Multiply => "_*_",
            Binary::Divide => "_/_",
            Binary::Remainder => "_%_",
        }
    }
}

/// What a macro makes of a list or map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fold {
    All,
    Exists,
    ExistsOne,
    /// `map`, `transformList`
    List,
    Filter,
    /// `transformMap`: the same keys with other values.
    Map,
    /// `transformMapEntry`: each body is a map of one entry.
    Entries,
    /// `sortBy`
    Sort,
    /// `optMap`, `optFlatMap`: the range is an optional.
    Optional,
    OptionalFlat,
}

/// A macro over each element of `range`.
#[derive(Debug)]
pub struct Loop {
    pub fold: Fold,
    pub range: Expr,
    /// The name of the index or key, in macros of two variables.
    pub key: Option<String>,
    /// The name of the element; of the key when `range` is a map and there is one variable.
    pub value: String,
    pub filter: Option<Expr>,
    pub body: Expr,
}

/// A name for a value.
#[derive(Debug)]
pub struct Bind {
    pub name: String,
    pub value: Expr,
    pub body: Expr,
}
