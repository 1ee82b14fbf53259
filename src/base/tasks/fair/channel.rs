//! A bounded channel in which one owner's flood neither displaces nor delays the items of others.

use std::sync::Arc;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{Lane, Owner, Rotation, Turn};

type Items<T> = Arc<Mutex<Rotation<Owner, (Owner, T, Turn)>>>;

/// The sending half of a [`channel`].
#[derive(Debug)]
pub struct Sender<T> {
    places: Lane,
    items: Items<T>,
    /// Wakes the receiver.
    signals: mpsc::UnboundedSender<()>,
}

/// The receiving half of a [`channel`].
pub struct Receiver<T> {
    items: Items<T>,
    signals: mpsc::UnboundedReceiver<()>,
}

/// A channel in which each item holds one of the `places` until it is received.
#[must_use]
pub fn channel<T>(places: Lane) -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let items = Items::default();
    (Sender { places, items: items.clone(), signals: sender }, Receiver { items, signals: receiver })
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { places: self.places.clone(), items: self.items.clone(), signals: self.signals.clone() }
    }
}

impl<T> Sender<T> {
    /// Returns false if the owner has no place or the receiver is gone.
    pub fn try_send(&self, owner: Owner, item: T) -> bool {
        let Some(place) = self.places.try_enter(owner) else { return false };
        self.items.lock().push(owner, (owner, item, place));
        self.signals.send(()).is_ok()
    }
}

impl<T> Receiver<T> {
    /// Handles the items of `width` owners at once, and those of each owner one by one. Returns when no items and no senders are left.
    pub async fn serve<F: Future<Output = ()>>(&mut self, width: usize, handle: impl Fn(T) -> F) {
        let mut running = FuturesUnordered::new();
        let mut busy = Vec::new();
        loop {
            // A flood of items that need no wait must not hold the thread.
            tokio::task::coop::consume_budget().await;
            while busy.len() < width
                && let Some((owner, item)) = self.pop_except(&busy)
            {
                busy.push(owner);
                running.push(handle(item).map(move |()| owner));
            }
            tokio::select! {
                Some(()) = self.signals.recv() => {}
                Some(done) = running.next() => busy.retain(|owner| *owner != done),
                else => return,
            }
        }
    }

    fn pop_except(&self, busy: &[Owner]) -> Option<(Owner, T)> {
        let (owner, item, _place) = self.items.lock().pop(|owner| !busy.contains(owner))?;
        Some((owner, item))
    }
}
