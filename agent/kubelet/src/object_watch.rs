//! Wakes pod workers when a ConfigMap or Secret of theirs changes: one watch per object that somebody mounts. The pods of a
//! namespace share one for ClusterTrustBundles.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::resource::CLUSTER_TRUST_BUNDLES;
use coracle_apimachinery::client::watch::{Event, Target, Watcher};
use coracle_tasks::Task;
use coracle_volumes::pod_volumes::{TRUST_BUNDLES, Watched};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Watches of one namespace. Pods that mount further objects read them every [`POLL_INTERVAL`].
const MAX_WATCHES: usize = 2048;
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// In place of a resource: the entry whose followers poll.
const POLLED: &str = "";

struct Entry {
    followers: BTreeMap<String, Arc<Notify>>,
    stop: CancellationToken,
}

/// The watched objects of the node. Cheap to clone.
#[derive(Clone)]
pub struct ObjectWatches {
    client: Client,
    shutdown: CancellationToken,
    entries: Arc<Mutex<BTreeMap<Watched, Entry>>>,
}

impl ObjectWatches {
    /// No watches yet.
    pub fn new(client: Client, shutdown: CancellationToken) -> Self {
        Self { client, shutdown, entries: Arc::default() }
    }

    /// From now on `wake` is notified about exactly these objects on behalf of the pod `uid`.
    pub fn follow(&self, uid: &str, objects: &BTreeSet<Watched>, wake: &Arc<Notify>) {
        let mut entries = self.entries.lock();
        entries.retain(|object, entry| {
            if !objects.contains(object) {
                entry.followers.remove(uid);
            }
            if entry.followers.is_empty() {
                entry.stop.cancel();
            }
            !entry.followers.is_empty()
        });
        let Some(Watched { namespace, .. }) = objects.first() else { return };
        let polled = Watched { resource: POLLED, namespace: namespace.clone(), name: String::new() };
        let others = entries.keys().filter(|object| object.namespace != *namespace).count();
        for object in objects {
            let is_watched = entries.len() - others < MAX_WATCHES || entries.contains_key(object);
            let object = if is_watched { object } else { &polled };
            let entry = entries.entry(object.clone()).or_insert_with(|| {
                let stop = self.shutdown.child_token();
                let task = Task::ObjectWatch.until(&stop).about(&format!("{}/{}", object.namespace, object.name));
                coracle_tasks::spawn(task.run((self.clone(), object.clone()), |(watches, object)| watches.run(object)));
                Entry { followers: BTreeMap::new(), stop }
            });
            entry.followers.insert(uid.to_owned(), wake.clone());
        }
    }

    /// The pod is gone.
    pub fn forget(&self, uid: &str) {
        self.follow(uid, &BTreeSet::new(), &Arc::new(Notify::new()));
    }

    fn wake(&self, object: &Watched) {
        for wake in self.entries.lock().get(object).into_iter().flat_map(|entry| entry.followers.values()) {
            wake.notify_one();
        }
    }

    async fn run(self, object: Watched) {
        if object.resource == POLLED {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                self.wake(&object);
            }
        }
        let target = if object.resource == TRUST_BUNDLES {
            Target::all(CLUSTER_TRUST_BUNDLES.collection(""))
        } else {
            let path = format!("/api/v1/namespaces/{}/{}", object.namespace, object.resource);
            Target::all(path).with_fields(format!("metadata.name={}", object.name))
        };
        // The pods read the object themselves.
        let mut watcher = Watcher::new(self.client.clone(), Target { metadata_only: true, ..target });
        let mut synced = false;
        loop {
            let changed = match watcher.next().await {
                Event::Restarted => false,
                // Also what was deleted while nobody watched shows only here.
                Event::Synced => {
                    synced = true;
                    true
                }
                Event::Applied(_) | Event::Deleted(_) => synced,
            };
            if changed {
                self.wake(&object);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::body::{Body, BoxError};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn objects_beyond_the_watches_of_a_namespace_are_polled() {
        let silent = |_: http::Request<Body>| std::future::pending::<Result<http::Response<Body>, BoxError>>();
        let watches = ObjectWatches::new(Client::new(tower::service_fn(silent)), CancellationToken::new());
        let wake = Arc::new(Notify::new());
        for (namespace, count) in [("a", 3000), ("b", 10)] {
            let object = |n: usize| Watched { resource: "secrets", namespace: namespace.into(), name: n.to_string() };
            watches.follow(namespace, &(0..count).map(object).collect(), &wake);
        }
        assert_eq!(watches.entries.lock().len(), MAX_WATCHES + 1 + 10);
        tokio::time::timeout(2 * POLL_INTERVAL, wake.notified()).await.unwrap();
        watches.forget("a");
        assert_eq!(watches.entries.lock().len(), 10);
    }
}
