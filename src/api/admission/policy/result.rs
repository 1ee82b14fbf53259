//! What the expression of a mutation makes: an object to be merged, or a list of operations.

use super::definition::Patch;
use crate::expressions::{Facts, POLICY_BUDGET};
use coracle_cel::value::{Key, List, Value as Cel};
use coracle_cel::{Budget, Failure, Program, initializer};
use serde_json::Value;

/// What a result may cost to be written out: as many values as fit into the largest object.
const RESULT_BUDGET: u64 = 80_000;
const OPERATION_FIELDS: [&str; 4] = ["op", "path", "from", "value"];
const NO_OPERATIONS: &str = "type mismatch: JSONPatchType.expression should evaluate to array";

/// The result of an expression.
pub struct Made {
    /// The configuration or the operations.
    pub json: Value,
    /// What upstream would refuse it for, although it can be applied.
    pub mismatch: Option<String>,
}

/// Evaluates the expression of a mutation.
///
/// # Errors
/// It fails, or makes something that this kind of patch cannot use.
pub fn evaluate(patch: Patch, source: &str, program: &Program, facts: &Facts<'_>) -> Result<Made, String> {
    let failed = |error: Failure| format!("expression '{source}' resulted in error: {error}");
    let value = facts.evaluate(program, &mut Budget::new(POLICY_BUDGET)).map_err(failed)?;
    let mut json = value.to_json(&mut Budget::new(RESULT_BUDGET)).map_err(failed)?;
    let mut budget = Budget::per_call();
    let mismatch = match (patch, &value) {
        (Patch::ApplyConfiguration, Cel::Map(_)) => wrong_name(&value, &mut budget),
        (Patch::JsonPatch, Cel::List(operations)) => wrong_operation(operations, &mut budget),
        (Patch::ApplyConfiguration, other) => {
            return Err(format!("unsupported return type from ApplyConfiguration expression: {}", other.type_name()));
        }
        (Patch::JsonPatch, _) => return Err(NO_OPERATIONS.to_owned()),
    };
    if let Some(operations) = json.as_array_mut() {
        operations.retain(Value::is_object);
    }
    Ok(Made { json, mismatch: mismatch.map_err(failed)? })
}

fn wrong_name(value: &Cel<'_>, budget: &mut Budget) -> Result<Option<String>, Failure> {
    Ok(initializer::mismatch(value, budget)?.map(|why| format!("type mismatch: {why}")))
}

fn wrong_operation(operations: &List<'_>, budget: &mut Budget) -> Result<Option<String>, Failure> {
    for operation in operations.iter() {
        let Cel::Map(fields) = &operation else {
            return Ok(Some(format!("{NO_OPERATIONS} of JSONPatch, got element of {}", operation.type_name())));
        };
        for (key, value) in fields.iter() {
            let Key::String(name) = key else { continue };
            let name: &str = &name;
            if !OPERATION_FIELDS.contains(&name) {
                return Ok(Some(format!("unexpected JSONPatchType field: {name}")));
            }
            if let Some(why) = wrong_name(&value, budget)? {
                return Ok(Some(why));
            }
        }
    }
    Ok(None)
}
