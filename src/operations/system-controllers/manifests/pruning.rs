//! Decides whether an object that a file once described is deleted.
//!
//! A file is empty or incomplete while a generator, an editor or a copy writes it, so one reading proves nothing. An object
//! must be absent from every reading for [`DELAY`]. The times are kept in memory: a new leader starts counting again.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::document::ObjectRef;

/// How long an object must be absent from its file.
pub const DELAY: Duration = Duration::from_secs(60);

/// The recorded objects that a file lacks, with the time at which each was first missed.
pub type Absences = BTreeMap<ObjectRef, Instant>;

/// One successful reading of a file.
pub struct Reading {
    pub objects: Vec<ObjectRef>,
    /// A time before the file was read. Applying it may take long, which must not count as absence.
    pub at: Instant,
    /// Whether `--disable` names the file.
    pub is_disabled: bool,
}

/// What happens to a recorded object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Keep(KeepReason),
    /// The file may be in the middle of a rewrite. The object stays, also in the record.
    Wait,
    Delete(DeleteReason),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeepReason {
    StillDescribed,
    InAnotherFile,
    /// The API refuses to delete it, which would hold back the remaining objects for good.
    Permanent,
    /// `--disable` turns an application off, and removing the flag must bring it back with its data.
    HoldsData,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeleteReason {
    /// A flag is an explicit order, so it needs no delay.
    FileDisabled,
    StayedAbsent,
}

/// `others` are the objects in the records of all other files.
pub fn decide(object: &ObjectRef, reading: &Reading, others: &[ObjectRef], absent_since: Instant) -> Decision {
    let is_in = |objects: &[ObjectRef]| objects.iter().any(|other| other.is_same(object));
    if is_in(&reading.objects) {
        Decision::Keep(KeepReason::StillDescribed)
    } else if is_in(others) {
        Decision::Keep(KeepReason::InAnotherFile)
    } else if is_permanent(object) {
        Decision::Keep(KeepReason::Permanent)
    } else if reading.is_disabled && holds_data(object) {
        Decision::Keep(KeepReason::HoldsData)
    } else if reading.is_disabled {
        Decision::Delete(DeleteReason::FileDisabled)
    } else if has_expired(absent_since, reading.at) {
        Decision::Delete(DeleteReason::StayedAbsent)
    } else {
        Decision::Wait
    }
}

/// Whether the delay of an absent object was over when its file was read.
pub fn has_expired(absent_since: Instant, read_at: Instant) -> bool {
    absent_since + DELAY <= read_at
}

fn holds_data(object: &ObjectRef) -> bool {
    ["customresourcedefinitions", "namespaces", "persistentvolumeclaims", "persistentvolumes", "volumesnapshots"]
        .contains(&object.plural.as_str())
}

fn is_permanent(object: &ObjectRef) -> bool {
    object.api_version == "v1"
        && object.plural == "namespaces"
        && ["default", "kube-system", "kube-public"].contains(&object.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_flag_or_a_minute_of_absence_deletes() {
        let object = |name: &str| format!("v1 namespaces {name}").parse::<ObjectRef>().unwrap();
        let since = Instant::now();
        for (name, seconds, is_disabled, expected) in [
            ("own", 60, false, Decision::Keep(KeepReason::StillDescribed)),
            ("moved", 60, true, Decision::Keep(KeepReason::InAnotherFile)),
            ("default", 60, true, Decision::Keep(KeepReason::Permanent)),
            ("lost", 59, false, Decision::Wait),
            ("lost", 60, false, Decision::Delete(DeleteReason::StayedAbsent)),
            ("lost", 60, true, Decision::Keep(KeepReason::HoldsData)),
        ] {
            let at = since + Duration::from_secs(seconds);
            let reading = Reading { objects: vec![object("own")], at, is_disabled };
            assert_eq!(decide(&object(name), &reading, &[object("moved")], since), expected, "{name} {seconds}");
        }
        let reading = Reading { objects: Vec::new(), at: since, is_disabled: true };
        let decision = decide(&"v1 services default/web".parse().unwrap(), &reading, &[], since);
        assert_eq!(decision, Decision::Delete(DeleteReason::FileDisabled));
    }
}
