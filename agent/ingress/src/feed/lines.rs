//! The present lines of a feed, and the position of each reader in them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use coracle_routes::Packed;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};

use super::{COMMIT, RESET};

/// Commits that a node may be behind before it gets the whole map again.
const BACKLOG: usize = 32;
const CHUNK_BYTES: usize = 32 << 10;

/// Whom a feed is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Audience {
    /// A node that holds all Secrets.
    Unrestricted,
    /// The node of this name, which gets only the Secrets of which it is a holder.
    Node(String),
}

/// The text for one key. An empty text is no line.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Line {
    text: Packed,
    /// The nodes that get `text`, and the text for the others.
    restriction: Option<Arc<(BTreeSet<String>, Packed)>>,
}

/// The key, the earlier line and the new one of each change.
type Commit = Arc<[(String, Line, Line)]>;

pub(super) struct Shared {
    /// Locked while a commit is sent, so that a new reader gets each change once.
    lines: Mutex<BTreeMap<String, Line>>,
    commits: broadcast::Sender<Commit>,
    is_complete: watch::Sender<bool>,
    /// Whether an [`Audience::Node`] has begun to read.
    pub needs_grants: watch::Sender<bool>,
    /// Whether the lines are complete for such a reader.
    pub has_grants: watch::Sender<bool>,
}

/// The position of one node in the feed.
pub(crate) struct Reader {
    shared: Arc<Shared>,
    audience: Audience,
    /// The rest of the whole map or of a commit.
    lines: VecDeque<Packed>,
    commits: Option<broadcast::Receiver<Commit>>,
}

impl Line {
    pub(super) fn restricted(text: Packed, holders: BTreeSet<String>, for_others: Packed) -> Self {
        Self { text, restriction: Some(Arc::new((holders, for_others))) }
    }

    fn text(&self, audience: &Audience) -> &Packed {
        match (self.restriction.as_deref(), audience) {
            (Some((holders, for_others)), Audience::Node(name)) if !holders.contains(name) => for_others,
            _ => &self.text,
        }
    }
}

impl From<Packed> for Line {
    fn from(text: Packed) -> Self {
        Self { text, restriction: None }
    }
}

impl Shared {
    pub(super) fn new() -> Self {
        Self {
            lines: Mutex::default(),
            commits: broadcast::Sender::new(BACKLOG),
            is_complete: watch::Sender::default(),
            needs_grants: watch::Sender::default(),
            has_grants: watch::Sender::default(),
        }
    }

    pub(super) fn keys(&self) -> BTreeSet<String> {
        self.lines.lock().keys().cloned().collect()
    }

    /// Sends those of `changes` that differ from the present lines. `None` removes a key.
    pub(super) fn commit(&self, changes: Vec<(String, Option<impl Into<Line>>)>) {
        let (mut lines, mut commit) = (self.lines.lock(), Vec::new());
        for (key, line) in changes {
            let line = line.map(Into::into);
            if lines.get(&key) != line.as_ref() {
                let earlier = lines.remove(&key).unwrap_or_default();
                lines.extend(line.clone().map(|line| (key.clone(), line)));
                commit.push((key, earlier, line.unwrap_or_default()));
            }
        }
        if !commit.is_empty() {
            // It fails only without readers.
            let _ = self.commits.send(commit.into());
        }
        raise(&self.is_complete);
    }
}

pub(super) fn raise(flag: &watch::Sender<bool>) {
    flag.send_if_modified(|is_raised| !std::mem::replace(is_raised, true));
}

impl Reader {
    pub(super) fn new(shared: Arc<Shared>, audience: Audience) -> Self {
        if audience != Audience::Unrestricted {
            raise(&shared.needs_grants);
        }
        Self { shared, audience, lines: VecDeque::new(), commits: None }
    }

    pub(crate) async fn next(&mut self) -> Bytes {
        while self.lines.is_empty() {
            self.lines.shrink_to_fit();
            match futures::future::OptionFuture::from(self.commits.as_mut().map(broadcast::Receiver::recv)).await {
                Some(Ok(commit)) => self.add_changes(&commit),
                _ => self.add_all().await,
            }
        }
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES
            && let Some(line) = self.lines.pop_front()
        {
            chunk.extend_from_slice(&line.text());
        }
        chunk.into()
    }

    fn add_changes(&mut self, commit: &Commit) {
        for (key, earlier, line) in commit.iter() {
            match line.text(&self.audience) {
                text if text == earlier.text(&self.audience) => {}
                text if text.is_empty() => self.lines.push_back(format!("- {key}\n").into()),
                text => self.lines.push_back(text.clone()),
            }
        }
        if !self.lines.is_empty() {
            self.lines.push_back(COMMIT.into());
        }
    }

    async fn add_all(&mut self) {
        let shared = &self.shared;
        let is_ready = if self.audience == Audience::Unrestricted { &shared.is_complete } else { &shared.has_grants };
        // `shared` is a sender, so the channel stays open.
        drop(is_ready.subscribe().wait_for(|is_ready| *is_ready).await);
        let lines = shared.lines.lock();
        let texts = lines.values().map(|line| line.text(&self.audience).clone());
        self.lines.extend([RESET.into()].into_iter().chain(texts).chain([COMMIT.into()]));
        self.commits = Some(shared.commits.subscribe());
    }
}
