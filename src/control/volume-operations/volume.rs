//! A volume with its claim. What decides about data is recorded on the PersistentVolume, which tenants cannot write.

use std::collections::BTreeMap;

use coracle_apimachinery::quantity;
use coracle_apimachinery::schedule::Schedule;
use coracle_apimachinery::volume::{FORMER_COPIES, HELD_BY};
use coracle_controllers::local_path::Site;
pub(crate) use coracle_volume_types::BACKUP_STATUS as STATUS;
use coracle_volume_types::Place;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::Failure;
use crate::record::Claim;
use crate::refusal::Refusal;
use crate::settings::Settings;
use crate::{host, skipped};

/// On a claim: `false` opts out, and `true` opts an ephemeral, `local` or `hostPath` volume in.
pub(crate) const WANTED: &str = "coracle.io/backup";
pub(crate) const SCHEDULE: &str = "coracle.io/backup-schedule";
/// A longer schedule is invalid.
pub(crate) const SCHEDULE_MAX: usize = 200;

/// On a volume: the uid of the last operation that has given it other data, or else an [`interim_mark`].
pub(crate) const SWITCHED_BY: &str = "coracle.io/switched-by";
/// On a volume that `coracle volume undelete` has created: the name of the deleted one.
pub const UNDELETED_FROM: &str = "coracle.io/undeleted-from";
/// Between the backups of a claim's own schedule.
const OWN_INTERVAL_MIN: SignedDuration = SignedDuration::from_mins(5);
/// After a failure; it doubles six times.
const RETRY_DELAY: SignedDuration = SignedDuration::from_mins(5);
/// A backup is overdue when it is late by its interval, within these bounds.
const LATENESS: (SignedDuration, SignedDuration) = (SignedDuration::from_hours(1), SignedDuration::from_hours(12));

/// A bound volume.
#[derive(Clone, Debug)]
pub struct Volume {
    pub claim: Claim,
    pub site: Site,
    /// It is a `local` or `hostPath` volume that an administrator has provided.
    pub is_host: bool,
    pub(crate) object: PersistentVolume,
    pub(crate) request: PersistentVolumeClaim,
}

/// How a backup has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    /// It is what a crash at one moment would have left.
    Consistent,
    /// The same, of a volume without files.
    Empty,
    /// Files changed while they were read.
    Inconsistent,
    /// Files may be missing.
    Incomplete,
    Failed,
}

/// The backups of a volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupStatus {
    /// When the latest began.
    pub attempted: Option<Timestamp>,
    pub outcome: Option<Outcome>,
    /// Why it is not consistent.
    pub message: String,
    /// The failures in a row. Earlier releases stored 1 after some consistent backups too.
    pub failures: u32,
    /// The latest that has not failed.
    pub stored: Option<Timestamp>,
    /// The latest consistent one with files.
    pub last_good: Option<Timestamp>,
    /// The latest upload, if it was consistent and read at least partly in place. Only then do unchanged times prove unchanged
    /// files to restic. A copied file never passes for unchanged, since its inode and its time of change are new.
    pub parent: Option<String>,
    /// Its group was small and had no hooks, so the schedule backs it up together with others.
    pub is_quick: bool,
    /// What its files took at the latest upload.
    pub bytes: u64,
}

/// A folder with data that the volume once had, or was about to get.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FormerCopy {
    pub node: String,
    pub base: String,
    /// Its name in `base` once it is set aside.
    pub aside: String,
    /// Where it lies until then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    pub since: Timestamp,
    /// Without it, it stays until it is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Timestamp>,
    /// Until the exchange that creates it is known to have happened: the uid of its operation, and the inode of the new folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exchange: Option<(String, u64)>,
    /// A restore that failed within its group had put it in place. The others have no copy of its moment, so an undo passes it over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub interim: bool,
}

impl Outcome {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Consistent => "consistent",
            Self::Empty => "empty",
            Self::Inconsistent => "inconsistent",
            Self::Incomplete => "incomplete",
            Self::Failed => "failed",
        }
    }
}

impl BackupStatus {
    pub(crate) fn failures_in_a_row(&self) -> u32 {
        if matches!(self.outcome, Some(Outcome::Consistent | Outcome::Empty)) { 0 } else { self.failures }
    }
}

impl Volume {
    /// `None` unless the volume is the claim's own, and a directory of a known node.
    pub(crate) fn new(object: PersistentVolume, request: PersistentVolumeClaim) -> Option<Self> {
        let claim = Claim { namespace: request.metadata.namespace.clone()?, name: request.metadata.name.clone()? };
        let (site, is_host) = host::locate(&object).ok()?;
        is_bound(&object, &request).then_some(Self { claim, site, is_host, object, request })
    }

    pub fn path(&self) -> String {
        format!("{}/{}", self.site.base.trim_end_matches('/'), self.site.folder)
    }

    /// The refusal to give a host's folder another node.
    pub(crate) fn immovable(&self) -> Failure {
        Refusal::Immovable { claim: self.claim.clone(), node: self.site.node.clone() }.into()
    }

    pub fn name(&self) -> &str {
        self.object.metadata.name.as_deref().unwrap_or_default()
    }

    pub(crate) fn place(&self) -> Place {
        place(&self.site)
    }

    /// In bytes.
    pub fn capacity(&self) -> u64 {
        let size = self.object.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage"));
        size.map_or(0, |size| u64::try_from(quantity::value(size)).unwrap_or(0))
    }

    pub fn status(&self) -> BackupStatus {
        decode(&self.object, STATUS)
    }

    pub fn former_copies(&self) -> Vec<FormerCopy> {
        former_copies(&self.object)
    }

    pub(crate) fn holder(&self) -> Option<&str> {
        annotation(&self.object.metadata.annotations, HELD_BY)
    }

    pub(crate) fn switched_by(&self) -> Option<&str> {
        annotation(&self.object.metadata.annotations, SWITCHED_BY)
    }

    pub(crate) fn undeleted_from(&self) -> Option<&str> {
        annotation(&self.object.metadata.annotations, UNDELETED_FROM)
    }

    /// Whether it is backed up without being named.
    pub fn is_wanted(&self) -> bool {
        skipped::reason(&self.request.metadata, Ok(self.is_host)).is_none()
    }

    /// Whether a recovery looks for its data.
    pub(crate) fn is_recovered(&self) -> bool {
        !self.is_host || self.is_wanted() || self.data_seen().is_some()
    }

    /// Why an annotation of the claim is ignored.
    pub(crate) fn mistake(&self) -> Option<String> {
        let of = |key| annotation(&self.request.metadata.annotations, key);
        let shown = |text: &str| text.chars().take(60).collect::<String>();
        match (of(WANTED), of(SCHEDULE)) {
            (Some(text), _) if text.parse::<bool>().is_err() => {
                Some(format!("{WANTED} is {:?}: expected \"true\" or \"false\"", shown(text)))
            }
            (_, Some(text)) if self.own_schedule().is_none() => {
                Some(format!("{SCHEDULE} is {:?}: expected a cron schedule such as \"0 */6 * * *\"", shown(text)))
            }
            _ => None,
        }
    }

    fn own_schedule(&self) -> Option<Schedule> {
        let text =
            annotation(&self.request.metadata.annotations, SCHEDULE).filter(|text| text.len() <= SCHEDULE_MAX)?;
        Schedule::parse(text, TimeZone::system()).ok().filter(|it| it.next(Timestamp::now()).is_some())
    }

    /// The first scheduled time after another.
    fn next(&self, settings: &Settings, after: Timestamp) -> Option<Timestamp> {
        match self.own_schedule() {
            _ if !self.is_wanted() || !settings.is_enabled() => None,
            Some(own) => own.next(after).max(after.checked_add(OWN_INTERVAL_MIN).ok()),
            None => Schedule::parse(settings.schedule.as_ref()?, TimeZone::system()).ok()?.next(after),
        }
    }

    pub(crate) fn created(&self) -> Timestamp {
        self.object.metadata.creation_timestamp.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0)
    }

    /// When the next backup begins.
    pub(crate) fn due(&self, settings: &Settings, now: Timestamp) -> Option<Timestamp> {
        let status = self.status();
        let last = status.attempted.unwrap_or(self.created());
        let next = self.next(settings, last)?;
        // The clock was set back, so the age of the last one is unknown.
        if last.duration_since(now) > RETRY_DELAY {
            return Some(now);
        }
        let retry = status
            .failures_in_a_row()
            .checked_sub(1)
            .and_then(|count| last.checked_add(RETRY_DELAY * (1 << count.min(6))).ok());
        Some(retry.map_or(next, |retry| retry.min(next)))
    }

    /// `since`: when backups were configured.
    pub(crate) fn is_overdue(&self, settings: &Settings, since: Timestamp, now: Timestamp) -> bool {
        let last = self.status().stored.unwrap_or(self.created().max(since));
        let Some(next) = self.next(settings, last) else { return false };
        let interval = self.next(settings, next).map_or(LATENESS.1, |later| later.duration_since(next));
        now.duration_since(next) > interval.clamp(LATENESS.0, LATENESS.1)
    }
}

impl FormerCopy {
    pub(crate) fn place(&self, folder: &str) -> Place {
        Place { base: self.base.clone(), folder: folder.to_owned() }
    }
}

/// A claim can name any volume; only the volume's reference shows that it is its own.
pub(crate) fn is_bound(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_ref());
    owner.is_some() && owner == claim.metadata.uid.as_ref()
}

/// Stands for a failed restore that the operation with this uid continues. It means nothing to later ones, since pods may have run.
pub(crate) fn interim_mark(uid: &str) -> String {
    format!("before-{uid}")
}

/// Whether the operation with this uid has switched only some of the volumes that it holds.
pub(crate) fn is_mixed(held: &[Volume], uid: &str) -> bool {
    let is_switched = |volume: &Volume| volume.switched_by() == Some(uid);
    let is_own = |copy: &FormerCopy| copy.exchange.as_ref().is_some_and(|(operation, _)| operation == uid);
    held.len() > 1
        && held.iter().any(|volume| is_switched(volume) || volume.former_copies().iter().any(is_own))
        && !held.iter().all(is_switched)
}

/// Whether the owner makes a claim that of an ephemeral volume.
pub(crate) fn is_pod(owner: &OwnerReference) -> bool {
    owner.kind == "Pod" && owner.controller == Some(true)
}

pub(crate) fn place(site: &Site) -> Place {
    Place { base: site.base.clone(), folder: site.folder.clone() }
}

/// The former copies that a volume records, whether or not it is bound.
pub fn former_copies(volume: &PersistentVolume) -> Vec<FormerCopy> {
    decode(volume, FORMER_COPIES)
}

pub(crate) fn annotation<'a>(all: &'a Option<BTreeMap<String, String>>, key: &str) -> Option<&'a str> {
    all.as_ref()?.get(key).map(String::as_str)
}

fn decode<T: DeserializeOwned + Default>(volume: &PersistentVolume, key: &str) -> T {
    let text = annotation(&volume.metadata.annotations, key).unwrap_or_default();
    coracle_apimachinery::json::from_slice(text.as_bytes()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{at, settings, volume};

    #[test]
    fn a_backup_is_due_by_the_schedule_of_its_claim_and_earlier_after_a_failure() {
        let now = at("2026-03-10T12:00:00Z");
        let due = |claim: serde_json::Value, status: serde_json::Value| {
            volume("data", &claim, &status).due(&settings(), now).map(|time| time.duration_since(now).as_mins())
        };
        let last = json!({"attempted": now});
        assert_eq!(due(json!({}), last.clone()), Some(24 * 60));
        assert!(due(json!({}), json!({})).unwrap() < 0);
        assert_eq!(due(json!({WANTED: "false"}), last.clone()), None);
        assert_eq!(due(json!({SCHEDULE: "@every 1h"}), last.clone()), Some(60));
        assert_eq!(due(json!({SCHEDULE: "@every 1s"}), last.clone()), Some(5));
        for wrong in [json!({SCHEDULE: "hourly"}), json!({SCHEDULE: "0 0 31 2 *"}), json!({WANTED: "no"})] {
            assert_eq!(due(wrong.clone(), last.clone()), Some(24 * 60));
            assert!(volume("data", &wrong, &last).mistake().unwrap().contains("expected"));
        }
        assert_eq!(due(json!({}), json!({"attempted": now, "failures": 3})), Some(20));
        assert_eq!(due(json!({}), json!({"attempted": now, "failures": 1, "outcome": "consistent"})), Some(24 * 60));
        assert_eq!(due(json!({}), json!({"attempted": "2027-01-01T00:00:00Z"})), Some(0));
    }

    #[test]
    fn a_claim_that_names_the_volume_of_another_has_none() {
        let Volume { object, mut request, .. } = volume("data", &json!({}), &json!({}));
        request.metadata.uid = Some("other".into());
        assert!(Volume::new(object, request).is_none());
    }
}
