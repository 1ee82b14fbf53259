//! What remains of a route beyond a limit. It keeps its place among the rules of its host and refuses its requests. Without that they
//! would reach a shorter path, which often leads to the same backend without the protection.

use crate::builder::Precedence;
use crate::incremental::ledger::Limit;
use crate::ingress::literal_start;
use crate::limits;
use crate::table::{Match, PathMatch, Rule};

/// Bytes of the path of a summary.
const START_MAX: usize = 256;

/// An object gets the first form that its namespace can afford. Each form has its own limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Form {
    Served,
    /// Its matches, without regular expressions.
    Closed,
    /// One rule for each host, for the common start of its paths.
    Summary,
}

impl Form {
    pub(crate) const ALL: [Self; 3] = [Self::Served, Self::Closed, Self::Summary];

    /// The name for the quarantine, so that an object that is set aside can still be closed.
    pub(crate) fn component(self) -> &'static str {
        match self {
            Self::Served => "route-compiler",
            Self::Closed => "route-closer",
            Self::Summary => "route-summarizer",
        }
    }

    pub(crate) fn rules(self) -> &'static Limit {
        if self == Self::Served { &limits::RULES } else { &limits::CLOSED_RULES }
    }

    pub(crate) fn memory(self) -> &'static Limit {
        if self == Self::Served { &limits::MEMORY } else { &limits::CLOSED_MEMORY }
    }
}

/// Matches all that an expression which is anchored at the start could match.
pub(crate) fn instead_of(expression: &str) -> PathMatch {
    any_case(literal_start(expression.trim_start_matches('^')))
}

/// One rule that takes every request of `rules`.
pub(crate) fn summarize(rules: &[(Precedence, Rule)]) -> Option<(Precedence, Rule)> {
    let starts = rules.iter().map(|(_, rule)| match &rule.matches.path {
        PathMatch::Regex(_) => "",
        path => path.text(),
    });
    let common = starts.reduce(common_start)?;
    let (precedence, rule) = rules.iter().max_by_key(|(precedence, _)| *precedence)?;
    let matches = Match { path: any_case(common), priority: rule.matches.priority, ..Match::default() };
    Some((*precedence, Rule { matches, route: rule.route.clone(), through: rule.through.clone() }))
}

pub(crate) fn common_start<'a>(a: &'a str, b: &str) -> &'a str {
    &a[..a.floor_char_boundary(a.bytes().zip(b.bytes()).take_while(|(a, b)| a == b).count())]
}

fn any_case(start: &str) -> PathMatch {
    PathMatch::AnyCase(
        start.chars().take_while(char::is_ascii).take(START_MAX).collect::<String>().to_ascii_lowercase(),
    )
}
