//! Registration of kubelet plug-ins (`pluginregistration.Registration` of `k8s.io/kubelet`): a CSI or DRA driver is registered for
//! as long as its socket is in `plugins_registry`. One task watches the folder, and one follows each socket.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::names;
use coracle_apimachinery::ordering::Gather;
use coracle_common::files;
use coracle_host::events::{EventType, Recorder};
use coracle_tasks::Task;
use futures::future::join;
use nix::sys::inotify::AddWatchFlags;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::csi::protocol::call;
use crate::csi::{self, root};
use crate::{VolumeError, VolumeHost, dra};

const REGISTRATION: &str = "pluginregistration.Registration";
/// Only so many, the newest, are followed.
const MAX_SOCKETS: usize = 64;

/// What listens behind a registration socket.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PluginInfo {
    #[prost(string, tag = "1")]
    pub(crate) kind: String,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, tag = "3")]
    pub(crate) endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub(crate) supported_versions: Vec<String>,
}

impl PluginInfo {
    /// The driver's name and the socket of its service, which may be the registration's own.
    pub(crate) fn identify(&self, socket: &Path) -> Result<(String, PathBuf), VolumeError> {
        let name = self.name.clone();
        if name.len() > 63 || !names::dns1123_subdomain(&name.to_ascii_lowercase()).is_empty() {
            return Err(VolumeError::Invalid(format!(
                "driver name {name:?}: expected a DNS name of up to 63 characters"
            )));
        }
        Ok((name, if self.endpoint.is_empty() { socket.to_owned() } else { self.endpoint.as_str().into() }))
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    plugin_registered: bool,
    #[prost(string, tag = "2")]
    error: String,
}

/// A driver that restarts creates another socket at the same path. Ordered by age.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Socket {
    /// Seconds and nanoseconds.
    created: (i64, i64),
    pub path: PathBuf,
}

/// What registration and the upkeep of drivers need of the node.
pub(crate) struct Context {
    pub volumes: VolumeHost,
    pub recorder: Recorder,
    pub node_name: String,
}

/// Registers drivers and maintains what they provide until `shutdown`. The node runs on without a usable root folder.
pub fn run(
    volumes: VolumeHost,
    recorder: Recorder,
    node_name: String,
    shutdown: CancellationToken,
) -> impl Future<Output = ()> {
    let context = Arc::new(Context { volumes, recorder, node_name });
    // Before the first pod starts: drivers expect the folders.
    let created = root::create(&context.volumes.csi.root);
    async move {
        let work = async {
            created?;
            tokio::select! {
                result = watch_folder(&context) => result,
                () = csi::maintenance::run(&context) => Ok(()),
                () = csi::unstage::run(&context) => Ok(()),
                () = dra::slices::run(&context) => Ok(()),
            }
        };
        if let Some(Err(error)) = shutdown.run_until_cancelled(work).await {
            tracing::error!(%error, root = ?context.volumes.csi.root, "CSI and DRA drivers cannot register; see --kubelet-root-dir");
        }
    }
}

async fn watch_folder(context: &Arc<Context>) -> io::Result<()> {
    let folder = context.volumes.csi.root.join(root::REGISTRY);
    let changes = files::watch(&folder, AddWatchFlags::IN_CREATE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVE)?;
    let (mut known, mut tasks) = (BTreeMap::new(), JoinSet::new());
    loop {
        let present = sockets(&folder);
        known.retain(|socket, _| present.contains(socket));
        for socket in present {
            known.entry(socket.clone()).or_insert_with(|| {
                let removed = CancellationToken::new();
                let task = Task::VolumePlugins.owned().about(&socket.path.to_string_lossy());
                let arguments = (context.clone(), socket, removed.clone());
                tasks.spawn(task.run(arguments, |(context, socket, removed)| follow(context, socket, removed)));
                removed.drop_guard()
            });
        }
        while tasks.try_join_next().is_some() {}
        files::changed(&changes).await?;
    }
}

fn sockets(folder: &Path) -> Vec<Socket> {
    let found = std::fs::read_dir(folder).into_iter().flatten().flatten().filter_map(|entry| {
        let meta = entry.metadata().ok().filter(|meta| meta.file_type().is_socket())?;
        Some(Socket { created: (meta.mtime(), meta.mtime_nsec()), path: entry.path() })
    });
    found.gather::<BTreeSet<_>>().iter().rev().take(MAX_SOCKETS).cloned().collect()
}

async fn follow(context: Arc<Context>, socket: Socket, removed: CancellationToken) {
    let mut retry = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));
    let keep_registered = async {
        let mut node_uid = context.volumes.csi.node_uid.subscribe();
        loop {
            while let Err(error) = register(&context, &socket).await {
                tracing::debug!(%error, socket = ?socket.path, "failed to register a plug-in");
                tokio::time::sleep(retry.delay()).await;
            }
            retry.reset();
            let _ = node_uid.changed().await;
        }
    };
    removed.run_until_cancelled(Box::pin(join(keep_registered, context.volumes.dra.follow_health(&socket)))).await;
    context.volumes.dra.deregister(&socket);
    let Some(name) = csi::registration::deregister(&context, &socket) else { return };
    while csi::registration::announce(&context, &name).await.is_err_and(|error| is_transient(&error)) {
        tokio::time::sleep(retry.delay()).await;
    }
}

/// The API is unreachable, or the Node is not there yet. A registrar that is notified of an error exits.
fn is_transient(error: &VolumeError) -> bool {
    matches!(error, VolumeError::Api(error) if error.is_no_answer() || error.is_not_found() || error.is_conflict())
}

async fn register(context: &Context, socket: &Socket) -> Result<(), VolumeError> {
    // An error here is not reported: nobody listens yet, or any more.
    let info: PluginInfo = call(&socket.path, REGISTRATION, "GetInfo", &()).await?;
    let result = match info.kind.as_str() {
        "CSIPlugin" => csi::registration::register(context, socket, info).await,
        "DRAPlugin" => context.volumes.dra.register(socket, &info),
        other => Err(VolumeError::Unsupported(format!("a plug-in of type {other:?}"))),
    };
    match &result {
        Err(error) if is_transient(error) => return result,
        Err(error) => {
            let message = format!("Plug-in at {:?} not registered: {error}", socket.path);
            context.recorder.node(&context.node_name, EventType::Warning, "FailedPluginRegistration", message);
        }
        Ok(()) => {}
    }
    let error = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
    let status = RegistrationStatus { plugin_registered: result.is_ok(), error };
    let notified: Result<(), _> = call(&socket.path, REGISTRATION, "NotifyRegistrationStatus", &status).await;
    notified.and(result)
}
