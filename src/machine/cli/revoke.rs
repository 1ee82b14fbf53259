//! `coracle node revoke`.

use std::process::ExitCode;

use anyhow::bail;
use coracle_apimachinery::names;
use coracle_server::admin::endpoints;

use super::client::{Client, Instance, print_line};

/// Runs the command.
pub fn run(instance: &Instance, name: &str) -> anyhow::Result<ExitCode> {
    if !names::dns1123_subdomain(name).is_empty() {
        bail!("{name:?} is not a node name: `kubectl get nodes` lists them");
    }
    let client = Client::open(instance)?;
    let revoked = client.invoke(endpoints::REVOKE_NODE.at(name))?;
    print_line(format_args!(
        "Node {name} is revoked: its certificates, its node secret and its pods' tokens are invalid."
    ));
    print_unconfirmed(&revoked.unconfirmed);
    print_line("The machine may still hold a join token that lets it join as a new node. Next steps:");
    print_line(
        "  coracle token rotate      and, if it joined with a token from `coracle token create`, coracle token delete ID",
    );
    print_line("  change the Secrets that its pods and the ingress routes used");
    for (users, secrets) in [("pods", &revoked.pod_secrets), ("routes", &revoked.route_secrets)] {
        for secret in secrets {
            print_line(format_args!("    {secret} ({users})"));
        }
    }
    for step in &revoked.incomplete {
        print_line(format_args!("Not complete: {step}. The command can be repeated."));
    }
    Ok(if revoked.incomplete.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Names the servers that have not confirmed a revocation.
pub(super) fn print_unconfirmed(servers: &[String]) {
    for server in servers {
        print_line(format_args!(
            "Server {server} has not confirmed the revocation and accepts these credentials until it catches up."
        ));
    }
}
