//! Bounds what the backups of one namespace take in the repository. A backup that does not fit is refused; none is ever deleted.
//!
//! The count grows by what restic reports for each upload. Near the limit, restic measures what pruning has left, and a dry run
//! shows what the next backup adds. So no backup is refused on an estimate of its size, and others cost no further Job.

use coracle_apimachinery::client::Key;
use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::quantity::Quantity;
use coracle_common::findings::{Code, Finding, Reference};
use coracle_volume_types::Survey;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::catalog::OURS;
use crate::cluster::{Cluster, Outcome};
use crate::job::Invocation;
use crate::record::{self, NAMESPACE, STATE_MANAGER, STATUS};
use crate::refusal::Refusal;
use crate::restic::Exit;
use crate::run::Run;
use crate::settings::Retention;
use crate::space::{Allotment, Space};
use crate::volume::annotation;

/// Begins the name of the ConfigMap with a namespace's [`Usage`].
const PREFIX: &str = "usage-";
/// The ConfigMap in `kube-system` with the limits that administrators have set. The API checks its values.
pub(crate) const LIMITS: &str = "coracle-namespace-limits";
/// Its key for each namespace without one of its own. No namespace has such a name.
const OTHERS_KEY: &str = "_others.backups";
const BASE_LIMIT: u64 = 100 << 30;
/// A namespace that takes more is reported while it can raise its own limit. The size of a bucket is unknown, so a refusal could
/// stop legitimate backups.
const UNBOUNDED_WARNING: u64 = 1 << 40;
/// Backups stay until the next pruning. This allows for a day of hourly ones that share no data.
const UNPRUNED_COPIES: u64 = 24;
/// A namespace leaves a tenth of a directory's available space to the others, up to this.
const RESERVE_MAX: u64 = 10 << 30;
/// An allowance for restic's record of a file.
const BYTES_PER_FILE: u64 = 1 << 10;

/// What a namespace takes in the repository. Backups that an earlier release has made do not count.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Usage {
    namespace: String,
    location: String,
    bytes: u64,
    /// The most that interrupted uploads may have added. A later backup reuses their data without reporting it.
    uncounted: u64,
    /// The limit at its latest backup.
    limit: u64,
    /// Neither a fixed limit nor free space applied to its latest backup.
    is_unbounded: bool,
    /// The largest size of all its volumes that was seen. Deleting a volume must not lower the limit, since its backups stay.
    peak: u64,
    /// The time of the maintenance, or of the creation of the repository, after which it was measured.
    measured: Option<Timestamp>,
}

impl Usage {
    /// Returns `None` for another ConfigMap.
    pub fn of(map: &ConfigMap) -> Option<Self> {
        if map.metadata.name.as_ref()?.starts_with(PREFIX) { record::decode(map, STATUS) } else { None }
    }

    pub fn finding(&self) -> Option<Finding> {
        let Self { namespace, bytes, limit, .. } = self;
        let takes = format!("the volume backups of the namespace {namespace} take {}", bytes >> 20);
        let (what, remedy) = if self.is_near_limit(0) {
            (format!("{takes} of {} MiB", limit >> 20), how_to_raise(namespace, limit))
        } else if self.is_large_and_unbounded(0) {
            let remedy = format!(
                "set `{namespace}.backups` or `{OTHERS_KEY}` in the ConfigMap kube-system/{LIMITS} to a size that the repository can hold"
            );
            (format!("{takes} MiB, and their limit grows with its volumes"), remedy)
        } else {
            return None;
        };
        let finding = Finding::coded(Code::VolumeBackupLimit, what, remedy);
        Some(finding.about(Reference::new("v1", "Namespace", "", namespace)))
    }

    fn is_near_limit(&self, added: u64) -> bool {
        self.bytes.saturating_add(added) > self.limit / 5 * 4
    }

    fn is_large_and_unbounded(&self, added: u64) -> bool {
        self.is_unbounded && self.bytes.saturating_add(added) > UNBOUNDED_WARNING
    }

    /// Whether so many more bytes would cause a finding or a refusal. Neither may rest on data that is gone.
    fn is_tight(&self, added: u64, free: Option<u64>) -> bool {
        self.is_near_limit(added) || self.is_large_and_unbounded(added) || self.refusal(added, free).is_some()
    }

    /// Takes the space for `added` bytes, if they fit and leave a `margin` of it. A bucket needs no allotment.
    fn admit<'a>(
        &self,
        space: &'a Space,
        added: u64,
        margin: u64,
        free: Option<u64>,
    ) -> Outcome<Option<Allotment<'a>>> {
        if let Some(refusal) = self.refusal(added, free) {
            return Err(refusal.into());
        }
        let Some(free) = free else { return Ok(None) };
        let fits = |available: u64| {
            available.saturating_sub(added) >= margin && self.refusal(added, Some(available)).is_none()
        };
        let allotment = space.allot(added, free, fits).ok_or(Refusal::SpaceAllotted { added })?;
        Ok(Some(allotment))
    }

    /// Why so many more bytes do not fit. Only a directory has `free` bytes.
    fn refusal(&self, added: u64, free: Option<u64>) -> Option<Refusal> {
        let namespace = self.namespace.clone();
        let needed = self.bytes.saturating_add(added);
        if needed > self.limit {
            return Some(Refusal::OverLimit { namespace, needed, limit: self.limit });
        }
        let free = free?;
        let reserve = (self.bytes.saturating_add(free) / 10).min(RESERVE_MAX);
        (added.saturating_add(reserve) > free).then_some(Refusal::RepositoryFull { added, free, reserve })
    }
}

impl Run {
    /// Runs the `restic backup` of the surveyed folders if it fits, and counts it. The caller has the namespace's turn.
    pub async fn upload_within_limit(
        &self,
        namespace: &str,
        command: Invocation,
        surveys: &[Survey],
        may_init: bool,
    ) -> Outcome<Exit> {
        let cluster = &self.cluster;
        let sizes = surveys.iter().flat_map(|it| [it.bytes, it.files.saturating_mul(BYTES_PER_FILE)]);
        let most = sizes.fold(0, u64::saturating_add);
        let state = cluster.state().await?;
        let mut usage = cluster.usage(namespace, &state.location, most).await?;
        let mut free = cluster.inspect_repository(&state.location, &command.node).await?;
        usage.is_unbounded &= free.is_none();
        let worst = most.saturating_add(usage.uncounted);
        let pruned = state.maintained.max(state.created);
        let is_pruned = usage.measured != pruned;
        if usage.is_tight(worst, free) && (usage.uncounted > 0 || (usage.bytes > 0 && is_pruned)) {
            self.detail("measuring the backups of the namespace");
            let filters = [format!("--host={namespace}"), format!("--tag={OURS}")];
            let stats = Invocation::new(&command.node, &["stats", "--mode=raw-data", &filters[0], &filters[1]]);
            let exit = Box::pin(self.restic(stats, false)).await?;
            // It fails on a damaged backup, which the next one may heal.
            if let Some(size) = exit.messages().find_map(|message| message.total_size) {
                usage.bytes = usage.bytes.saturating_add(usage.uncounted).min(size);
                if is_pruned {
                    usage.uncounted = 0;
                }
                usage.measured = pruned;
            }
            free = cluster.inspect_repository(&state.location, &command.node).await?;
        }
        // Most uploads add far less than the estimate, so it gets at most half of the available space.
        let mut admitted = usage.admit(&cluster.turns.space, most, most, free);
        if admitted.is_err() {
            let mut trial = command.clone();
            trial.arguments.push("--dry-run".to_owned());
            let exit = Box::pin(self.restic(trial, may_init)).await?;
            let Some(added) = exit.added_bytes() else { return Ok(exit) };
            // The dry run may have replaced a lost repository.
            let created = cluster.state().await?.created;
            if created > state.created {
                usage = Usage { bytes: 0, uncounted: 0, measured: created, ..usage };
            }
            free = cluster.inspect_repository(&state.location, &command.node).await?;
            admitted = usage.admit(&cluster.turns.space, added, 0, free);
        }
        if admitted.is_err() {
            cluster.record_usage(&usage).await?;
        }
        let allotment = admitted?;
        cluster.record_usage(&Usage { uncounted: usage.uncounted.saturating_add(most), ..usage.clone() }).await?;
        let exit = Box::pin(self.restic(command, may_init)).await?;
        if let Some(added) = exit.added_bytes() {
            if let Some(allotment) = allotment {
                allotment.settle(added);
            }
            usage.bytes = usage.bytes.saturating_add(added);
            if let Err(error) = cluster.record_usage(&usage).await {
                tracing::warn!(%error, namespace, "failed to record the size of a backup; it is measured later");
            }
        }
        Ok(exit)
    }
}

impl Cluster {
    /// The usage with the present limit, before a backup that adds at `most` so many bytes.
    async fn usage(&self, namespace: &str, location: &str, most: u64) -> Outcome<Usage> {
        let recorded = self.config_map(&format!("{PREFIX}{namespace}")).await?.as_ref().and_then(Usage::of);
        let mut usage = recorded.filter(|usage| usage.location == location).unwrap_or_else(|| Usage {
            namespace: namespace.to_owned(),
            location: location.to_owned(),
            ..Usage::default()
        });
        usage.peak = usage.peak.max(most);
        usage.limit = default_limit(usage.peak, self.settings.retention);
        if usage.is_near_limit(most) {
            let size = self.volumes_in(namespace).map(|it| it.status().bytes).fold(0, u64::saturating_add);
            usage.peak = usage.peak.max(size);
            usage.limit = default_limit(usage.peak, self.settings.retention);
        }
        let limits: Option<ConfigMap> = optional(self.api.get(&CONFIG_MAPS, &Key::new("kube-system", LIMITS)).await)?;
        let limits = limits.and_then(|map| map.data);
        let text = annotation(&limits, &format!("{namespace}.backups")).or_else(|| annotation(&limits, OTHERS_KEY));
        let fixed = text.and_then(|text| u64::try_from(Quantity::parse(text).ok()?.value()).ok());
        usage.is_unbounded = fixed.is_none();
        usage.limit = fixed.unwrap_or(usage.limit);
        Ok(usage)
    }

    async fn record_usage(&self, usage: &Usage) -> Outcome {
        let name = &usage.namespace;
        let owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": name, "uid": self.namespace_uid(name)?});
        let fields = json!({"metadata": {"ownerReferences": [owner]}, "data": {STATUS: json!(usage).to_string()}});
        self.api
            .apply(&CONFIG_MAPS, &Key::new(NAMESPACE, &format!("{PREFIX}{name}")), "", STATE_MANAGER, fields)
            .await?;
        Ok(())
    }
}

/// Room for twice the retention, even if no two backups share any data.
fn default_limit(size: u64, Retention { last, daily, weekly, monthly }: Retention) -> u64 {
    let kept = [last, daily, weekly, monthly].into_iter().fold(0, usize::saturating_add) as u64;
    let copies = kept.saturating_mul(2).saturating_add(UNPRUNED_COPIES);
    size.saturating_mul(copies).saturating_add(BASE_LIMIT)
}

/// Proposes twice the `bytes`.
pub(crate) fn how_to_raise(namespace: &str, bytes: &u64) -> String {
    let gibibytes = bytes.div_ceil(1 << 29);
    format!("to raise the limit, set `{namespace}.backups: {gibibytes}Gi` in the ConfigMap kube-system/{LIMITS}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_leaves_a_part_of_a_directory_to_the_others() {
        let usage = |bytes| Usage { bytes, limit: u64::MAX, ..Usage::default() };
        assert!(usage(800).refusal(100, Some(200)).is_none());
        assert!(matches!(usage(800).refusal(101, Some(200)), Some(Refusal::RepositoryFull { reserve: 100, .. })));
        assert!(usage(10).refusal(50, Some(100)).is_none());
        assert!(usage(800).refusal(1 << 40, None).is_none());
    }

    #[test]
    fn concurrent_uploads_do_not_count_on_the_same_space() {
        let space = Space::default();
        let usage = Usage { limit: u64::MAX, ..Usage::default() };
        let admit = |added, margin| usage.admit(&space, added, margin, Some(1000));
        assert!(admit(600, 600).is_err());
        let first = admit(600, 0).unwrap();
        assert!(admit(600, 0).is_err_and(|failure| failure.to_string().contains("running uploads")));
        assert!(admit(300, 0).is_ok());
        drop(first);
        assert!(admit(600, 0).is_ok());
    }

    #[test]
    fn a_large_namespace_that_can_raise_its_own_limit_is_reported() {
        let usage = |bytes, is_unbounded| Usage { bytes, is_unbounded, limit: u64::MAX, ..Usage::default() };
        assert!(usage(1 << 40, true).finding().is_none());
        assert!(usage(2 << 40, false).finding().is_none());
        assert!(usage(2 << 40, true).finding().unwrap().remedy.contains(OTHERS_KEY));
    }

    #[test]
    fn a_namespace_is_measured_before_it_is_reported_as_large() {
        let usage = |is_unbounded| Usage { bytes: 1 << 40, is_unbounded, limit: u64::MAX, ..Usage::default() };
        assert!(usage(true).is_tight(1, None));
        assert!(!usage(true).is_tight(0, None));
        assert!(!usage(false).is_tight(1, None));
    }

    #[test]
    fn the_default_follows_the_data_and_a_finding_precedes_the_limit() {
        let limit = default_limit(1 << 30, Retention { last: 5, daily: 7, weekly: 4, monthly: 6 });
        assert_eq!(limit, 168 << 30);
        let usage = |bytes| Usage { namespace: "shop".into(), bytes, limit, ..Usage::default() };
        assert!(usage(134 << 30).finding().is_none());
        assert!(usage(135 << 30).finding().unwrap().remedy.contains("`shop.backups: 336Gi`"));
    }
}
