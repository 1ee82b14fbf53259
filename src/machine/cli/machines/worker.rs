//! The end of `coracle node add` and `coracle node remove` that runs as root on the other machine.
//!
//! It finishes a request even if the connection is lost, so an installation or its removal does not stop halfway.

use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use coracle_apimachinery::error_chain::explain;
use coracle_common::dns::resolve::Resolver;
use coracle_common::findings::{self, Code, Finding};
use coracle_common::instance::Instance;
use coracle_common::join::credentials::Credentials;
use coracle_common::join::request::{RequestError, post};
use coracle_common::join::{CaHash, Token, pinned};
use coracle_common::routes;
use coracle_node::lock::{DataDirLock, pid_file};
use coracle_server::cluster::remembered;
use http::StatusCode;
use serde_json::{Value, to_value};

use super::cluster;
use super::lock::WorkerLock;
use super::protocol::{Identity, MARKER, Machine, Preflight, Request, Setup};
use crate::cli::client::print_line;
use crate::cli::instance::Lookup;
use crate::cli::{check_config, uninstall};
use crate::configuration::CONFIG;
use crate::configuration::flags::{node, registered_name};
use crate::configuration::{Checked, Configuration, is_agent, is_member, process_environment};

/// The argument that starts the worker. Its number is the version of the protocol.
pub const COMMAND: &str = "node-worker-1";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Serves the requests on standard input until it ends.
pub fn run() -> anyhow::Result<ExitCode> {
    writeln!(io::stdout(), "{MARKER} started")?;
    let mut data_dir = None;
    for line in io::stdin().lines() {
        let request = serde_json::from_str(&line?).context("parse the request")?;
        let response = serve(request, &mut data_dir).map_err(|error| explain(error.as_ref()));
        writeln!(io::stdout(), "{MARKER} response {}", serde_json::to_string(&response)?)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn serve(request: Request, selected: &mut Option<PathBuf>) -> anyhow::Result<Value> {
    let _lock = WorkerLock::take()?;
    if let Request::Inspect { data_dir } = &request {
        *selected = Some(Lookup::new(None, data_dir.clone()).data_dir()?);
    }
    let data_dir = selected.as_deref().context("the first request must select an instance")?;
    match request {
        Request::Inspect { .. } => return Ok(to_value(inspect(data_dir)?)?),
        Request::Check { setup, addresses, ca_hash } => {
            return Ok(to_value(check(data_dir, &setup, &addresses, ca_hash)?)?);
        }
        Request::TryToken { address, token } => {
            return Ok(to_value(cluster::retry(CONNECT_TIMEOUT, || token_refusal(&address, &token))?)?);
        }
        Request::Readiness => return Ok(to_value(readiness(data_dir)?)?),
        Request::NodeSecret => {
            let secret = std::fs::read_to_string(data_dir.join("agent/node.secret")).unwrap_or_default();
            return Ok(secret.trim().into());
        }
        Request::VolumeFolders => {
            let folders = uninstall::data::volumes_with_data(data_dir);
            return Ok(folders.iter().map(|folder| folder.display().to_string()).collect());
        }
        Request::Install { setup, address, token, timeout_seconds } => {
            install(data_dir, &setup, &address, &token, timeout_seconds)?
        }
        Request::PrepareReplication => crate::cli::install::prepare_replication()?,
        Request::Stop => {
            let mut errors = Vec::new();
            uninstall::stop_instance(data_dir, &mut errors);
            ensure!(errors.is_empty(), "{}", errors.join("; "));
            let mut command = coracle("uninstall")?;
            command.args(["--yes", "--keep-data", "--data-dir"]).arg(data_dir);
            let output = command.output()?;
            ensure!(output.status.success(), "end the pods: {}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Request::Uninstall => {
            let mut command = coracle("uninstall")?;
            // With the variable, the services of other instances stay.
            command.arg("--yes").env("CORACLE_DATA_DIR", data_dir);
            relay(command).context("uninstall")?;
        }
    }
    Ok(Value::Null)
}

fn inspect(data_dir: &Path) -> anyhow::Result<Machine> {
    let pid = DataDirLock::holder(data_dir);
    let report = pid.and_then(|pid| findings::read_file(&Instance::of(data_dir).run_dir(), pid));
    Ok(Machine {
        identity: identity(data_dir)?,
        machine_id: std::fs::read_to_string("/etc/machine-id").unwrap_or_default().trim().to_owned(),
        has_started: pid_file(data_dir).exists(),
        is_running: pid.is_some(),
        may_be_copy: report.is_some_and(|report| report.findings.iter().any(disputes_identity)),
        time: jiff::Timestamp::now().as_second(),
    })
}

fn disputes_identity(finding: &Finding) -> bool {
    let codes = [Code::ServerRefused, Code::ServerIdentityUnconfirmed, Code::NodeIdentityUnconfirmed];
    codes.into_iter().any(|code| finding.code == code)
}

fn identity(data_dir: &Path) -> anyhow::Result<Option<Identity>> {
    if !is_member(data_dir) {
        return Ok(None);
    }
    let mut member_id = None;
    let authorities = if is_agent(data_dir) {
        Credentials::new(data_dir.join("agent")).roots()?.iter().map(CaHash::of).collect()
    } else if data_dir.join(cluster::SERVER_CA).exists() {
        member_id = cluster::member_id(data_dir);
        cluster::authorities(data_dir)?
    } else {
        return Ok(None);
    };
    let member = remembered::read(data_dir).into_iter().find(|member| Some(&member.id) == member_id.as_ref());
    let host_name = node::host_name()?;
    let name = member.map(|member| member.name).or_else(|| registered_name::read(data_dir, &host_name));
    let name = name.context("its data directory may be a copy of another machine's: run `coracle status` on it")?;
    Ok(Some(Identity { name, member_id, authorities }))
}

fn check(data_dir: &Path, setup: &Setup, addresses: &[String], ca_hash: CaHash) -> anyhow::Result<Preflight> {
    let own = Configuration::load(setup.role(), &setup.flags, &process_environment)?;
    let address = first_reachable(addresses, ca_hash)?;
    let shared = setup.shared.missing_in(&own);
    shared.require_files()?;
    let mut arguments = vec![format!("--server=https://{address}"), format!("--data-dir={}", data_dir.display())];
    arguments.extend(shared.arguments());
    arguments.extend_from_slice(&setup.flags);
    let (name, has_node) = match Configuration::load(setup.role(), &arguments, &process_environment)?.check()? {
        Checked::Server(settings) => (settings.node.name.clone(), settings.agent),
        Checked::Agent(settings) => (settings.node.name.clone(), true),
    };
    // Under OpenRC the installer runs these checks after it has mounted the cgroups.
    if has_node && !Path::new("/run/openrc").exists() {
        let required = check_config::requirements(data_dir).into_iter().filter(|it| !it.optional);
        let missing: Vec<_> = required.filter_map(|it| Some(format!("{}: {}", it.name, it.failure?))).collect();
        ensure!(missing.is_empty(), "the machine cannot run a node:\n{}", missing.join("\n"));
    }
    let gets_id = own.node_args()?.identity.wants_id(&name, data_dir);
    Ok(Preflight { name: (!gets_id).then_some(name), address })
}

/// The handshake also fails for another cluster at the address, and for a clock that is too far off.
fn first_reachable(addresses: &[String], ca_hash: CaHash) -> anyhow::Result<String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _context = runtime.enter();
    let resolver = Resolver::new("/etc/resolv.conf".into());
    let mut failures = Vec::new();
    for address in addresses {
        match runtime.block_on(tokio::time::timeout(CONNECT_TIMEOUT, pinned::connect(&resolver, address, ca_hash))) {
            Ok(Ok(_)) => return Ok(address.clone()),
            Ok(Err(error)) => failures.push(explain(&error)),
            Err(_) => failures.push(format!("connect to {address}: timed out")),
        }
    }
    bail!("the machine reaches no server; open the port, or give another address with --url:\n{}", failures.join("\n"))
}

/// A server checks the token before it rejects the empty request.
fn token_refusal(address: &str, token: &str) -> anyhow::Result<Option<String>> {
    let token = Token::parse(token)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _context = runtime.enter();
    let resolver = Resolver::new("/etc/resolv.conf".into());
    let connect = tokio::time::timeout(CONNECT_TIMEOUT, pinned::connect(&resolver, address, token.ca_hash));
    let connection = runtime.block_on(connect).with_context(|| format!("connect to {address}"))??;
    match runtime.block_on(post::<Value>(connection, routes::JOIN_SERVER.path, &token.login, &())) {
        Ok(_) | Err(RequestError::Refused { code: StatusCode::BAD_REQUEST, .. }) => Ok(None),
        Err(RequestError::Refused { code: StatusCode::UNAUTHORIZED, message }) => Ok(Some(message)),
        Err(error) => Err(error).with_context(|| format!("try the token at {address}")),
    }
}

fn install(data_dir: &Path, setup: &Setup, address: &str, token: &str, timeout_seconds: u64) -> anyhow::Result<()> {
    let own = Configuration::load(setup.role(), &setup.flags, &process_environment)?;
    let shared = setup.shared.missing_in(&own);
    if !shared.names().is_empty() {
        let path = shared.save(Path::new(own.value("config").map_or(CONFIG, |value| value.text.as_str())))?;
        print_line(format_args!("copied the settings {} to {}", shared.names().join(", "), path.display()));
    }
    let mut command = coracle("install")?;
    command.arg(setup.role().name()).args(&setup.flags);
    if pid_file(data_dir).exists() && !is_member(data_dir) {
        // The flags of a failed attempt may be why it failed.
        command.arg("--reset-settings");
    }
    command.env("CORACLE_URL", format!("https://{address}")).env("CORACLE_TOKEN", token);
    command.env("INSTALL_CORACLE_TIMEOUT", timeout_seconds.to_string());
    relay(command).context("install")
}

fn readiness(data_dir: &Path) -> anyhow::Result<Option<String>> {
    let output = coracle("ready")?.arg("--data-dir").arg(data_dir).output()?;
    if output.status.success() {
        return Ok(None);
    }
    Ok(Some(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned()))
}

fn coracle(subcommand: &str) -> io::Result<Command> {
    let mut command = coracle_common::child::command_with_credentials(std::env::current_exe()?);
    command.arg(subcommand).stdin(Stdio::null());
    Ok(command)
}

/// The command writes to a pipe of this process, because a lost connection would end it with SIGPIPE.
fn relay(mut command: Command) -> anyhow::Result<()> {
    let (reader, writer) = io::pipe()?;
    let mut child = command.stdout(writer.try_clone()?).stderr(writer).spawn()?;
    // It holds the writing ends.
    drop(command);
    for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
        print_line(String::from_utf8_lossy(&line));
    }
    ensure!(child.wait()?.success(), "the step failed; its output is above");
    Ok(())
}
