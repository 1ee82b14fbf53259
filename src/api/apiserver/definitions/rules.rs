//! `x-kubernetes-validations`: what rules of a schema say of values, and whether they may be used at all.

use super::cost::Costs;
use coracle_apimachinery::field::{ErrorList, ErrorType, FieldError, quote};
use coracle_cel::types::{self, Merge, REQUEST_MAX, Type};
use coracle_cel::value::Value;
use coracle_cel::{Budget, Failure, Program, Scope};
use coracle_schema::structural::{Additional, Items, Limits, Structural, Type as Kind, path_steps};
use serde_json::Value as Json;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// What all rules of one object may cost.
const OBJECT_BUDGET: u64 = 10_000_000;
/// Longest text that a `messageExpression` may make, in bytes.
const MESSAGE_MAX: usize = 5 * 1024;
/// Bytes that estimates assume for an object's name: four for each of 253 characters.
const NAME_MAX: u64 = 4 * 253;
const OVER_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// The rules of a schema node and of those below it.
#[derive(Debug)]
pub struct Rules {
    /// The type of the values here.
    ty: Type,
    /// The type by its name in the schema, which errors show as the value.
    kind: &'static str,
    own: Vec<Rule>,
    properties: BTreeMap<String, Rules>,
    additional: Option<Box<Rules>>,
    items: Option<Box<Rules>>,
    /// The fields that tell items apart; empty: items have no counterpart in the old list.
    keys: Vec<String>,
}

#[derive(Debug)]
struct Rule {
    /// The compiled expression, or why there is none.
    program: Result<Program, String>,
    uses_old: bool,
    /// `oldSelf` is an optional, and the rule holds for new values too.
    optional_old: bool,
    message: Option<Program>,
    /// What is wrong when the rule does not hold and no expression says so.
    text: String,
    source: String,
    reason: String,
    /// `.a.b` below the value, empty for the value itself.
    field: String,
}

/// Where a compilation is, and what it found.
struct Site<'s> {
    path: String,
    /// How many values there can be here; none when nothing bounds them.
    count: Option<u64>,
    /// The list or map whose values have no counterpart in the old object.
    unrelated: Option<String>,
    /// Whether the rules are about to be stored.
    is_new: bool,
    costs: &'s mut Costs,
    errors: &'s mut ErrorList,
}

impl Rules {
    /// The rules of the schema of an object; none when there are none.
    pub fn compile(schema: &Structural) -> Option<Rules> {
        let (mut costs, mut errors) = (Costs::default(), ErrorList::new());
        let mut site = Site {
            path: String::new(),
            count: Some(1),
            unrelated: None,
            is_new: false,
            costs: &mut costs,
            errors: &mut errors,
        };
        compile(schema, true, &mut site).rules
    }

    /// All that keeps the rules of a schema from being used.
    pub fn check(schema: &Structural, path: &str) -> ErrorList {
        let (mut costs, mut errors) = (Costs::default(), ErrorList::new());
        let mut site = Site {
            path: path.to_owned(),
            count: Some(1),
            unrelated: None,
            is_new: true,
            costs: &mut costs,
            errors: &mut errors,
        };
        compile(schema, true, &mut site);
        errors.extend(costs.total_errors(path));
        errors
    }

    /// What the rules say of a new or changed object.
    pub fn validate(&self, object: &Json, old: Option<&Json>) -> ErrorList {
        let mut run = Run { left: OBJECT_BUDGET, errors: ErrorList::new() };
        // An error that ends the run is among the errors.
        let _ = run.value(self, object, old, None, "");
        run.errors
    }
}

/// A node after compilation.
struct Compiled {
    /// None where no schema says what values are: rules cannot see them.
    ty: Option<Type>,
    /// The least bytes that a value takes in JSON.
    least: u64,
    rules: Option<Rules>,
}

fn compile(schema: &Structural, whole: bool, site: &mut Site<'_>) -> Compiled {
    let limits = schema.limits.as_deref();
    let mut rules = Rules {
        ty: Type::Dyn,
        kind: schema.ty.map_or("", Kind::name),
        own: Vec::new(),
        properties: BTreeMap::new(),
        additional: None,
        items: None,
        keys: Vec::new(),
    };
    let (ty, least) = match schema.ty {
        _ if schema.int_or_string => (Some(Type::Dyn), 1),
        Some(Kind::Array) => list(schema, limits, &mut rules, site),
        Some(Kind::Object) => object(schema, limits, whole, &mut rules, site),
        Some(Kind::String) => string(limits),
        Some(Kind::Boolean) => (Some(Type::Bool), 4),
        Some(Kind::Integer) => (Some(Type::Int), 1),
        Some(Kind::Number) => (Some(Type::Double), 1),
        None => (None, 1),
    };
    let has_own = !schema.rules.is_empty();
    match &ty {
        Some(ty) => {
            rules.ty = ty.clone();
            rules.own = own(schema, ty, least, site);
        }
        None if has_own => {
            let path = format!("{}.x-kubernetes-validations", site.path);
            site.errors.push(FieldError::internal(path, "unable to convert structural schema to CEL declarations"));
        }
        None => {}
    }
    let is_empty = !has_own && rules.properties.is_empty() && rules.additional.is_none() && rules.items.is_none();
    Compiled { ty, least, rules: (!is_empty).then_some(rules) }
}

/// Compiles a schema below another one. `count`: how many values it has in each value above, if that is bounded.
fn below(schema: &Structural, step: &str, count: Option<u64>, unrelated: bool, site: &mut Site<'_>) -> Compiled {
    let length = site.path.len();
    let (before, related) = (site.count, site.unrelated.clone());
    if unrelated && site.unrelated.is_none() {
        site.unrelated = Some(site.path.clone());
    }
    site.path.push_str(step);
    site.count = before.zip(count).map(|(all, each)| all.saturating_mul(each));
    let compiled = compile(schema, schema.embedded, site);
    site.path.truncate(length);
    (site.count, site.unrelated) = (before, related);
    compiled
}

fn size(limit: Option<i64>) -> Option<u64> {
    limit.map(|limit| u64::try_from(limit).unwrap_or(0))
}

fn list(schema: &Structural, limits: Option<&Limits>, rules: &mut Rules, site: &mut Site<'_>) -> (Option<Type>, u64) {
    let Some(items) = schema.items.as_deref() else { return (None, 2) };
    let max = size(limits.and_then(|limits| limits.max_items));
    let (merge, keys) = match &schema.list {
        Items::Atomic => (Merge::Atomic, Vec::new()),
        Items::Set => (Merge::Set, Vec::new()),
        Items::Map(keys) => (Merge::Keys(keys.clone()), keys.clone()),
    };
    let compiled = below(items, ".items", max, keys.is_empty(), site);
    rules.items = compiled.rules.map(Box::new);
    rules.keys = keys;
    let ty = compiled.ty.map(|item| {
        let max = max.unwrap_or((REQUEST_MAX - 2) / (compiled.least + 1));
        Type::List(Arc::new(types::List { item, max, merge }))
    });
    (ty, 2)
}

fn object(
    schema: &Structural,
    limits: Option<&Limits>,
    whole: bool,
    rules: &mut Rules,
    site: &mut Site<'_>,
) -> (Option<Type>, u64) {
    if let Additional::Of(of) = &schema.additional {
        let max = size(limits.and_then(|limits| limits.max_properties));
        let compiled = below(of, ".additionalProperties", max, false, site);
        rules.additional = compiled.rules.map(Box::new);
        let ty = compiled.ty.map(|value| {
            let max = max.unwrap_or((REQUEST_MAX - 2) / (compiled.least + 6));
            // A schema cannot limit the length of keys, so upstream estimates it as zero.
            Type::Map(Arc::new(types::Map { key: Type::String { max: 0 }, value, max }))
        });
        return (ty, 2);
    }
    let mut fields = BTreeMap::new();
    let mut least = 2;
    for (name, property) in schema.properties() {
        let compiled = below(property, &format!(".properties[{name}]"), Some(1), false, site);
        if let Some(below) = compiled.rules {
            rules.properties.insert(name.to_owned(), below);
        }
        let Some(ty) = compiled.ty else { continue };
        let is_required = limits.is_some_and(|limits| limits.required.iter().any(|required| required == name));
        if is_required && property.default.is_none() {
            least += name.len() as u64 + compiled.least + 4;
        }
        if types::is_reachable(name) {
            fields.insert(types::escape(name), types::Field { json: name.to_owned(), ty });
        }
    }
    if whole {
        let names = ["name", "generateName"].map(|name| (name, name_type(fields.get("metadata"), name)));
        let metadata = Type::object("object", names);
        for (name, ty) in [("apiVersion", Type::STRING), ("kind", Type::STRING), ("metadata", metadata)] {
            fields.insert(name.to_owned(), types::Field { json: name.to_owned(), ty });
        }
    }
    // Each object has a type of its own: two with the same fields are still told apart.
    let name = format!("object{}", site.costs.next_name());
    (Some(Type::Object(Arc::new(types::Object { name, fields }))), least)
}

/// The type of `name` or `generateName`, given the `metadata` that the schema declares.
fn name_type(metadata: Option<&types::Field>, name: &str) -> Type {
    let declared = metadata.and_then(|metadata| match &metadata.ty {
        Type::Object(object) => object.field(name),
        _ => None,
    });
    let most = if name == "name" { NAME_MAX } else { NAME_MAX - 4 };
    Type::String { max: declared.map_or(most, |field| field.ty.max().min(most)) }
}

fn string(limits: Option<&Limits>) -> (Option<Type>, u64) {
    let format = limits.and_then(|limits| limits.format).map_or("", |format| format.name());
    let longest = |limits: &Limits| limits.choices.iter().filter_map(Json::as_str).map(str::len).max();
    let max = limits.and_then(|limits| size(limits.max_length));
    let max = match format {
        "byte" => return (Some(Type::Bytes { max: max.unwrap_or(REQUEST_MAX - 2) }), 2),
        "duration" => return (Some(Type::Duration), 4),
        "date" => return (Some(Type::Timestamp), 12),
        "date-time" => return (Some(Type::Timestamp), 22),
        // Lengths are in characters, sizes in bytes.
        _ => max.map(|max| max.saturating_mul(4)).or_else(|| limits.and_then(longest).map(|longest| longest as u64)),
    };
    (Some(Type::String { max: max.unwrap_or(REQUEST_MAX - 2) }), 2)
}

/// Compiles the rules of one node.
fn own(schema: &Structural, ty: &Type, least: u64, site: &mut Site<'_>) -> Vec<Rule> {
    let mut all = Vec::with_capacity(schema.rules.len());
    for (index, rule) in schema.rules.iter().enumerate() {
        let path = format!("{}.x-kubernetes-validations[{index}]", site.path);
        let text = |name: &str| rule.get(name).and_then(Json::as_str).unwrap_or_default();
        let optional_old = rule.get("optionalOldSelf").and_then(Json::as_bool);
        let old = match optional_old {
            Some(true) => Type::Optional(Arc::new(ty.clone())),
            _ => ty.clone(),
        };
        let scope = Scope::default().with("self", ty.clone()).with("oldSelf", old);
        let scope = if site.is_new { scope.for_new_expressions() } else { scope };
        let count = site.count.unwrap_or(REQUEST_MAX / (least + 1));
        let invalid = |field: &str, detail: String| FieldError {
            kind: ErrorType::Invalid,
            field: format!("{path}.{field}"),
            value: Some(print(rule)),
            detail,
        };
        let program = match Program::compile(text("rule"), &scope) {
            Err(error) => Err(format!("compilation failed: {error}")),
            Ok(program) if !matches!(program.ty, Type::Bool) => {
                Err("cel expression must evaluate to a bool".to_owned())
            }
            program => program,
        };
        let mut message = None;
        match &program {
            Err(error) => site.errors.push(invalid("rule", error.clone())),
            Ok(program) => {
                let cost = program.cost.saturating_mul(count);
                site.errors.extend(site.costs.add(&format!("{path}.rule"), "estimated rule cost", cost));
                match compile_message(text("messageExpression"), &scope) {
                    Err(error) => site.errors.push(invalid("messageExpression", error)),
                    Ok(Some(program)) => {
                        let (path, what) = (format!("{path}.messageExpression"), "estimated messageExpression cost");
                        site.errors.extend(site.costs.add(&path, what, program.cost));
                        message = Some(program);
                    }
                    Ok(None) => {}
                }
            }
        }
        let uses_old = program.as_ref().is_ok_and(|program| program.uses("oldSelf"));
        if let Some(within) = site.unrelated.as_ref().filter(|_| uses_old) {
            let detail = format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {within}");
            site.errors.push(FieldError::invalid(format!("{path}.rule"), text("rule"), detail));
        } else if let Some(optional) = optional_old.filter(|_| !uses_old && program.is_ok()) {
            let detail = "may not be set if oldSelf is not used in rule";
            site.errors.push(FieldError::invalid(format!("{path}.optionalOldSelf"), optional, detail));
        }
        let source = [text("message"), text("rule")].into_iter().find(|text| !text.is_empty()).unwrap_or_default();
        let source = source.trim().to_owned();
        all.push(Rule {
            program,
            uses_old,
            optional_old: optional_old == Some(true),
            message,
            text: if text("message").is_empty() { format!("failed rule: {source}") } else { source.clone() },
            source,
            reason: text("reason").to_owned(),
            field: path_steps(text("fieldPath"), true)
                .unwrap_or_default()
                .iter()
                .map(|step| format!(".{step}"))
                .collect(),
        });
    }
    all
}

fn compile_message(text: &str, scope: &Scope) -> Result<Option<Program>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let program =
        Program::compile(text, scope).map_err(|error| format!("messageExpression compilation failed: {error}"))?;
    match program.ty {
        Type::String { .. } => Ok(Some(program)),
        _ => Err("messageExpression must evaluate to a string".to_owned()),
    }
}

/// A rule as Go prints the struct.
fn print(rule: &Json) -> String {
    let text = |name: &str| quote(rule.get(name).and_then(Json::as_str).unwrap_or_default());
    format!(
        "apiextensions.ValidationRule{{Rule:{}, Message:{}, MessageExpression:{}, Reason:(*apiextensions.FieldValueErrorReason)(nil), FieldPath:{}, OptionalOldSelf:(*bool)(nil)}}",
        text("rule"),
        text("message"),
        text("messageExpression"),
        text("fieldPath"),
    )
}

/// One object being validated.
struct Run {
    left: u64,
    errors: ErrorList,
}

/// The run is over: what it cost is too much.
struct CostExceeded;

impl Run {
    /// `around` is the nearest value above that has an old counterpart, and that.
    fn value(
        &mut self,
        rules: &Rules,
        value: &Json,
        old: Option<&Json>,
        around: Option<(&Json, &Json)>,
        path: &str,
    ) -> Result<(), CostExceeded> {
        if value.is_null() {
            return Ok(());
        }
        // The name of a field may be as long as the whole object, and is in the path of all that is below it.
        self.pay(path.len() as u64 / 100, rules)?;
        for rule in &rules.own {
            self.rule(rules, rule, value, old, around, path)?;
        }
        let around = old.map(|old| (value, old)).or(around);
        match value {
            Json::Object(map) => {
                for (name, value) in map {
                    let old = old.and_then(|old| old.get(name));
                    if let Some(below) = rules.properties.get(name) {
                        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                        self.value(below, value, old, around, &path)?;
                    } else if let Some(below) = &rules.additional {
                        self.value(below, value, old, around, &format!("{path}[{name}]"))?;
                    }
                }
            }
            Json::Array(items) => {
                let Some(below) = &rules.items else { return Ok(()) };
                let key = |item: &Json| {
                    let values: Vec<&Json> = rules.keys.iter().filter_map(|key| item.get(key)).collect();
                    serde_json::to_string(&values).unwrap_or_default()
                };
                let old = old.and_then(Json::as_array).filter(|_| !rules.keys.is_empty());
                let known: HashMap<String, &Json> = old.into_iter().flatten().map(|item| (key(item), item)).collect();
                for (index, item) in items.iter().enumerate() {
                    let old = if known.is_empty() { None } else { known.get(&key(item)).copied() };
                    self.value(below, item, old, around, &format!("{path}[{index}]"))?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn rule(
        &mut self,
        rules: &Rules,
        rule: &Rule,
        value: &Json,
        old: Option<&Json>,
        around: Option<(&Json, &Json)>,
        path: &str,
    ) -> Result<(), CostExceeded> {
        let at = if path.is_empty() { "<nil>" } else { path };
        let invalid = |detail: String| FieldError::invalid(at, rules.kind, detail);
        let program = match &rule.program {
            Ok(program) => program,
            Err(error) => {
                self.errors.push(invalid(format!("rule compile error: {error}")));
                return Ok(());
            }
        };
        if rule.uses_old && old.is_none() && !rule.optional_old {
            return Ok(());
        }
        let self_ = |name: &str, _: &mut Budget| {
            let old = || old.map(|old| Value::of(old, &rules.ty));
            match name {
                "self" => Ok(Some(Value::of(value, &rules.ty))),
                "oldSelf" if rule.optional_old => Value::optional(old()).map(Some),
                "oldSelf" => Ok(old()),
                _ => Ok(None),
            }
        };
        let source = &rule.source;
        let outcome = self.evaluate(program, &self_);
        match outcome {
            Ok(Value::Bool(true)) => return Ok(()),
            Ok(_) => {}
            Err(_) if self.left == 0 => {
                self.errors.push(invalid(OVER_BUDGET.to_owned()));
                return Err(CostExceeded);
            }
            Err(error @ Failure::Exceeded) => {
                let why = "no further validation rules will be run due to call cost exceeds limit for rule";
                self.errors.push(invalid(format!("'{error}': {why}: {source}")));
                return Err(CostExceeded);
            }
            Err(error @ Failure::NoSuchOverload) => {
                let why = "call arguments did not match a supported operator, function or macro signature for rule";
                self.errors.push(invalid(format!("'{error}': {why}: {source}")));
                return Ok(());
            }
            Err(Failure::Error(error)) => {
                self.errors.push(invalid(format!("{error} evaluating rule: {source}")));
                return Ok(());
            }
        }
        // What an update did not touch may stay as it is, unless the rule is about the change.
        let is_unchanged = match (old, around) {
            (Some(old), _) => old == value,
            (None, Some((value, old))) => old == value,
            (None, None) => false,
        };
        if is_unchanged && !rule.uses_old {
            return Ok(());
        }
        let detail = match rule.message.as_ref().map(|message| self.evaluate(message, &self_)) {
            Some(Ok(Value::String(text))) if is_message(&text) => text.trim().to_owned(),
            _ => rule.text.clone(),
        };
        self.pay(100 + path.len() as u64, rules)?;
        let field = format!("{path}{}", rule.field);
        let field = field.strip_prefix('.').unwrap_or(&field);
        self.errors.push(failed(if field.is_empty() { "<nil>" } else { field }, value, detail, &rule.reason));
        Ok(())
    }

    /// Takes what writing down a path or an error costs.
    fn pay(&mut self, units: u64, rules: &Rules) -> Result<(), CostExceeded> {
        self.left = self.left.saturating_sub(units);
        if self.left > 0 {
            return Ok(());
        }
        self.errors.push(FieldError::invalid("<nil>", rules.kind, OVER_BUDGET));
        Err(CostExceeded)
    }

    /// Evaluates within what is left for the object.
    fn evaluate<'a>(
        &mut self,
        program: &Program,
        variables: &coracle_cel::Variables<'_, 'a>,
    ) -> Result<Value<'a>, Failure> {
        let most = self.left.min(Budget::PER_CALL);
        let mut budget = Budget::new(most);
        let value = program.evaluate(variables, None, &mut budget);
        self.left -= most - budget.left();
        value
    }
}

fn is_message(text: &str) -> bool {
    let text = text.trim();
    !text.is_empty() && text.len() <= MESSAGE_MAX && !text.contains('\n')
}

fn failed(field: &str, value: &Json, detail: String, reason: &str) -> FieldError {
    let shown = !value.is_object() && !value.is_array();
    match reason {
        "FieldValueForbidden" => FieldError::forbidden(field, detail),
        "FieldValueRequired" => FieldError::required(field, detail),
        "FieldValueDuplicate" => FieldError::duplicate(field, value.clone()),
        _ if shown => FieldError::invalid(field, value.clone(), detail),
        _ => FieldError { kind: ErrorType::Invalid, field: field.to_owned(), value: None, detail },
    }
}
