//! Every row in the table of defences in SECURITY.md links to a test that exists.

use super::named_tests::{code_of, read};

/// These stories have no attribute: a list names them.
const RUNTIME_STORIES: &str = "agent/tests/runtime/stories/";

fn check_link(name: &str, path: &str) -> Result<(), String> {
    let Some(module) = path.strip_prefix(RUNTIME_STORIES).and_then(|file| file.strip_suffix(".rs")) else {
        return code_of(&format!("{path}::{name}")).map(drop);
    };
    let is_listed = read(&format!("{RUNTIME_STORIES}mod.rs"))?.contains(&format!(" {module}::{name},"));
    is_listed.then_some(()).ok_or(format!("no story {name} in {path}"))
}

fn faults(page: &str) -> Vec<String> {
    let section = page.split("\n## ").find(|section| section.starts_with("Against whom")).unwrap_or_default();
    let is_row = |line: &&str| line.starts_with('|') && !line.starts_with("| ---") && !line.ends_with("| test |");
    let rows: Vec<&str> = section.lines().filter(is_row).collect();
    let mut faults = Vec::from_iter(rows.is_empty().then(|| "no table of defences".to_owned()));
    for row in rows {
        let cell = row.trim_end_matches('|').rsplit('|').next().unwrap_or_default();
        let links: Vec<_> = cell.split('[').filter_map(|link| link.split_once(')')?.0.split_once("](")).collect();
        faults.extend(links.is_empty().then(|| format!("no test: {row}")));
        faults.extend(links.into_iter().filter_map(|(name, path)| check_link(name, path).err()));
    }
    faults
}

#[test]
fn every_defence_names_a_test_that_exists() {
    assert_eq!(faults(&read("SECURITY.md").unwrap()), [""; 0]);
}

#[test]
fn a_defence_without_a_real_test_is_found() {
    for cell in [
        "",
        "[gone](src/api/auth/node.rs)",
        "[authorize](src/api/auth/node.rs)",
        "[gone](agent/tests/runtime/stories/escape.rs)",
    ] {
        assert_eq!(faults(&format!("# Security\n## Against whom\n| It holds. | {cell} |\n")).len(), 1, "{cell}");
    }
}
