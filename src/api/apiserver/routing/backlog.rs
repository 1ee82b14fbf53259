//! Bounds the memory that one user's open requests retain: large responses that the client has not read, and long selectors.

use bytes::Bytes;
use coracle_apimachinery::status::Status;
use coracle_storage::heavy;
use coracle_tasks::budget::Owner;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Notify;

/// Shorter responses and events are not counted.
pub const LARGE: usize = 32 << 10;
/// Unread bytes from which the user's streams wait, so that many slow readers are delayed and not refused.
const UNREAD_PAUSE: usize = 32 << 20;
const UNREAD_MAX: usize = 64 << 20;
const PAUSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Text of a request's selectors that is not counted, and the limit for the rest. Parsed, it is up to 30 times as large.
const SELECTOR_EXEMPT: usize = 1 << 10;
const SELECTORS_MAX: usize = 1 << 20;

/// Has no entries of zero.
static HELD: Mutex<BTreeMap<(Owner, Kind), usize>> = Mutex::new(BTreeMap::new());
static RESUMED: Notify = Notify::const_new();

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Unread,
    Selectors,
}

/// The account of a user; none for clients that are exempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backlog(pub Option<Owner>);

/// Counts until it is dropped.
pub struct Charge {
    key: (Owner, Kind),
    bytes: usize,
}

struct Unread {
    bytes: Bytes,
    _charge: Charge,
}

impl Backlog {
    fn held(self, kind: Kind) -> usize {
        self.0.and_then(|user| HELD.lock().get(&(user, kind)).copied()).unwrap_or(0)
    }

    fn charge(self, kind: Kind, bytes: usize) -> Option<Charge> {
        let key = (self.0.filter(|_| bytes > 0)?, kind);
        *HELD.lock().entry(key).or_default() += bytes;
        Some(Charge { key, bytes })
    }

    /// Counts the selectors of a request, whose text has this length.
    ///
    /// # Errors
    /// 429 past the limit.
    pub fn selectors(self, length: usize) -> Result<Option<Charge>, Status> {
        let charge = self.charge(Kind::Selectors, length.saturating_sub(SELECTOR_EXEMPT));
        if charge.is_some() && self.held(Kind::Selectors) > SELECTORS_MAX {
            let message =
                "the selectors of this user's open requests exceed 1 MiB; close watches or shorten their selectors";
            return Err(Status::too_many_requests(message, 1));
        }
        Ok(charge)
    }

    /// Counts `bytes` until the connection has sent them.
    pub fn hold(self, bytes: Bytes) -> Bytes {
        match self.charge(Kind::Unread, if bytes.len() < LARGE { 0 } else { bytes.len() }) {
            Some(charge) => Bytes::from_owner(Unread { bytes, _charge: charge }),
            None => bytes,
        }
    }

    /// Whether the user may get a further response of this length.
    ///
    /// # Errors
    /// 429 past the limit.
    pub fn admit(self, length: usize) -> Result<(), Status> {
        if length >= LARGE && self.held(Kind::Unread) >= UNREAD_MAX {
            return Err(Status::too_many_requests("this user has 64 MiB of unread responses; read or close them", 1));
        }
        Ok(())
    }

    /// Repeats the pause inside [`heavy::run`]. All watches of one event pass the first one before any of them has had its turn.
    pub async fn pause_after_queue(self, cost: usize) {
        if cost >= heavy::LONG {
            self.pause().await;
        }
    }

    /// Waits before a stream makes its next part.
    pub async fn pause(self) {
        let is_full = move || self.held(Kind::Unread) >= UNREAD_PAUSE;
        if is_full() {
            let room = async {
                // Created before the check, so that no release in between is missed.
                while let (resumed, true) = (RESUMED.notified(), is_full()) {
                    resumed.await;
                }
            };
            // After the timeout, the stream ends at its deadline or at the limit.
            let _ = Box::pin(tokio::time::timeout(PAUSE_TIMEOUT, room)).await;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut all = HELD.lock();
        let before = all.remove(&self.key).unwrap_or(self.bytes);
        let after = before - self.bytes;
        if after > 0 {
            all.insert(self.key, after);
        }
        drop(all);
        if before >= UNREAD_PAUSE && after < UNREAD_PAUSE {
            RESUMED.notify_waiters();
        }
    }
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn unread_responses_and_long_selectors_hold_up_only_their_user() {
        let [user, other] = ["stalled", "reading"].map(|name| Backlog(Some(Owner::new("", name))));
        let response = Bytes::from(vec![0; 1 << 20]);
        let respond = |_| user.admit(response.len()).ok().map(|()| user.hold(response.clone()));
        let unread: Vec<_> = (0..100).filter_map(respond).collect();
        let selectors: Vec<_> = (0..100).filter_map(|_| user.selectors(33 << 10).ok()).collect();
        assert_eq!((unread.len(), selectors.len()), (64, 32));
        assert!(user.admit(LARGE - 1).is_ok() && user.selectors(SELECTOR_EXEMPT).is_ok());
        assert!(other.admit(LARGE).is_ok() && other.selectors(33 << 10).is_ok());

        let mut paused = Box::pin(user.pause());
        assert_eq!((paused.as_mut().now_or_never(), other.pause().now_or_never()), (None, Some(())));
        drop((unread, selectors));
        assert_eq!(paused.now_or_never(), Some(()));
        assert_eq!([Kind::Unread, Kind::Selectors].map(|kind| user.held(kind)), [0, 0]);
    }
}
