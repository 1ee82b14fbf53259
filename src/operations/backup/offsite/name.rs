//! The name of a copy: `<prefix>-<server>-<seconds>.<cluster>-<owner>.<sealed|snapshot>`.
//!
//! Clusters that share a folder may have servers of one name on one schedule, and a restored clone has both the name and the
//! cluster of its original. The two identifiers keep them from overwriting and pruning each other's copies.

use std::fmt;

use jiff::Timestamp;

const SEALED: &str = "sealed";
const PLAIN: &str = "snapshot";
/// Hexadecimal digits of each identifier.
const ID_LENGTH: usize = 8;

/// The server that uploaded a copy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    pub(super) cluster: String,
    /// The ID of its catalog.
    pub(super) id: String,
}

impl Owner {
    pub(super) fn new(cluster_uid: &str, id: String) -> Owner {
        let digits: String = cluster_uid.chars().filter(char::is_ascii_hexdigit).take(ID_LENGTH).collect();
        Owner { cluster: format!("{digits:0>ID_LENGTH$}"), id }
    }
}

/// The short form of a Raft member's ID.
pub(super) fn member_id(member: u64) -> String {
    format!("{:08x}", member >> 32)
}

/// Ordered by date.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CopyName {
    pub(super) created: Timestamp,
    /// `<prefix>-<server>`
    pub(super) series: String,
    pub(super) owner: Owner,
    pub(super) is_sealed: bool,
}

impl CopyName {
    /// For the local snapshot of this name.
    pub(super) fn new(snapshot_name: &str, owner: Owner, is_sealed: bool) -> Option<CopyName> {
        let (series, digits) = snapshot_name.rsplit_once('-')?;
        let seconds = digits.parse::<i64>().ok().filter(|seconds| seconds.to_string() == digits)?;
        Some(CopyName { created: Timestamp::from_second(seconds).ok()?, series: series.to_owned(), owner, is_sealed })
    }

    /// `None` for any object that Coracle did not name.
    pub(super) fn parse(text: &str) -> Option<CopyName> {
        let (rest, extension) = text.rsplit_once('.').filter(|(_, extension)| [SEALED, PLAIN].contains(extension))?;
        let (snapshot_name, owner) = rest.rsplit_once('.').filter(|_| !text.contains('/'))?;
        let is_id = |id: &str| id.len() == ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let (cluster, member) = owner.split_once('-').filter(|(cluster, member)| is_id(cluster) && is_id(member))?;
        let owner = Owner { cluster: cluster.to_owned(), id: member.to_owned() };
        CopyName::new(snapshot_name, owner, extension == SEALED)
    }

    /// The name of the local snapshot.
    pub(super) fn snapshot_name(&self) -> String {
        format!("{}-{}", self.series, self.created.as_second())
    }

    /// Whether a user means this copy: by the name of the object, of the snapshot or of its file.
    pub(super) fn matches(&self, text: &str) -> bool {
        text == self.to_string() || text.strip_suffix(".snapshot").unwrap_or(text) == self.snapshot_name()
    }
}

impl fmt::Display for CopyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extension = if self.is_sealed { SEALED } else { PLAIN };
        write!(f, "{}.{}-{}.{extension}", self.snapshot_name(), self.owner.cluster, self.owner.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_copies_are_recognized() {
        let owner = Owner::new("0a1b2c3d-4e5f-4000-8000-000000000000", member_id(0x1122_3344_5566_7788));
        let name = CopyName::new("nightly-n1.example.com-1700000000", owner, true).unwrap();
        assert_eq!(name.to_string(), "nightly-n1.example.com-1700000000.0a1b2c3d-11223344.sealed");
        assert_eq!(CopyName::parse(&name.to_string()), Some(name));
        for foreign in [
            "etcd-snapshot-n1-1700000000",
            "etcd-snapshot-n1-1700000000.zip",
            "scheduled-n1-1700000000.snapshot",
            "scheduled-n1-1700000000.0a1b2c3d-11223344.sealed.bak",
            "scheduled-n1-01700000000.0a1b2c3d-11223344.sealed",
            "old/scheduled-n1-1700000000.0a1b2c3d-11223344.sealed",
        ] {
            assert_eq!(CopyName::parse(foreign), None, "{foreign}");
        }
    }
}
