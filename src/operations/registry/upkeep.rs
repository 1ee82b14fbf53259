//! The task that completes this server's files and collects. While the cluster has no images, it only waits on a watch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::clock;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_store::{WatchRequest, prefix_end};
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::seq::SliceRandom;
use tokio::time::Instant;

use crate::Registry;
use crate::catalog::{self, Catalog, HEADS};
use crate::error::Result;
use crate::names::{Digest, Space};
use crate::references::Blob;
use crate::retention::{self, Urgency};

const COLLECTION_INTERVAL: Duration = Duration::from_secs(600);
/// The shortest and the longest delay before missing files are fetched again.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Changes within this time are handled together.
const BATCH_DELAY: Duration = Duration::from_millis(500);
/// How long files are missing before that is a finding. Another server may be restarting.
const FINDING_DELAY: Duration = Duration::from_secs(10);
/// The failed fetches after which a pass goes on to the next namespace.
const MAX_FAILURES: usize = 8;
/// The time after which it does so. The running fetch continues.
const TIME_SLICE: Duration = Duration::from_secs(20);
/// The images that a finding names.
const NAMED: usize = 3;

/// The tags whose files this server could not get.
struct Incomplete {
    images: Vec<String>,
    cause: String,
}

/// How far a pass came with a namespace.
enum Outcome {
    Complete,
    Fetching,
    Failed(Incomplete),
}

/// What the task remembers between passes.
#[derive(Default)]
struct State {
    /// The revision up to which this server has all files of a namespace.
    complete: BTreeMap<Space, u64>,
    failing_since: Option<Instant>,
    collected: Option<Instant>,
    /// The last pass has left a namespace while it made progress, so the next follows at once.
    is_fetching: bool,
}

impl Registry {
    /// Runs until it is dropped. It belongs on every server except witnesses, from when the store is current.
    pub fn keep(self: Arc<Self>, findings: Findings) -> BoxFuture<'static, ()> {
        async move {
            let mut retry = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
            loop {
                if let Err(error) = self.follow(&findings).await {
                    tracing::warn!(error = error.explain(), "failed to maintain the pushed images");
                }
                tokio::time::sleep(retry.delay()).await;
            }
        }
        .boxed()
    }

    /// Returns when the watch ends.
    async fn follow(self: &Arc<Self>, findings: &Findings) -> Result<()> {
        let start = Bytes::from_static(HEADS.as_bytes());
        let mut watcher =
            self.backend.store().watch(WatchRequest { end: prefix_end(&start), start, from_revision: None })?;
        let mut state = State::default();
        let mut retry = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        loop {
            let is_used = self.files.root.exists() || catalog::has_images(self.backend.store());
            let is_complete = !is_used || self.pass(&mut state, findings).boxed().await?;
            if is_complete {
                retry.reset();
            }
            let delay = match (state.is_fetching, is_complete) {
                (true, _) => Duration::ZERO,
                (false, true) => COLLECTION_INTERVAL,
                (false, false) => retry.delay(),
            };
            tokio::select! {
                batch = watcher.next() => if batch.is_err() { return Ok(()) },
                () = self.files_changed.notified() => state.complete.clear(),
                () = tokio::time::sleep(delay), if is_used => {}
            }
            tokio::time::sleep(BATCH_DELAY).await;
            while matches!(watcher.try_next(), Ok(Some(_))) {}
        }
    }

    /// Collects if that is due, fetches what is missing, and returns whether no fetch has failed.
    async fn pass(self: &Arc<Self>, state: &mut State, findings: &Findings) -> Result<bool> {
        if state.collected.is_none_or(|last| last.elapsed() >= COLLECTION_INTERVAL) {
            state.collected = Some(Instant::now());
            state.complete.clear();
            if let Err(error) = self.collect().await {
                tracing::warn!(error = error.explain(), "failed to collect pushed images");
            }
        }
        let heads = catalog::heads(self.backend.store())?;
        let mut failures = Vec::new();
        state.is_fetching = false;
        for (space, revision) in heads {
            if state.complete.get(&space) == Some(&revision) {
                continue;
            }
            match self.complete(&space).await {
                Ok(Outcome::Complete) => drop(state.complete.insert(space, revision)),
                Ok(Outcome::Fetching) => state.is_fetching = true,
                Ok(Outcome::Failed(incomplete)) => failures.push(incomplete),
                Err(error) => failures.push(Incomplete { images: vec![space.image_name("*")], cause: error.explain() }),
            }
        }
        state.failing_since = (!failures.is_empty()).then(|| state.failing_since.unwrap_or_else(Instant::now));
        let is_lasting = state.failing_since.is_some_and(|since| since.elapsed() >= FINDING_DELAY);
        findings.set(Code::PushedImagesMissing, if is_lasting { finding(&failures) } else { None });
        Ok(failures.is_empty())
    }

    async fn collect(self: &Arc<Self>) -> Result<()> {
        let log = |space: &Space, result: Result<()>| {
            if let Err(error) = result {
                tracing::warn!(
                    namespace = space.namespace(),
                    error = error.explain(),
                    "failed to collect pushed images"
                );
            }
        };
        // Without a majority, each namespace would wait for the same failure.
        if self.backend.barrier().await.is_ok() {
            if self.host.is_leader() && clock::is_trusted() {
                for (space, _) in catalog::heads(self.backend.store())? {
                    log(&space, self.collect_records(&space, Urgency::Routine).await.map(drop));
                }
            }
            for space in self.blocking(|this| Ok(this.files.spaces()?)).await? {
                log(&space, self.sweep(&space, Urgency::Routine).await);
            }
            // A namespace whose last record has expired is in no pass.
            for space in self.blocking(|this| Ok(this.purge_log.spaces()?)).await? {
                log(&space, self.inspect(&space, |this, space, catalog| this.purge_log.save(space, &catalog)).await);
            }
        }
        self.partials.forget_idle();
        Ok(())
    }

    /// Erases the purged files of a namespace, and fetches those that this server lacks.
    async fn complete(self: &Arc<Self>, space: &Space) -> Result<Outcome> {
        let read = self.inspect(space, |this, space, catalog| {
            this.purge_log.refresh(space, &catalog);
            Ok((this.missing(space, &catalog)?, catalog.push_times(), this.purged_files(space, &catalog)?))
        });
        let (mut missing, pushed, purged) = read.await?;
        if !purged.is_empty() {
            self.erase(space).await?;
        }
        self.release(space, pushed).await;
        // Files that no server has must not keep the same others waiting in every pass.
        missing.shuffle(&mut rand::rng());
        let (mut causes, deadline) = (Vec::new(), Instant::now() + TIME_SLICE);
        for blob in missing {
            match tokio::time::timeout_at(deadline, self.obtain(space, &[blob])).await {
                Ok(result) => causes.extend(result.err().map(|error| error.explain())),
                Err(_) if causes.is_empty() => return Ok(Outcome::Fetching),
                Err(_) => break,
            }
            if causes.len() == MAX_FAILURES {
                break;
            }
        }
        let Some(cause) = causes.into_iter().min() else { return Ok(Outcome::Complete) };
        let images = self.inspect(space, |this, space, catalog| this.incomplete_tags(space, &catalog)).await?;
        Ok(Outcome::Failed(Incomplete { images, cause }))
    }

    /// The files of a namespace that this server lacks. A file with another size than its record is damaged. This blocks.
    pub(crate) fn missing(&self, space: &Space, catalog: &Catalog) -> Result<Vec<Blob>> {
        let mut missing = Vec::new();
        if !space.is_current(self.backend.store())? {
            return Ok(missing);
        }
        for (digest, size) in catalog.files() {
            self.files.restore(space, digest)?;
            match self.files.open(space, digest)? {
                Some(file) if file.metadata()?.len() == size => continue,
                Some(_) => self.remove_damaged(space, digest)?,
                None => {}
            }
            missing.push(Blob { digest: digest.clone(), size });
        }
        Ok(missing)
    }

    /// The names of the tags that need a missing file.
    fn incomplete_tags(&self, space: &Space, catalog: &Catalog) -> Result<Vec<String>> {
        let missing: BTreeSet<Digest> = self.missing(space, catalog)?.into_iter().map(|blob| blob.digest).collect();
        let broken = retention::containing(catalog, &missing);
        let tags = catalog.tags.iter().filter(|(key, tag)| broken.contains(&(&key.0, &tag.digest)));
        Ok(tags.map(|((repository, tag), _)| format!("{}:{tag}", space.image_name(repository))).collect())
    }
}

/// Images without a tag cause no finding, since they are collected.
fn finding(failures: &[Incomplete]) -> Option<Finding> {
    let first = failures.iter().find(|failure| !failure.images.is_empty())?;
    let images: Vec<&str> = failures.iter().flat_map(|failure| &failure.images).map(String::as_str).collect();
    let mut names = images[..images.len().min(NAMED)].join(", ");
    if images.len() > NAMED {
        names += &format!(" and {} more", images.len() - NAMED);
    }
    Some(Finding::new(
        format!("this server lacks files of the pushed images {names}: {}", first.cause),
        "start the other servers or free disk space; if no server has the files, as after a restore on a new machine, push the images \
         again or remove them with `coracle images rm --cluster`",
    ))
}
