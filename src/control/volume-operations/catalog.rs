//! The backups in the repository. restic's snapshots describe themselves by tags, so a new cluster needs nothing else to find them.
//!
//! One snapshot has the claims that share pods: the host is their namespace, and each is a path below `/volumes`.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_apimachinery::ordering::Order;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::record::{Choice, Claim};
use crate::settings::Retention;
use crate::volume::Outcome;

pub(crate) const ROOT: &str = "/volumes";
/// The tag of all our snapshots.
pub(crate) const OURS: &str = "coracle";
/// Added only after the node has confirmed that restic's source did not change.
pub(crate) const CONSISTENT: &str = "consistent";
/// Begins the tag of an empty snapshot that stands in for [`CONSISTENT`] on the snapshot with the ID that follows.
pub(crate) const CONFIRMS: &str = "confirms=";
/// A check has found that the repository lacks some of its data.
pub(crate) const DAMAGED: &str = "damaged";
/// restic's tag on its copy of a damaged snapshot, which leaves out the lost data.
pub(crate) const SALVAGED: &str = "repaired";
/// restic read a copy. Without [`CONSISTENT`], that may have been removed meanwhile.
pub(crate) const OF_COPY: &str = "copy";
/// Beside [`DAMAGED`], these record the state to which a snapshot returns with its data.
const WAS_CONSISTENT: &str = "was-consistent";
const WAS_INCONSISTENT: &str = "was-inconsistent";
/// The backups of a deleted claim stay for so long after the last of them.
const DELETED_KEPT: SignedDuration = SignedDuration::from_hours(366 * 24);
/// A backup that is dated further ahead was made with a wrong clock.
const SKEW_MAX: SignedDuration = SignedDuration::from_hours(24);

/// One claim in one snapshot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Backup {
    /// restic's ID of the snapshot.
    pub id: String,
    pub time: Timestamp,
    pub claim: Claim,
    pub state: Outcome,
    pub files: u64,
    /// What the files took on the disk.
    pub bytes: u64,
    /// Of the volume, in bytes.
    pub capacity: u64,
    pub storage_class: String,
    pub origin: Origin,
    /// It is what could be read of a damaged backup.
    #[serde(skip)]
    pub(crate) is_salvaged: bool,
    /// The ID of the snapshot that [`CONFIRMS`] it.
    #[serde(skip)]
    pub(crate) confirmation: Option<String>,
    /// Its ID before a tag replaced its confirmation. A claim may still name that.
    #[serde(skip)]
    pub(crate) first_id: Option<String>,
    /// The state that a damaged backup had, unless that was incomplete.
    #[serde(skip)]
    pub(crate) former_state: Option<Outcome>,
    /// That of the disk which had a `local` or `hostPath` volume.
    #[serde(skip)]
    pub(crate) mount_point: Option<String>,
    /// The node that had the volume. Earlier releases do not record it.
    #[serde(skip)]
    pub(crate) node: Option<String>,
}

/// Who gets the data of a backup.
#[derive(Clone, Copy)]
pub(crate) struct Receiver<'a> {
    /// The uid of its `kube-system`.
    pub cluster: &'a str,
    /// The uid whose backups may be used; `None` with a grant.
    pub namespace: Option<&'a str>,
    /// It takes no backup of another cluster, even if it has none itself.
    pub needs_own: bool,
}

/// What one `restic tag` does to a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TagChange {
    pub add: &'static [&'static str],
    pub remove: &'static [&'static str],
}

/// The uids of the objects that it was made of.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Origin {
    /// That of `kube-system`.
    pub cluster: String,
    pub namespace: String,
    pub claim: String,
}

/// An item of `restic snapshots --json`.
#[derive(Deserialize)]
struct Snapshot {
    id: String,
    /// Its ID before its tags were changed.
    original: Option<String>,
    time: Timestamp,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    tags: Option<Vec<String>>,
}

/// Why a claim has no backup to restore.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum NoBackup {
    #[error("the repository has no backup of {0}")]
    None(Claim),
    #[error("the backups of {0} belong to an earlier namespace of that name; an administrator can allow them with `coracle volume grant {name}`", name = .0.namespace)]
    NotGranted(Claim),
    #[error("no usable backup of {0} matches; `coracle volume ls {0}` shows the times and IDs")]
    NoMatch(Claim),
    #[error(
        "this cluster has no such backup of {claim} with files, and one of another cluster is used only by its ID: {id}, with \
         the annotation coracle.io/restore-at on a new claim, and else with `coracle volume restore {claim} --backup {id}`"
    )]
    Foreign { claim: Claim, id: String },
    #[error(
        "it is doubtful whether {chosen} is the right one: {other}; choose one by its ID, with the annotation \
         coracle.io/restore-at on a new claim, and else as in `coracle volume restore {claim} --backup {id}`"
    )]
    Doubtful { claim: Claim, id: Box<str>, chosen: Box<str>, other: Box<str> },
}

/// The tags of a snapshot with these backups.
pub(crate) fn tags(backups: &[Backup], is_of_copy: bool) -> Vec<String> {
    let mut tags = vec![OURS.to_owned()];
    if let Some(Backup { origin, node, .. }) = backups.first() {
        tags.extend([format!("cluster={}", origin.cluster), format!("namespace={}", origin.namespace)]);
        tags.extend(node.iter().map(|node| format!("node={node}")));
    }
    tags.extend(is_of_copy.then(|| OF_COPY.to_owned()));
    tags.extend(backups.iter().map(
        |Backup { claim, origin, files, bytes, capacity, storage_class, mount_point, .. }| {
            // A path may contain the separators of tags and of their fields.
            let mount =
                mount_point.as_ref().map(|path| format!(":{}", URL_SAFE_NO_PAD.encode(path))).unwrap_or_default();
            format!("claim={}:{}:{files}:{bytes}:{capacity}:{storage_class}{mount}", claim.name, origin.claim)
        },
    ));
    tags
}

/// The backups in restic's listing, oldest first.
pub(crate) fn parse(listing: &str) -> Result<Vec<Backup>, serde_json::Error> {
    let snapshots: Vec<Snapshot> = coracle_apimachinery::json::from_slice(listing.as_bytes())?;
    let mut confirmations = BTreeMap::<&str, &str>::new();
    for snapshot in &snapshots {
        let confirmed = snapshot.tags.iter().flatten().find_map(|tag| tag.strip_prefix(CONFIRMS));
        confirmations.extend(confirmed.map(|id| (id, snapshot.id.as_str())));
    }
    let mut all: Vec<Backup> = Vec::new();
    for snapshot in &snapshots {
        let first_id = snapshot.original.as_deref().unwrap_or(&snapshot.id);
        all.extend(snapshot.backups(confirmations.get(first_id).copied()));
    }
    all.order_by(|one, other| one.time.cmp(&other.time));
    Ok(all)
}

impl Snapshot {
    fn backups(&self, confirmation: Option<&str>) -> Vec<Backup> {
        let tags = || self.tags.iter().flatten();
        let has = |wanted: &str| tags().any(|tag| tag == wanted);
        let value = |key: &str| tags().find_map(|tag| tag.strip_prefix(key)).unwrap_or_default().to_owned();
        let former_state = match (has(WAS_CONSISTENT), has(WAS_INCONSISTENT)) {
            (true, _) => Some(Outcome::Consistent),
            (false, true) => Some(Outcome::Inconsistent),
            (false, false) => None,
        };
        let backup = |text: &str| {
            let fields: Vec<_> = text.split(':').collect();
            let [name, uid, files, bytes, capacity, class, ..] = fields[..] else { return None };
            let files = files.parse().ok()?;
            let state = match (has(CONSISTENT) || confirmation.is_some(), has(OF_COPY)) {
                _ if has(DAMAGED) => Outcome::Failed,
                _ if has(SALVAGED) => Outcome::Incomplete,
                (true, _) if files == 0 => Outcome::Empty,
                (true, _) => Outcome::Consistent,
                (false, true) => Outcome::Incomplete,
                (false, false) => Outcome::Inconsistent,
            };
            Some(Backup {
                id: self.id.clone(),
                time: self.time,
                claim: Claim { namespace: self.hostname.clone(), name: name.to_owned() },
                state,
                files,
                bytes: bytes.parse().ok()?,
                capacity: capacity.parse().ok()?,
                storage_class: class.to_owned(),
                is_salvaged: has(SALVAGED),
                confirmation: confirmation.map(str::to_owned),
                first_id: if has(SALVAGED) { None } else { self.original.clone() },
                former_state,
                node: Some(value("node=")).filter(|node| !node.is_empty()),
                mount_point: fields.get(6).and_then(|text| String::from_utf8(URL_SAFE_NO_PAD.decode(text).ok()?).ok()),
                origin: Origin { cluster: value("cluster="), namespace: value("namespace="), claim: uid.to_owned() },
            })
        };
        tags().filter_map(|tag| backup(tag.strip_prefix("claim=")?)).collect()
    }
}

impl Backup {
    /// The first characters of the ID, as restic shows it.
    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }

    fn has_id(&self, prefix: &str) -> bool {
        self.id.starts_with(prefix) || self.first_id.as_ref().is_some_and(|id| id.starts_with(prefix))
    }

    /// The state for people.
    pub fn state_name(&self) -> &'static str {
        if self.is_damaged() { DAMAGED } else { self.state.as_str() }
    }

    /// Marks a whole backup as damaged, or a damaged one as whole. Earlier releases do not know [`DAMAGED`], so it comes with
    /// the tags of an incomplete backup, which they restore only by its ID.
    pub(crate) fn damage_toggle(&self) -> TagChange {
        let mark = match self.former_state.unwrap_or(self.state) {
            Outcome::Consistent | Outcome::Empty => {
                TagChange { add: &[DAMAGED, OF_COPY, WAS_CONSISTENT], remove: &[CONSISTENT] }
            }
            Outcome::Inconsistent => TagChange { add: &[DAMAGED, OF_COPY, WAS_INCONSISTENT], remove: &[] },
            Outcome::Incomplete | Outcome::Failed => TagChange { add: &[DAMAGED], remove: &[] },
        };
        if self.is_damaged() { TagChange { add: mark.remove, remove: mark.add } } else { mark }
    }

    /// Higher is better; `None` is restored only by its ID.
    fn rank(&self) -> Option<u8> {
        match self.state {
            Outcome::Consistent => Some(2),
            Outcome::Inconsistent if self.files > 0 => Some(1),
            Outcome::Empty => Some(0),
            _ => None,
        }
    }
}

/// Leaves out the clusters that have backed up a claim of this name since this `cluster` began to: they run beside it.
pub(crate) fn without_rivals(all: &[Backup], claim: &Claim, cluster: &str) -> Vec<Backup> {
    let named = || all.iter().filter(|backup| backup.claim == *claim);
    let began = named().find(|it| it.origin.cluster == cluster).map_or(Timestamp::MAX, |it| it.time);
    let rivals = BTreeSet::from_iter(named().filter(|it| it.time >= began).map(|it| &it.origin.cluster));
    all.iter().filter(|it| it.origin.cluster == cluster || !rivals.contains(&it.origin.cluster)).cloned().collect()
}

/// The backup to restore, of `all` in their order. Once a cluster has its own, it gets that of another only by its ID.
pub(crate) fn choose<'a>(
    all: &'a [Backup],
    claim: &Claim,
    receiver: Receiver<'_>,
    choice: &Choice,
    now: Timestamp,
) -> Result<&'a Backup, NoBackup> {
    let named = || all.iter().filter(|backup| backup.claim == *claim);
    let is_own = |backup: &Backup| backup.origin.cluster == receiver.cluster;
    // The claims of a group must return to one moment, even if one of them was empty then.
    let rank = |backup: &Backup| match backup.state {
        Outcome::Empty => all.iter().filter(|other| other.id == backup.id).map(Backup::rank).max().flatten(),
        _ => backup.rank(),
    };
    let best = |allowed: Option<&str>| {
        let mut usable = named().filter(|backup| allowed.is_none_or(|uid| backup.origin.namespace == uid));
        let latest = match choice {
            Choice::Id(id) => return usable.find(|backup| backup.has_id(id)),
            Choice::At(time) => *time,
            Choice::Newest => Timestamp::MAX,
        };
        let usable = usable.filter(|backup| backup.time <= latest && backup.rank().is_some());
        usable.max_by_key(|it| (is_own(it) && rank(it) > Some(0), rank(it), it.time.duration_since(now) < SKEW_MAX))
    };
    let needs_own = !matches!(choice, Choice::Id(_)) && (receiver.needs_own || named().any(is_own));
    match (best(receiver.namespace), best(None)) {
        (Some(other), _) if needs_own && !is_own(other) => {
            Err(NoBackup::Foreign { claim: claim.clone(), id: other.short_id().to_owned() })
        }
        // An empty volume of the new namespace must not pass for the data of the old one.
        (Some(own), Some(any)) if rank(own) >= rank(any).min(Some(1)) => Ok(own),
        (_, Some(_)) => Err(NoBackup::NotGranted(claim.clone())),
        _ if named().next().is_none() => Err(NoBackup::None(claim.clone())),
        _ => Err(NoBackup::NoMatch(claim.clone())),
    }
}

/// The IDs of this `cluster`'s snapshots that no claim needs. `exists` gets the uid of a claim.
///
/// Each claim keeps the retention three times: of its consistent backups, of those with files, and of all. So a worse backup
/// never displaces a better one, and neither does a claim's successor of the same name.
pub(crate) fn expired(
    all: &[Backup],
    cluster: &str,
    retention: Retention,
    exists: &dyn Fn(&str) -> bool,
    now: Timestamp,
    zone: &TimeZone,
) -> Vec<String> {
    let (mut series, mut kept) = (BTreeMap::<&Origin, Vec<&Backup>>::new(), BTreeSet::new());
    for backup in all.iter().rev() {
        if backup.origin.cluster == cluster && backup.time.duration_since(now) < SKEW_MAX {
            series.entry(&backup.origin).or_default().push(backup);
        } else {
            kept.insert(&backup.id);
        }
    }
    series
        .retain(|origin, own| exists(&origin.claim) || own.iter().any(|it| now.duration_since(it.time) < DELETED_KEPT));
    let Retention { last, daily, weekly, monthly } = retention;
    for (own, least) in series.values().flat_map(|own| [Some(2), Some(1), None].map(|least| (own, least))) {
        for (count, format) in [(last.max(1), ""), (daily, "%F"), (weekly, "%G-%V"), (monthly, "%Y-%m")] {
            let (mut left, mut period) = (count, None);
            for backup in own.iter().filter(|backup| backup.rank() >= least) {
                let own_period = backup.time.to_zoned(zone.clone()).strftime(format).to_string();
                if left > 0 && (format.is_empty() || period.as_ref() != Some(&own_period)) {
                    kept.insert(&backup.id);
                    (left, period) = (left - 1, Some(own_period));
                }
            }
        }
    }
    all.iter().filter(|backup| kept.insert(&backup.id)).map(|backup| backup.id.clone()).collect()
}

/// Earlier releases do not know [`CONFIRMS`]. Returns the IDs of this `cluster`'s snapshots that need [`CONSISTENT`] instead,
/// and those of the confirmations that are spent once they have it.
pub(crate) fn confirmed(all: &[Backup], cluster: &str, expired: &[String]) -> (Vec<String>, Vec<String>) {
    let mut to_tag = BTreeSet::new();
    let mut spent = BTreeSet::new();
    for backup in all.iter().filter(|backup| backup.origin.cluster == cluster) {
        let Some(confirmation) = &backup.confirmation else { continue };
        spent.insert(confirmation.clone());
        if matches!(backup.state, Outcome::Consistent | Outcome::Empty) && !expired.contains(&backup.id) {
            to_tag.insert(backup.id.clone());
        }
    }
    (to_tag.into_iter().collect(), spent.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{at, backup, claim};

    const NOW: &str = "2026-06-30T12:00:00Z";

    fn kept(all: &[Backup], exists: bool, now: &str) -> Vec<String> {
        let retention = Retention { last: 1, daily: 2, weekly: 2, monthly: 2 };
        let gone = expired(all, "c", retention, &|_| exists, at(now), &TimeZone::UTC);
        all.iter().map(|backup| backup.id.clone()).filter(|id| !gone.contains(id)).collect()
    }

    #[test]
    fn tags_describe_a_backup_and_only_the_later_tag_makes_it_consistent() {
        for (state, is_of_copy, is_confirmed) in [
            (Outcome::Consistent, true, true),
            (Outcome::Empty, false, true),
            (Outcome::Incomplete, true, false),
            (Outcome::Inconsistent, false, false),
        ] {
            let (mount_point, node) = (is_of_copy.then(|| "/mnt/a:b,c".into()), is_confirmed.then(|| "n1".into()));
            let made = [Backup { mount_point, node, ..backup("06-01T03", state) }];
            let mut tags = tags(&made, is_of_copy);
            tags.extend(is_confirmed.then(|| CONSISTENT.to_owned()));
            let own = json!({"id": made[0].id, "time": made[0].time, "hostname": "shop", "tags": tags});
            let listing = json!([own, {"id": "foreign", "time": NOW, "tags": null}]);
            assert_eq!(parse(&listing.to_string()).unwrap(), made);
        }
    }

    #[test]
    fn a_confirmation_counts_like_the_tag_until_that_replaces_it() {
        let listed = |tag: &str| {
            let mut tags = tags(&[backup("06-01T03", Outcome::Consistent)], true);
            tags.push(tag.to_owned());
            let listing =
                json!([{"id": "a", "time": NOW, "tags": tags}, {"id": "b", "time": NOW, "tags": ["confirms=a"]}]);
            parse(&listing.to_string()).unwrap()
        };
        for (tag, state) in [("", Outcome::Consistent), (DAMAGED, Outcome::Failed), (SALVAGED, Outcome::Incomplete)] {
            assert_eq!(listed(tag).iter().map(|backup| backup.state).collect::<Vec<_>>(), [state]);
        }
        let only = |id: &str| vec![id.to_owned()];
        assert_eq!(confirmed(&listed(""), "c", &[]), (only("a"), only("b")));
        assert_eq!(confirmed(&listed(""), "c", &only("a")), (Vec::new(), only("b")));
        assert_eq!(confirmed(&listed(SALVAGED), "c", &[]), (Vec::new(), only("b")));
        assert_eq!(confirmed(&listed(""), "other", &[]), (Vec::new(), Vec::new()));
    }

    #[test]
    fn a_damaged_backup_is_incomplete_to_earlier_releases_and_heals_to_its_former_state() {
        let read =
            |tags: &[String]| parse(&json!([{"id": "a", "time": NOW, "tags": tags}]).to_string()).unwrap().remove(0);
        let toggle = |tags: &mut Vec<String>| {
            let change = read(tags.as_slice()).damage_toggle();
            tags.extend(change.add.iter().map(|tag| (*tag).to_owned()));
            tags.retain(|tag| !change.remove.contains(&tag.as_str()));
        };
        for (is_of_copy, is_confirmed) in [(true, true), (true, false), (false, true), (false, false)] {
            let mut tags = tags(&[backup("06-01T03", Outcome::Consistent)], is_of_copy);
            tags.extend(is_confirmed.then(|| CONSISTENT.to_owned()));
            let whole = read(&tags);
            toggle(&mut tags);
            assert!(read(&tags).is_damaged());
            let mut known_earlier = tags.clone();
            known_earlier.retain(|tag| ![DAMAGED, WAS_CONSISTENT, WAS_INCONSISTENT].contains(&tag.as_str()));
            assert_eq!(read(&known_earlier).state, Outcome::Incomplete);
            toggle(&mut tags);
            assert_eq!(read(&tags), whole);
        }
    }

    #[test]
    fn the_choice_prefers_consistent_backups_with_files_and_respects_the_namespace() {
        use Outcome::{Consistent, Empty, Incomplete, Inconsistent};
        let states = [Inconsistent, Consistent, Consistent, Inconsistent, Empty, Incomplete];
        let mut all: Vec<_> =
            states.iter().zip(1..).map(|(state, day)| backup(&format!("06-0{day}T03"), *state)).collect();
        all.push(backup("12-01T03", Consistent));
        let id = |all: &[Backup], namespace, choice| {
            let receiver = Receiver { cluster: "c", namespace, needs_own: false };
            choose(all, &claim(), receiver, &choice, at(NOW)).map(|found| found.id.clone())
        };
        assert_eq!(id(&all, Some("n"), Choice::Newest).unwrap(), "06-03T03");
        assert_eq!(id(&all, None, Choice::At(at("2026-06-02T03:00:00Z"))).unwrap(), "06-02T03");
        assert_eq!(id(&all, None, Choice::At(at("2026-06-02T02:59:59Z"))).unwrap(), "06-01T03");
        assert_eq!(id(&all, None, Choice::Id("06-06".into())).unwrap(), "06-06T03");
        all[1].first_id = Some("untagged".into());
        assert_eq!(id(&all, None, Choice::Id("untag".into())).unwrap(), "06-02T03");
        assert_eq!(id(&all[5..6], None, Choice::Newest), Err(NoBackup::NoMatch(claim())));
        assert_eq!(id(&[], None, Choice::Newest), Err(NoBackup::None(claim())));
        assert_eq!(id(&all, Some("new"), Choice::Id("06-02".into())), Err(NoBackup::NotGranted(claim())));
        let sibling = Backup { claim: Claim { name: "log".into(), ..claim() }, ..backup("06-05T03", Consistent) };
        assert_eq!(id(&[&all[..], &[sibling]].concat(), None, Choice::Newest).unwrap(), "06-05T03");
        all[4].origin.namespace = "new".into();
        assert_eq!(id(&all, Some("new"), Choice::Newest), Err(NoBackup::NotGranted(claim())));
    }

    #[test]
    fn a_cluster_gets_its_own_backup_or_must_name_that_of_another() {
        use Outcome::{Consistent, Empty, Inconsistent};
        let foreign = |time: &str| Backup { origin: Origin::default(), ..backup(time, Consistent) };
        let id = |all: &[Backup], choice: Choice, needs_own| {
            let all = without_rivals(all, &claim(), "c");
            let receiver = Receiver { cluster: "c", namespace: None, needs_own };
            choose(&all, &claim(), receiver, &choice, at(NOW)).map(|found| found.id.clone())
        };
        let refused = Err(NoBackup::Foreign { claim: claim(), id: "06-01T03".into() });
        for state in [Consistent, Inconsistent, Empty] {
            let beside = [foreign("06-01T03"), backup("06-02T03", state), foreign("06-03T03")];
            assert_eq!(id(&beside, Choice::Newest, false).unwrap(), "06-02T03");
            assert_eq!(id(&beside, Choice::At(at(NOW)), false).unwrap(), "06-02T03");
            assert_eq!(id(&beside, Choice::At(beside[0].time), false), Err(NoBackup::NoMatch(claim())));
            assert_eq!(id(&beside[..2], Choice::At(beside[0].time), false), refused);
            assert_eq!(id(&beside[..2], Choice::Newest, false) == refused, state == Empty);
        }
        assert_eq!(id(&[foreign("06-01T03")], Choice::Newest, false).unwrap(), "06-01T03");
        assert_eq!(id(&[foreign("06-01T03")], Choice::Newest, true), refused);
    }

    #[test]
    fn retention_keeps_the_last_of_each_period() {
        let times = [
            "04-30T03", "05-15T03", "05-31T03", "06-20T03", "06-27T03", "06-28T03", "06-29T03", "06-30T01", "06-30T03",
        ];
        let all = times.map(|time| backup(time, Outcome::Consistent));
        assert_eq!(kept(&all, true, NOW), ["05-31T03", "06-28T03", "06-29T03", "06-30T03"]);
        assert_eq!(kept(&all, false, "2027-06-01T00:00:00Z").len(), 4);
        assert_eq!(kept(&all, false, "2027-08-01T00:00:00Z").len(), 0);
        assert_eq!(kept(&all, true, "2037-08-01T00:00:00Z").len(), 4);
    }

    #[test]
    fn nothing_worse_displaces_a_backup_and_other_clusters_keep_theirs() {
        let later = |state| {
            (2..=6).flat_map(move |month| (1..=28).map(move |day| backup(&format!("0{month}-{day:02}T03"), state)))
        };
        let survives =
            |first: Backup, rest: Vec<Backup>| kept(&[vec![first], rest].concat(), true, NOW)[0] == "01-01T03";
        let first = backup("01-01T03", Outcome::Consistent);
        assert!(!survives(first.clone(), later(Outcome::Consistent).collect()));
        for state in [Outcome::Empty, Outcome::Inconsistent, Outcome::Incomplete] {
            assert!(survives(first.clone(), later(state).collect()), "{state:?}");
        }
        assert!(survives(backup("01-01T03", Outcome::Inconsistent), later(Outcome::Empty).collect()));
        for origin in [Origin { claim: "earlier".into(), ..first.origin.clone() }, Origin::default()] {
            assert!(survives(Backup { origin, ..first.clone() }, later(Outcome::Consistent).collect()));
        }
    }
}
