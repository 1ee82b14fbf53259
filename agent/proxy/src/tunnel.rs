//! Connections that are forwarded as bytes: upgraded requests and TLS streams.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_http::Io;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::Instant;

use crate::record::Record;
use crate::router::Stream;
use crate::server::Connection;
use crate::server::preamble::Preamble;
use crate::upstream::{DEFAULT_READ_TIMEOUT, Failure, connect_stream};

/// A buffer starts small, since most tunnels are nearly silent, and doubles whenever a read fills it.
const BUFFER: std::ops::RangeInclusive<usize> = 2048..=65536;

struct Traffic {
    last: Instant,
    /// From the client, and to it.
    bytes: [u64; 2],
}

pub(crate) async fn forward_stream(connection: Arc<Connection>, client: Io, stream: Arc<Stream>, preamble: Preamble) {
    let mut record = Record::of_stream(connection.clone(), stream.stats.clone());
    let enter = |limit| connection.shared().limiter.enter(&stream.stats.origin, Some(connection.peer), limit);
    let permit = stream.tcp.connections.map(enter);
    if matches!(permit, Some(None)) {
        return;
    }
    let connected = match stream.backends.choose() {
        Some(backend) => connect_stream(connection.shared(), backend).await,
        None => Err(Failure::NoBackend),
    };
    match connected {
        Ok((mut backend, address)) => {
            record.backend = Some(address);
            let sent =
                tokio::time::timeout(connection.shared().options.limits.first_request, preamble.send(&mut backend));
            if let Err(error) = sent.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                return record.fail(&Failure::Connect(address, error));
            }
            splice(client, backend, DEFAULT_READ_TIMEOUT, record).await;
        }
        Err(failure) => record.fail(&failure),
    }
}

/// Begins when the response 101 has been sent.
pub(crate) async fn forward_upgraded(client: OnUpgrade, backend: Io, idle: Duration, record: Record) {
    if let Ok(client) = client.await {
        splice(Box::new(TokioIo::new(client)), backend, idle, record).await;
    }
}

/// Copies until both directions have ended, one has failed, or neither has moved for `idle`.
async fn splice(client: Io, backend: Io, idle: Duration, mut record: Record) {
    let traffic = Mutex::new(Traffic { last: Instant::now(), bytes: [0; 2] });
    let ((from_client, to_client), (from_backend, to_backend)) = (tokio::io::split(client), tokio::io::split(backend));
    let copying = async {
        tokio::try_join!(copy(from_client, to_backend, &traffic, 0), copy(from_backend, to_client, &traffic, 1))
    };
    let silence = async {
        loop {
            let deadline = traffic.lock().last + idle;
            if deadline <= Instant::now() {
                break;
            }
            tokio::time::sleep_until(deadline).await;
        }
    };
    tokio::select! {
        biased;
        _ = copying => {}
        () = silence => {}
        () = record.connection.closing() => {}
    }
    [record.received, record.sent] = traffic.lock().bytes;
}

async fn copy(mut from: ReadHalf<Io>, mut to: WriteHalf<Io>, traffic: &Mutex<Traffic>, index: usize) -> io::Result<()> {
    let mut buffer = vec![0; *BUFFER.start()];
    loop {
        let count = match from.read(&mut buffer).await {
            // Many TLS peers close without close_notify.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
            result => result?,
        };
        if count == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..count]).await?;
        to.flush().await?;
        if count == buffer.len() {
            buffer.resize((2 * count).min(*BUFFER.end()), 0);
        }
        let mut traffic = traffic.lock();
        traffic.last = Instant::now();
        traffic.bytes[index] += count as u64;
    }
}
