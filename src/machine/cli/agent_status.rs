//! `coracle status` on a machine that runs an agent only: its process, its servers as it would reach them, its certificate.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use coracle_agent::servers::channel::{Channel, ChannelError};
use coracle_agent::servers::dial::DialError;
use coracle_agent::servers::{Dialer, NodeIdentity, ServerList};
use coracle_apimachinery::error_chain::explain;
use coracle_common::dns::resolve::Resolver;
use coracle_common::findings::{Code, Finding, Severity};
use coracle_common::join::credentials::Credentials;
use coracle_common::overlay::probes::Target;
use coracle_common::status::certificates::{CertificateState, CertificateView};
use coracle_network::diagnosis;
use coracle_node::lock::DataDirLock;
use http::StatusCode;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::Serialize;

use super::certificate;
use super::client::{Output, age, print_line, print_table};
use super::status::Detail;
use super::status::verdict::Verdict;

/// What is known of an agent.
#[derive(Debug, Serialize)]
struct AgentView {
    data_dir: PathBuf,
    /// Of the running agent.
    pid: Option<i32>,
    servers: Vec<ServerView>,
    certificate: Option<CertificateView>,
    #[serde(flatten)]
    verdict: Verdict,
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
    /// Its machine refused the connection.
    Refused(String),
    /// The connection timed out or found no route.
    Silent(String),
    /// Name resolution, TLS or HTTP failed with this error.
    Failed(String),
}

impl From<&ChannelError> for ServerHealth {
    fn from(error: &ChannelError) -> Self {
        let text = explain(error);
        match error {
            ChannelError::Dial(DialError::Clocks(_, cause)) => Self::ClocksDiffer(cause.to_string()),
            ChannelError::Dial(DialError::Timeout(_)) => Self::Silent(text),
            ChannelError::Dial(DialError::Connect { source, .. }) => match source.kind() {
                ErrorKind::ConnectionRefused => Self::Refused(text),
                ErrorKind::TimedOut | ErrorKind::HostUnreachable => Self::Silent(text),
                _ => Self::Failed(text),
            },
            _ => Self::Failed(text),
        }
    }
}

impl From<ServerHealth> for String {
    fn from(health: ServerHealth) -> Self {
        match health {
            ServerHealth::Ready => "ready".to_owned(),
            ServerHealth::NotReady => "not ready".to_owned(),
            ServerHealth::Unauthorized => "refuses this node's certificate".to_owned(),
            ServerHealth::ClocksDiffer(error)
            | ServerHealth::Refused(error)
            | ServerHealth::Silent(error)
            | ServerHealth::Failed(error) => error,
        }
    }
}

/// Prints it; fails when something is wrong.
pub fn run(data_dir: &Path, output: Output, detail: Detail) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut view = AgentView {
        data_dir: data_dir.to_owned(),
        pid: DataDirLock::holder(data_dir),
        servers: runtime.block_on(servers(&data_dir.join("agent")))?,
        certificate: certificate::of_agent(data_dir),
        verdict: Verdict::default(),
    };
    let mut findings = problems(&view);
    let run_dir = coracle_common::instance::Instance::of(data_dir).run_dir();
    if let Some(report) = view.pid.and_then(|pid| coracle_common::findings::read_file(&run_dir, pid)) {
        if report.node_ready == Some(false) && !report.findings.iter().any(|finding| finding.blocking) {
            let remedy = "check the log, and run `coracle status` on a server";
            let finding = Finding::coded(Code::NodeNotReady, "the node is not Ready", remedy);
            findings.push(finding.with_severity(Severity::Critical));
        }
        findings.extend(report.findings);
    }
    if view.pid.is_none() {
        findings.extend(super::stopped::causes(data_dir));
    }
    findings.extend(network_problems(&view));
    view.verdict = Verdict::of(findings);
    match output {
        Output::Json => super::terminal::print_json(&view)?,
        Output::Table => print(&view, detail),
    }
    Ok(view.verdict.exit_code())
}

/// Asks each server that the agent knows, all at once.
async fn servers(agent_dir: &Path) -> anyhow::Result<Vec<ServerView>> {
    let roots = Credentials::new(agent_dir.to_owned()).roots()?;
    let resolver = Resolver::new("/etc/resolv.conf".into());
    let list = ServerList::open(agent_dir, None);
    let dialer = Dialer::new(&roots, identity(agent_dir), resolver)?.with_aliases(list.clone());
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
                Err(error) => ServerHealth::from(&error),
            };
            ServerView { address, ready: health == ServerHealth::Ready, health }
        }
    };
    let known = list.current();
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

fn problems(view: &AgentView) -> Vec<Finding> {
    let mut problems = Vec::new();
    if view.pid.is_none() {
        let what = "the agent is not running; its pods keep running";
        problems.push(Finding::coded(Code::AgentStopped, what, "start the agent").with_severity(Severity::Critical));
    }
    let mut add = |code, what: &str, remedy: &str| problems.push(Finding::coded(code, what, remedy));
    if view.servers.iter().any(|server| matches!(server.health, ServerHealth::ClocksDiffer(_))) {
        add(
            Code::ClocksDiffer,
            "the clock of this machine or of a server is wrong, so that server's certificate is not valid here",
            "run `coracle clock` on both, and synchronize their clocks with NTP",
        );
        return problems;
    }
    let is_refused = view.servers.iter().any(|server| server.health == ServerHealth::Unauthorized);
    match &view.certificate {
        None => add(
            Code::NodeCertificateMissing,
            "this machine has no certificate",
            "start the agent with --server and --token",
        ),
        Some(node) if node.state == CertificateState::Expired => add(
            Code::NodeCertificateExpired,
            "the node's certificate has expired",
            "a running agent replaces it as soon as it reaches a server",
        ),
        Some(_) if is_refused => add(
            Code::NodeCertificateRefused,
            "the servers refuse this node's certificate: the node was revoked or replaced, or the clocks differ by days",
            "check the clocks; on a revoked machine, run `coracle uninstall` and join again with a valid --token",
        ),
        Some(_) => {}
    }
    if !is_refused && !view.servers.iter().any(|server| server.ready) {
        add(Code::NoServerReady, "no server is ready for this node; its pods keep running", &way_to(&view.servers));
    }
    problems
}

/// The remedy for the server that came closest to a response. Silence does not tell a firewall from a machine that is off.
fn way_to(servers: &[ServerView]) -> String {
    let remedy = |server: &ServerView| {
        let address = &server.address;
        match &server.health {
            ServerHealth::Failed(error) => (1, format!("correct this error: {error}")),
            ServerHealth::Refused(_) => (2, format!("nothing listens at {address}: start the server there")),
            ServerHealth::Silent(_) => {
                // One timeout covers TCP and TLS, and a link that drops large packets stalls only the latter.
                let advice = "check that its machine is on and that this TCP port is open; if it is, large packets \
                              may be lost, so lower the MTU of this machine's link";
                (3, format!("{address} does not respond: {advice}"))
            }
            _ => (0, format!("{address} responds but is not ready: run `coracle status` there")),
        }
    };
    let closest = servers.iter().map(remedy).min().map(|(_, remedy)| remedy + "; ").unwrap_or_default();
    format!("{closest}if the servers have new addresses, run `coracle member locate ADDRESS` here")
}

/// Without a server its Service cannot work, and a machine that does not respond at all may be off.
fn network_problems(view: &AgentView) -> Vec<Finding> {
    let Some(pid) = view.pid else { return Vec::new() };
    let failures = diagnosis::run(&view.data_dir.join("agent"), pid.cast_unsigned());
    let counted = failures.into_iter().filter(|failure| match failure.target {
        Target::Service => view.servers.iter().any(|server| server.ready),
        Target::Node { is_up, .. } => is_up,
        Target::Pod | Target::Dns => true,
    });
    counted.map(Finding::from).collect()
}

fn print(view: &AgentView, detail: Detail) {
    view.verdict.print();
    print_line("");
    let rows: Vec<_> =
        view.servers.iter().map(|server| [server.address.clone(), String::from(server.health.clone())]).collect();
    print_table(["SERVER", "HEALTH"], &rows);
    print_line("");
    let state = view.pid.map_or_else(|| "not running".to_owned(), |pid| format!("running with pid {pid}"));
    print_line(format_args!("Agent    {}, {state}", view.data_dir.display()));
    if detail == Detail::Verbose
        && let Some(node) = &view.certificate
    {
        print_line(format_args!("Certs    node certificate expiry: {} ({})", age(node.seconds_left), node.state));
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
            let view = AgentView { data_dir, pid, servers, certificate, verdict: Verdict::default() };
            problems(&view).into_iter().map(|problem| problem.what).collect::<Vec<_>>()
        };
        assert!(whats(Some(1), vec![server(false), server(true)], certificate(CertificateState::Valid)).is_empty());
        let all = whats(None, vec![server(false)], certificate(CertificateState::Expired));
        let all: Vec<&str> = all.iter().map(|what| what.split(';').next().unwrap_or_default()).collect();
        let parts =
            ["the agent is not running", "the node's certificate has expired", "no server is ready for this node"];
        assert_eq!(all, parts);
        assert_eq!(whats(Some(1), vec![server(true)], None), ["this machine has no certificate"]);
        let (data_dir, verdict) = (PathBuf::new(), Verdict::default());
        let stopped = problems(&AgentView { data_dir, pid: None, servers: Vec::new(), certificate: None, verdict });
        assert_eq!((&*stopped[0].code, stopped[0].severity), ("agent-stopped", Severity::Critical));
    }

    #[test]
    fn the_remedy_follows_how_the_connection_failed() {
        let remedy = |kinds: &[ErrorKind]| {
            let server = |kind: &ErrorKind| {
                let error = DialError::Connect { address: ([192, 0, 2, 1], 6443).into(), source: (*kind).into() };
                ServerView { address: "a:1".to_owned(), ready: false, health: (&ChannelError::Dial(error)).into() }
            };
            way_to(&kinds.iter().map(server).collect::<Vec<_>>())
        };
        assert!(remedy(&[ErrorKind::TimedOut]).contains("port is open"));
        assert!(remedy(&[ErrorKind::TimedOut]).contains("lower the MTU"));
        assert!(remedy(&[ErrorKind::TimedOut, ErrorKind::ConnectionRefused]).starts_with("nothing listens at a:1"));
        assert!(remedy(&[ErrorKind::InvalidData]).starts_with("correct this error: connect to 192.0.2.1:6443"));
    }

    #[test]
    fn the_json_of_an_agent_has_stable_fields() {
        let servers = vec![ServerView { address: "a:1".to_owned(), ready: false, health: ServerHealth::Unauthorized }];
        let verdict = Verdict::of(vec![Finding::coded(Code::AgentStopped, "broken", "repair")]);
        let view = AgentView { data_dir: "/d".into(), pid: Some(7), servers, certificate: None, verdict };
        let expected = serde_json::json!({
            "data_dir": "/d",
            "pid": 7,
            "servers": [{"address": "a:1", "ready": false, "health": "refuses this node's certificate"}],
            "certificate": null,
            "problems": [{"code": "agent-stopped", "severity": "warning", "what": "broken", "remedy": "repair", "blocking": false}],
            "advice": [],
            "unchecked": [],
        });
        assert_eq!(serde_json::to_value(&view).unwrap(), expected);
    }
}
