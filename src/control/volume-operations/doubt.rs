//! What the choice of a backup passes over, and whether that needs a person's decision.

use crate::catalog::Backup;
use crate::record::Choice;
use crate::restore::describe;
use crate::volume::Outcome;

/// A backup that somebody may have wanted instead of the chosen one.
#[derive(Debug, PartialEq)]
pub(crate) struct Alternative<'a> {
    pub backup: &'a Backup,
    pub reason: Reason,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Reason {
    /// It is the last of the newer ones with files, none of which is as good.
    Newer,
    /// It is newer, but has no files.
    NewerEmpty,
    /// Two clusters have backed up a claim of this name in the same period, and the chosen backup is not this cluster's.
    OtherCluster,
    /// An earlier claim of this name had more than twice the data, so it may have been deleted by accident.
    LargerPredecessor,
    /// It is of an earlier claim of this name.
    Predecessor,
}

/// The uids of the cluster and the claim that get the data.
#[derive(Clone, Copy)]
pub(crate) struct Receiver<'a> {
    pub cluster: &'a str,
    pub claim: Option<&'a str>,
}

impl Reason {
    /// Whether an unattended restore must wait.
    pub fn is_doubt(self) -> bool {
        matches!(self, Self::Newer | Self::OtherCluster | Self::LargerPredecessor)
    }
}

impl std::fmt::Display for Alternative<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Backup { claim, origin, .. } = self.backup;
        let backup = describe(self.backup);
        match self.reason {
            Reason::Newer | Reason::NewerEmpty => write!(f, "{claim} has the newer {backup}"),
            Reason::OtherCluster => write!(f, "{claim} of the cluster {} has {backup}", origin.cluster),
            Reason::LargerPredecessor | Reason::Predecessor => write!(f, "An earlier claim named {claim} has {backup}"),
        }
    }
}

/// `allowed` are the backups under the claim's name that its namespace may use, oldest first.
pub(crate) fn alternatives<'a>(
    allowed: &[&'a Backup],
    chosen: &Backup,
    choice: &Choice,
    receiver: Receiver<'_>,
) -> Vec<Alternative<'a>> {
    let is_in_range = |backup: &Backup| match choice {
        Choice::Newest => true,
        Choice::At(time) => backup.time <= *time,
        Choice::Id(_) => false,
    };
    let last =
        |is_wanted: &dyn Fn(&Backup) -> bool| allowed.iter().copied().rfind(|it| is_in_range(it) && is_wanted(it));
    let mut all = Vec::new();
    let is_newer = |it: &Backup| it.time > chosen.time && it.files > 0;
    if let Some(backup) = last(&|it| is_newer(it) && !it.is_damaged()).or_else(|| last(&is_newer)) {
        all.push(Alternative { backup, reason: Reason::Newer });
    } else if let Some(backup) = last(&|it| it.time > chosen.time) {
        all.push(Alternative { backup, reason: Reason::NewerEmpty });
    }
    let source = &chosen.origin.cluster;
    let began = allowed.iter().find(|it| it.origin.cluster == *source).map_or(chosen.time, |it| it.time);
    let is_rival =
        |it: &Backup| it.origin.cluster != *source && (it.time >= began || it.origin.cluster == receiver.cluster);
    let is_earlier = |it: &Backup| it.origin.claim != chosen.origin.claim && it.time < chosen.time;
    if source != receiver.cluster
        && let Some(backup) = last(&|it| is_rival(it) && it.files > 0)
    {
        all.push(Alternative { backup, reason: Reason::OtherCluster });
    } else if let Some(backup) = last(&|it| is_earlier(it) && it.state == Outcome::Consistent) {
        let is_own = receiver.claim == Some(chosen.origin.claim.as_str());
        let reason =
            if !is_own && backup.bytes / 2 > chosen.bytes { Reason::LargerPredecessor } else { Reason::Predecessor };
        all.push(Alternative { backup, reason });
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Origin;
    use crate::testing::backup;

    fn reasons(all: &[&Backup], chosen: &Backup, choice: &Choice, cluster: &str) -> Vec<Reason> {
        alternatives(all, chosen, choice, Receiver { cluster, claim: None }).iter().map(|it| it.reason).collect()
    }

    #[test]
    fn newer_backups_are_named_unless_the_choice_excludes_them() {
        let chosen = backup("06-02T03", Outcome::Consistent);
        for (state, reason) in [
            (Outcome::Inconsistent, Reason::Newer),
            (Outcome::Incomplete, Reason::Newer),
            (Outcome::Failed, Reason::Newer),
            (Outcome::Empty, Reason::NewerEmpty),
        ] {
            let all = [&backup("06-01T03", state), &chosen, &backup("06-03T03", state)];
            assert_eq!(reasons(&all, &chosen, &Choice::Newest, "c"), [reason]);
            assert!(reasons(&all, &chosen, &Choice::At(chosen.time), "c").is_empty());
            assert!(reasons(&all, &chosen, &Choice::Id(chosen.id.clone()), "c").is_empty());
        }
    }

    #[test]
    fn a_cluster_that_was_rebuilt_raises_no_doubt_but_one_that_runs_beside_it_does() {
        let first = backup("06-01T03", Outcome::Consistent);
        let origin = Origin { cluster: "other".into(), namespace: "m".into(), claim: "v".into() };
        let other = Backup { origin, ..backup("06-02T03", Outcome::Consistent) };
        let chosen = backup("06-03T03", Outcome::Consistent);
        let of = |all: &[&Backup], cluster: &str| reasons(all, &chosen, &Choice::Newest, cluster);
        assert_eq!(of(&[&other, &chosen], "new"), [Reason::Predecessor]);
        assert_eq!(of(&[&other, &chosen], "other"), [Reason::OtherCluster]);
        assert_eq!(of(&[&first, &other, &chosen], "new"), [Reason::OtherCluster]);
        assert_eq!(of(&[&first, &other, &chosen], "c"), [Reason::Predecessor]);
        assert_eq!(of(&[&Backup { bytes: 100, ..other.clone() }, &chosen], "new"), [Reason::LargerPredecessor]);
    }
}
