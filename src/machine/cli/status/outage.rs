//! `--if-lost`: what would stop if a machine died.

use std::process::ExitCode;

use coracle_apimachinery::client::resource::segment_escape;
use coracle_server::admin::endpoints;
use coracle_status::failover::{Affected, AffectedVolume, Outage};

use crate::cli::client::{Client, Instance, Output, print_line, print_table};
use crate::cli::terminal;

/// `node` is empty for all.
pub fn run(instance: &Instance, node: &str, output: Output) -> anyhow::Result<ExitCode> {
    let endpoint =
        if node.is_empty() { endpoints::OUTAGES } else { endpoints::OUTAGES_OF_NODE.at(segment_escape(node)) };
    let outages = Client::open(instance)?.invoke(endpoint)?;
    match output {
        Output::Json => terminal::print_json(&outages)?,
        Output::Table => {
            let rows: Vec<_> = outages.iter().flat_map(rows).collect();
            print_table(["IF LOST", "WORKLOAD", "READY", "REPLACED", "REASON"], &rows);
            print_line("");
            print_line("READY counts the pods that remain. A replaced pod still has to start.");
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn rows(Outage { node, loses_majority, workloads, volumes }: &Outage) -> Vec<[String; 5]> {
    let note = |what: &str, reason: &str| [node, what, "-", "-", reason].map(str::to_owned);
    let row = |Affected { kind, namespace, name, lost, remaining, replaced_after_seconds, reason }: &Affected| {
        let workload = format!("{} {namespace}/{name}", kind.to_lowercase());
        let replaced = replaced_after_seconds.map_or_else(|| "never".to_owned(), |seconds| format!("after {seconds}s"));
        [node.clone(), workload, format!("{remaining}/{}", lost + remaining), replaced, reason.clone()]
    };
    let api = loses_majority.then(|| note("the API", "no majority of the servers remains"));
    let volume = |it: &AffectedVolume| note(&format!("volume {}/{}", it.namespace, it.name), &it.reason);
    let rows: Vec<_> = api.into_iter().chain(workloads.iter().map(row)).chain(volumes.iter().map(volume)).collect();
    if rows.is_empty() { vec![note("-", "nothing that is ready now would stop")] } else { rows }
}
