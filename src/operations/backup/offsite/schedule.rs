//! The task that uploads scheduled snapshots. It is separate from the one that writes them, so that storage that hangs delays no
//! local snapshot.

use std::path::PathBuf;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::clock;
use coracle_common::findings::{Code, Finding, Severity};
use jiff::Timestamp;
use tokio::sync::watch;

use super::options::{Key, Options, PASSPHRASE};
use super::record::{Record, one_line};
use super::{Offsite, catalog, record, seal};
use crate::retention::{self, Policy};
use crate::snapshots::Task;

/// After a failed upload; the first delay also lets a server that has just started catch up with its cluster.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3600));

fn warnings(options: &Options) -> Vec<Finding> {
    let mut warnings = Vec::new();
    if options.get(Key::ConfigSecret).is_some() && options.secret_name().is_none() && options.destination.is_none() {
        warnings.push(Finding::coded(
            Code::OffsiteSecretIgnored,
            "snapshot-s3-config-secret is ignored because snapshot-s3-bucket is set",
            "remove one of the two settings and restart",
        ));
    }
    warnings
}

/// What a user must keep who has set no passphrase.
fn token_finding(offsite: &Offsite) -> Option<Finding> {
    let token = offsite.secret().ok().filter(|secret| secret.is_token)?;
    let remedy = format!("set snapshot-passphrase-file or {PASSPHRASE}, and restart");
    if seal::check_strength(&token.text).is_err() {
        let what = "backups are sealed with the server token, which is short enough to be guessed from a copy";
        return Some(Finding::coded(Code::OffsiteWithoutKey, what, remedy));
    }
    let path = offsite.contents.data_dir.join("server/token");
    let remedy =
        format!("keep a copy of {} outside the cluster, also after each rotation; or {remedy}", path.display());
    let what = "backups are sealed with the server token, which a recovery on a new machine needs";
    Some(Finding::coded(Code::OffsiteWithoutKey, what, remedy).with_severity(Severity::Advice))
}

/// Uploads each file that `scheduled` announces, or a new snapshot in place of one that failed; returns at once if uploads are disabled.
pub(crate) async fn run(task: &Task, mut scheduled: watch::Receiver<Option<PathBuf>>) {
    let Task { server, settings, offsite, .. } = task;
    let options = &settings.s3;
    if !options.is_enabled() {
        return record::disable(server, options.enabled.is_some()).await;
    }
    let (schedule, warnings) = (settings.schedule.clone(), warnings(options));
    let invalid = options.check().err().as_ref().map(one_line);
    for text in warnings.iter().map(|warning| &warning.what).chain(&invalid) {
        tracing::warn!(problem = text, "the backup settings need attention");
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
    Box::pin(note_warnings(task)).await;
    if record.last_good.is_none() {
        let on_own_disk = offsite.folder_on_own_disk().await;
        // A command may have taken the first point meanwhile.
        let note = move |record: &mut Record| {
            if record.last_good.is_none() {
                record.on_own_disk = on_own_disk;
            }
        };
        record::update(server, note).await;
    }
    is_pending |= record.next_due().is_some() && offsite.has_left_own_disk().await;
    if !server.is_drill()
        && options.folder().is_some()
        && let Err(error) = offsite.prepare_folder().await
    {
        record::note_upload(server, &Err(error), None).await;
        is_pending = true;
    }
    if !is_pending && record.next_due().is_some() {
        // The upload decides what is reported, because a key that may write but not list is valid.
        is_pending = Box::pin(fails_access_check(offsite)).await;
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
                Box::pin(prune(offsite, task)).await;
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
            // A retry takes a new snapshot, because the cluster key may have changed.
            None => Box::pin(offsite.take(&settings.name)).await,
        };
        is_pending = uploaded.is_err();
        if uploaded.is_ok() {
            retry.reset();
            is_paused = !clock::is_trusted();
            Box::pin(note_warnings(task)).await;
            Box::pin(prune(offsite, task)).await;
        }
    }
}

/// It is repeated after each upload, because the token may have been replaced.
async fn note_warnings(Task { server, settings, offsite, .. }: &Task) {
    let mut all = warnings(&settings.s3);
    all.extend(token_finding(offsite));
    record::update(server, move |record| record.warnings = all).await;
}

async fn prune(offsite: &Offsite, Task { server, settings, .. }: &Task) {
    let pruned = offsite.prune(&settings.name, None, Policy::automatic(server, settings.retention)).await;
    let failure = pruned.err().as_ref().map(one_line);
    record::update(server, move |record| record.prune_failure = failure).await;
}

/// Whether a listing fails. Settings that cannot be used at all, such as a missing Secret, are reported without a request.
async fn fails_access_check(offsite: &Offsite) -> bool {
    let Ok(bucket) = offsite.storage() else { return false };
    let checked = bucket.check_access().await;
    checked.inspect_err(|error| tracing::warn!(%error, "failed to list the S3 folder; testing with an upload")).is_err()
}
