//! Values against schemas, with the texts of `kube-openapi/pkg/validation/validate`.

use std::cell::Cell;
use std::collections::{HashMap, HashSet};

use coracle_apimachinery::budget;
use coracle_apimachinery::field::{ErrorList, FieldError, quote};
use coracle_apimachinery::regexp::{self, Exhausted, Steps};
use serde_json::{Number, Value};

use super::{Additional, Items, Limits, Object, Path, Structural, Type};

/// Pairs of value and schema node that are checked: alternatives multiply what a short schema asks for. Long texts count more, and
/// so do errors with long paths.
const STEPS_MAX: u64 = 5_000_000;
/// What the text of an error costs more than a value without any.
const ERROR_STEPS: usize = 20;
/// Steps of a regular expression that count as one.
const PATTERN_STEPS: u64 = 32;

/// What is wrong with a new value. `at` is its path; empty for a whole object.
pub fn validate(schema: &Structural, value: &Value, at: &str) -> ErrorList {
    run(schema, value, None, at)
}

/// What is wrong with an updated value. Errors in parts that did not change are passed over, so that a schema that became
/// stricter does not lock old objects.
pub fn validate_update(schema: &Structural, value: &Value, old: &Value) -> ErrorList {
    run(schema, value, Some(old), "")
}

/// As [`validate_update`], for the status subresource: only `status` is checked, and messages have paths relative to it.
pub fn validate_status(schema: &Structural, object: &Value, old: &Value) -> ErrorList {
    match (schema.property("status"), object.get("status")) {
        (Some(schema), Some(status)) => run(schema, status, old.get("status"), "status"),
        _ => ErrorList::new(),
    }
}

fn run(schema: &Structural, value: &Value, old: Option<&Value>, at: &str) -> ErrorList {
    let walk = Walk { at, steps: Cell::new(0) };
    let mut found = walk.value(schema, value, old, &Path::Root);
    if walk.is_over() {
        return ErrorList::from([FieldError::invalid(null_path(at), "", "takes too long to validate")]);
    }
    let mut seen = HashSet::new();
    found.errors.retain(|error| seen.insert(error.to_string()));
    found.errors
}

/// Upstream prints a path that is not there so.
pub(super) fn null_path(at: &str) -> &str {
    if at.is_empty() { "<nil>" } else { at }
}

/// Errors, and how many checks were made and passed: of several alternatives the one that fits best reports its errors.
#[derive(Default)]
struct Found {
    errors: ErrorList,
    matches: u64,
}

impl Found {
    fn merge(&mut self, other: Found) {
        self.errors.extend(other.errors);
        self.matches += other.matches;
    }

    fn add(&mut self, error: FieldError) {
        self.errors.push(error);
    }

    /// Adds what a validator found, which counts `matches` for having been asked.
    fn asked(&mut self, matches: u64, other: Found) {
        self.merge(other);
        self.matches += matches;
    }
}

struct Walk<'a> {
    at: &'a str,
    steps: Cell<u64>,
}

/// What Go's validators call the type of a value.
fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Whether a list whose items have keys holds the same items as before.
fn is_reordered(schema: &Structural, value: &Value, old: Option<&Value>) -> bool {
    let (Value::Array(items), Some(Value::Array(old_items))) = (value, old) else { return false };
    let before = Correlation::new(&schema.list, old);
    items.len() == old_items.len() && items.iter().all(|item| before.of(item) == Some(item))
}

impl Walk<'_> {
    fn step(&self, count: usize) {
        budget::checkpoint();
        self.steps.set(self.steps.get().saturating_add(count as u64));
    }

    fn is_over(&self) -> bool {
        self.steps.get() > STEPS_MAX
    }

    fn value(&self, schema: &Structural, value: &Value, old: Option<&Value>, path: &Path<'_>) -> Found {
        self.step(1);
        let mut found = Found::default();
        if self.is_over() {
            return found;
        }
        let limits = schema.limits.as_deref();
        self.step(limits.map_or(0, |limits| limits.choices.len() / 16));
        match self.type_error(schema, value, path) {
            Some(error) => found.add(error),
            None if schema.ty.is_some() || schema.int_or_string => found.matches += 1,
            None => {}
        }
        if let Some(limits) = limits.filter(|_| !value.is_null()) {
            found.merge(self.alternatives(limits, value, old, path));
        }
        match value {
            Value::String(text) => found.asked(1, self.string(limits, text, path)),
            Value::Number(number) => found.asked(2, self.number(limits, number, path)),
            Value::Array(items) => found.asked(2, self.items(schema, items, old, path)),
            Value::Object(map) => found.asked(1, self.object(schema, map, old, path)),
            _ => {}
        }
        if let Some(limits) = limits.filter(|limits| !limits.choices.is_empty())
            && !limits.choices.iter().any(|choice| is_same(choice, value))
        {
            let choices: Vec<String> = limits.choices.iter().map(print).collect();
            let choices: Vec<&str> = choices.iter().map(String::as_str).collect();
            self.step(value.as_str().map_or(0, str::len) + choices.len());
            found.add(FieldError::not_supported(self.path(path), value.clone(), &choices));
        }
        if !found.errors.is_empty() {
            self.step(ERROR_STEPS);
            if old == Some(value) || is_reordered(schema, value, old) {
                found.errors.clear();
            }
        }
        found
    }

    /// The path as an error shows it.
    fn path(&self, path: &Path<'_>) -> String {
        let path = path.to_string();
        self.step(path.len());
        match (self.at, path.as_str()) {
            ("", "") => "<nil>".to_owned(),
            (at, "") => at.to_owned(),
            ("", _) => path,
            (at, path) => format!("{at}.{path}"),
        }
    }

    fn invalid(&self, path: &Path<'_>, value: impl Into<Value>, what: String) -> FieldError {
        let value = value.into();
        self.step(value.as_str().map_or(0, str::len));
        FieldError::invalid(self.path(path), value, format!("{path} in body {what}"))
    }

    /// An error of a whole group of schemas.
    fn group(&self, path: &Path<'_>, what: &str) -> FieldError {
        let path = path.to_string();
        self.step(path.len());
        FieldError::invalid(null_path(self.at), "", format!("{} must {what}", quote(&path)))
    }

    fn type_error(&self, schema: &Structural, value: &Value, path: &Path<'_>) -> Option<FieldError> {
        let wanted = match schema.ty {
            _ if schema.int_or_string => "integer,string",
            Some(ty) => ty.name(),
            None => return None,
        };
        let mut is = type_name(value);
        let fits = match value {
            Value::Null => schema.nullable,
            Value::Number(number) => {
                schema.int_or_string
                    || schema.ty == Some(Type::Number)
                    || schema.ty == Some(Type::Integer)
                        && (!number.is_f64() || number.as_f64().is_some_and(|number| number.fract() == 0.0))
            }
            Value::String(_) => schema.int_or_string || schema.ty == Some(Type::String),
            _ => wanted == is,
        };
        if fits {
            return None;
        }
        let mut wanted = wanted;
        if let Some(limits) = &schema.limits
            && let Some(format) =
                limits.number_format.filter(|_| !value.is_string()).or(limits.format.map(|format| format.name()))
            && !matches!(value, Value::Null | Value::Array(_))
        {
            wanted = format;
            is = match value {
                Value::Number(number) if number.is_f64() => "float64",
                Value::Number(_) => "int64",
                _ => "",
            };
        }
        let detail = format!("{path} in body must be of type {wanted}: {}", quote(is));
        Some(FieldError::type_invalid(self.path(path), is, detail))
    }

    fn string(&self, limits: Option<&Limits>, text: &str, path: &Path<'_>) -> Found {
        let mut found = Found::default();
        let Some(limits) = limits else { return found };
        let length = || i64::try_from(text.chars().count()).unwrap_or(i64::MAX);
        if let Some(max) = limits.max_length.filter(|max| length() > *max) {
            found.add(FieldError::too_long(self.path(path), usize::try_from(max).unwrap_or(0)));
        } else if let Some(min) = limits.min_length.filter(|min| length() < *min) {
            found.add(self.invalid(path, text, format!("should be at least {min} chars long")));
        } else if let Some(pattern) = &limits.pattern {
            let granted = STEPS_MAX.saturating_sub(self.steps.get()) * PATTERN_STEPS;
            let mut steps = Steps::new(granted);
            let outcome = regexp::cached(pattern, &mut steps).map(|compiled| compiled.is_match(text, &mut steps));
            // When they have run out, this ends the walk, so `not` and `oneOf` never take that for a mismatch.
            self.step(((granted - steps.left()) / PATTERN_STEPS) as usize + 1 + pattern.len() / 100);
            match outcome {
                Ok(Ok(true) | Err(Exhausted)) => {}
                Ok(Ok(false)) => found.add(self.invalid(path, text, format!("should match '{pattern}'"))),
                Err(error) => {
                    let what = format!("should match '{pattern}, but pattern is invalid: {error}'");
                    found.add(self.invalid(path, text, what));
                }
            }
        }
        self.step(limits.format.map_or(0, |_| text.len() / 10));
        if let Some(format) = limits.format.filter(|format| !format.matches(text)) {
            self.step(text.len());
            let detail = format!("{path} in body must be of type {}: {}", format.name(), quote(text));
            found.add(FieldError::type_invalid(self.path(path), text, detail));
        }
        found
    }

    fn number(&self, limits: Option<&Limits>, number: &Number, path: &Path<'_>) -> Found {
        let mut found = Found::default();
        let Some(limits) = limits else { return found };
        let value = number.as_f64().unwrap_or_default();
        let whole = !number.is_f64();
        let shown = |bound: f64| if whole { (bound as i64).to_string() } else { print_float(bound) };
        let bound = |bound: f64| if whole { bound.trunc() } else { bound };
        if let Some(factor) = limits.multiple_of {
            let rest = if whole && factor >= 1.0 { value % factor.trunc() } else { (value / factor).fract() };
            if factor <= 0.0 || rest.abs() > 1e-9 && (1.0 - rest.abs()) > 1e-9 {
                found.add(self.invalid(path, number.clone(), format!("should be a multiple of {}", shown(factor))));
            }
        }
        if let Some(max) = limits.maximum {
            let exclusive = limits.exclusive_maximum;
            if value > bound(max) || exclusive && value == bound(max) {
                let than = if exclusive { "less than" } else { "less than or equal to" };
                found.add(self.invalid(path, number.clone(), format!("should be {than} {}", shown(max))));
            }
        }
        if let Some(min) = limits.minimum {
            let exclusive = limits.exclusive_minimum;
            if value < bound(min) || exclusive && value == bound(min) {
                let than = if exclusive { "greater than" } else { "greater than or equal to" };
                found.add(self.invalid(path, number.clone(), format!("should be {than} {}", shown(min))));
            }
        }
        found
    }

    fn items(&self, schema: &Structural, items: &[Value], old: Option<&Value>, path: &Path<'_>) -> Found {
        let mut found = Found::default();
        if let Some(item_schema) = schema.items.as_deref() {
            let before = Correlation::new(&schema.list, old);
            for (index, item) in items.iter().enumerate().take_while(|_| !self.is_over()) {
                found.merge(self.value(item_schema, item, before.of(item), &Path::Item(path, index)));
            }
        }
        let count = i64::try_from(items.len()).unwrap_or(i64::MAX);
        let Some(limits) = schema.limits.as_deref() else { return found };
        if let Some(min) = limits.min_items.filter(|min| count < *min) {
            found.add(self.invalid(path, count, format!("should have at least {min} items")));
        }
        if let Some(max) = limits.max_items.filter(|max| count > *max) {
            found.add(FieldError::too_many(self.path(path), items.len(), usize::try_from(max).unwrap_or(0)));
        }
        found
    }

    fn object(&self, schema: &Structural, map: &Object, old: Option<&Value>, path: &Path<'_>) -> Found {
        let mut found = Found::default();
        let count = i64::try_from(map.len()).unwrap_or(i64::MAX);
        let limits = schema.limits.as_deref();
        if let Some(min) = limits.and_then(|limits| limits.min_properties).filter(|min| count < *min) {
            found.add(self.invalid(path, count, format!("should have at least {min} properties")));
        }
        if let Some(max) = limits.and_then(|limits| limits.max_properties).filter(|max| count > *max) {
            found.add(FieldError::too_many(self.path(path), map.len(), usize::try_from(max).unwrap_or(0)));
        }
        for (name, value) in map.iter().take_while(|_| !self.is_over()) {
            let below = match (schema.property(name), &schema.additional) {
                (Some(property), _) => property,
                (None, Additional::Of(of)) => of,
                _ => continue,
            };
            // Type and version of an object are never old.
            let old = old.filter(|_| !matches!(path, Path::Root) || !matches!(name.as_str(), "apiVersion" | "kind"));
            let old = old.and_then(|old| old.get(name));
            found.merge(self.value(below, value, old, &Path::Field(path, name)));
        }
        for name in limits.into_iter().flat_map(|limits| &limits.required).take_while(|_| !self.is_over()) {
            if !map.contains_key(name) {
                found.add(FieldError::required(self.path(&Path::Field(path, name)), ""));
            }
        }
        found
    }

    /// `anyOf`, `oneOf`, `allOf` and `not`
    fn alternatives(&self, limits: &Limits, value: &Value, old: Option<&Value>, path: &Path<'_>) -> Found {
        let mut found = Found::default();
        let each = |schemas: &[Structural]| -> Vec<Found> {
            schemas.iter().take_while(|_| !self.is_over()).map(|schema| self.value(schema, value, old, path)).collect()
        };
        if !limits.any_of.is_empty() {
            let mut results = each(&limits.any_of);
            match results.iter().position(|result| result.errors.is_empty()) {
                Some(first) => found.merge(results.swap_remove(first)),
                None => {
                    found.add(self.group(path, "validate at least one schema (anyOf)"));
                    found.merge(best(results));
                }
            }
        }
        if !limits.one_of.is_empty() {
            let mut results = each(&limits.one_of);
            match results.iter().filter(|result| result.errors.is_empty()).count() {
                1 => {
                    let first = results.iter().position(|result| result.errors.is_empty()).unwrap_or(0);
                    found.merge(results.swap_remove(first));
                }
                0 => {
                    found.add(self.group(path, "validate one and only one schema (oneOf). Found none valid"));
                    found.merge(best(results));
                }
                many => {
                    let what = format!("validate one and only one schema (oneOf). Found {many} valid alternatives");
                    found.add(self.group(path, &what));
                }
            }
        }
        if !limits.all_of.is_empty() {
            let results = each(&limits.all_of);
            let valid = results.iter().filter(|result| result.errors.is_empty()).count();
            let all = valid == results.len();
            results.into_iter().for_each(|result| found.merge(result));
            if !all {
                let none = if valid == 0 { ". None validated" } else { "" };
                found.add(self.group(path, &format!("validate all the schemas (allOf){none}")));
            }
        }
        if let Some(not) = &limits.not
            && self.value(not, value, old, path).errors.is_empty()
        {
            found.add(self.group(path, "not validate the schema (not)"));
        }
        found
    }
}

/// The result with the most passed checks; of equals the first.
fn best(results: Vec<Found>) -> Found {
    let best = results.into_iter().reduce(|best, next| if next.matches > best.matches { next } else { best });
    best.unwrap_or_default()
}

/// The items of the old list by their keys: only those of [`Items::Map`] are found again.
pub(super) struct Correlation<'v> {
    keys: &'v [String],
    known: HashMap<String, &'v Value>,
}

impl<'v> Correlation<'v> {
    pub fn new(list: &'v Items, old: Option<&'v Value>) -> Correlation<'v> {
        let mut correlation = Correlation { keys: &[], known: HashMap::new() };
        if let (Items::Map(keys), Some(Value::Array(items))) = (list, old) {
            correlation.keys = keys;
            for item in items {
                let key = correlation.key(item);
                correlation.known.entry(key).or_insert(item);
            }
        }
        correlation
    }

    pub fn of(&self, item: &Value) -> Option<&'v Value> {
        if self.known.is_empty() { None } else { self.known.get(&self.key(item)).copied() }
    }

    fn key(&self, item: &Value) -> String {
        let values: Vec<&Value> = self.keys.iter().map(|key| item.get(key).unwrap_or(&Value::Null)).collect();
        serde_json::to_string(&values).unwrap_or_default()
    }
}

/// Equality in which 1 is 1.0.
fn is_same(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => a == b || a.as_f64() == b.as_f64(),
        (a, b) => a == b,
    }
}

fn print(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// As Go's `%v`.
fn print_float(number: f64) -> String {
    if number != 0.0 && !(1e-4..1e21).contains(&number.abs()) {
        let text = format!("{number:e}");
        let (digits, exponent) = text.split_once('e').unwrap_or((text.as_str(), "0"));
        let exponent: i32 = exponent.parse().unwrap_or(0);
        return format!("{digits}e{}{:02}", if exponent < 0 { '-' } else { '+' }, exponent.abs());
    }
    number.to_string()
}
