//! Expressions to values, within a budget.

use super::ast::{Binary, Expr, Fold, Item, Loop, Node};
use super::check::{LIST, MAP, ROUND, STRUCT, is_type};
use super::value::{Entries, Key, List, Map, Origin, Text, Value};
use super::{Budget, Failure, Host, compare, functions, library};
use std::cmp::Ordering;
use std::collections::BTreeSet;

/// Finds the value of a declared name; none when it has none now. Values may be computed when they are first asked for, out of
/// the same budget.
pub type Variables<'e, 'a> = dyn Fn(&str, &mut Budget) -> Result<Option<Value<'a>>, Failure> + 'e;

/// One evaluation.
pub struct Evaluator<'e, 'a> {
    pub variables: &'e Variables<'e, 'a>,
    /// Names that the expression uses and that have dots: they are no fields.
    pub qualified: &'e BTreeSet<String>,
    pub host: Option<&'e dyn Host>,
    pub budget: &'e mut Budget,
    pub locals: Vec<(&'e str, Value<'a>)>,
}

type Outcome<T> = Result<T, Failure>;

fn fail<T>(text: impl Into<String>) -> Outcome<T> {
    Err(Failure::Error(text.into()))
}

fn truth(value: &Value<'_>) -> Outcome<bool> {
    match value {
        Value::Bool(value) => Ok(*value),
        _ => Err(Failure::NoSuchOverload),
    }
}

impl<'e, 'a> Evaluator<'e, 'a> {
    /// The value of an expression.
    ///
    /// # Errors
    /// What cannot be computed, or the end of the budget.
    pub fn eval(&mut self, expr: &'e Expr) -> Outcome<Value<'a>> {
        Ok(match &expr.node {
            Node::Null => Value::Null,
            Node::Bool(value) => Value::Bool(*value),
            Node::Int(value) => Value::Int(*value),
            Node::Uint(value) => Value::Uint(*value),
            Node::Double(value) => Value::Double(*value),
            Node::String(text) => Value::String(Text::Shared(text.clone())),
            Node::Bytes(bytes) => Value::Bytes(bytes.clone()),
            Node::Ident(name) => return self.ident(name),
            Node::Select { of, field, optional } => {
                let name = if self.qualified.is_empty() { None } else { expr.path() };
                return match name.filter(|name| self.is_qualified(name)) {
                    Some(name) => self.ident(&name),
                    None => self.select(of, field, *optional),
                };
            }
            Node::Has { of, field } => {
                let name = if self.qualified.is_empty() { None } else { expr.tested_path() };
                if let Some(name) = name.filter(|name| self.is_qualified(name)) {
                    return self.ident(&name).map(|_| Value::Bool(true));
                }
                let found = self.eval(of)?;
                match inner(&found) {
                    Some(Value::Map(map)) => Value::Bool(map.field(field).is_some_and(|v| !matches!(v, Value::Null))),
                    Some(Value::List(_)) => return Err(Failure::NoSuchOverload),
                    // Null and scalars have no fields: policies guard with `has(params.spec)` and `has(oldObject.spec)`.
                    _ => Value::Bool(false),
                }
            }
            Node::Index { of, key, optional } => return self.index(of, key, *optional),
            Node::List(items) => {
                self.budget.spend(LIST)?;
                let mut all = Vec::with_capacity(items.len());
                for item in items {
                    all.extend(self.item(item)?);
                }
                return Value::list(all);
            }
            Node::Map(entries) => {
                self.budget.spend(MAP)?;
                let mut all = Entries::new();
                for entry in entries {
                    let key = self.eval(&entry.key)?;
                    let value = self.eval(&entry.value)?;
                    if let Some(value) = kept(value, entry.optional) {
                        insert(&mut all, Key::of(&key)?, value)?;
                    }
                }
                return Value::map(all);
            }
            Node::Struct { name, fields } => {
                self.budget.spend(STRUCT)?;
                let mut all = Entries::new();
                for (field, item) in fields {
                    if let Some(value) = self.item(item)? {
                        insert(&mut all, Key::String(Text::Shared(field.clone())), value)?;
                    }
                }
                return Value::map_from(Origin::Initializer(name.clone()), all);
            }
            Node::Call { name, target, args } => return self.call(name, target.as_deref(), args),
            Node::Not(inner) => {
                self.budget.spend(1)?;
                Value::Bool(!truth(&self.eval(inner)?)?)
            }
            Node::Negate(inner) => {
                self.budget.spend(1)?;
                match self.eval(inner)? {
                    Value::Int(number) => match number.checked_neg() {
                        Some(number) => Value::Int(number),
                        None => return fail("integer overflow"),
                    },
                    Value::Double(number) => Value::Double(-number),
                    Value::Duration(duration) => match duration.checked_neg() {
                        Some(duration) => Value::Duration(duration),
                        None => return fail("integer overflow"),
                    },
                    _ => return Err(Failure::NoSuchOverload),
                }
            }
            Node::Binary(operator, left, right) => {
                let (left, right) = (self.eval(left)?, self.eval(right)?);
                return self.binary(*operator, &left, &right);
            }
            Node::And(terms) => Value::Bool(self.until(terms, false)?),
            Node::Or(terms) => Value::Bool(self.until(terms, true)?),
            Node::Choose(parts) => {
                let chosen = if truth(&self.eval(&parts[0])?)? { &parts[1] } else { &parts[2] };
                return self.eval(chosen);
            }
            Node::Loop(it) => return self.each(it),
            Node::Bind(it) => {
                let value = self.eval(&it.value)?;
                self.locals.push((it.name.as_str(), value));
                let body = self.eval(&it.body);
                self.locals.pop();
                return body;
            }
        })
    }

    /// Ends with the first term that decides; what another term could not compute counts only when none does.
    fn until(&mut self, terms: &'e [Expr], decides: bool) -> Outcome<bool> {
        let mut failed = None;
        for term in terms {
            match self.eval(term).and_then(|value| truth(&value)) {
                Ok(value) if value == decides => return Ok(decides),
                Ok(_) => {}
                Err(Failure::Exceeded) => return Err(Failure::Exceeded),
                Err(error) => failed = failed.or(Some(error)),
            }
        }
        failed.map_or(Ok(!decides), Err)
    }

    fn ident(&mut self, name: &str) -> Outcome<Value<'a>> {
        self.budget.spend(1)?;
        if let Some((_, value)) = self.locals.iter().rev().find(|(local, _)| *local == name) {
            return Ok(value.clone());
        }
        match (self.variables)(name, self.budget)? {
            Some(value) => Ok(value),
            None if is_type(name) => Ok(Value::Type(Text::Shared(name.into()))),
            None => fail(format!("no such attribute(s): {name}")),
        }
    }

    fn is_qualified(&self, name: &str) -> bool {
        let root = name.split('.').next().unwrap_or_default();
        self.qualified.contains(name) && !self.locals.iter().any(|(local, _)| *local == root)
    }

    fn select(&mut self, of: &'e Expr, field: &str, optional: bool) -> Outcome<Value<'a>> {
        let found = self.eval(of)?;
        self.budget.spend(1)?;
        let is_optional = optional || matches!(found, Value::Optional(_));
        let value = match inner(&found) {
            Some(Value::Map(map)) => map.field(field).or_else(|| map.default_value()),
            Some(Value::List(_)) => return Err(Failure::NoSuchOverload),
            _ => None,
        };
        if let Some(Value::Bytes(bytes)) = &value {
            // They were decoded for this.
            self.budget.spend(bytes.len() as u64 / 100)?;
        }
        match value {
            value if is_optional => Value::optional(value),
            Some(value) => Ok(value),
            None => fail(format!("no such key: {field}")),
        }
    }

    fn index(&mut self, of: &'e Expr, key: &'e Expr, optional: bool) -> Outcome<Value<'a>> {
        let (found, key) = (self.eval(of)?, self.eval(key)?);
        self.budget.spend(1)?;
        let is_optional = optional || matches!(found, Value::Optional(_));
        let (value, missing) = match (inner(&found), &key) {
            (Some(Value::List(list)), key) => {
                let at = match key {
                    Value::Int(at) => usize::try_from(*at).ok(),
                    Value::Uint(at) => usize::try_from(*at).ok(),
                    Value::Double(at) if at.fract() == 0.0 && *at >= 0.0 => Some(*at as usize),
                    _ => return Err(Failure::NoSuchOverload),
                };
                (at.and_then(|at| list.get(at)), "index out of bounds")
            }
            (Some(Value::Map(map)), key) => (map.get(key).or_else(|| map.default_value()), "no such key"),
            _ => (None, "no such key"),
        };
        match value {
            value if is_optional => Value::optional(value),
            Some(value) => Ok(value),
            None => fail(format!("{missing}: {}", functions::print(&key))),
        }
    }

    fn item(&mut self, item: &'e Item) -> Outcome<Option<Value<'a>>> {
        Ok(kept(self.eval(&item.value)?, item.optional))
    }

    fn binary(&mut self, operator: Binary, a: &Value<'a>, b: &Value<'a>) -> Outcome<Value<'a>> {
        let ordered = |wanted: &[Ordering]| match compare::order(a, b) {
            Some(order) => Ok(Value::Bool(wanted.contains(&order))),
            // Not a number is neither less nor greater.
            None if matches!((a, b), (Value::Double(_), _) | (_, Value::Double(_))) => Ok(Value::Bool(false)),
            None => Err(Failure::NoSuchOverload),
        };
        let read = a.size().min(b.size()).div_ceil(10).max(1);
        match operator {
            Binary::In => self.budget.spend(1)?,
            Binary::Add => self.budget.spend(a.size().saturating_add(b.size()).div_ceil(10).max(1))?,
            _ => self.budget.spend(read)?,
        }
        match operator {
            Binary::Equal => Ok(Value::Bool(compare::equal(a, b, self.budget)?)),
            Binary::NotEqual => Ok(Value::Bool(!compare::equal(a, b, self.budget)?)),
            Binary::Less => ordered(&[Ordering::Less]),
            Binary::LessEqual => ordered(&[Ordering::Less, Ordering::Equal]),
            Binary::Greater => ordered(&[Ordering::Greater]),
            Binary::GreaterEqual => ordered(&[Ordering::Greater, Ordering::Equal]),
            Binary::In => match b {
                Value::List(list) => Ok(Value::Bool(compare::position(list, a, self.budget)?.is_some())),
                Value::Map(map) => Ok(Value::Bool(map.get(a).is_some())),
                _ => Err(Failure::NoSuchOverload),
            },
            _ => match (operator, a, b) {
                (Binary::Add, Value::List(a), Value::List(b)) => compare::add(a, b, self.budget),
                _ => functions::arithmetic(operator, a, b),
            },
        }
    }

    fn call(&mut self, name: &str, target: Option<&'e Expr>, args: &'e [Expr]) -> Outcome<Value<'a>> {
        if let ("or" | "orValue", Some(optional), [fallback]) = (name, target, args) {
            return self.or(optional, fallback, name == "orValue");
        }
        let mut values = Vec::with_capacity(args.len() + 1);
        for arg in target.into_iter().chain(args) {
            values.push(self.eval(arg)?);
        }
        let sizes: Vec<u64> = values.iter().map(Value::size).collect();
        let alike = library::overloads(name).iter().find(|o| o.args.len() == values.len());
        self.budget.spend(alike.map_or(1, |overload| overload.cost.of(&sizes)).max(1))?;
        if let Some(Value::Host(state)) = values.first() {
            let Some(host) = self.host else { return fail("no authorizer is available in this context") };
            return functions::authorize(host, name, state, &values[1..]);
        }
        functions::call(name, target.is_some(), &values, self.budget)
    }

    /// Evaluates the fallback only if the optional is empty.
    fn or(&mut self, optional: &'e Expr, fallback: &'e Expr, unwraps: bool) -> Outcome<Value<'a>> {
        self.budget.spend(1)?;
        match self.eval(optional)? {
            Value::Optional(None) => self.eval(fallback),
            Value::Optional(Some(inner)) if unwraps => Ok(inner.of.clone()),
            present @ Value::Optional(_) => Ok(present),
            _ => Err(Failure::NoSuchOverload),
        }
    }

    fn each(&mut self, it: &'e Loop) -> Outcome<Value<'a>> {
        let range = self.eval(&it.range)?;
        if let (Fold::Optional | Fold::OptionalFlat, Value::Optional(inner)) = (it.fold, &range) {
            let Some(value) = inner else { return Ok(Value::Optional(None)) };
            self.locals.push((it.value.as_str(), value.of.clone()));
            let body = self.eval(&it.body);
            self.locals.pop();
            return if it.fold == Fold::Optional { Value::optional(Some(body?)) } else { body };
        }
        let depth = self.locals.len();
        let outcome = match &range {
            Value::List(list) => self.fold(it, list_entries(list)),
            Value::Map(map) => self.fold(it, map_entries(map, it.key.is_some())),
            _ => Err(Failure::NoSuchOverload),
        };
        self.locals.truncate(depth);
        outcome
    }

    fn fold(&mut self, it: &'e Loop, entries: Rounds<'_, 'a>) -> Outcome<Value<'a>> {
        let depth = self.locals.len();
        let (mut list, mut map, mut sorted) = (Vec::new(), Entries::new(), Vec::new());
        let (mut count, mut failed) = (0, None);
        for (key, value) in entries {
            self.budget.spend(ROUND)?;
            self.locals.truncate(depth);
            if let Some(name) = &it.key {
                self.locals.push((name.as_str(), key.clone()));
            }
            self.locals.push((it.value.as_str(), value.clone()));
            if let Some(filter) = &it.filter
                && !truth(&self.eval(filter)?)?
            {
                continue;
            }
            let body = self.eval(&it.body);
            match it.fold {
                Fold::All | Fold::Exists => {
                    let decides = it.fold == Fold::Exists;
                    match body.and_then(|body| truth(&body)) {
                        Ok(body) if body == decides => return Ok(Value::Bool(decides)),
                        Ok(_) => {}
                        Err(Failure::Exceeded) => return Err(Failure::Exceeded),
                        Err(error) => failed = failed.or(Some(error)),
                    }
                }
                Fold::ExistsOne => count += usize::from(truth(&body?)?),
                Fold::Filter => {
                    if truth(&body?)? {
                        list.push(value);
                    }
                }
                Fold::List => list.push(body?),
                Fold::Map => insert(&mut map, Key::of(&key)?, body?)?,
                Fold::Entries => match body? {
                    Value::Map(entry) => {
                        for (key, value) in entry.iter() {
                            self.budget.step()?;
                            insert(&mut map, key, value)?;
                        }
                    }
                    _ => return Err(Failure::NoSuchOverload),
                },
                Fold::Sort => sorted.push((body?, value)),
                Fold::Optional | Fold::OptionalFlat => return Err(Failure::NoSuchOverload),
            }
        }
        if let Some(error) = failed {
            return Err(error);
        }
        Ok(match it.fold {
            Fold::All => Value::Bool(true),
            Fold::Exists => Value::Bool(false),
            Fold::ExistsOne => Value::Bool(count == 1),
            Fold::Map | Fold::Entries => return Value::map(map),
            Fold::Sort => {
                compare::sort(&mut sorted, self.budget)?;
                return Value::list(sorted.into_iter().map(|(_, value)| value).collect());
            }
            _ => return Value::list(list),
        })
    }
}

type Rounds<'r, 'a> = Box<dyn Iterator<Item = (Value<'a>, Value<'a>)> + 'r>;

fn list_entries<'r, 'a>(list: &'r List<'a>) -> Rounds<'r, 'a> {
    Box::new(list.iter().enumerate().map(|(index, value)| (Value::Int(index as i64), value)))
}

/// With one name a map is walked by its keys.
fn map_entries<'r, 'a>(map: &'r Map<'a>, both: bool) -> Rounds<'r, 'a> {
    Box::new(map.iter().map(move |(key, value)| {
        let key = key.value();
        if both { (key, value) } else { (key.clone(), key) }
    }))
}

fn insert<'a>(entries: &mut Entries<'a>, key: Key<'a>, value: Value<'a>) -> Outcome<()> {
    match entries.insert(key, value) {
        None => Ok(()),
        Some(_) => fail("insert failed: key already exists"),
    }
}

/// The value, or what an optional holds.
fn inner<'r, 'a>(value: &'r Value<'a>) -> Option<&'r Value<'a>> {
    match value {
        Value::Optional(inner) => inner.as_ref().map(|made| &made.of),
        other => Some(other),
    }
}

/// What an optional element adds.
fn kept<'a>(value: Value<'a>, optional: bool) -> Option<Value<'a>> {
    match value {
        Value::Optional(inner) if optional => inner.map(|made| made.of.clone()),
        other => Some(other),
    }
}
