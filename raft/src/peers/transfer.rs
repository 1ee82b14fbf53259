//! Snapshots on their way to a peer: the file as it is (it carries its own checksums), behind the sender's vote and the
//! length, in pieces; the receiver checks every frame before it believes any.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use coracle_apimachinery::body::Body;
use coracle_common::partial_file::PartialFile;
use futures::StreamExt;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use tokio::io::AsyncReadExt;

use super::wire::{put_vote, take_vote};
use crate::entry::{RaftVote, cut_short, u64_of};
use crate::snapshot::{Reader, SnapshotFile};

/// Bytes read and sent at once.
const PIECE: usize = 256 << 10;
/// A long transfer says this often how far it is.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Vote and length.
const HEAD: usize = 17 + 8;

/// How far a transfer is.
#[derive(Clone, Debug)]
pub(crate) struct Transfer {
    done: Arc<AtomicU64>,
    total: u64,
}

impl Transfer {
    /// Bytes done, and of how many.
    pub fn progress(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.total)
    }
}

/// The file as a body, and how far it will have been read.
pub(crate) async fn outgoing(peer: u64, vote: &RaftVote, path: &Path) -> io::Result<(Body, Transfer)> {
    // The file stays readable when a newer one takes its place meanwhile.
    let file = tokio::fs::File::open(path).await?;
    let total = file.metadata().await?.len();
    let transfer = Transfer { done: Arc::default(), total };
    let mut head = BytesMut::with_capacity(HEAD);
    put_vote(&mut head, vote);
    head.extend_from_slice(&total.to_le_bytes());
    let first = futures::stream::once(async move { io::Result::Ok(Frame::data(head.freeze())) });
    let done = transfer.done.clone();
    let rest = futures::stream::unfold((file, done, Instant::now()), move |(mut file, done, said)| async move {
        let mut piece = BytesMut::with_capacity(PIECE);
        let read = loop {
            match file.read_buf(&mut piece).await {
                Ok(0) => break Ok(()),
                Ok(_) if piece.len() < PIECE => {}
                Ok(_) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        if let Err(error) = read {
            return Some((Err(error), (file, done, said)));
        }
        if piece.is_empty() {
            return None;
        }
        let sent = done.fetch_add(piece.len() as u64, Ordering::Relaxed) + piece.len() as u64;
        let said = if said.elapsed() > PROGRESS_INTERVAL {
            tracing::info!(peer, bytes = sent, total, "sending a snapshot");
            Instant::now()
        } else {
            said
        };
        Some((Ok(Frame::data(piece.freeze())), (file, done, said)))
    });
    Ok((Body::new(StreamBody::new(first.chain(rest))), transfer))
}

/// Receives a snapshot into a file; returns the sender's vote and what the file holds.
///
/// # Errors
/// The connection or the disk failed, or the file is not what was sent.
pub(crate) async fn receive(peer: u64, mut body: Incoming, path: &Path) -> io::Result<(RaftVote, SnapshotFile)> {
    let mut piece = BytesMut::new();
    let mut has_more = fill(&mut piece, &mut body).await?;
    if piece.len() < HEAD {
        return Err(cut_short());
    }
    let mut head = piece.split_to(HEAD).freeze();
    let vote = take_vote(&mut head)?;
    let total = u64_of(&mut head)?;
    let mut partial = PartialFile::create_async(path, Some(total)).await?;
    let mut said = Instant::now();
    while has_more {
        let write = partial.append_async(piece.split().freeze());
        let (written, filled) = tokio::join!(write, fill(&mut piece, &mut body));
        partial = written?;
        has_more = filled?;
        if said.elapsed() > PROGRESS_INTERVAL {
            said = Instant::now();
            tracing::info!(peer, bytes = partial.length(), total, "receiving a snapshot");
        }
    }
    let partial = partial.append_async(piece.freeze()).await?;
    if partial.length() < total {
        return Err(cut_short());
    }
    partial.close_async().await?;
    let path = path.to_path_buf();
    let file = coracle_tasks::spawn_blocking(move || Reader::open(&path).map(|reader| reader.file));
    Ok((vote, file.await.map_err(io::Error::other)?.map_err(io::Error::other)?))
}

/// Reads until `piece` has [`PIECE`] bytes, and returns false if the body ends before that.
async fn fill(piece: &mut BytesMut, body: &mut Incoming) -> io::Result<bool> {
    while piece.len() < PIECE {
        let Some(frame) = body.frame().await else { return Ok(false) };
        piece.extend_from_slice(&frame.map_err(io::Error::other)?.into_data().unwrap_or_default());
    }
    Ok(true)
}
