//! `coracle status` on a machine that runs an agent only: its process, its servers as it would reach them, its certificate.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use coracle_agent::servers::channel::{Channel, ChannelError};
use coracle_agent::servers::dial::DialError;
use coracle_agent::servers::{Dialer, NodeIdentity, ServerList};
use coracle_apimachinery::error_chain::explain;
use coracle_common::dns::resolve::Resolver;
use coracle_common::join::credentials::Credentials;
use coracle_common::problem::Problem;
use coracle_network::diagnosis::{self, Target};
use coracle_node::lock::DataDirLock;
use http::StatusCode;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::Serialize;

use super::certificate;
use super::client::{Output, age, print_line, print_table};
use coracle_server::admin::certificates::{CertificateState, CertificateView};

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
    health: ServerHealth,
}

/// The result of probing a server; one string in JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "String")]
enum ServerHealth {
    Ready,
    NotReady,
    /// It responded with 401.
    Unauthorized,
    /// The dates of its certificate caused this error.
    ClocksDiffer(String),
    /// The probe failed with this error.
    Unreachable(String),
}

impl From<ServerHealth> for String {
    fn from(health: ServerHealth) -> Self {
        match health {
            ServerHealth::Ready => "ready".to_owned(),
            ServerHealth::NotReady => "not ready".to_owned(),
            ServerHealth::Unauthorized => "refuses this node's certificate".to_owned(),
            ServerHealth::ClocksDiffer(error) | ServerHealth::Unreachable(error) => error,
        }
    }
}

/// Whether the folder is an agent's.
pub fn is_agent(data_dir: &Path) -> bool {
    let is_server = coracle_server::admin_kubeconfig(data_dir).exists()
        || coracle_server::settings::db(data_dir).join("wal").exists();
    !is_server && ["agent/servers.json", "agent/client.pem"].iter().any(|name| data_dir.join(name).exists())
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
            let remedy = "check the log, and run `coracle status` on a server".to_owned();
            view.problems.push(Problem { what: "the node is not Ready".to_owned(), remedy });
        }
        view.problems.extend(report.findings.into_iter().map(Problem::from));
    }
    if view.pid.is_none() {
        view.problems.extend(super::stopped::causes(data_dir));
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
            let health = match answer {
                Ok(StatusCode::OK) => ServerHealth::Ready,
                Ok(StatusCode::UNAUTHORIZED) => ServerHealth::Unauthorized,
                Ok(_) => ServerHealth::NotReady,
                Err(ChannelError::Dial(DialError::Clocks(_, cause))) => ServerHealth::ClocksDiffer(cause.to_string()),
                Err(error) => ServerHealth::Unreachable(explain(&error)),
            };
            ServerView { address, ready: health == ServerHealth::Ready, health }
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
        add("the agent is not running; its pods keep running", "start the agent");
    }
    if view.servers.iter().any(|server| matches!(server.health, ServerHealth::ClocksDiffer(_))) {
        add(
            "the clock of this machine or of a server is wrong, so that server's certificate is not valid here",
            "run `coracle clock` on both, and synchronize their clocks with NTP",
        );
        return problems;
    }
    let is_refused = view.servers.iter().any(|server| server.health == ServerHealth::Unauthorized);
    match &view.certificate {
        None => add("this machine has no certificate", "start the agent with --server and --token"),
        Some(node) if node.state == CertificateState::Expired => {
            add("the node's certificate has expired", "a running agent replaces it as soon as it reaches a server");
        }
        Some(_) if is_refused => add(
            "the servers refuse this node's certificate: the node was revoked, or the clocks differ by days",
            "check the clocks; on a revoked machine, run `coracle uninstall` and join again with a valid --token",
        ),
        Some(_) => {}
    }
    if !is_refused && !view.servers.iter().any(|server| server.ready) {
        let port =
            view.servers.iter().find_map(|server| server.address.rsplit_once(':')).map_or("6443", |(_, port)| port);
        let remedy = format!(
            "check that a server is running and that its TCP port {port} is reachable from here (on the server: `ufw allow {port}/tcp`, or \
             `firewall-cmd --add-port={port}/tcp` and again with --permanent); if the servers have new addresses, run `coracle member locate ADDRESS` here"
        );
        add("no server is ready for this node; its pods keep running", &remedy);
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
        print_line(format_args!("Certs    node certificate expiry: {} ({})", age(node.seconds_left), node.state));
    }
    print_line("");
    let rows: Vec<_> =
        view.servers.iter().map(|server| [server.address.clone(), String::from(server.health.clone())]).collect();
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
        print_line(format_args!("Problem  {}", super::terminal::excerpt(&problem.what)));
        print_line(format_args!("  Fix    {}", problem.remedy));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_says_what_is_wrong_with_it() {
        let server = |ready: bool| {
            let health = if ready { ServerHealth::Ready } else { ServerHealth::NotReady };
            ServerView { address: "a:1".to_owned(), ready, health }
        };
        let certificate = |state: CertificateState| {
            let (name, expires) = ("node".to_owned(), String::new());
            Some(CertificateView { name, expires, seconds_left: 1, state })
        };
        let whats = |pid, servers, certificate| {
            let data_dir = PathBuf::new();
            let view = AgentView { data_dir, pid, servers, certificate, problems: Vec::new() };
            problems(&view).into_iter().map(|problem| problem.what).collect::<Vec<_>>()
        };
        assert!(whats(Some(1), vec![server(false), server(true)], certificate(CertificateState::Valid)).is_empty());
        let all = whats(None, vec![server(false)], certificate(CertificateState::Expired));
        let all: Vec<&str> = all.iter().map(|what| what.split(';').next().unwrap_or_default()).collect();
        let parts =
            ["the agent is not running", "the node's certificate has expired", "no server is ready for this node"];
        assert_eq!(all, parts);
        assert_eq!(whats(Some(1), vec![server(true)], None), ["this machine has no certificate"]);
    }

    #[test]
    fn the_json_of_an_agent_has_stable_fields() {
        let servers = vec![ServerView { address: "a:1".to_owned(), ready: false, health: ServerHealth::Unauthorized }];
        let problems = vec![Problem { what: "broken".to_owned(), remedy: "repair".to_owned() }];
        let view = AgentView { data_dir: "/d".into(), pid: Some(7), servers, certificate: None, problems };
        let expected = serde_json::json!({
            "data_dir": "/d",
            "pid": 7,
            "servers": [{"address": "a:1", "ready": false, "health": "refuses this node's certificate"}],
            "certificate": null,
            "problems": [{"what": "broken", "remedy": "repair"}],
        });
        assert_eq!(serde_json::to_value(&view).unwrap(), expected);
    }
}
