//! One task for each watched collection, and for each object that is being read.
//!
//! Routes name thousands of Secrets, and a watch takes more memory than a certificate. One watch of the metadata of all Secrets
//! therefore reports which have changed, and those that routes name are read again.

use std::time::Duration;

use coracle_apimachinery::client::resource::CUSTOM_RESOURCE_DEFINITIONS;
use coracle_apimachinery::client::watch::{Event, Target, Watcher};
use coracle_apimachinery::client::{Backoff, Client};
use coracle_routes::Kind;
use coracle_routes::table::Name;
use tokio::sync::SemaphorePermit;

use crate::queue::{Sender, Update};
use crate::settings::Input;

/// After this time a custom resource or a Secret that cannot be listed no longer delays the other objects.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time an object that cannot be listed passes its turn on.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);
/// While a source loads for the first time, this much of the wait for a turn does not count towards [`LIST_TIMEOUT`].
const FIRST_TURN_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));

/// What a task watches.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// The metadata of all CustomResourceDefinitions.
    Definitions,
    All(Kind),
    /// The changes of all Secrets or ConfigMaps. They are never listed, so one that cannot be decrypted affects no other.
    Changes(Kind),
    /// A Secret or ConfigMap. Its task ends after one list.
    One(Kind, Name),
    /// Only the record can be overdue: without the others, routes could be served without their protection.
    Setting(Input),
    /// A resource of the Prometheus operator.
    Monitors(&'static str),
}

/// Whether a kind is a custom resource.
pub(crate) fn is_custom(kind: Kind) -> bool {
    !matches!(kind.names().0, "" | "networking.k8s.io")
}

/// Sends updates until the receiver is gone. Thousands of these wait for a turn at once, so their large parts are boxed.
pub(crate) async fn run(client: Client, sender: Sender, is_first_load: bool) {
    let subject = &sender.subject;
    let events = async {
        let Some(target) = Box::pin(target(&client, subject)).await else {
            sender.send(Update::NotServed).await;
            return;
        };
        match (subject, &sender.turns) {
            (_, Some(turns)) => {
                let turn = turns.acquire().await;
                Box::pin(list(&client, target, turn, &sender)).await;
            }
            (Subject::Changes(_), None) => Box::pin(follow_changes(&client, target, &sender)).await,
            (_, None) => Box::pin(follow(&client, target, &sender)).await,
        }
    };
    let deadline = async {
        // The default TLSOption protects routes that do not name it, so its absence would open them.
        let is_optional = |kind: Kind| is_custom(kind) && kind.current() != Kind::TlsOption;
        if matches!(
            subject,
            Subject::One(..) | Subject::Changes(_) | Subject::Monitors(_) | Subject::Setting(Input::Record)
        ) || matches!(subject, Subject::All(kind) if is_optional(*kind))
        {
            // Running proxies would lose a certificate that is overdue only because it waits for its turn.
            if is_first_load && let Some(turns) = &sender.turns {
                drop(tokio::time::timeout(FIRST_TURN_TIMEOUT, turns.acquire()).await);
            }
            tokio::time::sleep(LIST_TIMEOUT).await;
            sender.send(Update::Overdue).await;
        }
    };
    tokio::join!(events, deadline);
}

async fn follow(client: &Client, target: Target, sender: &Sender) {
    let mut watcher = Watcher::new(client.clone(), target);
    while sender.send(Update::Event(watcher.next().await)).await {}
}

async fn follow_changes(client: &Client, target: Target, sender: &Sender) {
    let mut watcher = Watcher::new(client.clone(), target).without_lists();
    let update = |event| match event {
        Event::Applied(object) | Event::Deleted(object) => {
            Update::Changed(Name { namespace: object.namespace, name: object.name })
        }
        other => Update::Event(other),
    };
    while sender.send(update(watcher.next().await)).await {}
}

/// Sends the list of a single object.
async fn list(client: &Client, target: Target, mut turn: Option<[SemaphorePermit<'_>; 2]>, sender: &Sender) {
    let mut watcher = Watcher::new(client.clone(), target);
    loop {
        let mut next = std::pin::pin!(watcher.next());
        let event = match tokio::time::timeout(TURN_TIMEOUT, next.as_mut()).await {
            Ok(event) => event,
            Err(_) => {
                drop(turn.take());
                next.await
            }
        };
        let is_last = matches!(event, Event::Synced);
        if !sender.send(Update::Event(event)).await || is_last {
            return;
        }
    }
}

async fn target(client: &Client, subject: &Subject) -> Option<Target> {
    match subject {
        Subject::Definitions => {
            Some(Target { metadata_only: true, ..Target::all(CUSTOM_RESOURCE_DEFINITIONS.collection("")) })
        }
        Subject::Changes(kind) => {
            Some(Target { metadata_only: true, ..Target::all(format!("/api/v1/{}", kind.names().2)) })
        }
        Subject::One(kind, Name { namespace, name }) => {
            let path = format!("/api/v1/namespaces/{namespace}/{}", kind.names().2);
            Some(Target::all(path).with_fields(format!("metadata.name={name}")))
        }
        Subject::Setting(input) => {
            let target = input.target();
            (target.path.starts_with("/api/") || exists(client, &target.path).await).then_some(target)
        }
        Subject::Monitors(resource) => {
            let path = format!("/apis/{}/{resource}", coracle_routes::cluster::monitors::API_VERSION);
            exists(client, &path).await.then(|| Target::all(path))
        }
        Subject::All(kind) => {
            let (group, _, plural) = kind.names();
            let root = if group.is_empty() { "/api".to_owned() } else { format!("/apis/{group}") };
            for version in kind.versions() {
                let path = format!("{root}/{version}/{plural}");
                if !is_custom(*kind) || exists(client, &path).await {
                    return Some(Target::all(path));
                }
            }
            None
        }
    }
}

async fn exists(client: &Client, path: &str) -> bool {
    let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
    loop {
        match client.scan(Target::all(path)).metadata_only().next_object().await {
            Ok(_) => return true,
            Err(error) if error.code() == Some(404) => return false,
            Err(_) => tokio::time::sleep(backoff.delay()).await,
        }
    }
}
