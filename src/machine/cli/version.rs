//! `coracle version`: describes this binary, without contacting a server.

use clap::Args;
use serde::Serialize;

use super::client::{Output, print_line};
use coracle_apimachinery::kubernetes::GIT_VERSION;
use coracle_apimachinery::release::{CLUSTER_VERSIONS, ClusterVersions};

/// `coracle version`.
#[derive(Debug, Args)]
pub struct VersionArgs {
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    pub output: Output,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Versions {
    version: &'static str,
    kubernetes_version: &'static str,
    cluster_versions: ClusterVersions,
}

fn versions() -> Versions {
    Versions { version: coracle_server::version(), kubernetes_version: GIT_VERSION, cluster_versions: CLUSTER_VERSIONS }
}

/// Runs the command. The first line of the text is the output of `coracle --version`.
pub fn run(args: &VersionArgs) -> anyhow::Result<()> {
    let versions = versions();
    match args.output {
        Output::Json => super::terminal::print_json(&versions)?,
        Output::Table => {
            print_line(format_args!("coracle {}", versions.version));
            print_line(format_args!("Kubernetes {}", versions.kubernetes_version));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::cli::args::Command;

    fn output(line: &str) -> Option<Output> {
        match crate::cli::instance::parse(line.split(' ').map(OsString::from).collect()).ok()?.command {
            Command::Version(args) => Some(args.output),
            Command::Status(args) => Some(args.output),
            _ => None,
        }
    }

    #[test]
    fn version_and_status_take_an_output_format() {
        for command in ["coracle version", "coracle status -d /nonexistent"] {
            assert_eq!(output(command), Some(Output::Table));
            assert_eq!(output(&format!("{command} -o json")), Some(Output::Json));
            assert_eq!(output(&format!("{command} -o xml")), None);
        }
    }

    #[test]
    fn the_json_has_all_versions() {
        let expected = serde_json::json!({
            "version": env!("CARGO_PKG_VERSION"),
            "kubernetesVersion": GIT_VERSION,
            "clusterVersions": {"min": 5, "max": 6},
        });
        assert_eq!(serde_json::to_value(versions()).unwrap(), expected);
    }
}
