//! `coracle status` on a machine that runs an agent only: its process, its servers as it would reach them, its certificate.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use coracle_agent::servers::channel::Channel;
use coracle_agent::servers::{Dialer, NodeIdentity, ServerList};
use coracle_apimachinery::error_chain::explain;
use coracle_common::dns::resolve::Resolver;
use coracle_common::join::credentials::Credentials;
use coracle_network::diagnosis::{self, Target};
use coracle_node::lock::DataDirLock;
use coracle_server::admin::certificates::CertificateView;
use coracle_server::admin::status::Problem;
use http::StatusCode;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::Serialize;

use super::certificate;
use super::client::{Output, age, print_line, print_table};

/// The health of a server that responds with 401.
const REFUSES: &str = "refuses this node's certificate";

/// What is known of an agent.
#[derive(Debug, Serialize)]
struct AgentView {
    data_dir: PathBuf,
    /// Of the running agent.
    pid: Option<i32>,
    servers: Vec<ServerView>,
    certificate: Option<CertificateView>,
    problems: Vec<Problem>,
}

/// A server as seen from here.
#[derive(Debug, Serialize)]
struct ServerView {
    /// `host:port`.
    address: String,
    /// Whether it answers and calls itself ready.
    ready: bool,
    /// `ready`, `not ready`, or why it was not reached.
    health: String,
}

/// Whether the folder is an agent's.
pub fn is_agent(data_dir: &Path) -> bool {
    data_dir.join("agent/servers.json").exists() && !coracle_server::admin_kubeconfig(data_dir).exists()
}

/// Prints it; fails when something is wrong.
pub fn run(data_dir: &Path, output: Output) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut view = AgentView {
        data_dir: data_dir.to_owned(),
        pid: DataDirLock::holder(data_dir),
        servers: runtime.block_on(servers(&data_dir.join("agent")))?,
        certificate: certificate::of_agent(data_dir),
        problems: Vec::new(),
    };
    view.problems = problems(&view);
    let run_dir = coracle_common::instance::Instance::of(data_dir).run_dir();
    if let Some(report) = view.pid.and_then(|pid| coracle_common::findings::read_file(&run_dir, pid)) {
        if report.node_ready == Some(false) && !report.findings.iter().any(|finding| finding.blocking) {
            let remedy = "see the log, and `coracle status` on a server".to_owned();
            view.problems.push(Problem { what: "the node is not Ready".to_owned(), remedy });
        }
        view.problems.extend(report.findings.into_iter().map(Problem::from));
    }
    view.problems.extend(network_problems(&view));
    match output {
        Output::Json => super::terminal::print_json(&view)?,
        Output::Table => print(&view),
    }
    Ok(if view.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Asks each server that the agent knows, all at once.
async fn servers(agent_dir: &Path) -> anyhow::Result<Vec<ServerView>> {
    let roots = Credentials::new(agent_dir.to_owned()).roots()?;
    let resolver = Resolver::new("/etc/resolv.conf".into());
    let dialer = Dialer::new(&roots, identity(agent_dir), resolver)?;
    let ask = |address: String| {
        let dialer = dialer.clone();
        async move {
            let answer = match Channel::open(&dialer, &address).await {
                Ok(channel) => channel.readiness().await,
                Err(error) => Err(error),
            };
            let (ready, health) = match answer {
                Ok(StatusCode::OK) => (true, "ready".to_owned()),
                Ok(StatusCode::UNAUTHORIZED) => (false, REFUSES.to_owned()),
                Ok(_) => (false, "not ready".to_owned()),
                Err(error) => (false, explain(&error)),
            };
            ServerView { address, ready, health }
        }
    };
    let known = ServerList::open(agent_dir, None).current();
    Ok(futures::future::join_all(known.into_iter().map(ask)).await)
}

/// The node's certificate, if it has one that can be used.
fn identity(agent_dir: &Path) -> NodeIdentity {
    let (identity, pem) = (NodeIdentity::default(), std::fs::read(agent_dir.join("client.pem")).unwrap_or_default());
    if let Ok(key) = PrivateKeyDer::from_pem_slice(&pem) {
        // Without it the servers are probed anonymously.
        let _ = identity.set(CertificateDer::pem_slice_iter(&pem).flatten().collect(), &key);
    }
    identity
}

fn problems(view: &AgentView) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add =
        |what: &str, remedy: &str| problems.push(Problem { what: what.to_owned(), remedy: remedy.to_owned() });
    if view.pid.is_none() {
        add("the agent is not running; its pods go on", "start it");
    }
    let is_refused = view.servers.iter().any(|server| server.health == REFUSES);
    match &view.certificate {
        None => add("this machine has no certificate", "start the agent with --server and --token"),
        Some(node) if node.state == "expired" => {
            add("the node's certificate has ended", "start the agent with --token to have it admitted again");
        }
        Some(_) if is_refused => add(
            "the servers refuse this node's certificate: the node was revoked, or the clocks differ by days",
            "check the clocks; a revoked machine joins again after `coracle uninstall`, with a valid --token",
        ),
        Some(_) => {}
    }
    if !is_refused && !view.servers.iter().any(|server| server.ready) {
        let port =
            view.servers.iter().find_map(|server| server.address.rsplit_once(':')).map_or("6443", |(_, port)| port);
        let remedy = format!(
            "see that one of them runs and that TCP port {port} of it is reached from here (there: `ufw allow {port}/tcp`, or \
             `firewall-cmd --add-port={port}/tcp` and again with --permanent); `coracle agent --server` names another one"
        );
        add("no server is ready for this node; its pods go on", &remedy);
    }
    problems
}

/// Without a server its Service cannot work, and a machine that does not respond at all may be off.
fn network_problems(view: &AgentView) -> Vec<Problem> {
    let Some(pid) = view.pid else { return Vec::new() };
    let failures = diagnosis::run(&view.data_dir.join("agent"), pid.cast_unsigned());
    let counted = failures.into_iter().filter(|failure| match failure.target {
        Target::Service => view.servers.iter().any(|server| server.ready),
        Target::Node { is_up, .. } => is_up,
        Target::Pod | Target::Dns => true,
    });
    counted.map(|failure| Problem { what: failure.what, remedy: failure.remedy }).collect()
}

fn print(view: &AgentView) {
    let state = view.pid.map_or_else(|| "not running".to_owned(), |pid| format!("running with pid {pid}"));
    print_line(format_args!("Agent    {}, {state}", view.data_dir.display()));
    if let Some(node) = &view.certificate {
        print_line(format_args!("Certs    the node's certificate ends in {} ({})", age(node.seconds_left), node.state));
    }
    print_line("");
    let rows: Vec<_> = view.servers.iter().map(|server| [server.address.clone(), server.health.clone()]).collect();
    print_table(["SERVER", "HEALTH"], &rows);
    print_line("");
    print_problems(&view.problems);
}

/// What is wrong and what to do.
pub fn print_problems(problems: &[Problem]) {
    if problems.is_empty() {
        print_line("Nothing is wrong.");
    }
    for problem in problems {
        print_line(format_args!("WRONG    {}", super::terminal::excerpt(&problem.what)));
        print_line(format_args!("  do     {}", problem.remedy));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_says_what_is_wrong_with_it() {
        let server = |ready| ServerView { address: "a:1".to_owned(), ready, health: String::new() };
        let certificate = |state: &str| {
            let (name, expires) = ("node".to_owned(), String::new());
            Some(CertificateView { name, expires, seconds_left: 1, state: state.to_owned() })
        };
        let whats = |pid, servers, certificate| {
            let data_dir = PathBuf::new();
            let view = AgentView { data_dir, pid, servers, certificate, problems: Vec::new() };
            problems(&view).into_iter().map(|problem| problem.what).collect::<Vec<_>>()
        };
        assert!(whats(Some(1), vec![server(false), server(true)], certificate("ok")).is_empty());
        let all = whats(None, vec![server(false)], certificate("expired"));
        let all: Vec<&str> = all.iter().map(|what| what.split(';').next().unwrap_or_default()).collect();
        let parts =
            ["the agent is not running", "the node's certificate has ended", "no server is ready for this node"];
        assert_eq!(all, parts);
        assert_eq!(whats(Some(1), vec![server(true)], None), ["this machine has no certificate"]);
    }
}
