//! The causes of failure that another attempt would meet again.

use coracle_apimachinery::client::Key;
use coracle_apimachinery::reading::Unreadable;

use crate::cluster::{Failure, listed};
use crate::record::Claim;
use crate::skipped::Reason;
use crate::usage::how_to_raise;
use crate::volume::Outcome;

/// How many claims or groups one message names.
const NAMED_MAX: usize = 10;

/// What an administrator must change. The messages may name the repository, so tenants do not see them.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "volume backups are not configured: set backup-to or volume-backup on every server; see docs/volume-backup.md"
    )]
    NotConfigured,
    #[error("{}", of_groups(.0))]
    Groups(Vec<(Vec<Claim>, Failure)>),
    #[error("the backup is {}: {why}", .state.as_str())]
    Flawed { state: Outcome, why: String },
    #[error("node {0} is not ready")]
    NodeNotReady(String),
    #[error("its files have more than {gibibytes} GiB of holes, all of which restic would read")]
    TooSparse { gibibytes: u64 },
    #[error(
        "the backups of its namespace would take {} MiB, but may take {} MiB; {}",
        .needed.div_ceil(1 << 20), .limit >> 20, how_to_raise(.namespace, .needed)
    )]
    OverLimit { namespace: String, needed: u64, limit: u64 },
    #[error(
        "it needs {} MiB, but the repository has {} MiB free, of which {} MiB are left to other namespaces; enlarge its \
         disk, or lower the retention and run `coracle volume check`",
        .added.div_ceil(1 << 20), .free >> 20, .reserve >> 20
    )]
    RepositoryFull { added: u64, free: u64, reserve: u64 },
    #[error(
        "it needs {} MiB, but running uploads may take the free space of the repository; repeat it after them, or enlarge the disk",
        .added.div_ceil(1 << 20)
    )]
    SpaceAllotted { added: u64 },
    #[error("node {node} has not finished within {minutes} minutes")]
    NodeTooSlow { node: String, minutes: u64 },
    #[error("{0}")]
    Unreadable(Box<Unreadable>),
    #[error("restic has reported no snapshot")]
    NoSnapshot,
    #[error("restic has not tagged the snapshot; another program may have removed it, or the storage refuses changes")]
    NotTagged,
    #[error("the snapshot was not confirmed as consistent: {cause}")]
    NotConfirmed { cause: String },
    #[error("the claim {0} does not exist")]
    NoClaim(Claim),
    #[error("the claim {0} has no volume yet")]
    Unbound(Claim),
    #[error("the claim {0} cannot be backed up, restored or moved: {1}")]
    Unsupported(Claim, Reason),
    #[error(
        "{claim} has a local or hostPath volume, which stays on node {node}; `coracle volume restore {claim} --as NAME` puts \
         its backup into a new claim"
    )]
    Immovable { claim: Claim, node: String },
    #[error(
        "its local or hostPath volume is bound to node {node}, which is lost; add a machine under that name, or restore it \
         into a new claim with `coracle volume restore {claim} --as NAME`, give that to its pods, and delete {claim}"
    )]
    HostLost { claim: Claim, node: String },
    #[error(
        "the folder of {0} may lack the data of its backups; run `coracle volume restore {0}`, or accept its files with \
         `coracle volume dismiss {0}`"
    )]
    HostUnrestored(Claim),
    #[error("the recovery has not examined the folder of {0} yet; repeat the backup afterwards")]
    HostRecovering(Claim),
    #[error("{path} on node {node} lacks its data; mount its disk, or run `coracle volume restore {claim}`")]
    NoHostData { claim: Claim, node: String, path: String },
    #[error(
        "the pods of {claim} have left node {node}, whose directory is backed up; bring them back, or name their node in the \
         annotation {} of the PersistentVolume",
        crate::host::NODE
    )]
    PodsElsewhere { claim: Claim, node: String },
    #[error("{path} on node {node} has files, which only `coracle volume restore {claim}` replaces")]
    FolderHasFiles { claim: Claim, node: String, path: String },
    #[error(
        "{path} on node {node} is a mount point or a link, or contains a mount, so its files cannot be set aside; stop the \
         pods and move the files away, or restore into a new claim with `coracle volume restore {claim} --as NAME`"
    )]
    MountPointHasFiles { claim: Claim, node: String, path: String },
    #[error(
        "node {node} has no disk mounted at {mount_point}, where the data was; mount it, or write to the disk above it with \
         `coracle volume restore {claim} --force`"
    )]
    DiskMissing { claim: Claim, node: String, mount_point: String },
    #[error("the directory {path:?} overlaps with that of volume {volume}{}", released_hint(.is_released))]
    Overlap { path: String, volume: String, is_released: bool },
    #[error("the node {0:?} does not exist; `kubectl get nodes` shows the names")]
    NoNode(String),
    #[error("the namespace {0:?} does not exist")]
    NoNamespace(String),
    #[error("{0}")]
    Provisioner(String),
    #[error("a new claim needs the backup of exactly one claim")]
    NotOneSource,
    #[error("the claim {0} exists already")]
    ClaimExists(Claim),
    #[error("no node can take the volume")]
    NoNodeForClaim,
    #[error("the storage class {0:?} is no local-path class here")]
    ForeignClass(String),
    #[error("the directory {0:?} is missing, so no former copy is touched")]
    OwnFolderMissing(String),
    #[error("k3s would not find a moved volume after a revert: run `coracle migrate --finish` first")]
    MigrationOpen,
    #[error("no other node is ready and admits its pods; with --to, the command shows what a node lacks")]
    NoOtherNode,
    #[error("{0}; choose another node, or pass --force")]
    NotAdmitted(String),
    #[error(
        "{0} is replicated: `kubectl drain` hands it over to its other copy, and `coracle volume replicate {0} --off` makes \
         it a volume that can be moved"
    )]
    Replicated(Claim),
    #[error("the present data of {claim} cannot be saved, so it is not replaced; correct that, or use --as: {cause}")]
    NotExported { claim: Claim, cause: String },
    #[error(
        "node {0} has a replicated copy that may be newer than its backup; restore a later snapshot, take the files from \
         that copy as docs/replicated-volumes.md shows, or give it up with `coracle volume restore`"
    )]
    NewerCopy(String),
    #[error("{0} is on a shared file system, which every node mounts")]
    Shared(Claim),
    #[error(
        "node {from} is not ready; if it is lost, `coracle volume restore {claim} --node {to}` uses the last backup"
    )]
    SourceNotReady { claim: Claim, from: String, to: String },
    #[error(
        "the copy of {0} differs from its source, which stays in use; another program may write to it, or the target's \
         file system may not keep its attributes"
    )]
    CopyDiffers(Claim),
    #[error("node {node}: {message}")]
    ByNode { node: String, message: String },
    #[error("the node has sent an unexpected response")]
    UnexpectedReply,
    #[error("the pods of {claim} tie more than {most} claims together")]
    GroupTooLarge { claim: Claim, most: usize },
    #[error("pod {0} has not stopped")]
    PodNotStopped(Key),
    #[error("{} of the volumes were not restored: {}", Vec::len(.0), first_of(.0))]
    Unrecovered(Vec<Claim>),
    #[error(
        "node {node} lacks its directory; if it was moved since, run `coracle volume move {claim} --to NODE`, and else \
         `coracle volume restore {claim}`"
    )]
    FolderMissing { claim: Claim, node: String },
    #[error("node {node} has a copy that may be outdated; `coracle volume restore {claim} --undo` uses it")]
    OutdatedCopy { claim: Claim, node: String },
    #[error("the nodes {} each have a copy", listed(.0))]
    SeveralCopies(Vec<String>),
    #[error("restic {verb} has exited with {code}: {cause}")]
    Exited { verb: &'static str, code: i32, cause: String },
    #[error("this server is a restore drill, which changes no backups")]
    Drill,
    #[error("node {node} lacks the directory {path} for the backups: mount or create it")]
    NotMounted { node: String, path: String },
    #[error(
        "{0} has no repository, and its disk seems not to be mounted; mount it, or run `coracle volume dismiss --all` \
         if no volume was ever backed up"
    )]
    RepositoryDiskAbsent(String),
    #[error("node {0} runs an older version, which cannot back up a local or hostPath volume; upgrade it")]
    OldNode(String),
    #[error("the passphrase does not open the repository; use the one that it was created with, or another folder")]
    WrongPassphrase,
    #[error("restic's list of snapshots is too long; remove some with `restic forget`")]
    ListTooLong,
    #[error(
        "node {node} finds no repository at {location}, where node {writer} has written one; mount the same directory \
         on every node, or start anew with `coracle volume backup --init`"
    )]
    RepositoryGone { node: String, location: String, writer: String },
    #[error("the repository has {0} locks; remove them with `restic unlock`")]
    TooManyLocks(usize),
    #[error("restic has not finished within {hours} hours")]
    Deadline { hours: i64 },
    #[error("restic has exceeded its memory limit; raise volume-backup-memory")]
    OutOfMemory,
    #[error("restic does not start: {cause}")]
    StartFailed { cause: String },
    #[error("node {node} cannot open the repository: {cause}")]
    Unreachable { node: String, cause: String },
    #[error("restic has not started in time")]
    StartTimeout,
    #[error("expected claims of one namespace")]
    SeveralNamespaces,
    #[error("the claim {claim} does not exist; `--as {}` creates it from its backup", .claim.name)]
    NoClaimToRestore { claim: Claim },
    #[error("the operation {holder} holds {}: name all of them, or cancel it", listed(.claims))]
    HoldsMore { holder: String, claims: Vec<Claim> },
    #[error("the operation {holder} has restored only some of {}: repeat it, or cancel it", listed(.claims))]
    UndoOfPartial { holder: String, claims: Vec<Claim> },
    #[error("node {node} of {claim} is not ready; choose another with --node")]
    OwnNodeNotReady { claim: Claim, node: String },
    #[error("pods use {} together, so name all of them for another node", listed(.0))]
    SplitsNodes(Vec<Claim>),
    #[error("the newest former copy of {claim} is on node {node}, which is not ready")]
    FormerNotReady { claim: Claim, node: String },
    #[error("{0} has no former copy")]
    NoFormerCopy(Claim),
    #[error("backup {backup} lacks {path}")]
    PathMissing { backup: String, path: String },
    #[error("the cluster was restored or reset meanwhile")]
    OtherIncarnation,
    #[error("no leader has attended to it for an hour; repeat the command")]
    Unattended,
    #[error("it was interrupted {0} times")]
    TooManyStarts(u32),
    #[error("{claim} has {most} former copies; remove them with `coracle volume release {claim}`")]
    TooManyCopies { claim: Claim, most: usize },
    #[error("the operation {0} holds the volume: repeat or cancel it")]
    Held(String),
    #[error("the shared folder of {0} is not mounted on all nodes")]
    ShareNotMounted(String),
    #[error("pod {0} has no controller, so it would not return: delete it first, or pass --force")]
    BarePod(Key),
    #[error("pod {0} belongs to a Job, which its deletion may fail: wait for its end, or pass --force")]
    JobPod(Key),
    #[error("{0}")]
    InvalidSettings(String),
    #[error(
        "node {node} does not respond, but may still run with newer data than the backup has; give it the address of this \
         server, or, if it is lost, run `kubectl delete node {node}`, after which its volumes are restored"
    )]
    NodeSilent { node: String },
    #[error("the repository is locked by {holder}; if that restic has ended, the lock expires 30 minutes later")]
    Locked { holder: String },
    #[error("some backups of {} are damaged; `coracle volume ls CLAIM` shows them, and their salvaged copies as incomplete. \
         Nothing is pruned until the lost files return, or `coracle volume check --discard-damaged` removes these backups; \
         run it in the cluster that made them, or use `restic forget`", first_of(.0))]
    DamageRemains(Vec<Claim>),
    #[error("{} of the repository's packs cannot be read: {}. Check the storage, and replace these files in data/ from a \
         replica; or keep a copy of them and run `coracle volume check --read-data`, which deletes their unreadable parts for \
         good. Until then, new backups count as incomplete", Vec::len(.0), first_of(.0))]
    BrokenPacks(Vec<String>),
    #[error("the repair was interrupted, and is repeated only after a day because it reads all data")]
    ReadRecently,
    #[error("the download of its backup was begun {0} times without success; run `coracle volume restore`")]
    TooManyDownloads(usize),
    #[error(
        "backup {backup} is damaged; `coracle volume check --read-data` repairs it or salvages its other files, but \
         permanently deletes what it cannot read, so check the storage and keep a copy of the repository first: {cause}"
    )]
    BackupDamaged { backup: String, cause: String },
    #[error("pods use {} together, so name all of them; with --force, the pods start on data of different times", listed(.0))]
    SplitsMoments(Vec<Claim>),
    #[error(
        "restic's report on backup {backup} is incomplete; examine it with `restic repair snapshots --dry-run {backup}`"
    )]
    NotExamined { backup: String },
    #[error("pods use {} together, but their backups are of different times; choose one with --backup, or pass --force", listed(.0))]
    BackedUpApart(Vec<Claim>),
    #[error(
        "the other volumes of its pods are now on node {node}; return them with `coracle volume restore --undo`, or run \
         `coracle volume restore {claim} --node {node}`"
    )]
    LeftBehind { claim: Claim, node: String },
    #[error(
        "it was deleted after the snapshot, and node {node} keeps its newest data for {minutes} more minutes; stop its pods, \
         delete the claim and run `coracle volume undelete {id}`, or run `coracle volume undelete {id} --as NAME` at once"
    )]
    DeletedSince { id: String, node: String, minutes: u64 },
}

fn first_of<T: std::fmt::Display>(items: &[T]) -> String {
    listed(items.iter().take(NAMED_MAX))
}

fn of_groups(failures: &[(Vec<Claim>, Failure)]) -> String {
    let named = failures.iter().take(NAMED_MAX).map(|(claims, failure)| format!("{}: {failure}", listed(claims)));
    let named = named.collect::<Vec<_>>().join("; ");
    match failures.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} ({more} more have failed; see `coracle volume ls`)"),
    }
}

fn released_hint(is_released: &bool) -> &'static str {
    if *is_released { ", whose claim is gone; once that volume is deleted, its data is set aside" } else { "" }
}
