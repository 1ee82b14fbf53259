//! Every row of docs/limits.md has a test: a trial in [`api`], or the test that `elsewhere.txt` names (`ROW | TEST`).
//! After its empty line, that file names the tests of internal bounds, which the manual leaves out.

mod api;
mod client;
mod latency;
mod stored;

use crate::harness::Server;
use crate::peak_memory::PeakMemory;
use client::Client;
use std::collections::BTreeSet;
use std::path::Path;

const PAGE: &str = include_str!("../../../../docs/limits.md");
const ELSEWHERE: &str = include_str!("elsewhere.txt");
/// Memory of the server, in MiB.
const MEMORY_MAX: usize = 256;

#[test]
fn each_limit_of_the_api_holds_and_costs_little_memory() {
    let server = Server::start(&["--disable-agent"]);
    let admin = Client::administrator(&server);
    let memory = PeakMemory::watch(&server.data_dir());
    admin.define_nests();
    for (row, trial) in api::TRIALS {
        trial(&admin);
        let peak = memory.mebibytes();
        println!("{row}: {peak} MiB so far");
        assert!(peak < MEMORY_MAX, "{row}: the server took {peak} MiB");
    }
}

/// Adds the names of the functions in the Rust files below a folder.
fn collect_functions(folder: &Path, names: &mut BTreeSet<String>) {
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() && !path.ends_with("target") {
            collect_functions(&path, names);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            names.extend(text.split("fn ").filter_map(|rest| Some(rest.split_once("()")?.0.to_owned())));
        }
    }
}

/// The limits of some lines of `elsewhere.txt`, each with the name of its test.
fn named_tests(lines: &str) -> Vec<(&str, &str)> {
    lines.lines().map(|line| line.split_once(" | ").unwrap()).collect()
}

#[test]
fn each_documented_limit_has_a_test() {
    let tables = PAGE.split("\n\n").filter(|block| block.starts_with("| limit |"));
    let rows = tables.flat_map(|table| table.lines().skip(2));
    let mut documented: Vec<&str> = rows.filter_map(|row| row.strip_prefix("| ")?.split(" | ").next()).collect();
    let (elsewhere, internal) = ELSEWHERE.split_once("\n\n").unwrap();
    let elsewhere = named_tests(elsewhere);
    let internal = named_tests(internal);
    let mut tested: Vec<&str> = elsewhere.iter().map(|(row, _)| *row).collect();
    tested.extend(api::TRIALS.iter().map(|(row, _)| *row));
    documented.sort_unstable();
    tested.sort_unstable();
    assert_eq!(documented, tested, "the rows of docs/limits.md, and those that have a test");

    let mut functions = BTreeSet::new();
    for folder in ["src", "agent", "raft", "store", "tests"] {
        collect_functions(&Path::new(env!("CARGO_MANIFEST_DIR")).join(folder), &mut functions);
    }
    let missing: Vec<_> = elsewhere.iter().chain(&internal).filter(|(_, test)| !functions.contains(*test)).collect();
    assert!(missing.is_empty(), "no such tests: {missing:?}");
}
