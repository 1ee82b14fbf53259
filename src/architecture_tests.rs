//! The table of crates in `docs/architecture.md` is the real dependency graph.

use std::collections::{BTreeMap, BTreeSet};

type Graph = BTreeMap<String, BTreeSet<String>>;

/// The workspace's crates that a manifest names outside `dev-dependencies`, without their prefix.
fn dependencies(folder: &str) -> BTreeSet<String> {
    let manifest = std::fs::read_to_string(format!("{folder}/Cargo.toml")).unwrap();
    let section = manifest.lines().skip_while(|line| *line != "[dependencies]").skip(1);
    let names = section.take_while(|line| !line.starts_with('[')).filter_map(|line| line.strip_prefix("coracle-"));
    names.map(|rest| rest.split(['.', ' ']).next().unwrap().to_owned()).collect()
}

fn below(graph: &Graph, name: &str) -> BTreeSet<String> {
    graph[name].iter().flat_map(|next| below(graph, next).into_iter().chain([next.clone()])).collect()
}

fn transitive(graph: &Graph) -> Graph {
    graph.keys().map(|name| (name.clone(), below(graph, name))).collect()
}

fn real() -> Graph {
    let paths = include_str!("../Cargo.toml").lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("coracle-")?.split_once(" = { path = \"")?;
        Some((name, rest.split('"').next()?))
    });
    let crates = paths.filter(|(name, _)| *name != "golden").chain([("coracle", ".")]);
    crates.map(|(name, folder)| (name.to_owned(), dependencies(folder))).collect()
}

#[test]
fn the_documented_graph_is_the_real_one() {
    let rows = include_str!("../docs/architecture.md").lines().filter(|line| line.starts_with("| `"));
    let documented = rows.map(|row| {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        (cells[2].to_owned(), cells[4].split(", ").filter(|name| !name.is_empty()).map(str::to_owned).collect())
    });
    assert_eq!(transitive(&documented.collect()), transitive(&real()));
}

#[test]
fn the_api_server_and_the_agent_do_not_depend_on_each_other() {
    let graph = real();
    let (server, agent) = (below(&graph, "apiserver"), below(&graph, "agent"));
    assert_eq!(server.intersection(&agent).collect::<Vec<_>>(), ["apimachinery", "common", "schema"]);
}
