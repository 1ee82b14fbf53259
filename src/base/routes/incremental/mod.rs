//! The means by which a change costs only as much as what depends on it.
//!
//! | module | content |
//! | --- | --- |
//! | `inputs` | records what a piece of work reads, and finds the readers of what has changed |
//! | `unit` | the work for one object, under a budget and the quarantine |
//! | `retries` | when failed work is repeated |
//! | `ledger` | the limits of each namespace |
//! | `tally` | counts the users of a value |

pub(crate) mod inputs;
pub(crate) mod ledger;
pub(crate) mod retries;
pub(crate) mod tally;
pub(crate) mod unit;
