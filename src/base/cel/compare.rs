//! Equality and order of values, and what is built on them. Each element that is checked is paid for.

use super::types::Merge;
use super::value::{List, Map, Origin, Value};
use super::{Budget, Failure};
use std::cmp::Ordering;

use coracle_apimachinery::ordering::Order;

/// Whether two values are equal.
///
/// # Errors
/// The budget is spent; so with the others.
pub fn equal(a: &Value<'_>, b: &Value<'_>, budget: &mut Budget) -> Result<bool, Failure> {
    budget.step()?;
    Ok(match (a, b) {
        (Value::Null, Value::Null) => true,
        (Value::List(a), Value::List(b)) => return lists(a, b, budget),
        (Value::Map(a), Value::Map(b)) => return maps(a, b, budget),
        (Value::Optional(Some(a)), Value::Optional(Some(b))) => return equal(&a.of, &b.of, budget),
        (Value::Optional(a), Value::Optional(b)) => a.is_none() && b.is_none(),
        (Value::Type(a), Value::Type(b)) => a == b,
        (Value::Foreign(a), Value::Foreign(b)) => a == b,
        (Value::Host(a), Value::Host(b)) => a == b,
        (a, b) => order(a, b) == Some(Ordering::Equal),
    })
}

fn lists(a: &List<'_>, b: &List<'_>, budget: &mut Budget) -> Result<bool, Failure> {
    if a.len() != b.len() {
        return Ok(false);
    }
    let mut in_order = true;
    for (a, b) in a.iter().zip(b.iter()) {
        in_order &= equal(&a, &b, budget)?;
        if !in_order {
            break;
        }
    }
    Ok(in_order || *a.merge() != Merge::Atomic && within(a, b, budget)? && within(b, a, budget)?)
}

fn maps(a: &Map<'_>, b: &Map<'_>, budget: &mut Budget) -> Result<bool, Failure> {
    if a.len() != b.len() {
        return Ok(false);
    }
    for (key, value) in a.iter() {
        let other = match &key.value() {
            Value::String(name) => b.named(name),
            key => b.get(key),
        };
        let Some(other) = other else { return Ok(false) };
        if !equal(&value, &other, budget)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a list has an item.
pub fn position(list: &List<'_>, wanted: &Value<'_>, budget: &mut Budget) -> Result<Option<usize>, Failure> {
    for (index, item) in list.iter().enumerate() {
        if equal(&item, wanted, budget)? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

/// Whether all items of a list are in the other.
pub fn within(a: &List<'_>, b: &List<'_>, budget: &mut Budget) -> Result<bool, Failure> {
    for item in a.iter() {
        if position(b, &item, budget)?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// One list behind the other, or what is in either of them: then the right one wins.
pub fn add<'a>(a: &List<'a>, b: &List<'a>, budget: &mut Budget) -> Result<Value<'a>, Failure> {
    let key = |item: &Value<'a>, names: &[String]| match item {
        Value::Map(map) => Value::list(names.iter().map(|name| map.named(name).unwrap_or(Value::Null)).collect()),
        _ => Ok(Value::Null),
    };
    budget.spend(a.len().saturating_add(b.len()) as u64)?;
    let mut all: Vec<Value<'a>> = a.iter().collect();
    for item in b.iter() {
        let mut place = None;
        match a.merge() {
            Merge::Atomic => {}
            Merge::Set => {
                for (index, known) in all.iter().enumerate() {
                    if equal(known, &item, budget)? {
                        place = Some(index);
                        break;
                    }
                }
            }
            Merge::Keys(names) => {
                let wanted = key(&item, names)?;
                for (index, known) in all.iter().enumerate() {
                    if equal(&key(known, names)?, &wanted, budget)? {
                        place = Some(index);
                        break;
                    }
                }
            }
        }
        match place {
            Some(index) => all[index] = item,
            None => all.push(item),
        }
    }
    Value::list_from(Origin::Concatenation, all)
}

/// How two values of comparable types are ordered; none when they are not.
pub fn order(a: &Value<'_>, b: &Value<'_>) -> Option<Ordering> {
    match (a, b) {
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        (Value::Bytes(a), Value::Bytes(b)) => Some(a.cmp(b)),
        (Value::Timestamp(a), Value::Timestamp(b)) => Some(a.cmp(b)),
        (Value::Duration(a), Value::Duration(b)) => Some(a.cmp(b)),
        _ => numbers(a, b),
    }
}

/// Numbers of any kind are compared by what they stand for.
fn numbers(a: &Value<'_>, b: &Value<'_>) -> Option<Ordering> {
    let whole = |value: &Value<'_>| match value {
        Value::Int(number) => Some(i128::from(*number)),
        Value::Uint(number) => Some(i128::from(*number)),
        _ => None,
    };
    let double = |value: &Value<'_>| match value {
        Value::Double(number) => Some(*number),
        other => whole(other).map(|number| number as f64),
    };
    match (whole(a), whole(b)) {
        (Some(a), Some(b)) => Some(a.cmp(&b)),
        _ => double(a)?.partial_cmp(&double(b)?),
    }
}

/// Sorts values by their keys, which are of one type that has an order.
pub fn sort(pairs: &mut [(Value<'_>, Value<'_>)], budget: &mut Budget) -> Result<(), Failure> {
    let Some((first, _)) = pairs.first() else { return Ok(()) };
    let kind = std::mem::discriminant(first);
    if pairs.iter().any(|(key, _)| std::mem::discriminant(key) != kind) {
        return Err(Failure::Error("list elements must have the same type".to_owned()));
    }
    if order(first, first).is_none() && !matches!(first, Value::Double(_)) {
        return Err(Failure::NoSuchOverload);
    }
    // Sorting cannot be interrupted, and a list can hold one long text many times.
    let bytes: u64 = pairs.iter().map(|(key, _)| key.size()).sum();
    budget.spend(bytes / 1000 * u64::from(pairs.len().ilog2()))?;
    // An order of all doubles, those included that are no numbers.
    pairs.order_by(|(a, _), (b, _)| match (a, b) {
        (Value::Double(a), Value::Double(b)) => a.total_cmp(b),
        (a, b) => order(a, b).unwrap_or(Ordering::Equal),
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Type;
    use serde_json::json;

    fn equals(a: &Value<'_>, b: &Value<'_>) -> bool {
        equal(a, b, &mut Budget::per_call()).unwrap()
    }

    #[test]
    fn numbers_of_any_kind_compare_and_maps_are_equal_in_any_order() {
        assert!(equals(&Value::Int(1), &Value::Double(1.0)) && !equals(&Value::Uint(u64::MAX), &Value::Int(-1)));
        let (a, b) = (json!({"a": 1, "b": [1, 2]}), json!({"b": [1, 2], "a": 1}));
        assert!(equals(&Value::of(&a, &Type::Dyn), &Value::of(&b, &Type::Dyn)));
        assert!(!equals(&Value::Double(f64::NAN), &Value::Double(f64::NAN)));
    }
}
