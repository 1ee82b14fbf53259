//! Runs the leader's real task against a [`World`].

use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::{Api, Client, Informers};
use coracle_controller_runtime::Recorder;
use coracle_interruptions::{Call, Process, Trial, watch_client};
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use parking_lot::Mutex;

use super::world::World;
use crate::settings::Settings;
use crate::{Host, Repository, Situation};

pub(crate) struct Server;

impl Host for Server {
    fn situation(&self) -> BoxFuture<'_, Situation> {
        ready(Situation::default()).boxed()
    }

    fn repository(&self) -> Result<Repository, String> {
        Ok(Repository { location: "s3:bucket".to_owned(), ..Repository::default() })
    }

    fn lacks_bucket_repository(&self) -> BoxFuture<'_, bool> {
        ready(false).boxed()
    }

    fn is_disk_absent(&self, _: &str) -> bool {
        false
    }

    fn voters(&self) -> usize {
        3
    }

    fn allows_replication(&self) -> bool {
        true
    }

    fn forget_recovery(&self) {}
}

/// Begins a new term, with empty caches, whenever one has ended.
pub(super) async fn lead(trial: Trial, world: Arc<Mutex<World>>, settings: Settings) {
    loop {
        let term = Process::start(&trial);
        let api = connect(world.clone(), &term);
        let events = Recorder::new().0.events(&api, "test");
        let runner = crate::runner::run(api, events, settings.clone(), Arc::new(Server)).boxed();
        term.ended.run_until_cancelled(runner).await;
    }
}

fn connect(world: Arc<Mutex<World>>, term: &Process) -> Api {
    let watched = world.clone();
    let client = term.client(describe, move |call| world.lock().serve(call));
    connect_to(client, move |uri| watched.lock().store.list_or_watch(uri), term)
}

/// The API of a term, whose caches are filled by `watch`.
pub(crate) fn connect_to(
    client: Client,
    watch: impl Fn(&http::Uri) -> Body + Clone + Send + Sync + 'static,
    term: &Process,
) -> Api {
    Api::new(client, Informers::new(watch_client(watch), term.ended.clone(), Default::default()))
}

/// The node's action or else the method, and the path.
fn describe(call: &Call) -> String {
    let body = String::from_utf8_lossy(&call.body);
    let action = body.split_once("\"action\":").and_then(|(_, rest)| rest.split('"').nth(1));
    format!("{} {}", action.unwrap_or(call.method.as_str()), call.uri.path())
}
