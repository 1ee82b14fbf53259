//! Waits for what was started, and shows what stands in its way.

use std::collections::BTreeSet;
use std::io::{Write, stderr, stdout};
use std::process::Stdio;
use std::time::{Duration, Instant};

use coracle_common::child;
use coracle_migrate::switch::files::failed;
use serde::Deserialize;

use super::Plan;
use super::error::InstallError;
use super::service::Init;
use super::start::Started;
use crate::cli::client::print_line;
use crate::cli::{ready, terminal};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A blocking fault of the first moments may pass by itself.
const MAX_BLOCKED_POLLS: u32 = 20;
const LOG_LINES: &str = "20";

/// The result of one poll. Each has the text that explains it, which may be empty.
pub enum Poll {
    Done(String),
    Pending(String),
    Blocked(String),
}

pub fn until_ready(plan: &Plan, started: &mut Started) -> Result<(), InstallError> {
    let what = if plan.effective.has_node { "the node to be Ready" } else { "the API" };
    until(plan, started, what, &|| {
        let mut command = child::command_with_credentials(&plan.binary.path);
        command.args(["ready", "--data-dir"]).arg(&plan.effective.data_dir).envs(&plan.settings.variables);
        let output = command.output().map_err(failed("run", &plan.binary.path))?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Ok(match output.status.code() {
            Some(0) => Poll::Done(text),
            Some(code) if code == i32::from(ready::BLOCKED) => Poll::Blocked(text),
            _ => Poll::Pending(text),
        })
    })
}

pub fn until(
    plan: &Plan,
    started: &mut Started,
    what: &'static str,
    poll: &dyn Fn() -> Result<Poll, InstallError>,
) -> Result<(), InstallError> {
    let (role, begin, mut blocked_polls) = (plan.service.role.name(), Instant::now(), 0);
    print_progress(&format!("waiting for {what} "));
    loop {
        let (text, is_blocked) = match poll()? {
            Poll::Done(text) => {
                print_line(format_args!(" done after {} s", begin.elapsed().as_secs()));
                text.lines().for_each(print_line);
                return Ok(());
            }
            Poll::Pending(text) => (text, false),
            Poll::Blocked(text) => (text, true),
        };
        blocked_polls = if is_blocked { blocked_polls + 1 } else { 0 };
        if blocked_polls >= MAX_BLOCKED_POLLS {
            print_line("");
            text.lines().for_each(print_detail);
            return Err(InstallError::Blocked(role));
        }
        if started.has_ended() {
            print_line("");
            print_log(plan);
            return Err(InstallError::Exited(role));
        }
        if begin.elapsed() >= plan.options.timeout {
            print_line("");
            text.lines().for_each(print_detail);
            obstacles(plan).iter().for_each(|message| print_detail(&format!("  {message}")));
            print_log(plan);
            return Err(InstallError::TimedOut { what, seconds: plan.options.timeout.as_secs() });
        }
        print_progress(".");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Prints the end of the service's log to standard error, if it can be read.
pub fn print_log(plan: &Plan) {
    let mut command = child::command(if plan.service.init == Init::Systemd { "journalctl" } else { "tail" });
    command.args(["-n", LOG_LINES]).stdin(Stdio::null()).stdout(stderr());
    match plan.service.init {
        Init::Systemd => command.args(["-u", &plan.service.name, "--no-pager", "-o", "cat"]),
        Init::OpenRc | Init::None => command.arg(plan.log()),
    };
    let _ = command.status();
}

/// A node or a pod.
#[derive(Deserialize)]
struct Object {
    #[serde(default)]
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    conditions: Vec<Condition>,
    container_statuses: Vec<Container>,
}

#[derive(Deserialize)]
struct Condition {
    r#type: String,
    status: String,
    message: Option<String>,
}

#[derive(Deserialize)]
struct Container {
    #[serde(default)]
    state: State,
}

#[derive(Default, Deserialize)]
struct State {
    waiting: Option<Waiting>,
}

#[derive(Deserialize)]
struct Waiting {
    message: Option<String>,
}

/// The conditions of nodes and pods that are not as they should be, and why containers wait.
fn obstacles(plan: &Plan) -> BTreeSet<String> {
    let mut messages = BTreeSet::new();
    let Ok(client) = plan.client() else { return messages };
    let is_bad = |it: &Condition| it.status == if it.r#type.ends_with("Pressure") { "True" } else { "False" };
    for path in ["/api/v1/nodes", "/api/v1/namespaces/default/pods"] {
        // An API that does not respond is itself the obstacle, which the log shows.
        let _ = client.scan(path, &mut |json| {
            let Object { status } = serde_json::from_slice(json)?;
            messages.extend(status.conditions.into_iter().filter(is_bad).filter_map(|it| it.message));
            messages.extend(status.container_statuses.into_iter().filter_map(|it| it.state.waiting?.message));
            Ok(())
        });
    }
    messages
}

fn print_progress(text: &str) {
    let _ = stdout().write_all(text.as_bytes()).and_then(|()| stdout().flush());
}

fn print_detail(line: &str) {
    let _ = writeln!(stderr(), "{}", terminal::escape(line));
}
