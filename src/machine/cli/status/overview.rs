//! The tables of nodes and of namespaces.

use coracle_diagnosis::{NamespaceSummary, NodeSummary, Overview, Readiness};

use super::Detail;
use crate::cli::client::{print_line, print_table};

/// Rows of a table without `--verbose`.
const ROWS_MAX: usize = 20;

/// Each table is followed by an empty line.
pub fn print(Overview { nodes, namespaces }: &Overview, detail: Detail) {
    if !nodes.is_empty() {
        let shown = select(nodes, |node| node.is_ready && !node.is_cordoned, detail);
        print_table(["NODE", "STATUS", "ROLE", "PODS"], &shown.into_iter().map(node_row).collect::<Vec<_>>());
        print_end(nodes.len(), detail);
    }
    if namespaces.is_empty() {
        print_line("No workloads are deployed.");
    } else {
        let shown = select(namespaces, |one| one.workloads.is_complete() && one.pods.is_complete(), detail);
        let rows: Vec<_> = shown.into_iter().map(namespace_row).collect();
        print_table(["NAMESPACE", "WORKLOADS READY", "PODS READY"], &rows);
    }
    print_end(namespaces.len(), detail);
}

/// What is not healthy comes first, so that a shortened table keeps it.
pub(super) fn select<T>(all: &[T], is_healthy: fn(&T) -> bool, detail: Detail) -> Vec<&T> {
    let (healthy, mut rows): (Vec<&T>, Vec<&T>) = all.iter().partition(|one| is_healthy(one));
    rows.extend(healthy);
    if detail == Detail::Summary {
        rows.truncate(ROWS_MAX);
    }
    rows
}

pub(super) fn print_end(rows: usize, detail: Detail) {
    if detail == Detail::Summary && rows > ROWS_MAX {
        print_line(format_args!("and {} more, which --verbose lists", rows - ROWS_MAX));
    }
    print_line("");
}

fn node_row(node: &NodeSummary) -> [String; 4] {
    let readiness = if node.is_ready { "Ready" } else { "NotReady" };
    let cordon = if node.is_cordoned { ",SchedulingDisabled" } else { "" };
    let role = if node.is_server { "server" } else { "agent" };
    [node.name.clone(), format!("{readiness}{cordon}"), role.to_owned(), node.pods.to_string()]
}

fn namespace_row(namespace: &NamespaceSummary) -> [String; 3] {
    let fraction = |Readiness { ready, total }| format!("{ready}/{total}");
    [namespace.name.clone(), fraction(namespace.workloads), fraction(namespace.pods)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortened_table_keeps_what_is_not_healthy() {
        let all: Vec<usize> = (0..50).collect();
        let summary = select(&all, |number| *number != 49, Detail::Summary);
        assert_eq!(summary.len(), ROWS_MAX);
        assert_eq!(summary[..3], [&49, &0, &1]);
        assert_eq!(select(&all, |_| true, Detail::Verbose).len(), 50);
    }
}
