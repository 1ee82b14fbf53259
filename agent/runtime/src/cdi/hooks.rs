//! Runs the hooks of CDI devices.
//!
//! | stage | runs in | started by |
//! | --- | --- | --- |
//! | `prestart`, `createRuntime` | the node's namespaces | libcontainer, through the runner |
//! | `createContainer` | the container's namespaces, before its root is entered | the same |
//! | `startContainer` | the container, with its rights | the helper |
//! | `poststart`, `poststop` | the node's namespaces | the agent; a failure is only logged |
//!
//! The runner is this program once more. It attaches the devices' mounts, which hooks expect although volumes come later (see
//! [`crate::root_plan`]), and keeps the cause of a failure, of which libcontainer reports only an exit code.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::{Hook, Stage};
use crate::record::{self, ContainerRecord};
use crate::root_setup;

/// The name under which this program is the runner.
pub(crate) const RUNNER_NAME: &str = "coracle-hooks";
/// In the container's folder: why the runner failed.
const ERROR_FILE: &str = "hook-error";
const DEFAULT_TIMEOUT_SECONDS: u32 = 60;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How much of the end of a hook's standard error is reported, in bytes.
const MAX_OUTPUT: usize = 1024;

/// Whether any hook needs the node's files while the container is created.
#[must_use]
pub fn any_before_pivot(hooks: &[Hook]) -> bool {
    hooks.iter().any(|hook| hook.hook_name <= Stage::CreateContainer)
}

/// Has libcontainer call the runner.
pub(crate) fn add_runner(spec: &mut Value, bundle: &Path) {
    let runner = |place: &str| json!([{"path": "/proc/self/exe", "args": [RUNNER_NAME, place, bundle]}]);
    spec["hooks"] = json!({"createRuntime": runner("node"), "createContainer": runner("container")});
}

/// Gives another OCI runtime the hooks up to the container's start.
pub(crate) fn add_to(spec: &mut Value, hooks: &[Hook]) {
    for hook in hooks.iter().filter(|hook| hook.hook_name <= Stage::StartContainer) {
        let args = if hook.args.is_empty() { json!([hook.path]) } else { json!(hook.args) };
        let entry = json!({"path": hook.path, "args": args, "env": hook.env, "timeout": timeout_seconds(hook)});
        match &mut spec["hooks"][json!(hook.hook_name).as_str().unwrap_or_default()] {
            Value::Array(earlier) => earlier.push(entry),
            first => *first = json!([entry]),
        }
    }
}

fn timeout_seconds(hook: &Hook) -> u32 {
    hook.timeout.filter(|seconds| *seconds > 0).unwrap_or(DEFAULT_TIMEOUT_SECONDS)
}

/// Why the runner of the container in `bundle` failed, if it did.
pub(crate) fn runner_error(bundle: &Path) -> Option<String> {
    fs::read_to_string(bundle.join(ERROR_FILE)).ok()
}

/// The runner's `main`; its arguments are those of [`add_runner`].
pub(crate) fn runner_main(mut arguments: impl Iterator<Item = OsString>) -> ! {
    let (Some(place), Some(bundle)) = (arguments.next(), arguments.next()) else { std::process::exit(2) };
    let bundle = Path::new(&bundle);
    let work = || {
        let state = io::read_to_string(io::stdin()).map_err(|error| format!("read the container's state: {error}"))?;
        let mut state: Value = serde_json::from_str(&state).map_err(|error| error.to_string())?;
        let record: ContainerRecord =
            record::load(&bundle.join("container.json")).map_err(|error| error.to_string())?;
        state["id"] = json!(record.id);
        let wrapped = bundle.join(crate::oci::wrapper::BUNDLE);
        if wrapped.exists() {
            state["bundle"] = json!(wrapped);
        }
        if place == "node" {
            return [Stage::Prestart, Stage::CreateRuntime]
                .into_iter()
                .try_for_each(|at| run(&record.hooks, at, &state));
        }
        root_setup::attach_before_hooks(bundle)?;
        // The container's first process, as seen from its namespaces.
        state["pid"] = json!(std::os::unix::process::parent_id());
        run(&record.hooks, Stage::CreateContainer, &state)
    };
    let Err(why) = work() else { std::process::exit(0) };
    let _ = fs::write(bundle.join(ERROR_FILE), why);
    std::process::exit(1)
}

/// The state of the OCI runtime specification, which a hook reads from its standard input.
pub(crate) fn state(id: &str, status: &str, pid: Option<i32>, bundle: &Path) -> Value {
    json!({"ociVersion": "1.2.0", "id": id, "status": status, "pid": pid.unwrap_or(0), "bundle": bundle})
}

/// Runs `poststart` hooks for a container that has a process and `poststop` hooks for one that has none, without waiting.
pub(crate) fn run_in_background(record: &ContainerRecord, pid: Option<i32>, bundle: &Path) {
    let (stage, status) = if pid.is_some() { (Stage::Poststart, "running") } else { (Stage::Poststop, "stopped") };
    if !record.hooks.iter().any(|hook| hook.hook_name == stage) {
        return;
    }
    let (hooks, state, container) = (record.hooks.clone(), state(&record.id, status, pid, bundle), record.id.clone());
    coracle_tasks::spawn_blocking(move || {
        for error in hooks.chunks(1).filter_map(|one| run(one, stage, &state).err()) {
            tracing::warn!(%error, container, "a hook of a CDI device failed");
        }
    });
}

/// Runs the hooks of one stage in order, up to the first that fails. The error is for the container's status.
pub(crate) fn run(hooks: &[Hook], stage: Stage, state: &Value) -> Result<(), String> {
    let mut chosen = hooks.iter().filter(|hook| hook.hook_name == stage);
    chosen.try_for_each(|hook| run_one(hook, state).map_err(|error| format!("CDI hook {:?}: {error}", hook.path)))
}

pub(crate) fn run_one(hook: &Hook, state: &Value) -> io::Result<()> {
    let (mut errors, errors_writer) = io::pipe()?;
    fcntl(&errors, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    // The state is far smaller than a pipe.
    let (input, mut input_writer) = io::pipe()?;
    input_writer.write_all(state.to_string().as_bytes())?;
    drop(input_writer);
    let mut command = Command::new(&hook.path);
    if let Some((name, arguments)) = hook.args.split_first() {
        command.arg0(name).args(arguments);
    }
    command.env_clear().envs(hook.env.iter().filter_map(|line| line.split_once('='))).process_group(0);
    let mut child = command.stdin(input).stdout(Stdio::null()).stderr(errors_writer).spawn()?;
    let seconds = timeout_seconds(hook);
    let (deadline, mut output) = (Instant::now() + Duration::from_secs(seconds.into()), Vec::new());
    let failure = loop {
        let status = child.try_wait()?;
        let _ = (&mut errors).take(64 << 10).read_to_end(&mut output);
        output.drain(..output.len().saturating_sub(MAX_OUTPUT));
        match status {
            Some(status) if status.success() => return Ok(()),
            Some(status) => break status.to_string(),
            None if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
            None => {
                killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL)?;
                child.wait()?;
                break format!("timed out after {seconds} s");
            }
        }
    };
    // On one line, which is all that reaches the container's status.
    let output = String::from_utf8_lossy(&output).split_whitespace().collect::<Vec<_>>().join(" ");
    Err(io::Error::other(if output.is_empty() { failure } else { format!("{failure}: {output}") }))
}
