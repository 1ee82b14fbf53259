//! `matchConditions` of webhooks and policies.

use crate::expressions::{CONDITIONS_BUDGET, Declared, Facts, scope};
use coracle_cel::types::Type;
use coracle_cel::value::Value as Cel;
use coracle_cel::{Budget, Program};
use serde_json::Value;
use std::sync::OnceLock;

/// Conditions, all of which must hold. They are compiled when the first request meets them.
pub struct Conditions {
    expressions: Vec<String>,
    has_params: bool,
    ignores_failure: bool,
    compiled: OnceLock<Vec<Result<Program, String>>>,
}

impl Conditions {
    /// Conditions as they are configured.
    pub fn new(conditions: &[Value], ignores_failure: bool, has_params: bool) -> Conditions {
        let text = |condition: &Value| condition["expression"].as_str().unwrap_or_default().to_owned();
        let expressions = conditions.iter().map(text).collect();
        Conditions { expressions, has_params, ignores_failure, compiled: OnceLock::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.expressions.is_empty()
    }

    fn compiled(&self) -> &[Result<Program, String>] {
        self.compiled.get_or_init(|| {
            let declared = Declared { params: self.has_params, authorizer: true, patches: false };
            let scope = scope(declared, &Type::Dyn, &Type::Dyn);
            self.expressions.iter().map(|text| Program::compile(text, &scope)).collect()
        })
    }

    /// Whether all conditions hold. One that is false decides, whatever became of the others.
    ///
    /// # Errors
    /// One failed, none is false, and failures count.
    pub fn hold(&self, facts: &Facts<'_>) -> Result<bool, String> {
        let mut budget = Budget::new(CONDITIONS_BUDGET);
        let mut failures = Vec::new();
        for (text, program) in self.expressions.iter().zip(self.compiled()) {
            let value = match program {
                Ok(program) => facts.evaluate(program, &mut budget).map_err(|error| error.to_string()),
                Err(error) => Err(format!("compilation error: {error}")),
            };
            match value {
                Ok(Cel::Bool(true)) => {}
                Ok(Cel::Bool(false)) => return Ok(false),
                Ok(_) => failures.push(format!("expression '{text}' must evaluate to bool")),
                Err(error) => failures.push(format!("expression '{text}' resulted in error: {error}")),
            }
        }
        match failures.as_slice() {
            [] => Ok(true),
            _ if self.ignores_failure => Ok(false),
            [one] => Err(one.clone()),
            all => Err(format!("[{}]", all.join(", "))),
        }
    }
}
