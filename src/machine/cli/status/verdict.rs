//! The first lines of `coracle status`: the verdict, problems, advice, and what is neither known to be healthy nor broken.

use std::collections::BTreeMap;
use std::process::ExitCode;

use coracle_common::findings::{Code, Finding, Reference};
use coracle_diagnosis::{Report, Unchecked};
use serde::Serialize;

use crate::cli::client::print_line;
use crate::cli::terminal::{excerpt, paragraph};

/// Objects that are named on one line.
const NAMED_MAX: usize = 4;

/// The result of a check. Only `problems` decides the exit code.
#[derive(Debug, Default, Serialize)]
pub struct Verdict {
    pub problems: Vec<Finding>,
    pub advice: Vec<Finding>,
    pub unchecked: Vec<Unchecked>,
    /// Workloads that are not ready yet.
    #[serde(skip)]
    pub pending: Vec<Reference>,
}

impl From<Report> for Verdict {
    fn from(report: Report) -> Self {
        Verdict { unchecked: report.unchecked, pending: report.pending, ..Verdict::of(report.findings) }
    }
}

impl Verdict {
    pub fn of(findings: Vec<Finding>) -> Verdict {
        let (problems, advice) = findings.into_iter().partition(Finding::is_problem);
        Verdict { problems, advice, ..Verdict::default() }
    }

    pub fn exit_code(&self) -> ExitCode {
        if self.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    pub fn print(&self) {
        self.lines().into_iter().for_each(print_line);
    }

    /// Scripts match `Problem  `, `  Fix    ` and `Nothing is wrong.`.
    fn lines(&self) -> Vec<String> {
        let mut lines = vec![self.conclusion()];
        for (label, findings) in [("Problem", &self.problems), ("Advice ", &self.advice)] {
            for finding in findings {
                lines.push(String::new());
                lines.push(format!("{label}  {}", excerpt(&finding.what)));
                if !finding.affected.is_empty() {
                    lines.push(format!("  Affects {}", named(&finding.affected)));
                }
                lines.push(format!("  Fix    {}", paragraph(&finding.remedy)));
            }
        }
        let mut rest = Vec::new();
        if !self.pending.is_empty() {
            let meaning = "not ready yet, with no known fault, as during a start or a rollout";
            rest.push(format!("Pending  {}: {meaning}", named(&self.pending)));
        }
        let mut subjects: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for Unchecked { subject, reason, .. } in &self.unchecked {
            subjects.entry(reason).or_default().push(subject);
        }
        for (reason, subjects) in subjects {
            rest.push(format!("Not checked: {} ({})", excerpt(&subjects.join(", ")), excerpt(reason)));
        }
        if !rest.is_empty() {
            lines.push(String::new());
        }
        lines.append(&mut rest);
        lines
    }

    fn conclusion(&self) -> String {
        // A shortened report ends with a finding that stands for the rest.
        let listed = self.problems.iter().filter(|finding| finding.code != Code::MoreFindings).count();
        let has_advice = |code: Code| self.advice.iter().any(|finding| finding.code == code);
        match self.problems.len() {
            0 if has_advice(Code::RequestsFailing) => "No problem was confirmed, but requests fail.".to_owned(),
            0 if has_advice(Code::ErrorsLogged) => "No problem was confirmed, but a log repeats an error.".to_owned(),
            0 if has_advice(Code::JobUnfinished) => "No problem was confirmed, but a Job does not finish.".to_owned(),
            0 if !self.pending.is_empty() => "No problem was found, but not everything is ready yet.".to_owned(),
            0 if !self.unchecked.is_empty() => "No problem was found in what could be checked.".to_owned(),
            0 => "Nothing is wrong.".to_owned(),
            1 => "1 problem needs attention.".to_owned(),
            all if listed < all => format!("More than {listed} problems need attention."),
            all => format!("{all} problems need attention."),
        }
    }
}

/// Without a count, because the list may have been shortened before.
fn named(objects: &[Reference]) -> String {
    let names: Vec<_> = objects.iter().take(NAMED_MAX).map(Reference::to_string).collect();
    excerpt(&names.join(", ")) + if objects.len() > NAMED_MAX { " and more" } else { "" }
}

#[cfg(test)]
mod tests {
    use coracle_common::findings::Severity;

    use super::*;

    #[test]
    fn only_what_was_checked_and_is_ready_is_called_healthy() {
        let mut verdict = Verdict::of(vec![Finding::new("odd", "look").with_severity(Severity::Advice)]);
        assert_eq!(verdict.lines(), ["Nothing is wrong.", "", "Advice   odd", "  Fix    look"]);
        let forbidden = |subject: &str| Unchecked::new(subject, "forbidden");
        verdict.unchecked = vec![forbidden("nodes"), forbidden("secrets")];
        assert_eq!(verdict.lines()[0], "No problem was found in what could be checked.");
        assert_eq!(verdict.lines()[4..], ["", "Not checked: nodes, secrets (forbidden)"]);
        let pending = Verdict { pending: vec![Reference::new("v1", "Pod", "shop", "a")], ..Verdict::default() };
        assert!(pending.lines()[2].starts_with("Pending  pod shop/a: not ready yet"));
        assert_eq!(pending.lines()[0], "No problem was found, but not everything is ready yet.");
        assert_eq!([verdict.exit_code(), pending.exit_code()], [ExitCode::SUCCESS; 2]);
    }

    #[test]
    fn unconfirmed_server_errors_are_neither_healthy_nor_a_failure_of_the_command() {
        let verdict = Verdict::of(vec![Finding::coded(Code::RequestsFailing, "", "").with_severity(Severity::Advice)]);
        assert_eq!(verdict.lines()[0], "No problem was confirmed, but requests fail.");
        for code in [Code::ErrorsLogged, Code::JobUnfinished] {
            let other = Verdict::of(vec![Finding::coded(code, "", "").with_severity(Severity::Advice)]);
            assert!(other.lines()[0].starts_with("No problem was confirmed, but a "), "{code:?}");
        }
        assert_eq!(verdict.exit_code(), ExitCode::SUCCESS);
    }

    #[test]
    fn several_problems_are_separated_and_counted() {
        let mut verdict = Verdict::of(vec![Finding::new("a", "b"); 2]);
        let expected = "2 problems need attention.\n\nProblem  a\n  Fix    b\n\nProblem  a\n  Fix    b";
        assert_eq!(verdict.lines().join("\n"), expected);
        verdict.problems.push(Finding::coded(Code::MoreFindings, "7 more problems", ""));
        assert_eq!(verdict.lines()[0], "More than 2 problems need attention.");
    }

    #[test]
    fn text_from_objects_cannot_forge_a_line() {
        let forged = "a\x1b[2J\n      Problem  b";
        let affected = vec![Reference::node(forged); NAMED_MAX + 1].into();
        let lines = Verdict::of(vec![Finding { affected, ..Finding::new(forged, forged) }]).lines();
        assert_eq!(lines[..2], ["1 problem needs attention.", ""]);
        let lines = &lines[2..];
        assert_eq!(lines.len(), 3);
        assert!(lines.iter().all(|line| line.contains(r"a\u{1b}[2J\n Problem b")), "{lines:?}");
        assert!(lines[1].starts_with("  Affects node a") && lines[1].ends_with(" and more"), "{lines:?}");
    }
}
