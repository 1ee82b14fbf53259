//! What a migration would do: the findings of every check, as text and as JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};

use coracle_apimachinery::printable::is_unsafe;
use serde::Serialize;

/// Items of one verdict and code. Further ones are only counted.
const MAX_ITEMS: usize = 1000;
/// Subjects that the text lists for one finding.
const MAX_SUBJECTS: usize = 8;
/// Characters of a text. An invalid value may be as large as its object.
const MAX_TEXT: usize = 1000;

/// What a finding means for the migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Unchanged,
    Differs,
    Blocks,
}

/// One finding about one subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Item {
    pub verdict: Verdict,
    /// Stable, for scripts.
    pub code: &'static str,
    /// An object, a kind, a setting or a file.
    pub subject: String,
    pub text: String,
    /// Empty if there is nothing to do.
    pub remedy: String,
}

/// The findings, each once.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    blocked: bool,
    items: Vec<Item>,
    /// The number of items beyond the limit, by code.
    omitted: BTreeMap<&'static str, usize>,
    #[serde(skip)]
    positions: BTreeMap<(Verdict, &'static str), Vec<usize>>,
    /// One for each item. Those with the same verdict, code and cause are one finding in the text.
    #[serde(skip)]
    causes: Vec<String>,
}

impl Report {
    /// Records something that moves as it is.
    pub fn unchanged(&mut self, code: &'static str, subject: impl Display, text: impl Display) {
        self.add(Verdict::Unchanged, code, &subject, &text, &"");
    }

    /// Records something that will behave differently.
    pub fn differs(&mut self, code: &'static str, subject: impl Display, text: impl Display, remedy: impl Display) {
        self.add(Verdict::Differs, code, &subject, &text, &remedy);
    }

    /// Records something that prevents the migration.
    pub fn blocks(&mut self, code: &'static str, subject: impl Display, text: impl Display, remedy: impl Display) {
        self.add(Verdict::Blocks, code, &subject, &text, &remedy);
    }

    /// Records a finding with any verdict.
    pub fn add(
        &mut self,
        verdict: Verdict,
        code: &'static str,
        subject: &dyn Display,
        text: &dyn Display,
        remedy: &dyn Display,
    ) {
        self.add_caused(&format!("{remedy} {text}"), verdict, code, subject, text, remedy);
    }

    /// Records a finding whose text or remedy varies with the subject. `cause` identifies what the subjects have in common.
    pub fn add_caused(
        &mut self,
        cause: &str,
        verdict: Verdict,
        code: &'static str,
        subject: &dyn Display,
        text: &dyn Display,
        remedy: &dyn Display,
    ) {
        self.blocked |= verdict == Verdict::Blocks;
        let mut text = text.to_string();
        if let Some((end, _)) = text.char_indices().nth(MAX_TEXT) {
            text = format!("{}...", &text[..end]);
        }
        let item = Item { verdict, code, subject: subject.to_string(), text, remedy: remedy.to_string() };
        let positions = self.positions.entry((verdict, code)).or_default();
        if positions.iter().any(|position| self.items[*position] == item) {
            return;
        }
        if positions.len() == MAX_ITEMS {
            *self.omitted.entry(code).or_default() += 1;
        } else {
            positions.push(self.items.len());
            self.items.push(item);
            self.causes.push(without_indexes(cause));
        }
    }

    /// Whether any finding prevents the migration.
    pub fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// The findings in the order in which they were recorded.
    pub fn items(&self) -> &[Item] {
        &self.items
    }

    /// The items of a verdict, grouped by their cause.
    fn findings(&self, verdict: Verdict) -> Vec<Vec<&Item>> {
        let mut groups: BTreeMap<_, Vec<&Item>> = BTreeMap::new();
        for (item, cause) in self.items.iter().zip(&self.causes).filter(|(item, _)| item.verdict == verdict) {
            groups.entry((item.code, cause)).or_default().push(item);
        }
        groups.into_values().collect()
    }

    /// Each finding is a paragraph.
    fn write_section(&self, out: &mut fmt::Formatter<'_>, verdict: Verdict, heading: &str) -> fmt::Result {
        let findings = self.findings(verdict);
        if findings.is_empty() {
            return Ok(());
        }
        writeln!(out, "{heading}")?;
        for items in findings {
            let Item { code, subject, text, remedy, .. } = items[0];
            let mut seen = BTreeSet::new();
            let subjects: Vec<&str> =
                items.iter().map(|it| it.subject.as_str()).filter(|it| seen.insert(*it)).collect();
            let mut list = subjects[..subjects.len().min(MAX_SUBJECTS)].join(", ");
            if subjects.len() > MAX_SUBJECTS {
                list += &format!(" and {} more", subjects.len() - MAX_SUBJECTS);
            }
            if verdict == Verdict::Unchanged {
                writeln!(out, "  {}: {}", printable(&list), printable(text))?;
            } else {
                writeln!(out, "  {} [{code}]\n    {}", printable(&list), printable(text))?;
            }
            if !remedy.is_empty() {
                writeln!(out, "    Fix: {}", printable(remedy))?;
            }
            if items.iter().any(|it| it.text != *text || it.remedy != *remedy) {
                writeln!(out, "    This is the first case, {}; `--check -o json` lists each.", printable(subject))?;
            }
        }
        writeln!(out)
    }
}

/// What blocks comes last, where a terminal still shows it.
impl Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_section(out, Verdict::Unchanged, "Moves unchanged:")?;
        self.write_section(out, Verdict::Differs, "Will differ:")?;
        self.write_section(out, Verdict::Blocks, "Blocks the migration:")?;
        for (code, count) in &self.omitted {
            writeln!(out, "{count} further findings of [{code}] are omitted.")?;
        }
        match self.findings(Verdict::Blocks).len() {
            0 => write!(out, "Nothing blocks the migration."),
            1 => write!(out, "1 finding blocks the migration."),
            count => write!(out, "{count} findings block the migration."),
        }
    }
}

/// The same fault in `ports[0]` and in `ports[1]` has one cause.
fn without_indexes(cause: &str) -> String {
    let mut key = String::new();
    for letter in cause.chars().take(2 * MAX_TEXT) {
        if !(key.ends_with('[') && letter.is_ascii_digit()) {
            key.push(letter);
        }
    }
    key
}

/// Texts quote objects, whose authors must not control the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(is_unsafe, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_are_grouped_bounded_and_safe_to_print() {
        let mut report = Report::default();
        for index in [0, 0].into_iter().chain(1..MAX_ITEMS + 2) {
            report.differs("route", index, "it \x1b[2J differs", "edit it");
        }
        assert!(!report.is_blocked());
        report.blocks("route", "last", "x".repeat(1 << 20), "delete it");
        let text = report.to_string();
        assert!(text.starts_with("Will differ:\n  0, 1, 2, 3, 4, 5, 6, 7 and 992 more [route]\n"), "{text}");
        assert!(text.ends_with("2 further findings of [route] are omitted.\n1 finding blocks the migration."));
        assert!(report.is_blocked() && text.len() < 2 * MAX_TEXT && !text.contains('\x1b'));
    }
}
