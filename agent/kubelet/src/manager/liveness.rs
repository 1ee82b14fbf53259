//! Whether the manager's loop still turns, which upstream checks as `syncloop`. The loop wakes only when it is probed.

use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{self, Receiver, Sender};

/// A process has one manager at a time.
static PROBES: Mutex<Option<Sender<()>>> = Mutex::new(None);

pub(super) fn subscribe() -> Receiver<()> {
    let (sender, receiver) = mpsc::channel(1);
    *PROBES.lock() = Some(sender);
    receiver
}

/// Sends a probe, and returns whether the previous one was received. Without a running manager nothing hangs.
pub fn probe() -> bool {
    let sent = PROBES.lock().as_ref().map(|sender| sender.try_send(()));
    !matches!(sent, Some(Err(TrySendError::Full(()))))
}
