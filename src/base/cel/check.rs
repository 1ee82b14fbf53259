//! What an expression is allowed to do: names, types, and the most that it can cost.
//!
//! Projects tune their schemas to just fit upstream's limits, so an estimate must not exceed upstream's, even where that is
//! too low. Evaluation is bounded by its own budget.

use super::Scope;
use super::ast::{Binary, Expr, Fold, Loop, Node};
use super::library::{self, Bound, Cost, Overload};
use super::parse::SyntaxError;
use super::types::{List, Map, REQUEST_MAX, Type};
use coracle_apimachinery::regexp::{self, Steps};
use std::collections::BTreeSet;
use std::sync::Arc;

/// What making a list, a map and an object costs.
pub const LIST: u64 = 10;
pub const MAP: u64 = 30;
pub const STRUCT: u64 = 40;
/// What one round of a macro costs beside its body.
pub const ROUND: u64 = 3;

/// Lists in lists, and so on, in one type.
const LEVELS_MAX: usize = 64;

/// Coracle's release of 1.35 cannot compile `Object{a: 1}.a`.
const INITIALIZER_FIELDS: u32 = 36;

/// Names that stand for types.
const TYPES: &[&str] = &[
    "bool",
    "int",
    "uint",
    "double",
    "string",
    "bytes",
    "list",
    "map",
    "null_type",
    "type",
    "optional_type",
    "net.IP",
    "net.CIDR",
    "google.protobuf.Timestamp",
    "google.protobuf.Duration",
];

/// Whether a name stands for a type.
pub fn is_type(name: &str) -> bool {
    TYPES.contains(&name)
}

/// An expression that was checked.
#[derive(Clone, Debug)]
pub struct Checked {
    pub ty: Type,
    /// The most that it can cost.
    pub cost: u64,
}

/// Walks an expression once.
pub struct Checker<'s> {
    scope: &'s Scope,
    locals: Vec<(String, Type)>,
    /// Declared names that the expression uses.
    pub used: BTreeSet<String>,
    pattern_steps: Steps,
}

/// For compiling all regular expressions of a program: 80 for each character of the longest one.
const PATTERN_STEPS: u64 = 8_000_000;

type Outcome = Result<Checked, SyntaxError>;

fn known(ty: Type, cost: u64) -> Outcome {
    Ok(Checked { ty, cost })
}

fn sum(costs: impl IntoIterator<Item = u64>) -> u64 {
    costs.into_iter().fold(0, u64::saturating_add)
}

impl<'s> Checker<'s> {
    /// A checker that knows these names.
    pub fn new(scope: &'s Scope) -> Checker<'s> {
        Checker { scope, locals: Vec::new(), used: BTreeSet::new(), pattern_steps: Steps::new(PATTERN_STEPS) }
    }

    /// Checks an expression.
    ///
    /// # Errors
    /// The first name or call that cannot be resolved.
    pub fn check(&mut self, expr: &Expr) -> Outcome {
        let checked = self.node(expr)?;
        match checked.ty.levels() {
            // Names stand for types, and so let a flat text make a deep one.
            levels if levels > LEVELS_MAX => Err(error(expr, "type nested too deeply".to_owned())),
            _ => Ok(checked),
        }
    }

    fn node(&mut self, expr: &Expr) -> Outcome {
        match &expr.node {
            Node::Null => known(Type::Null, 0),
            Node::Bool(_) => known(Type::Bool, 0),
            Node::Int(_) => known(Type::Int, 0),
            Node::Uint(_) => known(Type::Uint, 0),
            Node::Double(_) => known(Type::Double, 0),
            Node::String(text) => known(Type::String { max: text.len() as u64 }, 0),
            Node::Bytes(bytes) => known(Type::Bytes { max: bytes.len() as u64 }, 0),
            Node::Ident(name) => self.ident(expr, name),
            Node::Select { of, field, optional } => self.select(expr, of, field, *optional),
            Node::Has { of, field } => {
                let cost = self.select(expr, of, field, true)?.cost;
                known(Type::Bool, cost.saturating_sub(1))
            }
            Node::Index { of, key, optional } => self.index(expr, of, key, *optional),
            Node::List(items) => {
                let mut ty: Option<Type> = None;
                let mut cost = LIST;
                for item in items {
                    let checked = self.check(&item.value)?;
                    cost = cost.saturating_add(checked.cost);
                    let item = unwrapped(&checked.ty, item.optional);
                    ty = Some(joined(ty, item));
                }
                let (item, max) = (ty.unwrap_or(Type::Dyn), items.len() as u64);
                known(Type::List(Arc::new(List { item, max, merge: Default::default() })), cost)
            }
            Node::Map(entries) => {
                let (mut key, mut value, mut cost) = (None, None, MAP);
                for entry in entries {
                    let (k, v) = (self.check(&entry.key)?, self.check(&entry.value)?);
                    cost = sum([cost, k.cost, v.cost]);
                    if !matches!(k.ty, Type::Dyn | Type::Bool | Type::Int | Type::Uint | Type::String { .. }) {
                        return Err(error(&entry.key, format!("unsupported key type: {}", k.ty)));
                    }
                    key = Some(joined(key, k.ty));
                    value = Some(joined(value, unwrapped(&v.ty, entry.optional)));
                }
                let (key, value) = (key.unwrap_or(Type::Dyn), value.unwrap_or(Type::Dyn));
                known(Type::Map(Arc::new(Map { key, value, max: entries.len() as u64 })), cost)
            }
            Node::Struct { name, fields } => {
                if !self.scope.has_initializer(name) {
                    return Err(error(expr, format!("undeclared reference to '{name}' (in container '')")));
                }
                let mut cost = STRUCT;
                for (_, item) in fields {
                    cost = cost.saturating_add(self.check(&item.value)?.cost);
                }
                known(Type::object(name, []), cost)
            }
            Node::Call { name, target, args } => self.call(expr, name, target.as_deref(), args),
            Node::Not(inner) => {
                let cost = self.boolean(inner, expr, "!_")?;
                known(Type::Bool, cost.saturating_add(1))
            }
            Node::Negate(inner) => {
                let checked = self.check(inner)?;
                match checked.ty {
                    Type::Int | Type::Double | Type::Duration | Type::Dyn => {
                        known(checked.ty, checked.cost.saturating_add(1))
                    }
                    other => Err(no_overload(expr, "-_", &[other])),
                }
            }
            Node::Binary(operator, left, right) => self.binary(expr, *operator, left, right),
            Node::And(terms) => {
                let costs: Result<Vec<u64>, _> = terms.iter().map(|term| self.boolean(term, expr, "_&&_")).collect();
                known(Type::Bool, sum(costs?))
            }
            Node::Or(terms) => {
                let costs: Result<Vec<u64>, _> = terms.iter().map(|term| self.boolean(term, expr, "_||_")).collect();
                known(Type::Bool, sum(costs?))
            }
            Node::Choose(parts) => {
                let condition = self.boolean(&parts[0], expr, "_?_:_")?;
                let (yes, no) = (self.check(&parts[1])?, self.check(&parts[2])?);
                let cost = condition.saturating_add(yes.cost.max(no.cost));
                if !yes.ty.fits(&no.ty) && !matches!((&yes.ty, &no.ty), (Type::Null, _) | (_, Type::Null)) {
                    return Err(no_overload(expr, "_?_:_", &[Type::Bool, yes.ty, no.ty]));
                }
                known(joined(Some(yes.ty), no.ty), cost)
            }
            Node::Loop(it) => self.each(expr, it),
            Node::Bind(it) => {
                let value = self.check(&it.value)?;
                self.locals.push((it.name.clone(), value.ty));
                let body = self.check(&it.body);
                self.locals.pop();
                let body = body?;
                known(body.ty, sum([value.cost, body.cost]))
            }
        }
    }

    fn ident(&mut self, expr: &Expr, name: &str) -> Outcome {
        if let Some((_, ty)) = self.locals.iter().rev().find(|(local, _)| local == name) {
            return known(ty.clone(), 1);
        }
        if let Some(ty) = self.scope.names.get(name) {
            self.used.insert(name.to_owned());
            return known(ty.clone(), 1);
        }
        if is_type(name) {
            // Evaluation would otherwise take the dots for field selection.
            self.used.extend(name.contains('.').then(|| name.to_owned()));
            return known(Type::Type, 1);
        }
        Err(error(expr, format!("undeclared reference to '{name}' (in container '')")))
    }

    /// The declared name with dots that an expression is.
    fn qualified(&self, expr: &Expr) -> Option<String> {
        let path = expr
            .tested_path()
            .or_else(|| expr.path())
            .filter(|path| self.scope.names.contains_key(path) || is_type(path))?;
        let root = path.split('.').next().unwrap_or_default();
        (!self.locals.iter().any(|(local, _)| local == root)).then_some(path)
    }

    fn select(&mut self, expr: &Expr, of: &Expr, field: &str, optional: bool) -> Outcome {
        if let Some(name) = self.qualified(expr) {
            return self.ident(expr, &name);
        }
        let operand = self.check(of)?;
        let (is_optional, inner) = match &operand.ty {
            Type::Optional(inner) => (true, &**inner),
            other => (optional, other),
        };
        let ty = match inner {
            Type::Dyn => Type::Dyn,
            Type::Map(map) => map.value.clone(),
            Type::Object(object) => match object.field(field) {
                Some(field) => field.ty.clone(),
                None if self.scope.has_initializer(&object.name) && self.scope.offers(INITIALIZER_FIELDS) => Type::Dyn,
                None => return Err(error(expr, format!("undefined field '{field}'"))),
            },
            other => return Err(error(expr, format!("type '{other}' does not support field selection"))),
        };
        let own = u64::from(optional || matches!(operand.ty, Type::Map(_) | Type::Object(_)));
        known(if is_optional { Type::Optional(Arc::new(ty)) } else { ty }, operand.cost.saturating_add(own))
    }

    fn index(&mut self, expr: &Expr, of: &Expr, key: &Expr, optional: bool) -> Outcome {
        let (operand, key) = (self.check(of)?, self.check(key)?);
        let (is_optional, inner) = match &operand.ty {
            Type::Optional(inner) => (true, &**inner),
            other => (optional, other),
        };
        let ty = match inner {
            Type::Dyn => Type::Dyn,
            Type::List(list) if key.ty.is_number() => self.item(of, list),
            Type::Map(map) if map.key.fits(&key.ty) => map.value.clone(),
            other => return Err(no_overload(expr, "_[_]", &[other.clone(), key.ty])),
        };
        let cost = sum([operand.cost, key.cost, 1]);
        known(if is_optional { Type::Optional(Arc::new(ty)) } else { ty }, cost)
    }

    /// The type of the items of a list. Upstream gives the strings in a computed list the size of `self`.
    fn item(&self, of: &Expr, list: &List) -> Type {
        match (&of.node, &list.item, self.scope.names.get("self")) {
            (Node::Call { .. } | Node::Choose(_), Type::String { .. }, Some(root)) => {
                Type::String { max: self.schema_size(root) }
            }
            _ => list.item.clone(),
        }
    }

    /// The size of an operand of `==`.
    fn compared_size(&self, operand: &Expr, ty: &Type) -> u64 {
        match operand.node {
            Node::Ident(_) | Node::Select { .. } | Node::Index { .. } => self.schema_size(ty),
            _ => self.scope.size(ty),
        }
    }

    /// The size that upstream finds in the schema for a field.
    fn schema_size(&self, ty: &Type) -> u64 {
        match ty {
            Type::Bool | Type::Int | Type::Double | Type::Object(_) | Type::Type => 0,
            _ => self.scope.size(ty),
        }
    }

    /// The cost of something that must be true or false.
    fn boolean(&mut self, inner: &Expr, expr: &Expr, operator: &str) -> Result<u64, SyntaxError> {
        let checked = self.check(inner)?;
        match checked.ty {
            Type::Bool | Type::Dyn => Ok(checked.cost),
            other => Err(no_overload(expr, operator, &[other])),
        }
    }

    fn binary(&mut self, expr: &Expr, operator: Binary, left: &Expr, right: &Expr) -> Outcome {
        let (l, r) = (self.check(left)?, self.check(right)?);
        let (a, b) = (&l.ty, &r.ty);
        let numbers = a.is_number() && b.is_number();
        let is_null = matches!(a, Type::Null) || matches!(b, Type::Null);
        let (ty, cost) = match operator {
            Binary::Equal | Binary::NotEqual if numbers || is_null || a.fits(b) => {
                (Type::Bool, self.compared_size(left, a).min(self.compared_size(right, b)).div_ceil(10))
            }
            Binary::Less | Binary::LessEqual | Binary::Greater | Binary::GreaterEqual
                if numbers || (a.fits(b) && is_ordered(a) && is_ordered(b)) =>
            {
                (Type::Bool, self.scope.size(a).min(self.scope.size(b)).div_ceil(10))
            }
            Binary::In => match b {
                Type::Dyn => (Type::Bool, self.scope.size(b)),
                Type::List(list) if list.item.fits(a) || (a.is_number() && list.item.is_number()) => {
                    (Type::Bool, list.max)
                }
                Type::Map(map) if map.key.fits(a) => (Type::Bool, 1),
                _ => return Err(no_overload(expr, operator.name(), &[l.ty, r.ty])),
            },
            Binary::Add => match added(a, b) {
                Some(ty) => {
                    let cost = match &ty {
                        Type::String { max } | Type::Bytes { max } => max.div_ceil(10),
                        _ => 1,
                    };
                    (ty, cost)
                }
                None => return Err(no_overload(expr, operator.name(), &[l.ty, r.ty])),
            },
            Binary::Subtract if matches!((a, b), (Type::Timestamp, Type::Timestamp)) => (Type::Duration, 1),
            Binary::Subtract if matches!((a, b), (Type::Timestamp | Type::Duration, Type::Duration)) => (a.clone(), 1),
            Binary::Subtract | Binary::Multiply | Binary::Divide | Binary::Remainder if numbers && a.fits(b) => {
                (if matches!(a, Type::Dyn) { b.clone() } else { a.clone() }, 1)
            }
            _ => return Err(no_overload(expr, operator.name(), &[l.ty, r.ty])),
        };
        known(ty, sum([l.cost, r.cost, cost]))
    }

    fn call(&mut self, expr: &Expr, name: &str, target: Option<&Expr>, args: &[Expr]) -> Outcome {
        let scope = self.scope;
        let overloads = library::overloads(name).iter().filter(|one| scope.offers(one.since));
        if overloads.clone().next().is_none() {
            return Err(error(expr, format!("undeclared reference to '{name}' (in container '')")));
        }
        let checked: Result<Vec<Checked>, _> = target.into_iter().chain(args).map(|arg| self.check(arg)).collect();
        let checked = checked?;
        let cost = sum(checked.iter().map(|arg| arg.cost));
        let types: Vec<Type> = checked.into_iter().map(|arg| arg.ty).collect();
        // An int-or-string may have a `maxLength`, which `dyn` does not record.
        let sizes: Vec<u64> =
            types.iter().map(|ty| if matches!(ty, Type::Dyn) { 1 } else { self.scope.size(ty) }).collect();
        let mut found: Option<(Type, u64)> = None;
        for overload in overloads.filter(|one| one.is_method == target.is_some()) {
            let Some(bound) = fits(overload, &types) else { continue };
            let max = result_max(self.scope, name, &types, args);
            let ty = overload.result.result(&bound, max);
            let own = match (name, target) {
                // Upstream has no estimate for the first. Up to 1.35 it had none for the second, and stored rules rely on that.
                ("isURL" | "matches", None) => 1,
                _ => overload.cost.of(&sizes),
            };
            // Several fit when a type is not known yet: then neither is that of the result.
            found = Some(match found {
                None => (ty, own),
                Some((before, cost)) => (if before.fits(&ty) { before } else { Type::Dyn }, cost.max(own)),
            });
            if overload.cost == Cost::Pattern
                && let Some(Expr { at, node: Node::String(pattern), .. }) = args.last()
            {
                regexp::cached(pattern, &mut self.pattern_steps)
                    .map_err(|_| SyntaxError::new(*at, "invalid matches argument"))?;
            }
        }
        match found {
            Some((ty, own)) => known(ty, cost.saturating_add(own)),
            None => Err(no_overload_of(expr, name, target.is_some(), &types)),
        }
    }

    fn each(&mut self, expr: &Expr, it: &Loop) -> Outcome {
        let range = self.check(&it.range)?;
        let (key, value, rounds) = match &range.ty {
            Type::Dyn => (Type::Dyn, Type::Dyn, self.scope.size(&range.ty)),
            Type::List(list) => (Type::Int, self.item(&it.range, list), list.max),
            Type::Map(map) => (map.key.clone(), map.value.clone(), map.max),
            Type::Optional(inner) if matches!(it.fold, Fold::Optional | Fold::OptionalFlat) => {
                (Type::Int, (**inner).clone(), 1)
            }
            other => {
                return Err(error(
                    &it.range,
                    format!(
                        "expression of type '{other}' cannot be range of a comprehension (must be list, map, or dynamic)"
                    ),
                ));
            }
        };
        let depth = self.locals.len();
        match &it.key {
            Some(name) => self.locals.extend([(name.clone(), key.clone()), (it.value.clone(), value.clone())]),
            // With one name a map is walked by its keys.
            None if matches!(range.ty, Type::Map(_)) => self.locals.push((it.value.clone(), key.clone())),
            None => self.locals.push((it.value.clone(), value.clone())),
        }
        let filter = it.filter.as_ref().map(|filter| self.boolean(filter, expr, "_?_:_")).transpose();
        let body = self.check(&it.body);
        self.locals.truncate(depth);
        let (filter, body) = (filter?.unwrap_or(0), body?);
        let tests = matches!(it.fold, Fold::All | Fold::Exists | Fold::ExistsOne | Fold::Filter);
        if tests && !matches!(body.ty, Type::Bool | Type::Dyn) {
            return Err(no_overload(expr, if it.fold == Fold::All { "_&&_" } else { "_||_" }, &[Type::Bool, body.ty]));
        }
        let of = |item: Type| Type::List(Arc::new(List { item, max: rounds, merge: Default::default() }));
        let ty = match it.fold {
            Fold::All | Fold::Exists | Fold::ExistsOne => Type::Bool,
            Fold::List => of(body.ty),
            Fold::Filter if matches!(range.ty, Type::Map(_)) => of(key),
            Fold::Filter | Fold::Sort => of(value),
            Fold::Map => Type::Map(Arc::new(Map { key, value: body.ty, max: rounds })),
            Fold::Entries => match body.ty {
                Type::Map(map) => {
                    let (key, value) = (map.key.clone(), map.value.clone());
                    Type::Map(Arc::new(Map { key, value, max: rounds }))
                }
                _ => Type::Dyn,
            },
            Fold::Optional => Type::Optional(Arc::new(body.ty)),
            Fold::OptionalFlat => body.ty,
        };
        // `exists_one` has no condition that ends it early.
        let round = sum([filter, body.cost, if it.fold == Fold::ExistsOne { ROUND - 1 } else { ROUND }]);
        known(ty, range.cost.saturating_add(rounds.saturating_mul(round)))
    }
}

fn fits(overload: &Overload, types: &[Type]) -> Option<Bound> {
    let mut bound = Bound::default();
    let all = overload.args.len() == types.len()
        && overload.args.iter().zip(types).all(|(pattern, ty)| pattern.matches(ty, &mut bound));
    all.then_some(bound)
}

/// The most elements that the result of a function can have.
fn result_max(scope: &Scope, name: &str, types: &[Type], args: &[Expr]) -> u64 {
    let size = |index: usize| types.get(index).map_or(0, |ty| scope.size(ty));
    let first = size(0);
    match (name, types, args) {
        ("replace", _, [Expr { node: Node::String(old), .. }, ..]) if !old.is_empty() => {
            let (old, new) = (size(1), size(2));
            if new <= old { first } else { first.div_ceil(old).saturating_mul(new).min(REQUEST_MAX) }
        }
        ("replace", ..) => first.saturating_add(first.saturating_add(1).saturating_mul(size(2))).min(REQUEST_MAX),
        ("split", _, [_, Expr { node: Node::Int(limit), .. }]) => u64::try_from(*limit).unwrap_or(first),
        ("join", [Type::List(list), ..], _) => {
            sum([first.saturating_mul(scope.size(&list.item)), first.saturating_sub(1).saturating_mul(size(1))])
                .min(REQUEST_MAX)
        }
        ("string", [Type::Bytes { .. } | Type::String { .. }], _) => first,
        ("quote" | "string" | "bytes", ..) => first.saturating_mul(4).saturating_add(2),
        ("join" | "format", ..) => REQUEST_MAX,
        _ => first,
    }
}

fn unwrapped(ty: &Type, optional: bool) -> Type {
    match ty {
        Type::Optional(inner) if optional => (**inner).clone(),
        other => other.clone(),
    }
}

/// The type of what is one or the other.
fn joined(before: Option<Type>, next: Type) -> Type {
    match before {
        None | Some(Type::Null) => next,
        Some(before) if before.fits(&next) => {
            if before.max() >= next.max() {
                before
            } else {
                next
            }
        }
        Some(before) if matches!(next, Type::Null) => before,
        Some(_) => Type::Dyn,
    }
}

fn is_ordered(ty: &Type) -> bool {
    use Type::{Bool, Bytes, Duration, Dyn, String, Timestamp};
    ty.is_number() || matches!(ty, Dyn | Bool | String { .. } | Bytes { .. } | Timestamp | Duration)
}

fn added(a: &Type, b: &Type) -> Option<Type> {
    Some(match (a, b) {
        (Type::Dyn, other) | (other, Type::Dyn) => other.clone(),
        (Type::String { max: a }, Type::String { max: b }) => Type::String { max: a.saturating_add(*b) },
        (Type::Bytes { max: a }, Type::Bytes { max: b }) => Type::Bytes { max: a.saturating_add(*b) },
        (Type::List(l), Type::List(r)) if a.fits(b) => {
            let item = joined(Some(l.item.clone()), r.item.clone());
            Type::List(Arc::new(List { item, max: l.max.saturating_add(r.max), merge: l.merge.clone() }))
        }
        (Type::Timestamp, Type::Duration) | (Type::Duration, Type::Timestamp) => Type::Timestamp,
        (Type::Duration, Type::Duration) => Type::Duration,
        (Type::Int, Type::Int) | (Type::Uint, Type::Uint) | (Type::Double, Type::Double) => a.clone(),
        _ => return None,
    })
}

fn error(expr: &Expr, text: String) -> SyntaxError {
    SyntaxError::new(expr.at, text)
}

fn no_overload(expr: &Expr, operator: &str, types: &[Type]) -> SyntaxError {
    no_overload_of(expr, operator, false, types)
}

fn no_overload_of(expr: &Expr, name: &str, is_method: bool, types: &[Type]) -> SyntaxError {
    let mut names: Vec<String> = types.iter().map(ToString::to_string).collect();
    let target = if is_method && !names.is_empty() { format!("{}.", names.remove(0)) } else { String::new() };
    error(expr, format!("found no matching overload for '{name}' applied to '{target}({})'", names.join(", ")))
}
