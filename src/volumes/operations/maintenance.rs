//! Checks the repository, and removes what the retention does not keep.

use std::collections::BTreeSet;

use coracle_apimachinery::clock;
use coracle_apimachinery::ordering::Gather;
use futures::FutureExt;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use crate::catalog::{self, Backup};
use crate::cluster::{Failure, Outcome};
use crate::job::Invocation;
use crate::record::State;
use crate::refusal::Refusal;
use crate::restic::LOCK_STALE;
use crate::run::Run;

const INTERVAL: SignedDuration = SignedDuration::from_hours(24);
const CHECK_INTERVAL: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Each check reads one of so many parts of the data, so all is read within half a year.
const PARTS: u32 = 26;
/// IDs in one command.
const FORGET_MAX: usize = 500;

impl State {
    pub(crate) fn is_maintenance_due(&self, now: Timestamp) -> bool {
        self.node.is_some() && is_older(self.maintained.or(self.since), INTERVAL, now)
    }
}

/// A time in the future is of unknown age.
fn is_older(time: Option<Timestamp>, age: SignedDuration, now: Timestamp) -> bool {
    time.is_none_or(|time| now.duration_since(time).abs() >= age)
}

impl Run {
    pub async fn maintain(&self, must_check: bool) -> Outcome {
        if !self.cluster.settings.is_enabled() {
            return Err(Failure::Refused(Refusal::NotConfigured));
        }
        self.cluster.create_namespace().await?;
        self.cluster.update_state(&|state| state.maintained = Some(Timestamp::now())).await?;
        let result = self.attempts(&|| self.check_and_prune(must_check).boxed()).await;
        let failure = result.as_ref().err().map(Failure::to_string);
        self.cluster.update_state(&|state| state.failure = failure.clone().filter(|_| state.node.is_some())).await?;
        result
    }

    async fn check_and_prune(&self, must_check: bool) -> Outcome {
        let (cluster, now) = (&self.cluster, Timestamp::now());
        let (node, state) = (self.repository_node().await?, cluster.state().await?);
        if must_check || state.failure.is_some() || is_older(state.checked, CHECK_INTERVAL, now) {
            self.progress("Checking the repository".to_owned());
            let part = format!("{}/{PARTS}", state.checks % PARTS + 1);
            let check = Invocation::writing(&node, &["check", &format!("--read-data-subset={part}")]);
            self.restic(check, false).await?.success("check")?;
            cluster
                .update_state(&|state| (state.checked, state.checks) = (Some(now), state.checks.wrapping_add(1)))
                .await?;
            self.result(format!("The repository's structure and part {part} of its data are intact"));
        }
        if !clock::is_trusted() || !is_older(state.abandoned, LOCK_STALE * 2, now) {
            self.result(
                "Nothing is pruned now: the clock is not trusted, or a Job on a lost node may still run".to_owned(),
            );
            return Ok(());
        }
        self.progress("Applying the retention".to_owned());
        let (own, (all, failure)) = (cluster.namespace_uid("kube-system")?, self.list_all(&node).await?);
        let existing: BTreeSet<_> = cluster.claims.read().iter().map(|claim| claim.uid.clone()).gather();
        let exists = |uid: &str| existing.contains(uid);
        let expired = catalog::expired(&all, &own, cluster.settings.retention, &exists, now, &TimeZone::system());
        let _exclusive = cluster.pruning.write().await;
        for ids in expired.chunks(FORGET_MAX) {
            let mut forget = Invocation::writing(&node, &["forget"]);
            forget.arguments.extend_from_slice(ids);
            self.restic(forget, false).await?.success("forget")?;
        }
        self.progress("Pruning the repository".to_owned());
        self.restic(Invocation::writing(&node, &["prune"]), false).await?.success("prune")?;
        self.result(format!("Expired backups removed: {}", expired.len()));
        failure.map_or(Ok(()), Err)
    }

    /// A list that is too long for a log is read by namespace. Also returns the failure of one, which must not stop the others.
    async fn list_all(&self, node: &str) -> Outcome<(Vec<Backup>, Option<Failure>)> {
        match self.list(node, &[]).await {
            Err(Failure::Refused(Refusal::ListTooLong)) => {}
            all => return Ok((all?.unwrap_or_default(), None)),
        }
        let newest = self.list(node, &["--latest=1".to_owned()]).await?.into_iter().flatten();
        let (mut all, mut failure) = (Vec::new(), None);
        for namespace in newest.map(|backup| backup.claim.namespace).gather::<BTreeSet<_>>() {
            match self.list(node, &[format!("--host={namespace}")]).await {
                Ok(own) => all.extend(own.into_iter().flatten()),
                Err(error) => failure = Some(error),
            }
        }
        Ok((all, failure))
    }
}
