//! Which cluster a command acts on. [`choose`] decides that for every command, by the rules in `docs/access.md`.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | `local` | the instance on this machine |
//! | `selection` | the contexts that the user has selected |
//! | `identity` | whether two of those are one cluster |
//! | [`commands`] | the effects of the commands that reach only this machine |

pub mod commands;
mod identity;
mod local;
mod selection;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use coracle_auth::pki::files::ADMIN;
use coracle_common::cluster_client::Cluster;
use coracle_schema::{text, yaml};
use serde_json::{Value, json};

pub use self::identity::share_signer;
use self::local::{Local, Presence};
use self::selection::Selection;
pub use self::selection::user_kubeconfig;
use super::instance::Lookup;
use super::terminal::{escape, print_error, shell_word};

/// What a command does to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Read,
    /// It destroys nothing, and timers or package managers run it. It is never refused: a missed backup is worse than a needless one.
    Add,
    Change,
}

/// Which clusters a command can act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// That of any kubeconfig.
    Api,
    /// The same, but through kubectl, which has no `--data-dir` and follows the current context of its file.
    Kubectl,
    /// Only that of this machine's instance.
    Machine,
    /// Only the instance itself, which nobody takes for a cluster on other machines.
    Instance,
    /// The instance or an API. It learns more from the former, which may also be an agent or stopped.
    MachineOrApi,
}

/// A command, and what its arguments say about the cluster.
pub struct Request<'a> {
    pub lookup: &'a Lookup,
    pub kubeconfig: Option<&'a Path>,
    pub context: Option<&'a str>,
    pub effect: Effect,
    pub reach: Reach,
    /// Suppresses the note about a cluster that was passed over.
    pub is_quiet: bool,
}

impl<'a> Request<'a> {
    /// For a command with the flags `--kubeconfig` and `--context`.
    pub fn new(lookup: &'a Lookup, kubeconfig: Option<&'a Path>, context: Option<&'a str>, effect: Effect) -> Self {
        Request { lookup, kubeconfig, context, effect, reach: Reach::Api, is_quiet: false }
    }
}

/// The chosen cluster.
pub struct Choice {
    /// The kubeconfigs to use. There is none for an instance without a server, or if `KUBECONFIG` names no existing file.
    pub files: Vec<PathBuf>,
    /// The user's own files, of which `files` may be an excerpt or an amended form.
    pub sources: Vec<PathBuf>,
    context: Option<String>,
    /// Whether the instance on this machine was chosen, with its own credential.
    pub is_local: bool,
    /// Whether it is the cluster of that instance, with whichever credential.
    pub is_local_cluster: bool,
    /// `None` if the kubeconfig is unusable, which the command then reports.
    description: Option<String>,
}

impl Choice {
    fn of_files(files: Vec<PathBuf>, request: &Request<'_>, local: &Local) -> Choice {
        let selection = Selection::read(&files, request.context, None);
        Choice {
            context: request.context.map(str::to_owned),
            is_local: local.kubeconfig.as_ref().is_ok_and(|own| files == [own.as_path()]),
            is_local_cluster: selection.as_ref().is_some_and(|it| it.identity.is_same(&local.identity)),
            description: selection.filter(|it| it.name().is_some()).map(|it| it.to_string()),
            sources: files.clone(),
            files,
        }
    }

    fn of_local(request: &Request<'_>, local: Local) -> anyhow::Result<Choice> {
        let needs_kubeconfig = matches!(request.reach, Reach::Api | Reach::Kubectl);
        let files = Vec::from_iter(local.kubeconfig.as_ref().ok().cloned());
        // `coracle kubectl config use-context` changes the server's file, and must not redirect other commands.
        let is_pinned = request.reach != Reach::Kubectl && local.has_context(ADMIN.context);
        let context = request.context.or(is_pinned.then_some(ADMIN.context));
        let mut choice = Choice::of_files(files, &Request { context, ..*request }, &local);
        if choice.is_local_cluster || !needs_kubeconfig {
            let is_present = matches!(local.presence, Presence::Server | Presence::Agent)
                && (request.reach != Reach::Instance || local.has_run());
            choice.description = is_present.then(|| local.to_string());
        }
        match local.kubeconfig {
            Err(error) if needs_kubeconfig => Err(error),
            _ => Ok(Choice { is_local: true, ..choice }),
        }
    }

    /// Puts a file before the server's that replaces only its contexts, so that a renewed credential is still read.
    fn in_namespace(mut self, namespace: &str) -> anyhow::Result<Choice> {
        let Some(file) = self.files.first().filter(|_| self.is_local_cluster) else { return Ok(self) };
        let mut own: Value = yaml::from_str(&text::read(file)?)?;
        let mut contexts = own["contexts"].take();
        for entry in contexts.as_array_mut().into_iter().flatten() {
            entry["context"]["namespace"] = namespace.into();
        }
        let amendment = json!({"apiVersion": "v1", "kind": "Config", "contexts": contexts});
        self.files.insert(0, selection::in_memory(&amendment)?);
        self.description = self.description.map(|it| format!("{it}, where your context has the namespace {namespace}"));
        Ok(self)
    }

    /// The kubeconfigs, of which there is at least one.
    ///
    /// # Errors
    /// `KUBECONFIG` names no existing file.
    pub fn existing_files(&self) -> anyhow::Result<Vec<PathBuf>> {
        let list = variable().unwrap_or_default();
        ensure!(!self.files.is_empty(), "KUBECONFIG is {list:?}, which names no existing file; correct it or unset it");
        Ok(self.files.clone())
    }

    /// The API of the cluster. No request is sent.
    ///
    /// # Errors
    /// The files cannot be read or lack the context.
    pub fn open(&self) -> anyhow::Result<Cluster> {
        Cluster::open(self.existing_files()?, self.context.as_deref()).with_context(|| self.unusable())
    }

    /// The context of an error that the kubeconfig has caused.
    pub fn unusable(&self) -> String {
        format!("the kubeconfig {} cannot be used", selection::list(&self.sources))
    }
}

/// Chooses the cluster. Unless the command only reads or names its instance, the choice is printed on standard error.
///
/// # Errors
/// There is no cluster, or the command would change one of several that are plausible.
pub fn choose(request: &Request<'_>) -> anyhow::Result<Choice> {
    let local = Local::find(request.lookup);
    let choice = match (request.kubeconfig, listed_files()) {
        (Some(file), _) => Choice::of_files(vec![file.to_owned()], request, &local),
        (None, Some(files)) if follows_variable(request, &files, &local) => Choice::of_files(files, request, &local),
        _ if follows_named_instance(request, &local) => {
            if request.reach == Reach::MachineOrApi && variable().is_some() {
                note(request, &local.to_string(), &rivals(request, &local), &local);
            }
            Choice::of_local(request, local)?
        }
        _ => infer(request, local)?,
    };
    let is_obvious = choice.is_local && request.lookup.is_typed;
    if request.effect != Effect::Read
        && !is_obvious
        && let Some(description) = &choice.description
    {
        print_error(escape(format_args!("using {description}")));
    }
    Ok(choice)
}

/// Whether commands would turn to another cluster if the kubeconfig `file` disappeared.
pub fn has_fallback(file: &Path) -> bool {
    let is_other = |other: &PathBuf| other.canonicalize().ok() != file.canonicalize().ok();
    Local::find(&Lookup::new(None, None)).presence != Presence::Absent
        || Selection::all(None).iter().any(|selection| selection.files.iter().any(is_other))
}

/// The value of `KUBECONFIG`. kubectl treats an empty one as unset, and the one of k3s then connects to k3s's cluster.
pub fn variable() -> Option<OsString> {
    std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty())
}

/// kubectl skips the missing files of the list.
fn listed_files() -> Option<Vec<PathBuf>> {
    Some(std::env::split_paths(&variable()?).filter(|path| path.exists()).collect())
}

fn follows_variable(request: &Request<'_>, files: &[PathBuf], local: &Local) -> bool {
    let names_other_cluster = || {
        let selection = Selection::read(files, None, None);
        selection.is_some_and(|it| it.name().is_some() && local.identity.differs_from(&it.identity))
    };
    match request.reach {
        _ if request.lookup.is_typed => false,
        Reach::Api | Reach::Kubectl => true,
        Reach::Machine | Reach::Instance => false,
        Reach::MachineOrApi => !local.is_readable() || names_other_cluster(),
    }
}

/// A `--context` that the instance lacks outweighs a variable. It outweighs a flag only if nothing is changed.
/// A variable does not outweigh `KUBECONFIG`, not even for a command that cannot follow that.
fn follows_named_instance(request: &Request<'_>, local: &Local) -> bool {
    let has_context = request.context.is_none_or(|name| local.has_context(name));
    if request.lookup.is_typed {
        return has_context || request.effect != Effect::Read;
    }
    request.lookup.is_named() && has_context && variable().is_none()
}

/// The selected contexts that do not lead to this machine's cluster.
fn rivals(request: &Request<'_>, local: &Local) -> Vec<Selection> {
    let mut selections = Selection::all(request.context);
    selections.retain(|selection| !selection.identity.is_same(&local.identity));
    selections.retain(|selection| request.reach != Reach::Instance || selection.identity.is_on_this_machine());
    selections
}

/// The namespace of the selected context that leads to this machine's cluster.
fn selected_namespace(request: &Request<'_>, local: &Local) -> Option<String> {
    if !matches!(request.reach, Reach::Api | Reach::Kubectl) {
        return None;
    }
    let own = Selection::all(request.context).into_iter().find(|it| it.identity.is_same(&local.identity))?;
    own.namespace().map(str::to_owned)
}

/// Chooses among the instance and the selected contexts, none of which was named.
fn infer(request: &Request<'_>, local: Local) -> anyhow::Result<Choice> {
    let is_candidate = match request.reach {
        // A machine that is in no cluster yet can be prepared, or restored, whichever context is current.
        Reach::Machine | Reach::Instance if !local.identity.is_known() => return Choice::of_local(request, local),
        Reach::Machine | Reach::Instance => true,
        Reach::MachineOrApi => matches!(local.presence, Presence::Server | Presence::Agent),
        Reach::Api | Reach::Kubectl => {
            local.presence == Presence::Server && request.context.is_none_or(|name| local.has_context(name))
        }
    };
    let mut others = if is_candidate { rivals(request, &local) } else { Selection::all(request.context) };
    // The user may have forgotten sudo. A closed instance does not show its CA, so only the address can tell the two apart.
    let is_closed_rival = local.presence == Presence::Closed
        && request.context.is_none()
        && others.iter().any(|other| !other.identity.is_on_this_machine());
    let is_plausible = is_candidate || is_closed_rival;
    if request.effect == Effect::Change && usize::from(is_plausible) + others.len() > 1 {
        let sudo = if is_closed_rival { "use sudo and " } else { "" };
        let own = is_plausible.then(|| format!("for {local}, {sudo}add {}", local.flag(request.reach)));
        let ways = own.into_iter().chain(others.iter().map(|other| way_to(other, request, &local, others.len() > 1)));
        let ways = Vec::from_iter(ways.map(escape)).join("\n");
        bail!("nothing was changed, because it is unclear which cluster you mean:\n{ways}");
    }
    if let Some(name) = request.context.filter(|_| others.is_empty() && local.kubeconfig.is_err()) {
        bail!("your kubeconfig has no context {name:?}; `coracle kubectl config get-contexts` lists those that it has");
    }
    if is_candidate || others.is_empty() {
        note(request, &local.to_string(), &others, &local);
        let namespace = selected_namespace(request, &local);
        let choice = Choice::of_local(request, local)?;
        return match namespace {
            Some(namespace) => choice.in_namespace(&namespace),
            None => Ok(choice),
        };
    }
    let chosen = others.remove(0);
    let files = chosen.usable_files()?;
    if local.presence == Presence::Closed && request.effect == Effect::Read && !request.is_quiet {
        print_error(escape(format_args!("note: using {chosen}; the instance on this machine needs sudo")));
    }
    note(request, &chosen.to_string(), &others, &local);
    Ok(Choice { files, ..Choice::of_files(chosen.files, request, &local) })
}

/// Tells a reader of the clusters that were passed over.
fn note(request: &Request<'_>, chosen: &str, others: &[Selection], local: &Local) {
    if request.effect != Effect::Read || request.is_quiet {
        return;
    }
    for other in others {
        let way = way_to(other, request, local, others.len() > 1);
        print_error(escape(format_args!("note: using {chosen}; {way}")));
    }
}

/// How the user chooses `selection`. The name of a context does not suffice if another candidate may have it too.
fn way_to(selection: &Selection, request: &Request<'_>, local: &Local, has_peers: bool) -> String {
    let file = shell_word(&selection.files.first().map(|file| file.to_string_lossy()).unwrap_or_default());
    match selection.name() {
        None => format!(
            "{selection}, so select another context, or none with `coracle kubectl --kubeconfig {file} config unset current-context`"
        ),
        Some(_) if request.reach == Reach::Machine => {
            format!("for {selection}, run the command on a machine of that cluster, or with `coracle dev exec`")
        }
        Some(_) if request.reach == Reach::Instance => {
            format!("for {selection}, use the command that belongs to it, such as `coracle dev down`")
        }
        Some(name) if has_peers || local.has_context(name) => format!("for {selection}, add --kubeconfig {file}"),
        Some(name) => format!("for {selection}, add --context {}", shell_word(name)),
    }
}
