//! Which copy of a cluster is the newest. The latest upload may come from a restore drill, a clone, a server that is cut off or one
//! with a wrong clock, so a copy counts only if it supersedes the last one of every other owner.

use anyhow::{Context, bail, ensure};
use coracle_apimachinery::ordering::Order;
use coracle_common::hardware::Match;
use jiff::{SignedDuration, Timestamp};

use super::catalog::{self, Catalog};
use super::name::CopyName;
use super::storage::{Listed, Storage};

/// A history has ended when another has continued for this long without it.
const ABANDONED_AFTER: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Each costs a request.
const MAX_OWNERS: usize = 200;
/// Candidates in an error message.
const MAX_SHOWN: usize = 10;

/// The last copy of an owner.
#[derive(Clone, Debug)]
struct Head {
    name: CopyName,
    stored: Timestamp,
    revision: Option<u64>,
    /// Earlier versions publish none.
    catalog: Option<Catalog>,
}

/// The newest of these copies of one cluster.
pub(super) async fn find(bucket: &dyn Storage, mut copies: Vec<Listed>) -> anyhow::Result<Option<CopyName>> {
    if copies.len() < 2 {
        return Ok(copies.pop().map(|copy| copy.name));
    }
    copies.order_by(|a, b| a.name.owner.cmp(&b.name.owner));
    let unknown =
        || format!("cannot determine the newest copy in {}; name one from `coracle snapshot ls`", bucket.url(""));
    let mut all = Vec::new();
    for (count, owned) in copies.chunk_by(|a, b| a.name.owner == b.name.owner).enumerate() {
        ensure!(count < MAX_OWNERS, "{}: more than {MAX_OWNERS} servers have uploaded there", unknown());
        let bytes = bucket.read(&catalog::object_name(&owned[0].name.owner)).await.with_context(unknown)?;
        let catalog = bytes.and_then(|bytes| serde_json::from_slice::<Catalog>(&bytes).ok());
        all.extend(heads(owned, catalog.as_ref(), bucket.service_time(Timestamp::now())));
    }
    all.order_by(|a, b| b.stored.cmp(&a.stored));
    if let Some(head) = winner(&all) {
        return Ok(Some(head.name.clone()));
    }
    let line = |head: &Head| {
        let began = head.catalog.as_ref().map(|catalog| format!(" by a server that began at {:.0}", catalog.began));
        format!(
            "\n  {}  uploaded at {:.0}{}",
            bucket.url(&head.name.to_string()),
            head.stored,
            began.unwrap_or_default()
        )
    };
    bail!(
        "{} holds several histories of the cluster, as after a restore drill or from a cloned server; name one copy in \
         full. The original is the server that began first:{}",
        bucket.url(""),
        all.iter().take(MAX_SHOWN).map(line).collect::<String>()
    )
}

/// One for each owner, and a second if its catalog has skipped a copy.
fn heads(copies: &[Listed], catalog: Option<&Catalog>, now: Timestamp) -> Vec<Head> {
    let head = |copy: &Listed| {
        let upload = catalog.and_then(|catalog| catalog.find(&copy.name));
        // Migrating a bucket changes the service's timestamps, so a plausible name is preferred.
        let dated =
            if copy.name.created > now + SignedDuration::from_hours(1) { copy.stored } else { copy.name.created };
        let (stored, revision) = upload.map_or((dated, None), |upload| (upload.stored, Some(upload.revision)));
        Head { name: copy.name.clone(), stored, revision, catalog: None }
    };
    let position = |copy: &Listed| catalog.and_then(|catalog| catalog.position(&copy.name));
    let latest = copies.iter().filter_map(position).max();
    let candidates = copies.iter().filter(|copy| position(copy).is_none_or(|at| Some(at) == latest));
    let Some(last) = candidates.map(head).max_by_key(|head| head.stored) else { return Vec::new() };
    let omitted =
        copies.iter().filter(|copy| last.revision.is_some() && catalog.is_some_and(|it| it.omits(&copy.name)));
    let omitted = omitted.map(head).max_by_key(|head| head.stored);
    omitted.into_iter().chain([Head { catalog: catalog.cloned(), ..last }]).collect()
}

/// The first head that supersedes all others, directly or through others.
fn winner(heads: &[Head]) -> Option<&Head> {
    heads.iter().find(|candidate| {
        let mut left: Vec<&Head> = heads.iter().filter(|other| other.name != candidate.name).collect();
        let mut reached = vec![*candidate];
        while let Some(head) = reached.pop() {
            reached.extend(left.extract_if(.., |other| head.supersedes(other)));
        }
        left.is_empty()
    })
}

impl Head {
    fn supersedes(&self, other: &Head) -> bool {
        let is_later = self.stored >= other.stored;
        let outlives = self.stored.duration_since(other.stored) > ABANDONED_AFTER;
        let has_peer = |catalog: &Catalog, head: &Head| catalog.peers.iter().any(|peer| peer.id == head.name.owner.id);
        let (ours, theirs) = match (&self.catalog, &other.catalog) {
            (Some(ours), Some(theirs)) => (ours, theirs),
            (None, None) => return is_later,
            (None, Some(theirs)) => return outlives || is_later && has_peer(theirs, self),
            (Some(ours), None) => {
                let is_predecessor = ours.own.id == other.name.owner.id && ours.began >= other.stored;
                return outlives || is_predecessor || is_later && has_peer(ours, other);
            }
        };
        // Raft keeps one incarnation to one history, unless a server that needs no peers is copied.
        let may_be_clone = ours.own.id == theirs.own.id && (ours.peers.is_empty() || theirs.peers.is_empty());
        if ours.incarnation == theirs.incarnation && !may_be_clone {
            return self.revision.zip(other.revision).map_or(is_later, |(own, other)| own >= other);
        }
        if ours.began < theirs.began {
            return ours.active.duration_since(other.stored) > ABANDONED_AFTER;
        }
        // A test in an isolated network can have the original's address too.
        let is_same_hardware = ours.hardware.compare(&theirs.hardware) != Match::Different;
        let takes_its_place = theirs.peers.iter().chain([&theirs.own]).any(|member| {
            let has_its_disk = member.id == ours.own.id;
            let has_its_address = member.address.is_some() && member.address == ours.own.address;
            (has_its_disk && member.id != theirs.own.id) || (is_same_hardware && (has_its_disk || has_its_address))
        });
        // What began while the original was still active is no recovery, however long it runs.
        let ended = if other.revision.is_some() { theirs.active.min(other.stored) } else { other.stored };
        let has_lasted = self.stored.duration_since(ours.began) > ABANDONED_AFTER;
        ours.began >= ended && (ours.is_recovery || takes_its_place || has_lasted)
    }
}

#[cfg(test)]
mod tests {
    use coracle_common::hardware::Fingerprint;

    use super::super::catalog::{Member, Upload};
    use super::*;

    fn day(number: i64) -> Timestamp {
        Timestamp::from_second(number * 86_400).unwrap()
    }

    fn name(id: &str, created: i64) -> CopyName {
        CopyName::parse(&format!("s-n-{}.aaaaaaaa-{id:0>8}.sealed", day(created).as_second())).unwrap()
    }

    /// A single server on a machine, which has its own address, from one day to another.
    fn server(incarnation: u64, member: u8, machine: &str, (began, last): (i64, i64)) -> Head {
        let catalog = Catalog {
            incarnation: Some(incarnation),
            hardware: Fingerprint::with_serial(machine),
            own: Member { id: format!("{member:08}"), address: Some(machine.into()) },
            began: day(began),
            active: day(last),
            ..Catalog::default()
        };
        let name = name(&format!("{incarnation}{member}{machine}"), last);
        Head { name, stored: day(last), revision: Some(last.unsigned_abs()), catalog: Some(catalog) }
    }

    fn chosen(heads: &[Head]) -> Option<usize> {
        winner(heads).and_then(|winner| heads.iter().position(|head| head.name == winner.name))
    }

    #[test]
    fn a_recovery_continues_the_history_and_a_drill_does_not() {
        let legacy = |id, last| Head { name: name(id, last), stored: day(last), revision: None, catalog: None };
        let at_same_address = |days| {
            let mut head = server(2, 2, "b", days);
            head.catalog.as_mut().unwrap().own.address = Some("a".into());
            head
        };
        let recovered = |days| {
            let mut head = server(2, 2, "b", days);
            head.catalog.as_mut().unwrap().is_recovery = true;
            head
        };
        for (what, other, expected) in [
            ("the command recover elsewhere", recovered((21, 21)), Some(1)),
            ("the command recover while the original continues", recovered((19, 21)), None),
            ("a drill at the same address after the last upload", at_same_address((21, 22)), None),
            ("a lasting replacement at the same address", at_same_address((21, 29)), Some(1)),
            ("a drill", server(2, 2, "b", (19, 21)), None),
            ("a drill at the same address", server(2, 2, "a", (19, 21)), None),
            ("a forgotten drill", server(2, 2, "b", (19, 90)), None),
            ("a drill after the last upload", server(2, 2, "b", (30, 31)), None),
            ("a drill long ago", server(2, 2, "b", (5, 6)), Some(0)),
            ("a recovery, and the old server returned", server(2, 2, "b", (5, 19)), None),
            ("a clone", server(1, 1, "b", (21, 22)), None),
            ("a restore on a clone", server(2, 1, "b", (21, 22)), None),
            ("a restore in place", server(2, 1, "a", (21, 21)), Some(1)),
            ("a reinstallation", server(2, 2, "a", (21, 21)), Some(1)),
            ("a lasting recovery elsewhere", server(2, 2, "b", (21, 29)), Some(1)),
            ("a recovery elsewhere that has not yet outlasted a week", server(2, 2, "b", (21, 28)), None),
            ("a peer", server(1, 2, "b", (1, 21)), Some(1)),
            ("a peer that is cut off", Head { revision: Some(3), ..server(1, 2, "b", (1, 90)) }, Some(0)),
            ("an unknown server without a catalog", legacy("9", 21), None),
            ("the same server before it had a catalog", legacy("1", 0), Some(0)),
        ] {
            assert_eq!(chosen(&[server(1, 1, "a", (1, 20)), other]), expected, "{what}");
        }
        assert_eq!(chosen(&[legacy("1", 1), legacy("2", 2)]), Some(1));
        let chain = [server(1, 1, "a", (1, 2)), server(2, 2, "a", (3, 4)), server(2, 3, "c", (4, 5))];
        assert_eq!(chosen(&chain), Some(2));
    }

    #[test]
    fn wrong_dates_do_not_count_and_a_rolled_back_disk_is_ambiguous() {
        let mut catalog = Catalog::default();
        for (created, stored) in [(900, 11), (8, 14), (0, 13)] {
            let upload = Upload { name: name("1", created).to_string(), stored: day(stored), ..Upload::default() };
            catalog.add(upload, day(10), true);
        }
        let newest = |days: &[i64]| {
            let copies: Vec<_> =
                days.iter().map(|at| Listed { name: name("1", *at), size: 1, stored: day(1) }).collect();
            winner(&heads(&copies, Some(&catalog), day(20))).map(|head| head.name.created)
        };
        assert_eq!(newest(&[0, 9, 900]), Some(day(0)));
        assert_eq!(newest(&[0, 8]), Some(day(0)), "the order of uploads outranks their times");
        assert_eq!(newest(&[0, 14, 900]), Some(day(14)));
        assert_eq!(newest(&[0, 12, 900]), None);
    }
}
