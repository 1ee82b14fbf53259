//! The rules of one host, indexed by the literal beginning of their paths.

use std::borrow::Cow;
use std::cell::OnceCell;

use coracle_apimachinery::regexp::{Exhausted, Steps};
use coracle_common::query::Query;
use coracle_routes::condition::{BYTES_PER_STEP, Subject};
use coracle_routes::table::{Match, PathMatch};
use http::request::Parts;

/// Up to this many rules are tried in turn.
const UNINDEXED: usize = 8;

pub(super) struct Rules<T> {
    /// In order of precedence.
    rules: Box<[(Match, T)]>,
    /// Sorted by prefix.
    index: Box<[Node]>,
    /// The first rule with [`Match::ends_search`].
    ending: Option<usize>,
}

/// The rules that can match only paths with one beginning.
struct Node {
    /// In lower case, so that patterns that ignore case are indexed too.
    prefix: Box<[u8]>,
    /// The node with the longest prefix of this prefix.
    parent: Option<usize>,
    rules: Vec<usize>,
}

impl<T> Rules<T> {
    pub(super) fn new(rules: Vec<(Match, T)>) -> Self {
        let mut index: Vec<Node> = Vec::new();
        if rules.len() > UNINDEXED {
            let mut prefixes: Vec<_> = rules.iter().map(|(rule, _)| prefix(&rule.path)).zip(0..).collect();
            prefixes.sort_unstable();
            for (prefix, rule) in prefixes {
                match index.last_mut() {
                    Some(last) if *last.prefix == *prefix => last.rules.push(rule),
                    _ => {
                        let mut earlier = ancestors(&index, index.len().checked_sub(1));
                        let parent = earlier.find(|node| prefix.starts_with(&index[*node].prefix));
                        drop(earlier);
                        index.push(Node { prefix: prefix.into(), parent, rules: vec![rule] });
                    }
                }
            }
        }
        Self { ending: rules.iter().position(|(rule, _)| rule.ends_search), rules: rules.into(), index: index.into() }
    }

    pub(super) fn ending(&self) -> Option<&T> {
        self.ending.map(|index| &self.rules[index].1)
    }

    /// The first admitted rule that matches a request. The error is the rule at which the steps ran out.
    pub(super) fn find(
        &self,
        request: &Parts,
        subject: &Subject<'_>,
        admits: impl Fn(&T) -> bool,
        steps: &mut Steps,
    ) -> Result<Option<&T>, &T> {
        let (query, mut first) = (OnceCell::new(), self.rules.len());
        let mut try_rule = |index: usize| -> Result<(), usize> {
            if index >= first {
                return Ok(());
            }
            let (rule, value) = &self.rules[index];
            let is_match = if admits(value) {
                matches(rule, request, subject, &query, steps)
            } else {
                steps.spend(1).map(|()| false)
            };
            if is_match.map_err(|Exhausted| index)? {
                first = index;
            }
            Ok(())
        };
        let tried = if self.index.is_empty() {
            (0..self.rules.len()).try_for_each(try_rule)
        } else {
            self.candidates(subject.path).flat_map(|node| &node.rules).try_for_each(|index| try_rule(*index))
        };
        tried.map(|()| self.rules.get(first).map(|(_, found)| found)).map_err(|index| &self.rules[index].1)
    }

    /// Each prefix of a path is a prefix of the last node that sorts before it.
    fn candidates(&self, path: &str) -> impl Iterator<Item = &Node> {
        let is_folded = path.bytes().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase());
        let folded: Cow<'_, [u8]> = if is_folded { path.as_bytes().into() } else { fold(path).into() };
        let after = self.index.partition_point(|node| *node.prefix <= *folded);
        let nodes = ancestors(&self.index, after.checked_sub(1)).map(|node| &self.index[node]);
        nodes.filter(move |node| folded.starts_with(&node.prefix))
    }
}

fn ancestors(index: &[Node], first: Option<usize>) -> impl Iterator<Item = usize> {
    std::iter::successors(first, |node| index[*node].parent)
}

/// Lower case, with the two letters beyond ASCII that patterns take for a case of `k` and `s`.
fn fold(text: &str) -> Vec<u8> {
    if text.is_ascii() {
        return text.as_bytes().to_ascii_lowercase();
    }
    text.replace('\u{212a}', "k").replace('\u{17f}', "s").as_bytes().to_ascii_lowercase()
}

fn matches(
    rule: &Match,
    request: &Parts,
    subject: &Subject<'_>,
    query: &OnceCell<Query>,
    steps: &mut Steps,
) -> Result<bool, Exhausted> {
    let path = subject.path;
    steps.spend(1 + (path.len() / BYTES_PER_STEP) as u64)?;
    let path_matches = match &rule.path {
        PathMatch::Any => true,
        PathMatch::Exact(exact) => path == exact,
        PathMatch::Segments(prefix) => after_segments(path, prefix).is_some(),
        PathMatch::Characters(prefix) => path.starts_with(prefix),
        PathMatch::AnyCase(prefix) => fold(path).starts_with(prefix.as_bytes()),
        PathMatch::Regex(pattern) => pattern.0.is_match(path, steps)?,
    };
    if !path_matches || rule.method.as_ref().is_some_and(|method| *method != request.method) {
        return Ok(false);
    }
    'headers: for (name, wanted) in &rule.headers {
        for value in request.headers.get_all(name) {
            if wanted.matches(value.as_bytes(), steps)? {
                continue 'headers;
            }
        }
        return Ok(false);
    }
    let text = request.uri.query().unwrap_or_default();
    for (name, wanted) in &rule.query {
        // A parameter can be as short as two bytes, and decoding allocates for each.
        steps.spend(if query.get().is_some() { text.len() / 4 } else { text.len() * 8 } as u64)?;
        let Some(value) = query.get_or_init(|| Query::parse(text)).get(name) else { return Ok(false) };
        if !wanted.matches(value.as_bytes(), steps)? {
            return Ok(false);
        }
    }
    rule.condition.as_ref().map_or(Ok(true), |condition| condition.holds(subject, steps))
}

/// The rest of `path` if it begins with these whole segments.
pub(crate) fn after_segments<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    path.strip_prefix(prefix.trim_end_matches('/')).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// What every path that matches begins with, after [`fold`].
fn prefix(path: &PathMatch) -> Vec<u8> {
    match path {
        PathMatch::Any => Vec::new(),
        PathMatch::Exact(text) | PathMatch::Characters(text) | PathMatch::AnyCase(text) => fold(text),
        PathMatch::Segments(text) => fold(text.trim_end_matches('/')),
        PathMatch::Regex(pattern) => fold(&pattern.0.prefix()),
    }
}

#[cfg(test)]
mod tests {
    use coracle_routes::table::Pattern;

    use super::*;

    fn at(path: &str) -> Subject<'_> {
        Subject { path, ..Subject::default() }
    }

    fn regex(pattern: &str) -> PathMatch {
        PathMatch::Regex(Pattern(coracle_apimachinery::regexp::compile(pattern).unwrap()))
    }

    fn rules(paths: impl IntoIterator<Item = PathMatch>) -> Rules<usize> {
        Rules::new(paths.into_iter().map(|path| Match { path, ..Match::default() }).zip(0..).collect())
    }

    #[test]
    fn the_index_finds_what_trying_each_rule_finds() {
        let mut paths =
            vec![regex("(?i)^/Sk(/|$)(.*)"), regex("b/$"), regex("^/ab?/a"), regex("^/b$|^/k"), regex("^(/a)+k")];
        for text in ["/a", "/a/b", "/ab", "/A", "/b/a"] {
            paths.extend([PathMatch::Exact, PathMatch::Segments, PathMatch::Characters].map(|kind| kind(text.into())));
        }
        paths.push(PathMatch::Any);
        let (request, ()) = http::Request::new(()).into_parts();
        let steps = &mut Steps::new(u64::MAX);
        let letters = ["", "/", "a", "b", "A", "\u{17f}", "k"];
        for _ in 0..paths.len() {
            paths.rotate_left(1);
            let indexed = rules(paths.clone());
            let unindexed = Rules { index: Box::default(), ..rules(paths.clone()) };
            for number in 0..letters.len().pow(3) {
                let letter = |position: u32| letters[number / letters.len().pow(position) % letters.len()];
                let path = format!("/{}", (0..3).map(letter).collect::<String>());
                assert_eq!(
                    indexed.find(&request, &at(&path), |_| true, steps),
                    unindexed.find(&request, &at(&path), |_| true, steps),
                    "{path}"
                );
            }
        }
    }

    #[test]
    fn few_of_a_thousand_paths_are_tried() {
        let literal = rules((0..1000).map(|number| PathMatch::Segments(format!("/service{number}"))));
        let patterns = rules((0..200).map(|number| regex(&format!("(?i)^(?:/service{number}(/|$)(.*))"))));
        let (request, ()) = http::Request::new(()).into_parts();
        for rules in [literal, patterns] {
            assert_eq!(rules.candidates("/service123/x").map(|node| node.rules.len()).sum::<usize>(), 3);
            assert_eq!(rules.find(&request, &at("/service123/x"), |_| true, &mut Steps::new(10_000)), Ok(Some(&123)));
        }
    }
}
