//! Lets a command request room from the running instance, which alone knows what could go. The command sends the folder and what
//! it lacks, and the instance closes the connection when it has reclaimed what it can.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use coracle_apimachinery::json;
use tokio::io::AsyncReadExt;

use super::Amount;
use super::grant::{RECLAIM_TIMEOUT, make_room};
use crate::instance::Instance;

const REQUEST_MAX: u64 = 32 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The socket of the instance that this process defers to.
pub(super) static OWNER: OnceLock<PathBuf> = OnceLock::new();

/// Passes what this process lacks to the instance of `data_dir`, if that is running.
pub fn defer_to(data_dir: &Path) {
    OWNER.get_or_init(|| socket(data_dir));
}

/// Serves the commands of the user of this process, one after the other.
///
/// # Errors
/// It cannot listen in the run directory. It returns only then.
pub async fn serve(data_dir: &Path) -> io::Result<()> {
    Instance::of(data_dir).prepare_run_dir()?;
    serve_at(&socket(data_dir)).await
}

pub(super) async fn serve_at(socket: &Path) -> io::Result<()> {
    let listener = crate::grpc::listen(socket)?;
    loop {
        let mut stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a request for room");
                tokio::time::sleep(REQUEST_TIMEOUT).await;
                continue;
            }
        };
        let mut text = Vec::new();
        // A request that is late or cut off fails to decode.
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, (&mut stream).take(REQUEST_MAX).read_to_end(&mut text)).await;
        match json::from_slice::<(PathBuf, u64, u64)>(&text) {
            Ok((directory, bytes, inodes)) => Box::pin(make_room(directory, Amount { bytes, inodes })).await,
            Err(error) => tracing::warn!(%error, "ignoring an unreadable request for room"),
        }
    }
}

/// Returns when the instance has done what it can. This blocks.
pub(super) fn request(socket: &Path, directory: &Path, lack: Amount) -> io::Result<()> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(RECLAIM_TIMEOUT))?;
    // A path below /proc/self means another folder to the instance.
    stream.write_all(&serde_json::to_vec(&(directory.canonicalize()?, lack.bytes, lack.inodes))?)?;
    stream.shutdown(Shutdown::Write)?;
    stream.read_to_end(&mut Vec::new()).map(drop)
}

fn socket(data_dir: &Path) -> PathBuf {
    Instance::of(data_dir).run_dir().join("room.sock")
}
