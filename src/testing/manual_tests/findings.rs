//! `docs/findings.md` against [`Code`] and the places that raise findings, and the same for `docs/migrate-check.md`.

use std::collections::BTreeSet;

use coracle_common::findings::Code;

use super::assert_none;
use super::pages::{self, Page};

/// What precedes the reason of an event about a route. The ingress controller derives the finding's code from that reason.
const BEFORE_REASON: [&str; 6] =
    ["Fault::new(", "add(", "reason:", "Severity::NotReady,", "Severity::Pending,", "Self::new("];
/// Reasons that appear only in an event or a condition, as do those that begin with `Ignored`.
const REASONS_WITHOUT_FINDING: [&str; 3] = ["AccessLogMoved", "ListenersNotResolved", "Pending"];

/// The variants of `Code` that the program names, except to compare with them.
fn raised() -> BTreeSet<String> {
    let mut variants = BTreeSet::new();
    for (_, text) in pages::program(&["src", "agent"]) {
        for (at, prefix) in text.match_indices("Code::") {
            let is_comparison = text[..at].ends_with("== ") || text[..at].ends_with("!= ");
            if !is_comparison {
                variants.insert(text[at + prefix.len()..].chars().take_while(char::is_ascii_alphanumeric).collect());
            }
        }
    }
    variants
}

/// The reasons that the ingress controller reports as findings, in lower case.
fn reasons() -> BTreeSet<String> {
    let mut reasons = BTreeSet::new();
    for (_, text) in pages::program(&["src/base/routes", "src/control/ingress-controller"]) {
        for (at, _) in text.match_indices('"') {
            let literal = text[at + 1..].split('"').next().unwrap_or_default();
            let is_camel_case = literal.starts_with(char::is_uppercase) && literal.chars().all(char::is_alphabetic);
            if !is_camel_case || literal.starts_with("Ignored") || REASONS_WITHOUT_FINDING.contains(&literal) {
                continue;
            }
            let before = text[..at].trim_end();
            let line = before.rsplit('\n').next().unwrap_or_default().trim_start();
            let is_assigned = line.starts_with("let reason =") || line.starts_with("let (reason,");
            if is_assigned || BEFORE_REASON.iter().any(|start| before.ends_with(start)) {
                reasons.insert(literal.to_lowercase());
            }
        }
    }
    reasons
}

#[test]
fn every_code_is_raised_and_has_one_row_with_its_meaning_and_its_fix() {
    let page = Page::read("docs/findings.md");
    let rows = page.rows("code");
    let raised = raised();
    let mut reasons = reasons();
    let mut mistakes = Vec::new();
    for &code in Code::ALL {
        let own: Vec<_> = rows.iter().filter(|row| row[0] == format!("`{code}`")).collect();
        match own[..] {
            [row] if row.len() == 3 && pages::is_sentence(row[1]) && pages::is_sentence(row[2]) => {}
            [_] => mistakes.push(format!("the row of {code} needs a meaning and a fix, both in whole sentences")),
            _ => mistakes.push(format!("docs/findings.md has {} rows for {code}", own.len())),
        }
        let is_reason = reasons.remove(&code.as_str().replace('-', ""));
        if !is_reason && !raised.contains(&format!("{code:?}")) {
            mistakes.push(format!("nothing raises {code}"));
        }
    }
    let without_code = rows.iter().filter(|row| Code::named(row[0].trim_matches('`')).is_none());
    mistakes.extend(without_code.map(|row| format!("docs/findings.md has a row for {}, which is no code", row[0])));
    mistakes.extend(reasons.iter().map(|reason| format!("the reason {reason} of an event about routes has no code")));
    assert_none(&mistakes);
}

/// These codes are no [`Code`]s: their items have a verdict instead of a severity, and never leave the command.
#[test]
fn the_page_of_the_migration_check_has_the_codes_of_the_check() {
    let page = Page::read("docs/migrate-check.md");
    let rows = page.rows("code");
    let documented: BTreeSet<&str> = rows.iter().flat_map(|row| row[0].split('`').skip(1).step_by(2)).collect();
    let source: String =
        pages::program(&["src/machine/migrate", "src/machine/cli"]).into_iter().map(|(_, text)| text).collect();
    let mut mistakes = Vec::new();
    for method in [".blocks(", ".differs(", ".unchanged("] {
        let literals = source.split(method).skip(1).filter_map(|rest| rest.trim_start().strip_prefix('"'));
        let missing = literals.filter_map(|rest| rest.split('"').next()).filter(|code| !documented.contains(code));
        mistakes.extend(missing.map(|code| format!("docs/migrate-check.md has no row for {code}")));
    }
    let unused = documented.iter().filter(|code| !source.contains(&format!("\"{code}\",")));
    mistakes.extend(unused.map(|code| format!("docs/migrate-check.md has a row for {code}, which nothing reports")));
    assert_none(&mistakes);
}
