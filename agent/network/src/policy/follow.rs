//! The watches: NetworkPolicies always, pods and namespaces only while there is a policy.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::{Event, Target, Watcher};
use serde_json::Value;
use tokio::sync::watch;

use super::objects::{Source, key};
use super::worker::Input;
use crate::mailbox::Mailbox;

/// How long the first policy waits for the lists of its peers. After that it is enforced with those that are known.
const PEERS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new pod waits for a server to list the policies of its namespace. After that the last known ones apply.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const PEERS: [Source; 2] = [Source::Namespaces, Source::Pods];

/// Sends events to the worker until it is dropped. `progress` is the revision up to which policies have been sent.
pub async fn follow(client: &Client, worker: &Mailbox<Input>, progress: &watch::Sender<u64>) {
    let watcher = |source: Source| Watcher::new(client.clone(), Target::all(source.collection().path));
    let mut policies = watcher(Source::Policies);
    let mut peers = None;
    let (mut existing, mut is_listed) = (BTreeSet::new(), false);
    loop {
        let event = tokio::select! {
            event = policies.next() => event,
            () = forward(peers.as_mut(), worker, usize::MAX) => continue,
        };
        let mut reached = None;
        match &event {
            Event::Restarted => (existing, is_listed) = (BTreeSet::new(), false),
            Event::Applied(object) => {
                existing.insert(key(object));
                reached = serde_json::from_slice(&object.json).ok().as_ref().and_then(revision);
            }
            Event::Deleted(object) => _ = existing.remove(&key(object)),
            Event::Synced => (is_listed, reached) = (true, Some(policies.revision())),
        }
        if !existing.is_empty() && peers.is_none() {
            peers = Some(PEERS.map(watcher));
            let _ = tokio::time::timeout(PEERS_TIMEOUT, forward(peers.as_mut(), worker, PEERS.len())).await;
        }
        worker.send(Input::Event(Source::Policies, event));
        if let Some(revision) = reached.filter(|_| is_listed) {
            progress.send_replace(revision);
        }
        if is_listed && existing.is_empty() {
            peers = None;
            for source in PEERS {
                worker.send(Input::Event(source, Event::Restarted));
                worker.send(Input::Event(source, Event::Synced));
            }
        }
    }
}

/// Sends the events of [`PEERS`] until so many lists have been completed. Cancel safe.
async fn forward(peers: Option<&mut [Watcher; 2]>, worker: &Mailbox<Input>, mut lists: usize) {
    let Some([namespaces, pods]) = peers else { return std::future::pending().await };
    while lists > 0 {
        let (source, event) = tokio::select! {
            event = namespaces.next() => (Source::Namespaces, event),
            event = pods.next() => (Source::Pods, event),
        };
        lists -= usize::from(matches!(event, Event::Synced));
        worker.send(Input::Event(source, event));
    }
}

/// The revision of the newest policy of a namespace; `None` when it has none or no server answers.
pub async fn newest_policy(client: &Client, namespace: &str) -> Option<u64> {
    let path = format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies");
    let mut newest = None;
    let scan = client.scan(Target::all(path)).metadata_only().raw(|policy| {
        newest = newest.max(Some(policy.revision));
        Ok(())
    });
    tokio::time::timeout(LIST_TIMEOUT, scan).await.ok()?.ok()?.skip_unreadable();
    newest
}

fn revision(object: &Value) -> Option<u64> {
    object["metadata"]["resourceVersion"].as_str()?.parse().ok()
}
