//! `coracle ready`: whether this machine's server and node are up, for scripts that wait.

use std::process::ExitCode;

use coracle_common::findings::{self, Code};
use coracle_node::lock::DataDirLock;
use http::Method;

use super::client::{Client, Instance, print_line};
use super::status::verdict::Verdict;
use crate::configuration::is_agent;

/// Exit code while the node has a blocking finding.
pub(super) const BLOCKED: u8 = 3;

/// Exits with 0 when the API is ready and the node, if there is one, is Ready. Prints the machine's findings.
pub fn run(instance: &Instance) -> anyhow::Result<ExitCode> {
    let run_dir = coracle_common::instance::Instance::of(&instance.data_dir).run_dir();
    let Some(pid) = DataDirLock::holder(&instance.data_dir) else {
        anyhow::bail!("nothing is running in {}", instance.data_dir.display());
    };
    let Some(report) = findings::read_file(&run_dir, pid) else {
        anyhow::bail!("the process with pid {pid} is starting, or has not joined its cluster yet");
    };
    let verdict = Verdict::of(report.findings.clone());
    if !verdict.problems.is_empty() {
        verdict.print();
    }
    if report.findings.iter().any(|finding| finding.blocking) {
        return Ok(ExitCode::from(BLOCKED));
    }
    if !is_agent(&instance.data_dir) {
        Client::open(instance)?.without_waiting().send(Method::GET, "/readyz", &()).map_err(|error| {
            let text = error.to_string();
            let failed: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("[-]")).collect();
            match failed.as_slice() {
                [] => error,
                _ => {
                    anyhow::anyhow!("the server is not ready: {}; run `coracle status` for a fix", failed.join("; "))
                }
            }
        })?;
    }
    // A drill has no node until the administrator runs the command of its finding.
    let awaits_consent = report.findings.iter().any(|finding| finding.code == Code::Drill && finding.command.is_some());
    if report.node_ready == Some(false) && !awaits_consent {
        print_line("the node is not Ready yet");
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}
