//! A connection begins with the dialler's [`Hello`]. On an offer, both sides then send 64-bit numbers: zero as a heartbeat,
//! and any other as the ticket of a requested callback.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use coracle_http::progress::Progress;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(super) const HEARTBEAT: u64 = 0;
/// Heartbeats keep the NAT's mapping, and reveal its loss.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// How long either side waits for the next message on a fast link.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// It is sent as JSON, after one byte with its length.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Hello {
    /// The dialler calls back in place of connections to this address.
    Offer { address: SocketAddr },
    /// The rest of the connection is the requested stream.
    Callback { ticket: u64 },
}

impl Hello {
    pub async fn send(&self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut message = serde_json::to_vec(self)?;
        let length = u8::try_from(message.len()).map_err(io::Error::other)?;
        message.insert(0, length);
        stream.write_all(&message).await?;
        stream.flush().await
    }

    pub async fn receive(stream: &mut (impl AsyncRead + Unpin), progress: &Progress) -> io::Result<Hello> {
        let length = in_time(progress, stream.read_u8()).await?;
        let mut message = vec![0; usize::from(length)];
        in_time(progress, stream.read_exact(&mut message)).await?;
        Ok(serde_json::from_slice(&message)?)
    }
}

pub(super) async fn send(stream: &mut (impl AsyncWrite + Unpin), number: u64) -> io::Result<()> {
    stream.write_u64(number).await?;
    stream.flush().await
}

pub(super) async fn receive(stream: &mut (impl AsyncRead + Unpin), progress: &Progress) -> io::Result<u64> {
    in_time(progress, stream.read_u64()).await
}

pub(super) async fn in_time<T>(progress: &Progress, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    progress.within(SILENCE_TIMEOUT, work).await.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))
}
