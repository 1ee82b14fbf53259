//! Shares of the streams to a node. Logs, exec and proxied connections last as long as their client likes, and each holds a
//! stream of the node's tunnel and its buffers: without shares one tenant could take them all.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Streams of one user to the pods of one namespace on one node.
const OF_USER: usize = 256;
/// The same of all users.
const OF_NAMESPACE: usize = 512;
/// Streams to all pods of one node.
const OF_NODE: usize = 2048;
/// Streams that a namespace gets also when the node has no more.
const RESERVED: usize = 16;

/// Node, namespace and user; the counts of a namespace and a node have `None` for the rest.
type Share = (String, Option<String>, Option<String>);

/// The open streams. Clones share them.
#[derive(Clone, Default)]
pub struct NodeStreams(Arc<Mutex<HashMap<Share, usize>>>);

/// A share is used up.
#[derive(Debug, thiserror::Error)]
#[error("too many open streams to the pods of this node: the limit for one {of} is {limit}")]
pub struct TooMany {
    of: &'static str,
    limit: usize,
}

/// Counts as one stream until it is dropped.
pub struct Permit {
    streams: NodeStreams,
    shares: [Share; 3],
}

impl NodeStreams {
    /// One more stream of `user` to a pod of `namespace`.
    ///
    /// # Errors
    /// The user, the namespace or the node has too many.
    pub fn open(&self, node: &str, namespace: &str, user: &str) -> Result<Permit, TooMany> {
        let share = |namespace: Option<&str>, user: Option<&str>| {
            (node.to_owned(), namespace.map(str::to_owned), user.map(str::to_owned))
        };
        let shares = [share(Some(namespace), Some(user)), share(Some(namespace), None), share(None, None)];
        let mut open = self.0.lock();
        let [of_user, of_namespace, of_node] = shares.each_ref().map(|share| open.get(share).copied().unwrap_or(0));
        if of_user >= OF_USER {
            return Err(TooMany { of: "user in one namespace", limit: OF_USER });
        } else if of_namespace >= OF_NAMESPACE {
            return Err(TooMany { of: "namespace", limit: OF_NAMESPACE });
        } else if of_node >= OF_NODE && of_namespace >= RESERVED {
            return Err(TooMany { of: "node", limit: OF_NODE });
        }
        shares.iter().for_each(|share| *open.entry(share.clone()).or_default() += 1);
        Ok(Permit { streams: self.clone(), shares })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut open = self.streams.0.lock();
        for share in &self.shares {
            match open.get_mut(share) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(open.remove(share)),
            }
        }
    }
}

/// A connection with its permit.
pub struct Counted<S> {
    stream: S,
    _permit: Permit,
}

impl Permit {
    /// Lasts as long as `stream`.
    pub fn attach<S>(self, stream: S) -> Counted<S> {
        Counted { stream, _permit: self }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Counted<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Counted<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_that_holds_all_its_streams_leaves_others_theirs() {
        let streams = NodeStreams::default();
        let hold = |namespace: &str, user: &str| -> Vec<Permit> {
            std::iter::from_fn(|| streams.open("n", namespace, user).ok()).collect()
        };
        let refusal = |namespace: &str, user: &str| streams.open("n", namespace, user).err().unwrap().to_string();
        let mut held = vec![hold("a", "1"), hold("a", "2")];
        assert_eq!((held[0].len(), held[1].len()), (256, 256));
        assert!(refusal("a", "1").ends_with("one user in one namespace is 256"));
        assert!(refusal("a", "3").ends_with("one namespace is 512"));
        assert!(streams.open("other", "a", "1").is_ok());
        held.extend(["b", "c", "d", "e", "f", "g", "h"].map(|namespace| hold(namespace, "1")));
        assert_eq!((held[7].len(), held[8].len()), (256, 16));
        assert!(refusal("h", "1").ends_with("one node is 2048"));
        drop(held);
        assert!(streams.0.lock().is_empty());
    }
}
