//! What the rules of a definition can cost at most, and upstream's limits for that.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::ordering::Order;

/// Limit of one expression, times the values that it is evaluated for.
const RULE_MAX: u64 = 10_000_000;
/// Limit of all rules of a schema.
const SCHEMA_MAX: u64 = 100_000_000;

/// The costs of the rules seen so far.
#[derive(Debug, Default)]
pub struct Costs {
    total: u64,
    /// The most expensive ones: path, cost.
    most: Vec<(String, u64)>,
    names: u64,
}

impl Costs {
    /// Adds an expression; gives an error when it alone is too much.
    pub fn add(&mut self, path: &str, what: &str, cost: u64) -> Option<FieldError> {
        self.total = self.total.saturating_add(cost);
        if cost >= SCHEMA_MAX / 100 {
            self.most.push((path.to_owned(), cost));
            self.most.order_by_key(|(_, cost)| std::cmp::Reverse(*cost));
            self.most.truncate(4);
        }
        (cost > RULE_MAX).then(|| FieldError::forbidden(path, message(what, cost, RULE_MAX)))
    }

    /// The errors when all rules together are too much.
    pub fn total_errors(&self, path: &str) -> ErrorList {
        if self.total <= SCHEMA_MAX {
            return ErrorList::new();
        }
        let share = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
        let mut errors: ErrorList = self.most.iter().map(|(path, _)| FieldError::forbidden(path, share)).collect();
        let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        errors.push(FieldError::forbidden(path, message(what, self.total, SCHEMA_MAX)));
        errors
    }

    /// A number that was not given before.
    pub fn next_name(&mut self) -> u64 {
        self.names += 1;
        self.names
    }
}

fn message(what: &str, cost: u64, limit: u64) -> String {
    let factor = cost as f64 / limit as f64;
    let factor = if factor > 100.0 {
        "more than 100x".to_owned()
    } else if factor < 1.5 {
        format!("{factor:.6}x")
    } else {
        format!("{factor:.1}x")
    };
    format!(
        "{what} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}
