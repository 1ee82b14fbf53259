//! What the feed keeps of the objects of one collection.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::{Event, RawObject, Target, Watcher};
use coracle_routes::table::Name;

type Read<T> = Box<dyn Fn(&RawObject) -> Option<T> + Send>;

pub(super) struct Listed<T> {
    pub all: BTreeMap<Name, T>,
    watcher: Watcher,
    read: Read<T>,
    /// What the list in progress has not shown yet; `None` between lists.
    unseen: Option<BTreeSet<Name>>,
}

impl<T: PartialEq> Listed<T> {
    /// Returns after the first list.
    pub(super) async fn new(client: Client, target: Target, read: Read<T>) -> Self {
        let watcher = Watcher::new(client, target);
        let mut listed = Self { all: BTreeMap::new(), watcher, read, unseen: Some(BTreeSet::new()) };
        listed.changed().await;
        listed
    }

    /// Returns when a value has changed or a list has ended. Cancel safe.
    pub(super) async fn changed(&mut self) {
        loop {
            let (value, object) = match self.watcher.next().await {
                Event::Restarted => {
                    self.unseen = Some(self.all.keys().cloned().collect());
                    continue;
                }
                Event::Synced => {
                    self.unseen.take().into_iter().flatten().for_each(|name| drop(self.all.remove(&name)));
                    return;
                }
                Event::Applied(object) => ((self.read)(&object), object),
                Event::Deleted(object) => (None, object),
            };
            let name = Name { namespace: object.namespace, name: object.name };
            self.unseen.iter_mut().for_each(|unseen| _ = unseen.remove(&name));
            let is_changed = self.all.remove(&name) != value;
            self.all.extend(value.map(|value| (name, value)));
            if is_changed && self.unseen.is_none() {
                return;
            }
        }
    }
}
