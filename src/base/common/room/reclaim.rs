//! The consumers of this process, and the removal of what the order has chosen.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::order::{self, Kind, Need};
use super::pool::Pool;
use super::{Amount, measure};

/// File systems release the blocks of large files in the background.
const SETTLE_TIME: Duration = Duration::from_secs(1);

static CONSUMERS: Mutex<Vec<(Weak<dyn Consumer>, Handle)>> = Mutex::new(Vec::new());
/// A turn is held while room is made in its pool, so that one shortage is not relieved twice.
static TURNS: Mutex<Vec<(Pool, Arc<tokio::sync::Mutex<()>>)>> = Mutex::new(Vec::new());

/// Something that could go.
pub struct Item<'a> {
    pub kind: Kind,
    /// What its removal frees after that of the items before it.
    pub size: Amount,
    removal: BoxFuture<'a, ()>,
}

impl<'a> Item<'a> {
    /// `removal` runs only if the item is chosen. It logs its own failure, and spares what has become needed meanwhile.
    pub fn new(kind: Kind, size: Amount, removal: impl Future<Output = ()> + Send + 'a) -> Self {
        Self { kind, size, removal: Box::pin(removal) }
    }
}

/// A part of the process that keeps files which could go.
pub trait Consumer: Send + Sync {
    /// Its items on the file system of `disk`. It may omit those beyond `reach`.
    fn items(self: Arc<Self>, disk: PathBuf, reach: Kind) -> BoxFuture<'static, Vec<Item<'static>>>;
}

/// A consumer is surveyed until this is dropped.
pub struct Registration(Arc<dyn Consumer>);

impl Drop for Registration {
    fn drop(&mut self) {
        CONSUMERS.lock().retain(|(other, _)| !std::ptr::addr_eq(other.as_ptr(), Arc::as_ptr(&self.0)));
    }
}

/// Makes a consumer known. The caller is a task.
#[must_use]
pub fn register(consumer: Arc<dyn Consumer>) -> Registration {
    CONSUMERS.lock().push((Arc::downgrade(&consumer), Handle::current()));
    Registration(consumer)
}

/// The runtime of the consumers, if the process has any.
pub(super) fn runtime() -> Option<Handle> {
    CONSUMERS.lock().first().map(|(_, handle)| handle.clone())
}

/// What all consumers could give up on the file system of `disk`, as far as `reach`.
pub async fn survey(disk: &Path, reach: Kind) -> Vec<Item<'static>> {
    let consumers: Vec<_> = CONSUMERS.lock().iter().filter_map(|(consumer, _)| consumer.upgrade()).collect();
    let mut items = Vec::new();
    for consumer in consumers {
        items.extend(consumer.items(disk.to_owned(), reach).await);
    }
    items.retain(|item| item.kind <= reach);
    items
}

/// How [`reclaim`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Relieved,
    /// The effect of that shows in a later measurement.
    PodStopped,
    /// Nothing is left whose removal would help.
    Exhausted,
}

/// Removes items in the one order, until the file system of the folder `disk` meets the need or a pod has been stopped.
pub async fn reclaim(disk: &Path, need: Need, mut items: Vec<Item<'_>>) -> Outcome {
    let Some(pool) = blocking(disk, Pool::of).await else { return Outcome::Exhausted };
    let _turn = turn(pool).lock_owned().await;
    let lack = || blocking(disk, move |disk| measure(disk).ok()?.lack(need.wanted));
    while let Some(missing) = lack().await {
        let sizes: Vec<_> = items.iter().map(|item| (item.kind, item.size)).collect();
        let chosen = order::next(&sizes, need, missing);
        let Some(kind) = chosen.first().map(|at| sizes[*at].0) else { return Outcome::Exhausted };
        for (removed, at) in chosen.iter().enumerate() {
            items.remove(at - removed).removal.await;
        }
        if kind.is_pod() {
            return Outcome::PodStopped;
        }
        if kind != Kind::Leftovers {
            // A journal makes the blocks available with its next commit.
            blocking(disk, |disk| File::open(disk).ok()?.sync_all().ok()).await;
            if lack().await.is_some() {
                tokio::time::sleep(SETTLE_TIME).await;
            }
        }
    }
    Outcome::Relieved
}

fn turn(pool: Pool) -> Arc<tokio::sync::Mutex<()>> {
    let mut turns = TURNS.lock();
    turns.retain(|(_, turn)| Arc::strong_count(turn) > 1);
    let turn = turns.iter().find(|(other, _)| *other == pool).map(|(_, turn)| turn.clone());
    turn.unwrap_or_else(|| {
        let turn = Arc::<tokio::sync::Mutex<()>>::default();
        turns.push((pool, turn.clone()));
        turn
    })
}

pub(super) async fn blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> Option<T> + Send + 'static,
) -> Option<T> {
    let path = path.to_owned();
    coracle_tasks::spawn_blocking(move || work(&path)).await.ok().flatten()
}
