//! Unified diffs for messages about fields that must not change.
//!
//! Lines are matched as upstream's `difflib` matches them (Ratcliff and Obershelp): the longest common run first, then what lies
//! on either side of it. A minimal diff would often choose other lines.

use std::collections::HashMap;
use std::ops::Range;

/// Unchanged lines shown around a change.
const CONTEXT: usize = 3;
/// In a text of this many lines or more, a line that makes up over 1 % of it cannot start a run.
const LONG_TEXT: usize = 200;
/// Comparisons after which the rest counts as changed: the method is cubic at worst.
const WORK_MAX: usize = 1_000_000;

/// Lines of the old and of the new text.
type Span = (Range<usize>, Range<usize>);

struct Matcher<'t> {
    old: &'t [&'t str],
    new: &'t [&'t str],
    /// Where each line is in the new text.
    positions: HashMap<&'t str, Vec<usize>>,
    work: usize,
}

impl Matcher<'_> {
    /// The first of the longest common runs within a span: its start in either text, and its length.
    fn longest_run(&mut self, (old, new): &Span) -> (usize, usize, usize) {
        let (mut a, mut b, mut length) = (old.start, new.start, 0);
        // Lengths of the runs that the previous old line ends, by their end in the new text.
        let mut runs: HashMap<usize, usize> = HashMap::new();
        for i in old.clone() {
            let positions = self.positions.get(self.old[i]).map_or(&[][..], Vec::as_slice);
            self.work += positions.len() + 1;
            if self.work > WORK_MAX {
                break;
            }
            let previous = std::mem::take(&mut runs);
            for j in positions.iter().filter(|j| new.contains(j)) {
                let run = previous.get(j).unwrap_or(&0) + 1;
                runs.insert(j + 1, run);
                if run > length {
                    (a, b, length) = (i + 1 - run, j + 1 - run, run);
                }
            }
        }
        while a > old.start && b > new.start && self.old[a - 1] == self.new[b - 1] {
            (a, b, length) = (a - 1, b - 1, length + 1);
        }
        while a + length < old.end && b + length < new.end && self.old[a + length] == self.new[b + length] {
            length += 1;
        }
        (a, b, length)
    }
}

/// The spans that differ, in order.
fn changes(old: &[&str], new: &[&str]) -> Vec<Span> {
    let mut positions: HashMap<&str, Vec<usize>> = HashMap::new();
    new.iter().enumerate().for_each(|(j, line)| positions.entry(line).or_default().push(j));
    positions.retain(|_, all| new.len() < LONG_TEXT || all.len() <= new.len() / 100 + 1);
    let mut matcher = Matcher { old, new, positions, work: 0 };
    let (mut open, mut changes) = (vec![(0..old.len(), 0..new.len())], Vec::new());
    while let Some(span) = open.pop() {
        match matcher.longest_run(&span) {
            (.., 0) if span.0.is_empty() && span.1.is_empty() => {}
            (.., 0) => changes.push(span),
            (a, b, length) => {
                open.push((a + length..span.0.end, b + length..span.1.end));
                open.push((span.0.start..a, span.1.start..b));
            }
        }
    }
    changes
}

/// The hunks that turn `old` into `new`; empty when the texts are equal.
pub fn unified(old: &str, new: &str) -> String {
    let (old, new): (Vec<&str>, Vec<&str>) = (old.lines().collect(), new.lines().collect());
    let mut text = String::new();
    for hunk in changes(&old, &new).chunk_by(|one, next| next.0.start - one.0.end <= 2 * CONTEXT) {
        let (Some(first), Some(last)) = (hunk.first(), hunk.last()) else { continue };
        let (before, after) = (first.0.start.min(CONTEXT), (old.len() - last.0.end).min(CONTEXT));
        let range = |start: usize, end: usize| format!("{},{}", start - before + 1, end - start + before + after);
        text += &format!("@@ -{} +{} @@\n", range(first.0.start, last.0.end), range(first.1.start, last.1.end));
        let mut add = |mark: &str, lines: &[&str]| lines.iter().for_each(|line| text.extend([mark, line, "\n"]));
        let mut at = first.0.start - before;
        for (removed, added) in hunk {
            add(" ", &old[at..removed.start]);
            add("-", &old[removed.clone()]);
            add("+", &new[added.clone()]);
            at = removed.end;
        }
        add(" ", &old[at..at + after]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distant_changes_get_hunks_of_their_own() {
        let diff = |old: &str, new: &str| unified(&old.replace(' ', "\n"), &new.replace(' ', "\n")).replace('\n', "|");
        assert_eq!(diff("a b", "a b"), "");
        assert_eq!(diff("a b c", "x b"), "@@ -1,3 +1,2 @@|-a|+x| b|-c|");
        assert_eq!(
            diff("a 1 2 3 4 5 6 7", "1 2 3 4 5 6 7 z"),
            "@@ -1,4 +1,3 @@|-a| 1| 2| 3|@@ -6,3 +5,4 @@| 5| 6| 7|+z|"
        );
    }
}
