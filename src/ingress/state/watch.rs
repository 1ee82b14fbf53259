//! One task for each watched collection or object.

use std::time::Duration;

use coracle_apimachinery::client::resource::CUSTOM_RESOURCE_DEFINITIONS;
use coracle_apimachinery::client::watch::{Event, Target, Watcher};
use coracle_apimachinery::client::{Backoff, Client};
use coracle_routes::Kind;
use coracle_routes::table::Name;
use tokio::sync::mpsc::Sender;

use crate::settings::Input;

/// After this time a custom resource or a Secret that cannot be listed no longer delays the other objects.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));

/// What a task watches.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// The metadata of all CustomResourceDefinitions.
    Definitions,
    All(Kind),
    /// A Secret or ConfigMap.
    One(Kind, Name),
    /// Only the record can be overdue: without the others, routes could be served without their protection.
    Setting(Input),
    /// A resource of the Prometheus operator.
    Monitors(&'static str),
}

/// What a task sends.
pub(crate) enum Update {
    Event(Event),
    /// The API has no readable version of the kind.
    NotServed,
    /// The first list has not ended within [`LIST_TIMEOUT`].
    Overdue,
}

/// An update, with the number that distinguishes its task from earlier ones of the same subject.
pub(crate) type Message = (Subject, u64, Update);

/// Whether a kind is a custom resource.
pub(crate) fn is_custom(kind: Kind) -> bool {
    !matches!(kind.names().0, "" | "networking.k8s.io")
}

/// Sends updates until the receiver is gone.
pub(crate) async fn run(client: Client, subject: Subject, task: u64, sender: Sender<Message>) {
    let send = async |update| sender.send((subject.clone(), task, update)).await.is_ok();
    let events = async {
        let Some(target) = target(&client, &subject).await else {
            send(Update::NotServed).await;
            return;
        };
        let mut watcher = Watcher::new(client.clone(), target);
        while send(Update::Event(watcher.next().await)).await {}
    };
    let deadline = async {
        // The default TLSOption protects routes that do not name it, so its absence would open them.
        let is_optional = |kind: Kind| is_custom(kind) && kind.current() != Kind::TlsOption;
        if matches!(subject, Subject::One(..) | Subject::Monitors(_) | Subject::Setting(Input::Record))
            || matches!(subject, Subject::All(kind) if is_optional(kind))
        {
            tokio::time::sleep(LIST_TIMEOUT).await;
            send(Update::Overdue).await;
        }
    };
    tokio::join!(events, deadline);
}

async fn target(client: &Client, subject: &Subject) -> Option<Target> {
    match subject {
        Subject::Definitions => {
            Some(Target { metadata_only: true, ..Target::all(CUSTOM_RESOURCE_DEFINITIONS.collection("")) })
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
        match client.list_metadata(&format!("{path}?limit=1")).await {
            Ok(_) => return true,
            Err(error) if error.code() == Some(404) => return false,
            Err(_) => tokio::time::sleep(backoff.delay()).await,
        }
    }
}
