//! Bounds the bytes of entries that a follower has received and not yet synced. openraft bounds only the number of requests,
//! to 64, and each can have several MiB.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Two writes of the log. A longer frame passes alone.
const WINDOW_BYTES: usize = 8 << 20;

/// The frames that have no response yet. Dropping it ends the bound, so that their reader never waits for ever.
pub(super) struct Window(mpsc::UnboundedReceiver<OwnedSemaphorePermit>);

impl Window {
    /// Returns the same frames, which pause while the window is full.
    pub fn over(
        frames: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> (Window, impl Stream<Item = io::Result<Bytes>> + Send + 'static) {
        let room = Arc::new(Semaphore::new(WINDOW_BYTES));
        let (sender, permits) = mpsc::unbounded_channel();
        let frames = frames.then(move |frame| {
            let bytes = frame.as_ref().map_or(0, Bytes::len).min(WINDOW_BYTES);
            let permit = room.clone().acquire_many_owned(bytes as u32);
            let sender = sender.clone();
            async move {
                if let Ok(permit) = permit.await {
                    drop(sender.send(permit));
                }
                frame
            }
        });
        (Window(permits), frames)
    }

    /// The oldest frame has its response.
    pub fn advance(&mut self) {
        drop(self.0.try_recv());
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn frames_wait_for_responses_and_an_oversized_one_passes_alone() {
        let frames = [3, 3, 3, 9, 1].map(|mebibytes: usize| io::Result::Ok(Bytes::from(vec![0; mebibytes << 20])));
        let (mut window, frames) = Window::over(futures::stream::iter(frames));
        let mut frames = Box::pin(frames);
        let mut passing = || std::iter::from_fn(|| frames.next().now_or_never().flatten()).count();
        assert_eq!(passing(), 2);
        for expected in [1, 0, 1] {
            window.advance();
            assert_eq!(passing(), expected);
        }
        drop(window);
        assert_eq!(passing(), 1);
    }
}
