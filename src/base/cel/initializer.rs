//! The type name of a nested initializer must spell the path of its field: `Object{spec: Object.spec{...}}`.

use super::value::{Constructed, Entries, Key, List, Map, Origin, Value};
use super::{Budget, Failure};

/// Upstream's text for the first nested initializer of `value` with another name; none if `value` is no initializer.
///
/// # Errors
/// The budget is spent.
pub fn mismatch(value: &Value<'_>, budget: &mut Budget) -> Result<Option<String>, Failure> {
    let Value::Map(Map::Constructed(made)) = value else { return Ok(None) };
    let Origin::Initializer(name) = &made.origin else { return Ok(None) };
    in_map(made, name, budget)
}

fn in_value(value: &Value<'_>, path: &str, budget: &mut Budget) -> Result<Option<String>, Failure> {
    budget.step()?;
    match value {
        Value::Map(Map::Constructed(made)) => in_map(made, path, budget),
        // Upstream does not look into the sum of two lists, and policies rely on that.
        Value::List(List::Constructed(made)) if !matches!(made.origin, Origin::Concatenation) => {
            made.of.iter().find_map(|item| in_value(item, path, budget).transpose()).transpose()
        }
        _ => Ok(None),
    }
}

fn in_map(made: &Constructed<Entries<'_>>, path: &str, budget: &mut Budget) -> Result<Option<String>, Failure> {
    let Origin::Initializer(name) = &made.origin else {
        return made.of.values().find_map(|value| in_value(value, path, budget).transpose()).transpose();
    };
    if **name != *path {
        let reason = "which matches field name path from root Object type";
        return Ok(Some(format!("unexpected type name {name:?}, expected {path:?}, {reason}")));
    }
    for (key, value) in &made.of {
        let Key::String(field) = key else { continue };
        let path = format!("{path}.{}", &**field);
        budget.spend(path.len() as u64 / 100)?;
        if let Some(found) = in_value(value, &path, budget)? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Type;
    use crate::{Program, Scope};

    fn check(source: &str) -> Option<String> {
        let program = Program::compile(source, &Scope::default().with("Object{}", Type::Dyn)).unwrap();
        let mut budget = Budget::per_call();
        let value = program.evaluate(&|_: &str, _: &mut Budget| Ok(None), None, &mut budget).unwrap();
        mismatch(&value, &mut budget).unwrap()
    }

    #[test]
    fn names_follow_the_fields_through_lists_and_maps() {
        assert_eq!(check("Object{a: [Object.a{b: {'k': Object.a.b{}}}]}"), None);
        assert_eq!(check("Object.any{a: Object.any.a{}}"), None);
        assert_eq!(check("Object{a: [Object.b{}] + [Object.b{}]}"), None);
        let found = check("Object{a: [Object.a{b: Object.a.c{}}]}").unwrap();
        assert!(found.starts_with("unexpected type name \"Object.a.c\", expected \"Object.a.b\""), "{found}");
    }
}
