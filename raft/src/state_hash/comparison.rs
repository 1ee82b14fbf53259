//! The hashes of one round, and what follows from them.

use serde::{Deserialize, Serialize};

/// The hashes of all members at one log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The last log entry in the hashed states.
    pub index: u64,
    /// Name and version of the algorithm.
    pub algorithm: String,
    /// Ordered by name.
    pub members: Vec<MemberHash>,
}

/// One member's part of a [`Comparison`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberHash {
    /// Its name.
    pub name: String,
    /// As [`crate::id_text::to_text`].
    pub id: String,
    /// It does not count towards a majority.
    pub learner: bool,
    /// What it reported.
    #[serde(flatten)]
    pub outcome: Outcome,
}

/// A hash, or why there is none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    /// In hexadecimal.
    Hash(String),
    /// Its storage engine failed.
    Unreadable(String),
    /// It took no part, which is no evidence about its state.
    Unavailable(String),
}

/// The summary of a [`Comparison`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    /// Every member has the same hash.
    Equal,
    /// Those that took part have.
    Incomplete,
    /// Two hashes differ, or a state is unreadable.
    Different,
}

impl Comparison {
    /// The members that took part.
    pub fn participants(&self) -> impl Iterator<Item = &MemberHash> {
        self.members.iter().filter(|member| !matches!(member.outcome, Outcome::Unavailable(_)))
    }

    /// The summary.
    pub fn verdict(&self) -> Verdict {
        let first = self.participants().map(|member| &member.outcome).find(|it| matches!(it, Outcome::Hash(_)));
        if self.participants().any(|member| Some(&member.outcome) != first) {
            Verdict::Different
        } else if self.participants().count() < self.members.len() {
            Verdict::Incomplete
        } else {
            Verdict::Equal
        }
    }

    /// The hash of more than half of all voters. A sole voter is no more credible than its learner, so it takes two.
    pub fn majority(&self) -> Option<&Outcome> {
        let voters = || self.members.iter().filter(|member| !member.learner).map(|member| &member.outcome);
        let needed = (voters().count() / 2 + 1).max(2);
        voters().find(|one| matches!(one, Outcome::Hash(_)) && voters().filter(|other| other == one).count() >= needed)
    }

    /// The members that differ from the [`Comparison::majority`]; none without one.
    pub fn outliers(&self) -> impl Iterator<Item = &MemberHash> {
        let majority = self.majority();
        self.participants().filter(move |member| majority.is_some_and(|hash| *hash != member.outcome))
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Different, Equal, Incomplete};
    use super::*;

    #[test]
    fn only_a_majority_of_all_voters_makes_an_outlier() {
        // A letter is a hash, in upper case that of a learner; `-` is unavailable and `!` unreadable.
        for (hashes, verdict, outliers) in [
            ("a", Equal, ""),
            ("aaA", Equal, ""),
            ("aa-", Incomplete, ""),
            ("baa", Different, "0"),
            ("aa!", Different, "2"),
            ("aaB", Different, "2"),
            ("abaca", Different, "13"),
            ("ab", Different, ""),
            ("aB", Different, ""),
            ("abA", Different, ""),
            ("ab-", Different, ""),
            ("abc", Different, ""),
            ("aabb", Different, ""),
            ("aab--", Different, ""),
            ("!!a", Different, ""),
            ("!", Different, ""),
        ] {
            let member = |(at, letter): (usize, char)| MemberHash {
                name: at.to_string(),
                id: at.to_string(),
                learner: letter.is_uppercase(),
                outcome: match letter {
                    '-' => Outcome::Unavailable(String::new()),
                    '!' => Outcome::Unreadable(String::new()),
                    _ => Outcome::Hash(letter.to_lowercase().to_string()),
                },
            };
            let members = hashes.char_indices().map(member).collect();
            let comparison = Comparison { index: 1, algorithm: String::new(), members };
            let found: String = comparison.outliers().map(|member| member.name.as_str()).collect();
            assert_eq!((comparison.verdict(), found.as_str()), (verdict, outliers), "{hashes}");
        }
    }
}
