//! One watch per collection for all who follow it: the service proxy, the DNS responder, the overlay; and the copy on
//! disk that they all begin with.

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::{Event, RawObject, Target, Watcher};
use coracle_tasks::Task;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::recall::{Collection, Input, Recorder};

/// Gets every event; must not block.
pub(crate) type Follower = Box<dyn Fn(Event) + Send + Sync>;

/// Has all collections listed anew: for a follower that cannot trust what it knows.
#[derive(Debug, Clone)]
pub(crate) struct Relist(watch::Sender<u64>);

impl Relist {
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(0))
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.subscribe()
    }

    pub(crate) fn request(&self) {
        self.0.send_modify(|count| *count = count.wrapping_add(1));
    }
}

/// A collection, what is known of it from before, and who writes it down.
pub(crate) struct Feed {
    pub(crate) collection: Collection,
    /// `None` when it was never listed completely.
    pub(crate) known: Option<Vec<RawObject>>,
    pub(crate) recorder: Recorder,
    /// The collection's number at the recorder.
    pub(crate) index: usize,
}

impl Feed {
    /// Hands what is known to the followers, then watches until shutdown and hands over every event.
    pub(crate) fn follow(
        self,
        client: &Client,
        followers: Vec<Follower>,
        relist: &Relist,
        shutdown: &CancellationToken,
    ) {
        if followers.is_empty() {
            return;
        }
        let task = Task::NetworkWatch.until(shutdown).about(self.collection.folder).may_return();
        let state = (self, client.clone(), followers, relist.subscribe());
        coracle_tasks::spawn(task.run_with(state, |(feed, client, followers, relist)| {
            Box::pin(async move {
                let notify = |event: &Event| followers.iter().for_each(|follower| follower(event.clone()));
                if let Some(known) = feed.known.take() {
                    super::recall::replay(known).for_each(|event| notify(&event));
                }
                loop {
                    let mut watcher = Watcher::new(client.clone(), Target::all(feed.collection.path));
                    loop {
                        let event = tokio::select! {
                            changed = relist.changed() => match changed {
                                Ok(()) => break,
                                Err(_) => return,
                            },
                            event = watcher.next() => event,
                        };
                        // First, so that a follower that reads the recorder finds the event there.
                        feed.recorder.send(Input::Event(feed.index, event.clone()));
                        notify(&event);
                    }
                }
            })
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recall::{NODES, recall};

    #[tokio::test]
    async fn without_any_server_followers_get_what_was_last_known() {
        let root = tempfile::tempdir().unwrap();
        let object = RawObject {
            namespace: String::new(),
            name: "a".into(),
            uid: String::new(),
            json: r#"{"metadata":{"name":"a"}}"#.into(),
        };
        let recorded = CancellationToken::new();
        let (recorder, _) = recall(root.path(), &[NODES], recorded.clone().drop_guard()).unwrap();
        for event in [Event::Restarted, Event::Applied(object), Event::Synced] {
            recorder.send(Input::Event(0, event));
        }
        drop(recorder);
        recorded.cancelled().await;
        let (recorder, mut known) = recall(root.path(), &[NODES], recorded.drop_guard()).unwrap();
        let (client, _) = coracle_apimachinery::client::testing::scripted(Vec::new());
        let (sender, mut seen) = tokio::sync::mpsc::unbounded_channel();
        let (relist, shutdown) = (Relist::new(), CancellationToken::new());
        let feed = Feed { collection: NODES, known: known.remove(0), recorder, index: 0 };
        feed.follow(&client, vec![Box::new(move |event| drop(sender.send(event)))], &relist, &shutdown);
        assert!(matches!(seen.recv().await, Some(Event::Restarted)));
        assert!(matches!(seen.recv().await, Some(Event::Applied(object)) if object.name == "a"));
        assert!(matches!(seen.recv().await, Some(Event::Synced)));
    }
}
