//! Every feature gate that is on in upstream has a verdict in `tests/gates.txt`, and the evidence of each verdict exists.

use std::collections::BTreeSet;

use super::named_tests::{code_of, read};

const TABLE: &str = "tests/gates.txt";
const VERSION: &str = "src/base/apimachinery/kubernetes-version";
const DIFFERENCES: &str = "docs/compatibility.md";

/// The first word, and the rest.
fn column(text: &str) -> (&str, &str) {
    text.split_once(' ').map_or((text, ""), |(first, rest)| (first, rest.trim_start()))
}

/// No test mentions its gate, so the row quotes the part of the test's code that shows the gate's behaviour.
fn check_test(evidence: &str) -> Result<(), String> {
    let (test, quote) = evidence.split_once("  ").map_or((evidence, ""), |(test, quote)| (test, quote.trim_start()));
    match code_of(test)? {
        Some(_) if quote.is_empty() => Err(format!("expected two spaces and a quote from the code of {test}")),
        Some(code) if !code.contains(quote) => Err(format!("its test lacks {quote:?}")),
        _ => Ok(()),
    }
}

fn check_verdict(verdict: &str, evidence: &str) -> Result<(), String> {
    match (verdict, evidence) {
        ("tested", test) => check_test(test),
        (_, "") => Err(format!("{verdict}: expected a verdict and its evidence")),
        ("lacks", words) if !read(DIFFERENCES)?.contains(words) => Err(format!("{DIFFERENCES} lacks {words:?}")),
        ("lacks" | "moot" | "untested", _) => Ok(()),
        _ => Err(format!("{verdict}: expected tested, moot, lacks or untested")),
    }
}

fn faults(table: &str, version: &str) -> Vec<String> {
    let mut lines = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let header = lines.next().unwrap_or_default();
    let (mut faults, mut gates) = (Vec::new(), BTreeSet::new());
    for line in lines {
        let (gate, rest) = column(line);
        let (_stage, rest) = column(rest);
        let (verdict, evidence) = column(rest);
        faults.extend(check_verdict(verdict, evidence).err().map(|why| format!("{gate}: {why}")));
        if !gates.insert(gate) {
            faults.push(format!("{gate}: listed twice"));
        }
    }
    // The generator has counted upstream's list, so a missing row shows without upstream's sources.
    let expected = format!("Kubernetes {version}, {} gates", gates.len());
    if header != expected {
        faults.push(format!("the header is {header:?}, not {expected:?}; run tests/generators/gates.py"));
    }
    faults
}

#[test]
fn every_gate_that_is_on_has_a_verdict() {
    let faults = faults(&read(TABLE).unwrap(), read(VERSION).unwrap().trim());
    assert!(faults.is_empty(), "{TABLE}:\n{}", faults.join("\n"));
}

#[test]
fn another_version_a_missing_row_and_a_row_without_evidence_are_faults() {
    let table = |rows: &str| format!("Kubernetes v1.2.3, 1 gates\n{rows}");
    assert!(faults(&table("A  GA  moot  Windows"), "v1.2.3").is_empty());
    let tested = "A  GA  tested  src/process/server/gate_table_tests.rs::every_gate_that_is_on_has_a_verdict";
    assert!(faults(&table(&format!("{tested}  read(TABLE)")), "v1.2.3").is_empty());
    let misquoted = format!("{tested}  an undocumented difference");
    for (rows, version, expected) in [
        (tested, "v1.2.3", "A: expected two spaces and a quote"),
        (misquoted.as_str(), "v1.2.3", "A: its test lacks"),
        ("A  GA  moot  Windows", "v1.3.0", "the header is"),
        ("", "v1.2.3", "the header is"),
        ("A  GA  undecided", "v1.2.3", "A: undecided"),
        ("A  GA  tested  src/process/server/lib.rs::gone", "v1.2.3", "A: no function"),
        ("A  GA  lacks  an undocumented difference", "v1.2.3", "A: docs/compatibility.md lacks"),
    ] {
        let faults = faults(&table(rows), version).join("\n");
        assert!(faults.contains(expected), "{expected}: {faults}");
    }
}
