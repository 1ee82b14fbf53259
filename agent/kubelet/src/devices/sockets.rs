//! `device-plugins/kubelet.sock`, `pod-resources/kubelet.sock` and the socket of the pods API in the kubelet's root folder.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_common::findings::{self, Finding};
use coracle_common::grpc::{self, Call, Code, GrpcError, Reply};
use coracle_host::events::EventType;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

use super::messages::RegisterRequest;
use super::{plugin, pod_resources};
use crate::context::Context;
use crate::pods_api;
use crate::worker::PodStatuses;

const PLUGINS: &str = "device-plugins";
const POD_RESOURCES: &str = "pod-resources";
const SOCKET: &str = "kubelet.sock";
/// A socket's path has at most 107 bytes, and pods see the folder at `/var/lib/kubelet/device-plugins`.
const MAX_FOLDER: usize = 31;

/// A folder of sockets.
struct Folder {
    /// Short enough for the address of a socket in it.
    path: PathBuf,
    /// What `path` refers to, if the real one is too long.
    _open: Option<File>,
}

/// Serves plug-ins and exporters and follows `--device` until `shutdown`. The sockets exist when this function returns.
pub fn run(context: Arc<Context>, statuses: PodStatuses, shutdown: CancellationToken) -> impl Future<Output = ()> {
    let folders = [(PLUGINS, findings::Code::DevicePlugins), (POD_RESOURCES, findings::Code::PodResources)];
    let [plugins, exporters] = folders.map(|(name, code)| {
        let path = context.config.kubelet_root_dir().join(name);
        let report = |error: &io::Error| {
            let what = format!("cannot listen in {path:?}: {error}; device plug-ins and their exporters do not work");
            context
                .config
                .findings
                .set(code, Some(Finding::new(what, "set --kubelet-root-dir to another directory, and restart")));
        };
        listen(&path, SOCKET).inspect_err(report).ok()
    });
    let pods = listen(&context.config.kubelet_root_dir().join(pods_api::FOLDER), pods_api::SOCKET);
    let pods = pods.inspect_err(|error| tracing::warn!(%error, "failed to open the socket of the pods API")).ok();
    let (changes, all) = (context.pod_changes.clone(), statuses.clone());
    let pods = async move {
        let Some((_, listener)) = pods else { return };
        grpc::serve(listener, move |call: Call| std::future::ready(pods_api::handle(&changes, &all, &call))).await;
    };
    let (devices, stop) = (context.devices.clone(), shutdown.clone());
    let (for_exporters, dra) = (devices.clone(), context.volumes.dra.clone());
    let exporters = async move {
        let Some((_, listener)) = exporters else { return };
        let handle =
            move |call: Call| std::future::ready(pod_resources::handle(&for_exporters, &dra, &statuses, &call));
        grpc::serve(listener, handle).await;
    };
    let plugins = async move {
        let Some((folder, listener)) = plugins else { return };
        let folder = Arc::new(folder);
        grpc::serve(listener, move |call| register(context.clone(), folder.clone(), call, stop.clone())).await;
    };
    async move {
        shutdown.run_until_cancelled(futures::future::join4(plugins, exporters, pods, devices.follow_host())).await;
    }
}

async fn register(
    context: Arc<Context>,
    folder: Arc<Folder>,
    call: Call,
    shutdown: CancellationToken,
) -> Result<Reply, GrpcError> {
    if call.path != "/v1beta1.Registration/Register" {
        return Err(call.unimplemented());
    }
    let request: RegisterRequest = call.message()?;
    let Err(error) = plugin::register(&context, &folder.path, &request, &shutdown).await else {
        return Ok(Reply::one(&()));
    };
    let message =
        format!("Device plug-in {:?} at {:?} not registered: {error}", request.resource_name, request.endpoint);
    context.recorder.node(&context.config.node_name, EventType::Warning, "FailedPluginRegistration", message.clone());
    Err(GrpcError::status(Code::Unknown, message))
}

/// Plug-ins register again when they see that their socket is gone or that `kubelet.sock` is new.
fn listen(path: &Path, socket: &str) -> io::Result<(Folder, UnixListener)> {
    DirBuilder::new().recursive(true).mode(0o750).create(path)?;
    let open = (path.as_os_str().len() > MAX_FOLDER).then(|| File::open(path)).transpose()?;
    let path =
        open.as_ref().map_or_else(|| path.to_owned(), |open| format!("/proc/self/fd/{}", open.as_raw_fd()).into());
    remove_sockets(&path, socket)?;
    let listener = grpc::listen(&path.join(socket))?;
    Ok((Folder { path, _open: open }, listener))
}

fn remove_sockets(folder: &Path, own: &str) -> io::Result<()> {
    if UnixStream::connect(folder.join(own)).is_ok() {
        return Err(io::Error::new(io::ErrorKind::AddrInUse, "another kubelet listens there"));
    }
    for entry in fs::read_dir(folder)?.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_socket())) {
        // Its plug-in may be removing it too.
        let _ = fs::remove_file(entry.path());
    }
    Ok(())
}

/// For `coracle uninstall`: removes the folders unless another kubelet uses them or they hold more than sockets.
pub fn remove_folders(root: &Path) {
    for (name, socket) in [(PLUGINS, SOCKET), (POD_RESOURCES, SOCKET), (pods_api::FOLDER, pods_api::SOCKET)] {
        let folder = root.join(name);
        let _ = remove_sockets(&folder, socket).and_then(|()| fs::remove_dir(&folder));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_folder_of_any_length_is_served_by_one_kubelet_at_a_time() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("long".repeat(40));
        let (folder, first) = listen(&path, SOCKET).unwrap();
        let _plugin = grpc::listen(&folder.path.join("plugin.sock")).unwrap();
        fs::write(path.join("kept"), "").unwrap();
        assert_eq!(listen(&path, SOCKET).err().unwrap().kind(), io::ErrorKind::AddrInUse);
        drop(first);
        listen(&path, SOCKET).unwrap();
        assert_eq!([SOCKET, "kept", "plugin.sock"].map(|name| path.join(name).exists()), [true, true, false]);
    }
}
