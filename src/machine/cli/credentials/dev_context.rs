//! The context of a throw-away cluster in a user's kubeconfig.
//!
//! A child process makes each change, because it gives up root for good before it touches the file.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use coracle_dev::folder::UserFile;
use coracle_dev::lifecycle::Locked;
use coracle_node::DATA_DIR;
use coracle_schema::text;
use serde::{Deserialize, Serialize};

use super::account::Account;
use super::comments;
use super::document::{Document, Marked};
use super::file::{FileError, LockedFile};
use super::merge::Destination;
use crate::cli::choice;

/// The hidden first argument of the child process.
const COMMAND: &str = "dev-context";
/// k3s rewrites this file, and its users often have it in `KUBECONFIG`.
const K3S_KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";
/// How long another program may hold the file's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The argument of the child process. Every user can read it, so it names the credential's file instead of the credential.
#[derive(Serialize, Deserialize)]
struct Change {
    file: UserFile,
    cluster_id: String,
    /// `None` removes the context.
    addition: Option<Source>,
    /// Whether a file that becomes empty must stay, because its `current-context` keeps commands away from another cluster.
    keeps_file: bool,
}

#[derive(Serialize, Deserialize)]
struct Source {
    name: String,
    kubeconfig: PathBuf,
    server: String,
}

/// The file that the user means, and whose it is.
pub fn choose(named: Option<&Path>) -> anyhow::Result<UserFile> {
    let (destination, account) = Destination::find(named, Path::new(DATA_DIR), "--kubeconfig")?;
    ensure!(
        !destination.is(Path::new(K3S_KUBECONFIG)),
        "{K3S_KUBECONFIG} is the kubeconfig that k3s writes; name another file, such as --kubeconfig ~/.kube/config"
    );
    Ok(UserFile { path: destination.into_path(), owner: account.map(|account| account.ids()) })
}

/// Adds or updates the cluster's context, and makes it the current one. Returns its name.
pub fn add(locked: &Locked, file: &UserFile, api_port: u16) -> anyhow::Result<String> {
    let name = format!("coracle-{}", locked.cluster.name());
    let source =
        Source { name, kubeconfig: locked.cluster.first_kubeconfig(), server: format!("https://127.0.0.1:{api_port}") };
    in_child(locked, file, Some(source))
}

/// Removes the cluster's context. Returns whether `current-context` still names it.
pub fn remove(locked: &Locked, file: &UserFile) -> anyhow::Result<bool> {
    Ok(!in_child(locked, file, None)?.is_empty())
}

/// Runs the child process, if the arguments request it.
pub fn run_if_requested(arguments: &[OsString]) -> Option<anyhow::Result<()>> {
    let [_, command, change] = arguments else { return None };
    (command == COMMAND).then(|| {
        let current = apply(serde_json::from_slice(change.as_encoded_bytes())?)?;
        print!("{}", current.unwrap_or_default());
        Ok(())
    })
}

fn in_child(locked: &Locked, file: &UserFile, addition: Option<Source>) -> anyhow::Result<String> {
    let keeps_file = addition.is_none() && choice::has_fallback(&file.path);
    let change = Change { file: file.clone(), cluster_id: locked.cluster.id(), addition, keeps_file };
    let mut command = coracle_common::child::command("/proc/self/exe");
    command.arg0("coracle").arg(COMMAND).arg(serde_json::to_string(&change)?);
    // A signal to this process must neither leave the file locked, nor let `down` run before the child has ended.
    let output =
        command.process_group(0).stdin(locked.share()?).output().context("start the change of the kubeconfig")?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        bail!("{}", error.trim().strip_prefix("coracle: ").unwrap_or("the change of the kubeconfig was killed"));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the current context if it is, or was, that of the cluster.
fn apply(Change { file, cluster_id, addition, keeps_file }: Change) -> anyhow::Result<Option<String>> {
    let addition = addition.map(|source| read(&source, &cluster_id)).transpose()?;
    if let Some((uid, gid)) = file.owner {
        Account::of(uid, gid).assume().with_context(|| format!("change to the user with ID {uid}"))?;
    }
    // An `up` that has failed on this file must not report it a second time.
    let may_have_context =
        || std::fs::read(&file.path).is_ok_and(|content| String::from_utf8_lossy(&content).contains(&cluster_id));
    if addition.is_none() && !(file.path.is_file() && may_have_context()) {
        return Ok(None);
    }
    let locked = lock(&file.path)?;
    let before = Document::parse(locked.content())
        .map_err(|error| anyhow!("{}; repair the file, or name another one", error.in_file(&file.path)))?;
    let mut document = before.clone();
    let current = match addition {
        Some(addition) => Some(document.add_marked(&addition, !locked.exists())),
        None if document.remove_marked(&cluster_id) => document.current_context().map(str::to_owned),
        None => None,
    };
    let is_needed = keeps_file || !document.is_empty() || comments::exist(&text::decode_lossy(locked.content()));
    if !is_needed && before.is_in_created_file(&cluster_id) {
        locked.delete()?;
        return Ok(None);
    }
    if document != before {
        locked.replace_without_backup(document.to_yaml(locked.content()).as_bytes())?;
    }
    Ok(current)
}

fn read(Source { name, kubeconfig, server }: &Source, cluster_id: &str) -> anyhow::Result<Marked> {
    let content = std::fs::read(kubeconfig).with_context(|| format!("read {}", kubeconfig.display()))?;
    let marked = Document::parse(&content).ok().and_then(|admin| Marked::of(&admin, cluster_id, name, server));
    marked.with_context(|| format!("{} is damaged", kubeconfig.display()))
}

/// Several clusters may be created at once.
fn lock(path: &Path) -> Result<LockedFile, FileError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match LockedFile::open(path) {
            Err(FileError::Locked(_)) if Instant::now() < deadline => std::thread::sleep(LOCK_RETRY_DELAY),
            result => return result,
        }
    }
}
