//! Which claims a recovery would bring back, and to which time.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::inventory::Claims;
use crate::record::{Claim, State};
use crate::volume::{BackupStatus, Outcome};

/// Claims that [`Coverage::left_out`] names.
const NAMED_MAX: usize = 50;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Coverage {
    /// The claims that a backup of all volumes takes.
    pub wanted: Vec<Claim>,
    /// Those of them that have a backup.
    pub backed_up: usize,
    /// The oldest of the backups that a recovery would restore.
    pub oldest: Option<Timestamp>,
    /// The bound claims without a backup, except those that have opted out.
    pub lacking: usize,
    /// A sentence for each claim without a backup, with the reason.
    pub left_out: Vec<String>,
    /// The last check of the repository.
    pub checked: Option<Timestamp>,
    /// That check has failed, or the pruning has.
    pub is_failing: bool,
}

impl Coverage {
    pub fn of(claims: &Claims, state: Option<&State>, is_enabled: bool) -> Coverage {
        let mut coverage = Coverage {
            wanted: if is_enabled { claims.wanted() } else { Vec::new() },
            checked: state.and_then(|state| state.checked),
            is_failing: state.is_some_and(|state| state.problem().is_some()),
            ..Coverage::default()
        };
        for volume in claims.volumes.iter().filter(|volume| volume.is_wanted()) {
            if let Some(time) = restored_time(&volume.status()).filter(|_| is_enabled) {
                coverage.backed_up += 1;
                coverage.oldest = Some(coverage.oldest.map_or(time, |oldest| oldest.min(time)));
                continue;
            }
            // A volume that was filled from a backup has none of its own, although the repository has some under its name.
            let reason = if is_enabled {
                "no backup has been made since its volume was created or restored"
            } else {
                "the backups of volumes are turned off"
            };
            coverage.lacking += 1;
            coverage.left_out.push(format!("{} is not backed up: {reason}", volume.claim));
        }
        for is_at_risk in [true, false] {
            let skipped = claims.skipped.iter().filter(|it| it.reason.has_data_at_risk() == is_at_risk);
            coverage.lacking += if is_at_risk { skipped.clone().count() } else { 0 };
            coverage.left_out.extend(skipped.map(ToString::to_string));
        }
        let more = coverage.left_out.len().saturating_sub(NAMED_MAX);
        if more > 0 {
            coverage.left_out.truncate(NAMED_MAX);
            coverage.left_out.push(format!("{more} more claims, which `coracle volume ls` lists"));
        }
        coverage
    }
}

/// A restore prefers a consistent backup with files to a newer one that is not consistent.
fn restored_time(status: &BackupStatus) -> Option<Timestamp> {
    let empty = status.stored.filter(|_| status.outcome == Some(Outcome::Empty));
    empty.or(status.last_good).or(status.stored)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::skipped::{Reason, Skipped};
    use crate::testing::{at, volume};

    #[test]
    fn the_oldest_backup_that_would_be_restored_counts_and_claims_without_one_are_named() {
        let [old, new] = ["2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"];
        let volumes = vec![
            volume("good", &json!({}), &json!({"outcome": "consistent", "stored": new, "lastGood": new})),
            volume("torn", &json!({}), &json!({"outcome": "inconsistent", "stored": new, "lastGood": old})),
            volume("empty", &json!({}), &json!({"outcome": "empty", "stored": new})),
            volume("young", &json!({}), &json!({})),
            volume("cache", &json!({"coracle.io/backup": "false"}), &json!({})),
        ];
        let skipped = [("cache", Reason::OptedOut), ("share", Reason::Nfs)].map(|(name, reason)| Skipped {
            claim: Claim { namespace: "shop".into(), name: name.into() },
            reason,
            is_requested: false,
        });
        let claims = Claims { volumes, skipped: skipped.into() };
        let on = Coverage::of(&claims, None, true);
        assert_eq!((on.wanted.len(), on.backed_up, on.lacking, on.oldest), (4, 3, 2, Some(at(old))));
        let named: Vec<_> = on.left_out.iter().filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(named, ["shop/young", "shop/share", "shop/cache"]);
        assert!(on.left_out[0].ends_with("since its volume was created or restored"), "{:?}", on.left_out);
        let off = Coverage::of(&claims, None, false);
        assert_eq!((off.wanted.len(), off.backed_up, off.lacking, off.oldest), (0, 0, 5, None));
    }
}
