//! The objects that a reader in this process could not decode. Each becomes one finding, however many readers fail on it.

use std::fmt::Display;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Objects that are recorded, in all and of one namespace. Others get their turn when these have been corrected.
const RECORDED_MAX: usize = 16;
const RECORDED_PER_NAMESPACE: usize = 4;
const REASON_MAX: usize = 200;
/// The log names one object in this interval, whether or not it could be recorded.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

static RECORDED: Mutex<Vec<Unreadable>> = Mutex::new(Vec::new());
static LAST_LOGGED: Mutex<Option<Instant>> = Mutex::new(None);
static REPORTED: Notify = Notify::const_new();

/// One version of an object that could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{resource} {namespace}{}{name} cannot be read: {reason}", if .namespace.is_empty() { "" } else { "/" })]
pub struct Unreadable {
    /// As kubectl takes it: `pods` or `deployments.apps`.
    pub resource: String,
    /// Empty for cluster scope.
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
    /// The resource version.
    pub revision: u64,
    /// The decoder's message.
    pub reason: String,
}

impl Unreadable {
    /// Describes a failure. `resource` may be a [`Resource`](crate::client::Resource).
    #[must_use]
    pub fn new(resource: &dyn Display, namespace: &str, name: &str, revision: u64, error: &dyn Display) -> Self {
        let resource = resource.to_string();
        let reason = match resource.as_str() {
            // A decoder's message can quote a value.
            "secrets" => "it cannot be decrypted or decoded".to_owned(),
            _ => error.to_string().chars().take(REASON_MAX).collect(),
        };
        Self { resource, namespace: namespace.to_owned(), name: name.to_owned(), revision, reason }
    }

    /// The parts of `resource`. The core group is empty.
    #[must_use]
    pub fn group_and_plural(&self) -> (&str, &str) {
        self.resource.split_once('.').map_or(("", self.resource.as_str()), |(plural, group)| (group, plural))
    }

    /// Records the object until it changes or is deleted.
    pub fn report(&self) {
        if self.add_to(&mut RECORDED.lock()) {
            REPORTED.notify_one();
        }
        let mut last = LAST_LOGGED.lock();
        if last.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!(error = ?self.to_string(), "failed to decode an object");
        }
    }

    /// Removes the record, unless a newer version has been reported.
    pub fn withdraw(&self) {
        RECORDED.lock().retain(|known| known != self);
    }

    /// Returns whether the object was added.
    fn add_to(&self, all: &mut Vec<Unreadable>) -> bool {
        let mut neighbours = 0;
        for known in all.iter_mut().filter(|known| known.namespace == self.namespace) {
            if known.resource == self.resource && known.name == self.name {
                if known.revision < self.revision {
                    known.clone_from(self);
                }
                return false;
            }
            neighbours += 1;
        }
        let has_room = all.len() < RECORDED_MAX && neighbours < RECORDED_PER_NAMESPACE;
        if has_room {
            all.push(self.clone());
        }
        has_room
    }
}

/// The objects that are recorded now.
#[must_use]
pub fn recorded() -> Vec<Unreadable> {
    RECORDED.lock().clone()
}

/// Waits until an object has been added since the last call. For one task of the process.
pub async fn reported() {
    REPORTED.notified().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_recorded_once_and_a_namespace_cannot_hide_another() {
        let mut all = Vec::new();
        for revision in [1, 3, 2] {
            Unreadable::new(&"pods", "a", "p", revision, &"bad").add_to(&mut all);
        }
        assert_eq!(all, [Unreadable::new(&"pods", "a", "p", 3, &"bad")]);
        assert_eq!(all[0].to_string(), "pods a/p cannot be read: bad");
        for n in 0..100 {
            Unreadable::new(&"pods", "a", &n.to_string(), 1, &"bad").add_to(&mut all);
        }
        assert_eq!(all.len(), RECORDED_PER_NAMESPACE);
        for n in 0..100 {
            Unreadable::new(&"pods", &n.to_string(), "p", 1, &"bad").add_to(&mut all);
        }
        assert_eq!(all.len(), RECORDED_MAX);
    }

    #[test]
    fn no_value_of_a_secret_is_recorded() {
        assert!(!Unreadable::new(&"secrets", "a", "s", 1, &"invalid value hunter2").to_string().contains("hunter2"));
    }
}
