//! `coracle deleted-pods`: the logs that nodes keep of deleted pods, with the rights of a kubeconfig.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use clap::{Args, Subcommand};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::query_escape;
use coracle_apimachinery::names;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_client::{Caller, Cluster, refusal};
use coracle_common::deleted_pods::{DeletedPod, List, PATH, Purge};
use coracle_diagnosis::Kind;
use coracle_node::DATA_DIR;
use http::{Request, Response};
use http_body_util::BodyExt;

use super::choice::{self, Effect};
use super::client::{MAX_RESPONSE, Output, age, print_line, print_table};
use super::instance::Lookup;
use super::terminal;

const FORMS: &str = "expected a pod's name, or KIND/NAME such as deployment/web";
/// Bytes of an unfinished line that are held back from a terminal.
const PENDING_MAX: usize = 8 << 10;
/// How long a purge waits for terminating pods, which is twice the default grace period.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `coracle deleted-pods`.
#[derive(Debug, Args)]
pub struct DeletedPodsArgs {
    #[command(subcommand)]
    pub command: DeletedPodsCommand,
    /// Namespace of the pods (default: that of the context)
    #[arg(long, short, global = true, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Use the cluster of this kubeconfig, with its user's rights
    #[arg(long, global = true, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Context of --kubeconfig, else of KUBECONFIG, of the server on this machine or of ~/.kube/config
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    // Unlike `client::Instance`, this leaves `-c` to the container, as in `kubectl logs`.
    /// Data directory of the instance; if omitted, the configuration file or the installed service can override the
    /// default
    #[arg(long, short, global = true, env = "CORACLE_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    pub data_dir: PathBuf,
}

/// Its commands.
#[derive(Debug, Subcommand)]
pub enum DeletedPodsCommand {
    /// List the deleted pods whose logs are kept, the latest first
    #[command(visible_alias = "ls")]
    List {
        /// Name of a pod, or a workload such as deployment/web (default: all pods of the namespace)
        #[arg(value_name = "POD|KIND/NAME")]
        target: Option<String>,
        /// Output format
        #[arg(long, short, value_enum, default_value = "table")]
        output: Output,
    },
    /// Print the log of a deleted pod
    Logs(LogsArgs),
    /// Erase the logs of deleted pods for good on all nodes
    Purge(PurgeArgs),
}

/// `coracle deleted-pods purge`.
#[derive(Debug, Args)]
pub struct PurgeArgs {
    /// Name of a pod, or a workload such as deployment/web
    #[arg(value_name = "POD|KIND/NAME", required_unless_present = "all")]
    pub target: Option<String>,
    /// Purge all deleted pods of the namespace
    #[arg(long, conflicts_with = "target")]
    pub all: bool,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    pub yes: bool,
}

/// `coracle deleted-pods logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    /// Name of a pod, or a workload such as deployment/web; the pod that was deleted last is chosen
    #[arg(value_name = "POD|KIND/NAME")]
    pub target: String,
    /// Choose the pod whose uid begins with this instead
    #[arg(long, value_name = "UID")]
    pub uid: Option<String>,
    /// Container (default: the first that has a log)
    #[arg(long, short, value_name = "NAME")]
    pub container: Option<String>,
    /// Print the log of the container's run before its last one
    #[arg(long, short)]
    pub previous: bool,
    /// Print only this many lines from the end
    #[arg(long, value_name = "LINES")]
    pub tail: Option<u32>,
    /// Begin each line with its time
    #[arg(long)]
    pub timestamps: bool,
}

struct Api {
    cluster: Cluster,
    namespace: String,
}

/// Runs the command.
pub fn run(args: &DeletedPodsArgs, lookup: &Lookup) -> anyhow::Result<ExitCode> {
    let (kubeconfig, context) = (args.kubeconfig.as_deref(), args.context.as_deref());
    let effect = if matches!(args.command, DeletedPodsCommand::Purge(_)) { Effect::Change } else { Effect::Read };
    let cluster = choice::choose(&choice::Request::new(lookup, kubeconfig, context, effect))?.open()?;
    let own = Some(cluster.namespace()).filter(|name| !name.is_empty()).unwrap_or("default");
    let namespace = args.namespace.clone().unwrap_or_else(|| own.to_owned());
    let is_valid = names::dns1123_label(&namespace).is_empty();
    ensure!(is_valid, "--namespace {namespace:?}: expected lower-case letters, digits and hyphens");
    let api = Api { cluster, namespace };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(Box::pin(async {
        api.cluster.prepare().await.context("the kubeconfig cannot be used")?;
        match &args.command {
            DeletedPodsCommand::List { target, output } => api.print_list(target.as_deref(), *output).await,
            DeletedPodsCommand::Logs(logs) => api.print_log(logs).await,
            DeletedPodsCommand::Purge(purge) => api.purge(purge).await,
        }
    }))?;
    Ok(ExitCode::SUCCESS)
}

impl Api {
    fn path(&self, target: Option<&str>) -> anyhow::Result<String> {
        Ok(format!("{PATH}/{}{}", self.namespace, target.map(selection).transpose()?.unwrap_or_default()))
    }

    async fn send(&self, request: http::request::Builder) -> anyhow::Result<Response<Body>> {
        let response = self.cluster.send(request.body(Bytes::new())?, &Caller::default()).await;
        let response = response.map_err(|status| explain(&status))?.map(Body::new);
        if !response.status().is_success() {
            return Err(explain(&refusal(response).await));
        }
        Ok(response)
    }

    async fn list(&self, target: Option<&str>) -> anyhow::Result<List> {
        let path = self.path(target)?;
        let body = self.cluster.get(&path, MAX_RESPONSE, &Caller::default()).await.map_err(|it| explain(&it))?;
        let list: List = serde_json::from_slice(&body).context("parse the server's response")?;
        if !list.missing_nodes.is_empty() {
            let nodes = terminal::excerpt(&list.missing_nodes.join(", "));
            terminal::print_error(format_args!("warning: these nodes did not respond, and may keep more: {nodes}"));
        }
        Ok(list)
    }

    async fn print_list(&self, target: Option<&str>, output: Output) -> anyhow::Result<()> {
        let list = self.list(target).await?;
        if output == Output::Json {
            return Ok(terminal::print_json(&list)?);
        }
        if list.items.is_empty() {
            eprintln!("No logs of deleted pods were found in the namespace {}.", self.namespace);
            return Ok(());
        }
        let rows: Vec<_> = list.items.iter().map(row).collect();
        print_table(["POD", "WORKLOAD", "DELETED", "EXIT", "RESTARTS", "NODE", "UID"], &rows);
        if list.omitted > 0 {
            eprintln!("{} older pods are left out; name a workload or a pod.", list.omitted);
        }
        Ok(())
    }

    async fn print_log(&self, args: &LogsArgs) -> anyhow::Result<()> {
        let LogsArgs { target, previous, timestamps, .. } = args;
        let namespace = &self.namespace;
        let pods = self.list(Some(target)).await?.items;
        let Some(pod) = pods.iter().find(|pod| pod.uid.starts_with(args.uid.as_deref().unwrap_or_default())) else {
            let uid = args.uid.as_ref().map(|uid| format!(" with the uid {uid:?}")).unwrap_or_default();
            bail!(
                "no deleted pod of {target:?}{uid} was found in the namespace {namespace}; \
                 `coracle deleted-pods list -n {namespace}` lists them, and `kubectl logs` reads pods that exist; \
                 a node with deleted-pod-logs-size 0 keeps none"
            );
        };
        if pods.len() > 1 || target.contains('/') {
            let [name, _, deleted, .., uid] = row(pod).map(terminal::escape);
            eprintln!("Using the pod {name} (uid {uid}), deleted {deleted}.");
        }
        let [name, uid, node] = [&pod.name, &pod.uid, &pod.node].map(|text| query_escape(text));
        let container = query_escape(args.container.as_deref().unwrap_or_default());
        let tail = args.tail.map(|lines| format!("&tailLines={lines}")).unwrap_or_default();
        let options = format!("container={container}&previous={previous}&timestamps={timestamps}{tail}");
        let request = Request::get(format!("{PATH}/{namespace}/{name}/log?uid={uid}&node={node}&{options}"));
        print_body(self.send(request).await?.into_body()).await
    }

    async fn purge(&self, args: &PurgeArgs) -> anyhow::Result<()> {
        let path = self.path(args.target.as_deref())?;
        let what = format!("{} in the namespace {}", args.target.as_deref().unwrap_or("deleted pods"), self.namespace);
        let consequence = format!("The logs that nodes keep of {what} will be erased for good.");
        let mut confirmed = terminal::Confirmed::default();
        let describe = |list: List| list.items.iter().map(|pod| format!("{} (uid {})", pod.name, pod.uid)).collect();
        while !args.yes && confirmed.prompt(&consequence, describe(self.list(args.target.as_deref()).await?))? {}
        let (deadline, mut count) = (Instant::now() + TERMINATION_TIMEOUT, 0);
        let Purge { purged, existing, terminating } = loop {
            let body = self.send(Request::delete(&path)).await?.into_body().collect(MAX_RESPONSE).await;
            let body = body.map_err(|error| anyhow!("the response was interrupted: {error}"))?;
            let purge: Purge = serde_json::from_slice(&body).context("parse the server's response")?;
            for pod in &purge.purged.items {
                print_line(format_args!("purged the logs of {} (uid {}) on {}", pod.name, pod.uid, pod.node));
            }
            if purge.purged.omitted > 0 {
                print_line(format_args!("purged the logs of {} more pods", purge.purged.omitted));
            }
            count += purge.purged.items.len();
            // A node keeps the logs of a pod only when it has finished with it.
            if purge.terminating.items.is_empty() || Instant::now() >= deadline {
                break purge;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        if !existing.items.is_empty() {
            print_line(format_args!("these pods exist, so their logs stay: {}", pod_names(&existing)));
        }
        let mut remains = Vec::new();
        if !purged.missing_nodes.is_empty() {
            let nodes = terminal::excerpt(&purged.missing_nodes.join(", "));
            remains.push(format!("these nodes are away or have failed, and may keep logs: {nodes}"));
        }
        if !terminating.items.is_empty() {
            remains.push(format!("these pods are still terminating: {}", pod_names(&terminating)));
        }
        if count == 0 && existing.items.iter().any(|pod| path.ends_with(&format!("{}/{}", self.namespace, pod.name))) {
            remains.push("the pod has not been deleted".to_owned());
        }
        ensure!(remains.is_empty(), "the purge is not complete; repeat it later:\n{}", remains.join("\n"));
        if count == 0 {
            eprintln!("Nothing was purged: no node keeps the logs of {what}.");
        }
        Ok(())
    }
}

fn pod_names(list: &List) -> String {
    terminal::excerpt(&list.items.iter().map(|pod| pod.name.as_str()).collect::<Vec<_>>().join(", "))
}

/// The rest of the path and the query that select a pod or a workload.
fn selection(target: &str) -> anyhow::Result<String> {
    let (kind, name) = target.split_once('/').unwrap_or(("pod", target));
    let is_valid = names::dns1123_subdomain(name).is_empty() && !kind.is_empty();
    ensure!(is_valid, "{target:?}: {FORMS}");
    // Operators own pods by kinds of their own.
    match Kind::parse(kind).map_or(kind, |known| known.info().kind) {
        "Pod" => Ok(format!("/{name}")),
        kind => Ok(format!("?workload={}", query_escape(&format!("{kind}/{name}")))),
    }
}

fn row(pod: &DeletedPod) -> [String; 7] {
    let failed = pod.containers.iter().find(|container| container.exit_code.is_some_and(|code| code != 0));
    let exit = failed.or(pod.containers.first()).and_then(|it| Some(format!("{} ({})", it.reason, it.exit_code?)));
    let restarts: i64 = pod.containers.iter().map(|container| i64::from(container.restarts)).sum();
    [
        pod.name.clone(),
        pod.workload.clone(),
        format!("{} ago", age(pod.age_seconds.try_into().unwrap_or(i64::MAX))),
        exit.unwrap_or_else(|| "unknown".to_owned()),
        restarts.to_string(),
        pod.node.clone(),
        pod.uid.chars().take(8).collect(),
    ]
}

/// A file or a pipe gets the log unchanged, and a terminal gets its control characters escaped.
async fn print_body(mut body: Body) -> anyhow::Result<()> {
    let is_terminal = std::io::stdout().is_terminal();
    let print = |line: &[u8]| print_line(String::from_utf8_lossy(line).trim_end().replace('\t', "    "));
    let mut pending = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| anyhow!("the log was interrupted: {error}"))?;
        let Ok(data) = frame.into_data() else { continue };
        if is_terminal {
            for byte in data {
                pending.push(byte);
                if byte == b'\n' || pending.len() >= PENDING_MAX {
                    print(&std::mem::take(&mut pending));
                }
            }
        } else if let Err(error) = std::io::stdout().write_all(&data) {
            // A reader that stops early (`| head`) is no fault.
            ensure!(error.kind() == std::io::ErrorKind::BrokenPipe, "write the log: {error}");
            break;
        }
    }
    if !pending.is_empty() {
        print(&pending);
    }
    Ok(())
}

fn explain(status: &Status) -> anyhow::Error {
    // A server that lacks the route treats it as any other unknown path.
    let is_unknown_path = match status.code() {
        403 => status.message().contains(PATH),
        code => code == 404 && status.reason() != "NotFound",
    };
    if is_unknown_path {
        return anyhow!("the server does not know this request; it needs a later release of Coracle");
    }
    anyhow!(terminal::escape(status.message()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_pod_or_a_workload_of_any_kind() {
        assert_eq!(selection("db-0").unwrap(), "/db-0");
        assert_eq!(selection("pods/db-0").unwrap(), "/db-0");
        assert_eq!(selection("deploy/web").unwrap(), "?workload=Deployment%2Fweb");
        assert_eq!(selection("cluster/db").unwrap(), "?workload=cluster%2Fdb");
        for target in ["", "deploy/", "/web", "a/b/c", "..", "web?x"] {
            assert!(selection(target).unwrap_err().to_string().ends_with(FORMS), "{target}");
        }
    }
}
