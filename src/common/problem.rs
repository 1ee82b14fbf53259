//! An entry in the list of problems of `coracle status`.

use serde::{Deserialize, Serialize};

use crate::findings::Finding;

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// What.
    pub what: String,
    /// The remedy.
    pub remedy: String,
}

impl From<Finding> for Problem {
    fn from(finding: Finding) -> Self {
        Self { what: finding.what, remedy: finding.remedy }
    }
}
