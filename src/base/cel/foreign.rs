//! The way to the functions of `kube-cel`, and back.

use super::value::{Entries, Key as Named, Text, Value};
use super::{Budget, Failure};
use chrono::{DateTime, FixedOffset, TimeDelta, Utc};
use coracle_apimachinery::budget::Lazy;
use coracle_apimachinery::names;
use jiff::{SignedDuration, Timestamp};
use kube_cel::KubeCelExt;
use kube_cel::cel::common::ast::{CallExpr, Expr, IdedExpr};
use kube_cel::cel::objects::{Key, OptionalValue, Value as Foreign};
use kube_cel::cel::{Context, ExecutionError};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

static FUNCTIONS: Lazy<Context<'static>> = Lazy::new(|| Context::default().with_all());

/// Calls a function of the libraries; `args` begin with what a method is called on.
pub fn call<'a>(name: &str, is_method: bool, args: &[Value<'a>], budget: &mut Budget) -> Result<Value<'a>, Failure> {
    let mut context = FUNCTIONS.new_inner_scope();
    let mut names = Vec::with_capacity(args.len());
    for (index, arg) in args.iter().enumerate() {
        let name = format!("@{index}");
        context.add_variable_from_value(name.as_str(), to_foreign(arg, budget)?);
        names.push(IdedExpr { id: 0, expr: Expr::Ident(name) });
    }
    let target = (is_method && !names.is_empty()).then(|| Box::new(names.remove(0)));
    let expr = IdedExpr { id: 0, expr: Expr::Call(CallExpr { func_name: name.to_owned(), target, args: names }) };
    // These functions were written for small tools: a panic in one of them is an expression without a value.
    match catch_unwind(AssertUnwindSafe(|| Foreign::resolve(&expr, &context))) {
        Ok(Ok(value)) => from_foreign(value, budget),
        Ok(Err(ExecutionError::FunctionError { message, .. })) => Err(Failure::Error(message)),
        Ok(Err(ExecutionError::NoSuchOverload)) => Err(Failure::NoSuchOverload),
        Ok(Err(error)) => Err(Failure::Error(error.to_string())),
        Err(_) => Err(Failure::Error(format!("{name} is undefined for these arguments"))),
    }
}

/// Returns what is wrong with a name.
type NameCheck = fn(&str) -> Vec<String>;

/// The API server's own check for a format of names: `kube-cel` has other messages.
pub fn name_format(format: &Foreign) -> Option<NameCheck> {
    let checks: [(&str, NameCheck); 6] = [
        ("format.dns1123Label", names::dns1123_label),
        ("format.dns1123Subdomain", names::dns1123_subdomain),
        ("format.dns1123SubdomainPrefix", names::dns1123_subdomain_prefix),
        ("format.dns1035Label", names::dns1035_label),
        ("format.qualifiedName", names::qualified_name),
        ("format.labelValue", names::label_value),
    ];
    checks.into_iter().find_map(|(name, check)| {
        let known = call(name, false, &[], &mut Budget::per_call());
        matches!(known, Ok(Value::Foreign(known)) if known == *format).then_some(check)
    })
}

/// Copies a value: all of it is paid for.
fn to_foreign(value: &Value<'_>, budget: &mut Budget) -> Result<Foreign, Failure> {
    budget.step()?;
    Ok(match value {
        Value::Null => Foreign::Null,
        Value::Bool(value) => Foreign::Bool(*value),
        Value::Int(number) => Foreign::Int(*number),
        Value::Uint(number) => Foreign::UInt(*number),
        Value::Double(number) => Foreign::Float(*number),
        Value::String(text) | Value::Type(text) => {
            budget.spend(text.len() as u64 / 100)?;
            Foreign::String(Arc::new(text.to_string()))
        }
        Value::Bytes(bytes) => Foreign::Bytes(bytes.clone()),
        Value::Timestamp(time) => {
            let time = DateTime::<Utc>::from_timestamp(time.as_second(), time.subsec_nanosecond().unsigned_abs());
            Foreign::Timestamp(time.unwrap_or_default().fixed_offset())
        }
        Value::Duration(span) => {
            let nanos = i64::try_from(span.as_nanos()).unwrap_or(i64::MAX);
            Foreign::Duration(TimeDelta::nanoseconds(nanos))
        }
        Value::List(list) => {
            let items: Result<Vec<Foreign>, Failure> = list.iter().map(|item| to_foreign(&item, budget)).collect();
            Foreign::List(Arc::new(items?))
        }
        Value::Map(map) => {
            let mut entries = std::collections::HashMap::new();
            for (key, value) in map.iter() {
                let key = match key {
                    Named::Bool(key) => Key::Bool(key),
                    Named::Int(key) => match i64::try_from(key) {
                        Ok(key) => Key::Int(key),
                        Err(_) => Key::Uint(u64::try_from(key).unwrap_or(u64::MAX)),
                    },
                    Named::String(key) => Key::String(Arc::new(key.to_string())),
                };
                entries.insert(key, to_foreign(&value, budget)?);
            }
            Foreign::Map(entries.into())
        }
        Value::Optional(None) => Foreign::Opaque(Arc::new(OptionalValue::none())),
        Value::Optional(Some(inner)) => Foreign::Opaque(Arc::new(OptionalValue::of(to_foreign(&inner.of, budget)?))),
        Value::Foreign(value) => value.clone(),
        Value::Host(_) => return Err(Failure::NoSuchOverload),
    })
}

fn from_foreign<'a>(value: Foreign, budget: &mut Budget) -> Result<Value<'a>, Failure> {
    budget.step()?;
    Ok(match value {
        Foreign::Null => Value::Null,
        Foreign::Bool(value) => Value::Bool(value),
        Foreign::Int(number) => Value::Int(number),
        Foreign::UInt(number) => Value::Uint(number),
        Foreign::Float(number) => Value::Double(number),
        Foreign::String(text) => {
            budget.spend(text.len() as u64 / 100)?;
            Value::string(text.as_str())
        }
        Foreign::Bytes(bytes) => Value::Bytes(bytes),
        Foreign::Timestamp(time) => Value::Timestamp(instant(time)?),
        Foreign::Duration(span) => {
            Value::Duration(SignedDuration::from_nanos(span.num_nanoseconds().unwrap_or(i64::MAX)))
        }
        Foreign::List(items) => {
            let items: Result<Vec<Value<'a>>, Failure> =
                items.iter().map(|item| from_foreign(item.clone(), budget)).collect();
            return Value::list(items?);
        }
        Foreign::Map(map) => {
            let mut entries = Entries::new();
            for (key, value) in map.map.iter() {
                let key = match key {
                    Key::Bool(key) => Named::Bool(*key),
                    Key::Int(key) => Named::Int(i128::from(*key)),
                    Key::Uint(key) => Named::Int(i128::from(*key)),
                    Key::String(key) => {
                        budget.spend(key.len() as u64 / 100)?;
                        Named::String(Text::Shared(key.as_str().into()))
                    }
                };
                entries.insert(key, from_foreign(value.clone(), budget)?);
            }
            return Value::map(entries);
        }
        Foreign::Opaque(opaque) => match opaque.downcast_ref::<OptionalValue>() {
            Some(optional) => {
                let inner = optional.value().cloned().map(|inner| from_foreign(inner, budget));
                return Value::optional(inner.transpose()?);
            }
            None => Value::Foreign(Foreign::Opaque(opaque)),
        },
        _ => return Err(Failure::NoSuchOverload),
    })
}

fn instant(time: DateTime<FixedOffset>) -> Result<Timestamp, Failure> {
    let nanos = i32::try_from(time.timestamp_subsec_nanos()).unwrap_or(0);
    Timestamp::new(time.timestamp(), nanos).map_err(|error| Failure::Error(error.to_string()))
}
