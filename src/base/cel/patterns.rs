//! `matches`, `find` and `findAll`. Programs keep no compiled expression: there may be many of a megabyte each.

use coracle_apimachinery::regexp::{self, Exhausted, Regex, Steps};

use super::library::Cost;
use super::{Budget, Failure};

/// Upstream charges a unit for 10 characters of text times 4 of the expression, which ignores counted repetitions and repeated searches.
const STEPS_PER_UNIT: u64 = 40;

/// Runs a search for which upstream's cost has been paid, and charges what it takes beyond that.
pub fn search<T>(
    text: &str,
    pattern: &str,
    budget: &mut Budget,
    run: impl FnOnce(&Regex, &mut Steps) -> Result<T, Exhausted>,
) -> Result<T, Failure> {
    let paid = Cost::Pattern.of(&[text.len() as u64, pattern.len() as u64]);
    // With the extra unit, running out of steps exceeds the budget.
    let granted = budget.left().saturating_add(paid + 1).saturating_mul(STEPS_PER_UNIT);
    let mut steps = Steps::new(granted);
    let outcome = regexp::cached(pattern, &mut steps).map(|regex| run(&regex, &mut steps));
    budget.spend(((granted - steps.left()) / STEPS_PER_UNIT).saturating_sub(paid))?;
    outcome.map_err(|error| Failure::Error(error.to_string()))?.map_err(|Exhausted| Failure::Exceeded)
}
