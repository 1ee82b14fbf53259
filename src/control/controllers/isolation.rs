//! Keeps one object that cannot be decoded, or one write that is refused, from ending a pass over many objects.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_apimachinery::client::{ApiError, Object, Resource};
use coracle_apimachinery::reading::Unreadable;
use futures::future::{BoxFuture, join_all};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

/// After this time a pass starts no more writes, because each may wait for a webhook.
const PASS_TIME: Duration = Duration::from_secs(5);

/// Decodes an object, and reports it if that fails. The caller chooses the safe side.
pub fn decode<T: DeserializeOwned>(resource: &Resource, object: &Object) -> serde_json::Result<T> {
    object.decode().inspect_err(|error| report(resource, object, error))
}

/// Makes an object that cannot be decoded a finding.
pub fn report(resource: &Resource, object: &Object, error: &serde_json::Error) {
    Unreadable::new(resource, object.key.namespace(), object.key.name(), object.resource_version, error).report();
}

/// The requests for one pod.
type Write<'a, 'f> = &'f (dyn Fn(&'a Arc<Object>) -> BoxFuture<'f, Result<(), ApiError>> + Sync);

/// The result of [`PodWriter::each`]. A pod that is gone or was postponed is in neither list.
#[derive(Default)]
pub struct Written<'a> {
    pub done: Vec<&'a Arc<Object>>,
    pub failed: Vec<(&'a Arc<Object>, ApiError)>,
}

/// Writes many pods, in passes that last at most [`PASS_TIME`] and one write.
#[derive(Default)]
pub struct PodWriter {
    /// From then on a pass begins at a random pod, so that a slow one is not always ahead of the same others.
    has_overrun: AtomicBool,
}

impl PodWriter {
    /// Writes the pods of each namespace one by one, and all namespaces at once. The caller repeats it for those that are left.
    pub async fn each<'a>(&self, pods: &[&'a Arc<Object>], write: Write<'a, '_>) -> Written<'a> {
        let mut namespaces: BTreeMap<&str, Vec<&'a Arc<Object>>> = BTreeMap::new();
        for pod in pods {
            namespaces.entry(pod.key.namespace()).or_default().push(pod);
        }
        let mut passes = Vec::new();
        for pods in namespaces.into_values() {
            passes.push(self.one_by_one(pods, write));
        }
        let mut all = Written::default();
        for written in join_all(passes).await {
            all.done.extend(written.done);
            all.failed.extend(written.failed);
        }
        all
    }

    async fn one_by_one<'a>(&self, mut pods: Vec<&'a Arc<Object>>, write: Write<'a, '_>) -> Written<'a> {
        if self.has_overrun.load(Ordering::Relaxed) {
            let first = RandomState::new().hash_one(0_u8) as usize % pods.len();
            pods.rotate_left(first);
        }
        let mut written = Written::default();
        let began = Instant::now();
        for pod in pods {
            if began.elapsed() >= PASS_TIME {
                self.has_overrun.store(true, Ordering::Relaxed);
                break;
            }
            // Large pods must not exceed the budget of a poll.
            tokio::task::yield_now().await;
            match write(pod).await {
                Ok(()) => written.done.push(pod),
                Err(error) if error.is_not_found() => {}
                Err(error) => written.failed.push((pod, error)),
            }
        }
        written
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::object::parse;
    use coracle_apimachinery::client::resource::PODS;
    use futures::FutureExt;
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_webhook_that_hangs_costs_one_timeout_and_starves_no_pod() {
        const TIMEOUT: Duration = Duration::from_secs(10);
        async fn write(pod: &Object) -> Result<(), ApiError> {
            if pod.is_controlled_by("fine") {
                return Ok(());
            }
            tokio::time::sleep(TIMEOUT).await;
            Err(ApiError::Transport("timeout".into()))
        }
        let pods =
            [("a", "hangs"), ("a", "hangs"), ("a", "fine"), ("b", "hangs"), ("c", "fine")].map(|(namespace, owner)| {
                let owners = [json!({"uid": owner, "controller": true})];
                let pod = json!({"metadata": {"namespace": namespace, "name": owner, "ownerReferences": owners}});
                Arc::new(parse(&PODS, pod.to_string().as_bytes(), false).unwrap())
            });
        let writer = PodWriter::default();
        let mut done = Vec::new();
        for _ in 0..100 {
            let began = Instant::now();
            let written = writer.each(&pods.each_ref(), &|pod| write(pod).boxed()).await;
            assert_eq!(began.elapsed(), TIMEOUT);
            assert_eq!(written.failed.len(), 2);
            done.extend(written.done.into_iter().map(|pod| pod.key.as_str()));
            assert_eq!(done.pop(), Some("c/fine"));
        }
        assert!(done.contains(&"a/fine"));
    }
}
