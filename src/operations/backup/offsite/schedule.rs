//! The task that uploads scheduled snapshots. It is separate from the one that writes them, so that storage that hangs delays no
//! local snapshot.

use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::clock;
use coracle_common::findings::{Code, Finding};
use coracle_common::status::snapshots::Snapshot;
use jiff::Timestamp;
use tokio::sync::watch;

use super::options::{Key, Options, PASSPHRASE};
use super::source::Staging;
use super::{Offsite, catalog, record};
use crate::Server;
use crate::retention::{self, Policy};
use crate::snapshots::{self, Task};

/// After a failed upload; the first delay also lets a server that has just started catch up with its cluster.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3600));

impl Offsite {
    /// [`Offsite::upload`], with the result recorded for `coracle status` unless flags have changed the destination or the passphrase.
    ///
    /// # Errors
    /// As [`Offsite::upload`].
    pub async fn upload_and_record(&self, file: &Path) -> anyhow::Result<Snapshot> {
        let uploaded = Box::pin(self.upload(file)).await;
        if self.is_regular() {
            record_upload(self.server()?, &uploaded).await;
        }
        uploaded
    }
}

async fn record_upload(server: &Server, uploaded: &anyhow::Result<Snapshot>) {
    let (copy, failure) = (uploaded.as_ref().ok().cloned(), uploaded.as_ref().err().map(one_line));
    match (&copy, &failure) {
        (Some(copy), _) => tracing::info!(url = %copy.path.display(), bytes = copy.size, "snapshot uploaded"),
        (None, error) => tracing::warn!(error = error.as_deref(), "failed to upload a snapshot"),
    }
    record::update(server, move |record| {
        record.last_good = copy.or(record.last_good.take());
        record.failure = failure;
    })
    .await;
}

fn one_line(error: &anyhow::Error) -> String {
    format!("{error:#}").replacen(":\n  ", ": ", 1).replace("\n  ", "; ")
}

fn warnings(options: &Options) -> Vec<Finding> {
    let mut warnings = Vec::new();
    if !options.has_passphrase() {
        warnings.push(Finding::coded(
            Code::OffsiteWithoutKey,
            "snapshots go to S3 without the cluster key, which a restore on a new machine needs",
            format!("set snapshot-passphrase-file or {PASSPHRASE}, restart, and keep the passphrase elsewhere"),
        ));
    }
    if options.get(Key::ConfigSecret).is_some() && options.secret_name().is_none() {
        warnings.push(Finding::coded(
            Code::OffsiteSecretIgnored,
            "snapshot-s3-config-secret is ignored because snapshot-s3-bucket is set",
            "remove one of the two settings and restart",
        ));
    }
    warnings
}

/// Uploads each file that `scheduled` announces, or a new snapshot in place of one that failed; returns at once if uploads are disabled.
pub(crate) async fn run(task: &Task, mut scheduled: watch::Receiver<Option<PathBuf>>) {
    let Task { server, settings, resolv_conf, .. } = task;
    let options = &settings.s3;
    if !options.is_enabled() {
        return record::disable(server, options.enabled.is_some()).await;
    }
    let (schedule, warnings) = (settings.schedule.clone(), warnings(options));
    let invalid = options.check().err().as_ref().map(one_line);
    for text in warnings.iter().map(|warning| &warning.what).chain(&invalid) {
        tracing::warn!(problem = text, "the S3 settings need attention");
    }
    let secret = options.secret_name().map(str::to_owned);
    let record = record::update(server, move |record| {
        (record.schedule, record.secret, record.warnings) = (schedule, secret, warnings);
        record.failure = invalid.or(record.failure.take());
    });
    let record = record.await;
    server.wait_for_state().await;
    // A history begins when its server starts, not with its first upload.
    if let Err(error) = catalog::update(server, Box::new(|_| ())).await {
        tracing::warn!(%error, "failed to read the list of uploads");
    }
    // A machine that was off at the scheduled time, or restarted with corrected settings, does not wait for the next one.
    let mut is_pending = record.next_due().is_some_and(|(due, _)| due < Timestamp::now() || record.failure.is_some());
    let offsite = Offsite::of_server(server.clone(), options.clone(), Options::default(), resolv_conf.clone());
    if !is_pending && record.next_due().is_some() {
        // The upload decides what is reported, because a key that may write but not list is valid.
        is_pending = Box::pin(fails_access_check(&offsite)).await;
    }
    let mut retry = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
    let mut is_paused = false;
    loop {
        let delay = if is_pending { retry.delay() } else { Duration::ZERO };
        let file = tokio::select! {
            changed = scheduled.changed() => match changed {
                Ok(()) => scheduled.borrow_and_update().clone(),
                Err(_) => return,
            },
            () = tokio::time::sleep(delay), if is_pending => None,
            () = retention::clock_trusted(), if is_paused && !is_pending => {
                is_paused = false;
                Box::pin(prune(&offsite, task)).await;
                continue;
            }
        };
        if server.is_drill() {
            // The record stays, so that `coracle status` and the metrics show the missing copies of a drill that is in real use.
            is_pending = false;
            continue;
        }
        let uploaded = match file {
            Some(file) => Box::pin(offsite.upload(&file)).await,
            None => Box::pin(upload_new(&offsite, task)).await,
        };
        record_upload(server, &uploaded).await;
        is_pending = uploaded.is_err();
        if uploaded.is_ok() {
            retry.reset();
            is_paused = !clock::is_trusted();
            Box::pin(prune(&offsite, task)).await;
        }
    }
}

async fn prune(offsite: &Offsite, Task { server, settings, .. }: &Task) {
    let pruned = offsite.prune(&settings.name, None, Policy::automatic(server, settings.retention)).await;
    let failure = pruned.err().as_ref().map(one_line);
    record::update(server, move |record| record.prune_failure = failure).await;
}

/// Whether a listing fails. Settings that cannot be used at all, such as a missing Secret, are reported without a request.
async fn fails_access_check(offsite: &Offsite) -> bool {
    let Ok(bucket) = offsite.bucket() else { return false };
    let checked = bucket.check_access().await;
    checked.inspect_err(|error| tracing::warn!(%error, "failed to list the S3 folder; testing with an upload")).is_err()
}

/// A retry uploads a new snapshot, because the cluster key may have changed. It is temporary, so that it displaces no local one.
async fn upload_new(offsite: &Offsite, task: &Task) -> anyhow::Result<Snapshot> {
    // Invalid settings are not worth writing a snapshot.
    offsite.bucket()?;
    let staging = Staging::new(&task.data_dir)?;
    let snapshot = snapshots::write(&task.server, staging.dir(), &task.settings.name).await?;
    offsite.upload(&snapshot.path).await
}
