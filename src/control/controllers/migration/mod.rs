//! StorageVersionMigrations: all objects of a resource are stored again, in the current version and under the current key.
//!
//! A reconcile takes one [`Step`]. Its write of the status causes the next one.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | the states of a migration |
//! | `pass` | rewrites the objects, page by page |
//! | `definition` | the condition and the stored versions of a CustomResourceDefinition |

mod definition;
mod pass;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::STORAGE_VERSION_MIGRATIONS;
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Object};
use coracle_apimachinery::conditions::{find_json, is_true_json, set_json};
use coracle_apimachinery::field::clip;
use coracle_apimachinery::json::{items, text_at};
use coracle_apimachinery::status::qualified;
use coracle_controller_runtime::{
    Controller, Discovery, INFORMER_USER, Next, Queue, Reconcile, ReconcileError, Served, Term, enqueue_self,
};
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;

use self::definition::Event;
use self::pass::{Pass, PassError};

const NAME: &str = "storage-version-migrator";
const RUNNING: &str = "Running";
const SUCCEEDED: &str = "Succeeded";
const FAILED: &str = "Failed";
const REQUIRED_VERBS: [&str; 3] = ["update", "patch", "list"];
/// Seconds after its creation in which a migration waits for its resource to be served.
const DISCOVERY_GRACE: i64 = 60;
/// How often a migration checks whether its resource is served, or its turn has come.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Bytes of an error's text in a condition.
const CAUSE_MAX: usize = 4096;

/// Starts the loop, once the kind is served.
pub fn start(term: &Term, discovery: &Arc<Discovery>) {
    let (api, discovery, cancel) =
        (term.api("storage-version-migrator-controller"), discovery.clone(), term.cancel.clone());
    let events = term.recorder.events(&term.api_as(INFORMER_USER), NAME);
    term.start_task(NAME, move || {
        let (api, discovery, cancel, events) = (api.clone(), discovery.clone(), cancel.clone(), events.clone());
        async move {
            // The garbage collector has this informer anyway.
            let migrations = api.informers().metadata_of(&STORAGE_VERSION_MIGRATIONS);
            let queue = Arc::new(Queue::default());
            let controller = Controller {
                name: NAME,
                subscriptions: vec![enqueue_self(&queue, &migrations)],
                queue,
                // Two at once might start two migrations of one resource.
                concurrency: 1,
                needs: vec![migrations.clone()],
                reconcile: Arc::new(Migrator { api, discovery, migrations, passes: Mutex::default() }),
            };
            controller.run(&events, cancel).await;
        }
    });
}

/// What a migration needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Becomes `Running` when it is the next one for its resource.
    Start,
    /// Records the resource version up to which objects are rewritten.
    Checkpoint,
    Rewrite,
    /// Has an outcome: updates the definition, and stops being `Running`.
    Finish,
}

impl Step {
    fn of(migration: &Value) -> Option<Step> {
        let has_outcome = is_true_json(migration, SUCCEEDED) || is_true_json(migration, FAILED);
        match (is_true_json(migration, RUNNING), has_outcome) {
            (false, true) => None,
            (false, false) => Some(Step::Start),
            (true, true) => Some(Step::Finish),
            (true, false) if checkpoint(migration).is_empty() => Some(Step::Checkpoint),
            (true, false) => Some(Step::Rewrite),
        }
    }
}

fn checkpoint(migration: &Value) -> &str {
    text_at(migration, "/status/resourceVersion")
}

/// The group and the plural name of the resource.
fn target(migration: &Value) -> (&str, &str) {
    (text_at(migration, "/spec/resource/group"), text_at(migration, "/spec/resource/resource"))
}

fn rank(migration: &Value) -> (&str, &str) {
    (text_at(migration, "/metadata/creationTimestamp"), text_at(migration, "/metadata/name"))
}

/// Migrations of one resource run one at a time, the oldest first.
fn must_wait(migration: &Value, list: &Value) -> bool {
    items(&list["items"]).filter(|other| target(other) == target(migration)).any(|other| match Step::of(other) {
        None => false,
        Some(Step::Start) => rank(other) < rank(migration),
        Some(_) => true,
    })
}

fn set_running(migration: &mut Value, message: &str) {
    set_json(migration, RUNNING, true, "MigrationRunning", message);
}

fn set_failed(migration: &mut Value, message: &str) {
    set_json(migration, FAILED, true, "StorageVersionMigrationFailed", message);
}

struct Migrator {
    api: Api,
    discovery: Arc<Discovery>,
    /// Only metadata.
    migrations: Arc<Informer>,
    /// Of the migrations that are between two pages, with their uid.
    passes: Mutex<HashMap<Key, (Box<str>, Pass)>>,
}

impl Reconcile for Migrator {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Migrator {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.migrations.get(key) else {
            self.passes.lock().remove(key);
            return Ok(Next::Done);
        };
        // The role allows reading the status, but not the object itself.
        let path = format!("{}/status", STORAGE_VERSION_MIGRATIONS.object("", key.name()));
        let Some(stored) = optional(self.api.client().get::<Value>(&path).await)? else { return Ok(Next::Done) };
        // An object that replaces the cached one has its own event.
        let step = Step::of(&stored).filter(|_| text_at(&stored, "/metadata/uid") == &*object.uid);
        let mut migration = stored.clone();
        let next = match step {
            None => Ok(Next::Done),
            Some(Step::Start) => self.begin(&mut migration).await,
            Some(Step::Checkpoint | Step::Rewrite) => self.migrate(&object, &mut migration).await,
            Some(Step::Finish) => self.finish(key, &mut migration).await,
        };
        if migration != stored {
            self.api.update(&STORAGE_VERSION_MIGRATIONS, key, "status", &migration).await?;
        }
        next
    }

    async fn begin(&self, migration: &mut Value) -> Result<Next, ReconcileError> {
        let path = STORAGE_VERSION_MIGRATIONS.collection("");
        let list: Value = self.api.client().get(&path).await?;
        if must_wait(migration, &list) {
            return Ok(Next::After(POLL_INTERVAL));
        }
        set_running(migration, &Pass::default().message());
        Ok(Next::Done)
    }

    async fn migrate(&self, object: &Object, migration: &mut Value) -> Result<Next, ReconcileError> {
        let Some(served) = self.discover(migration).await? else {
            if Timestamp::now().as_second() < object.created + DISCOVERY_GRACE {
                return Ok(Next::After(POLL_INTERVAL));
            }
            set_failed(migration, "resource does not exist in discovery");
            return Ok(Next::Done);
        };
        if !REQUIRED_VERBS.iter().all(|verb| served.can(verb)) {
            let (resource, verbs) = (&served.resource, REQUIRED_VERBS.join(" "));
            let name = format!("{}/{}, Resource={}", resource.group, resource.version, resource.plural);
            set_failed(migration, &format!("resource \"{name}\" does not support discovery operations: [{verbs}]"));
            return Ok(Next::Done);
        }
        if !checkpoint(migration).is_empty() {
            return self.rewrite(object, &served, migration).await;
        }
        // In this order, whatever is written after the checkpoint has the storage version of the recorded generation.
        definition::record(&self.api, &served.resource.to_string(), Event::Started(object.key.name())).await?;
        match pass::checkpoint(self.api.client(), &served.resource).await {
            Ok(revision) => migration["status"]["resourceVersion"] = revision.to_string().into(),
            Err(error) if error.is_transient() => return Err(ReconcileError::NotYet(error.to_string())),
            Err(error) => set_failed(migration, &error.to_string()),
        }
        Ok(Next::Done)
    }

    async fn rewrite(&self, object: &Object, served: &Served, migration: &mut Value) -> Result<Next, ReconcileError> {
        let kept = self.passes.lock().remove(&object.key);
        let mut pass = kept.filter(|(uid, _)| *uid == object.uid).map(|(_, pass)| pass).unwrap_or_default();
        let outcome = pass.advance(self.api.client(), &served.resource, checkpoint(migration)).await;
        let next = match outcome {
            Ok(false) => Ok(Next::After(Duration::ZERO)),
            Ok(true) => {
                set_running(migration, &pass.message());
                set_json(migration, SUCCEEDED, true, "StorageVersionMigrationSucceeded", "Migration completed");
                return Ok(Next::Done);
            }
            Err(error) if error.is_transient() => {
                // Only the first cause is recorded: each write of the status would bypass the backoff.
                let running = format!("{}; transient error: ", pass.message());
                if !running_message(migration).starts_with(&running) {
                    set_running(migration, &format!("{running}{}", shortened(&error)));
                }
                Err(ReconcileError::NotYet(error.to_string()))
            }
            Err(error) => {
                set_running(migration, &pass.message());
                let cause = shortened(&error);
                set_failed(
                    migration,
                    &format!("{} not yet migrated. migration encountered unhandled error: {cause}", pass.left()),
                );
                return Ok(Next::Done);
            }
        };
        self.passes.lock().insert(object.key.clone(), (object.uid.clone(), pass));
        next
    }

    async fn finish(&self, key: &Key, migration: &mut Value) -> Result<Next, ReconcileError> {
        self.passes.lock().remove(key);
        let event = if is_true_json(migration, SUCCEEDED) { Event::Succeeded } else { Event::Failed };
        // Without a checkpoint no object has been rewritten, whatever the conditions say.
        let event = if checkpoint(migration).is_empty() { Event::Failed } else { event };
        let (group, plural) = target(migration);
        let resource = qualified(group, plural);
        definition::record(&self.api, &resource, event).await?;
        set_json(migration, RUNNING, false, "MigrationCompleted", "Migration completed");
        Ok(Next::Done)
    }

    /// The resource in its preferred version. That it is missing is never taken from the cache.
    async fn discover(&self, migration: &Value) -> Result<Option<Served>, ApiError> {
        let (group, plural) = target(migration);
        let find = |all: &[Served]| {
            all.iter().find(|served| served.resource.group == group && served.resource.plural == plural).cloned()
        };
        if let Some(served) = find(&self.discovery.catalog().await?.served) {
            return Ok(Some(served));
        }
        self.discovery.forget();
        Ok(find(&self.discovery.catalog().await?.served))
    }
}

fn running_message(migration: &Value) -> &str {
    find_json(migration, RUNNING).map_or("", |condition| text_at(condition, "/message"))
}

/// The text of an error, short enough for a condition.
fn shortened(error: &PassError) -> String {
    let mut text = error.to_string();
    clip(&mut text, CAUSE_MAX);
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn migrations_of_one_resource_take_turns() {
        let migration = |name: &str, resource: &str, conditions: &[&str]| {
            let conditions: Vec<Value> =
                conditions.iter().map(|kind| json!({"type": kind, "status": "True"})).collect();
            json!({"metadata": {"name": name}, "spec": {"resource": {"resource": resource}}, "status": {"conditions": conditions}})
        };
        let own = migration("b", "secrets", &[]);
        for (other, waits) in [
            (migration("a", "secrets", &[]), true),
            (migration("c", "secrets", &[]), false),
            (migration("c", "secrets", &[RUNNING]), true),
            (migration("a", "secrets", &[RUNNING, SUCCEEDED]), true),
            (migration("a", "secrets", &[FAILED]), false),
            (migration("a", "pods", &[RUNNING]), false),
        ] {
            assert_eq!(must_wait(&own, &json!({"items": [own, other]})), waits, "{other}");
        }
    }
}
