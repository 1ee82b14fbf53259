//! Beginning anew, with no server running in the folder: one member again (`coracle server --cluster-reset`), or one member with
//! the state of a snapshot. The other servers notice by themselves that their cluster has a new incarnation and join that.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use coracle_auth::pki::{CLUSTER_KEY, ClusterKey, PkiError, files, record};
use coracle_backup::offsite::Offsite;
use coracle_backup::offsite::source::{Fetched, Staging};
use coracle_common::endpoint::Endpoint;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::join::CaHash;
use coracle_common::routes::Route;
use coracle_raft::aside::{self, Reason};
use coracle_raft::id_text::from_text;

use super::cluster::{Member, remembered};
use super::keys::Keyring;
use super::peers::Peers;
use super::recovery::memo::{self, Memo};
use super::recovery::{order, survey};
use super::{RestartAction, Settings, encryption, own_name, settings};

/// What is to be done at the next start, under the data folder.
const NOTE: &str = "server/again.json";
/// How long nodes may take to return with their volumes after a restore.
pub const VOLUME_WAIT: Duration = Duration::from_secs(120);
/// Marks the finding of a restore that failed after the server had restarted for it.
pub const RESTORE_REMEDY: &str = "correct the cause and restore it again, or restart the server";

/// The flags of `coracle snapshot restore`.
#[derive(Debug)]
pub struct RestoreOptions {
    /// `--cluster-key`
    pub key_file: Option<PathBuf>,
    /// `--drill`
    pub is_drill: bool,
    /// `--force`
    pub force: bool,
    /// `--volume-wait`; `None` with `--no-volumes`.
    pub volume_wait: Option<Duration>,
    /// `--volume-wait` was given, which declares the nodes lost that do not return in time.
    pub gives_up_nodes: bool,
}

impl Default for RestoreOptions {
    fn default() -> Self {
        Self { key_file: None, is_drill: false, force: false, volume_wait: Some(VOLUME_WAIT), gives_up_nodes: false }
    }
}

/// `coracle server --cluster-reset [--cluster-reset-restore-path FILE]`: does it and ends.
///
/// # Errors
/// It would be wrong, or cannot be done.
pub async fn run(settings: &Settings) -> anyhow::Result<()> {
    let _clock = coracle_node::clock::keep(&settings.data_dir, &settings.node.findings);
    let db = settings.db();
    if let Some(file) = &settings.restore_path {
        let (configured, resolv_conf) = (settings.snapshots.s3.clone(), settings.node.resolv_conf.clone());
        let offsite = Offsite::without_server(configured, Default::default(), resolv_conf);
        let offsite = settings.token.iter().fold(offsite, Offsite::with_secret);
        let source = file.to_string_lossy();
        let report = restore_from(&settings.data_dir, Some(&offsite), &source, RestoreOptions::default()).await?;
        println!("{report}\nStart the server as usual, without --cluster-reset.");
        return Ok(());
    }
    if !db.join("wal").exists() {
        bail!("--cluster-reset: {} holds no cluster", settings.data_dir.display());
    }
    if let Some(server) = survey::done_elsewhere(&settings.data_dir, None).await {
        bail!(
            "--cluster-reset: the cluster has been reset or restored on {server} already, and once is enough: start \
             this server without --cluster-reset, and it rejoins"
        );
    }
    refuse_if_alive(settings, &db).await?;
    let (copies, data_dir) = (aside::list(&db), &settings.data_dir);
    ordered(data_dir, None, false, &mut || Ok(coracle_raft::reset(&db, Memo::read(data_dir).identity).map(drop)?))
        .context("--cluster-reset")?;
    cancel_note(data_dir)?;
    // The record may be sealed with a key that only the lost servers had.
    record::set_aside(&settings.data_dir).context("move the copy of the keys aside")?;
    println!(
        "This server is now a single-server cluster. Start it as usual, without --cluster-reset; the other servers \
         rejoin automatically when they come back, and keep their own state as a snapshot."
    );
    println!(
        "If a majority of them is still running and accepts writes, `coracle status` will ask you which side to keep."
    );
    if let Some(kept) = aside::list(&db).pop().filter(|kept| !copies.contains(kept)) {
        println!("{}", undo(data_dir, &kept.path));
    }
    Ok(())
}

/// Others that live and would be a majority together with this server make a reset wrong: two clusters would go on.
async fn refuse_if_alive(settings: &Settings, db: &Path) -> anyhow::Result<()> {
    let by_name = || remembered::read(&settings.data_dir).into_iter().find(|it| it.name == settings.node.name)?.peer();
    let own = coracle_raft::identity(db).map(|(id, _)| id).or_else(|| Some(by_name()?.id)).unwrap_or(1);
    let Some(keys) =
        Keyring::cached(&settings.data_dir).context("--cluster-reset: start the server once to repair its keys")?
    else {
        return Ok(());
    };
    let members = remembered::read(&settings.data_dir);
    if members.len() == 1 {
        bail!("--cluster-reset: this server is already a single-server cluster; start it without that flag");
    }
    let peers = Peers::new(own);
    peers.set_keys(Arc::new(keys))?;
    let mut alive = Vec::new();
    for member in &members {
        let Some(id) = from_text(&member.id).filter(|id| *id != own) else { continue };
        if is_alive(&peers, id, member).await {
            alive.push(member.name.as_str());
        }
    }
    if (alive.len() + 1) * 2 > members.len() {
        bail!(
            "--cluster-reset: {} of the {} other servers are running ({}); together with this one they are a \
             majority, so nothing is lost: start this server without --cluster-reset",
            alive.len(),
            members.len() - 1,
            alive.join(", ")
        );
    }
    Ok(())
}

async fn is_alive(peers: &Peers, id: u64, member: &Member) -> bool {
    Endpoint::<(), ()>::new(Route::health("/livez")).call.exchange(peers.to(id, &member.address)).await.is_ok()
}

/// Gives the folder the state of a snapshot: a plain file, or with `offsite` also a sealed one or a copy in S3. Nothing is
/// written before snapshot and key are checked. Returns the report for the administrator.
///
/// # Errors
/// The source is no snapshot, the cluster key is missing or wrong, or the folder cannot be used.
pub async fn restore_from(
    data_dir: &Path,
    offsite: Option<&Offsite>,
    source: &str,
    options: RestoreOptions,
) -> anyhow::Result<String> {
    let fetched = match offsite {
        Some(offsite) => {
            Box::pin(offsite.clone().with_cluster_key(options.key_file.clone()).fetch(source, data_dir)).await?
        }
        None => Fetched::plain(source.as_ref()),
    };
    restore_fetched(data_dir, fetched, options).await
}

/// As [`restore_from`], for a snapshot that is at hand.
///
/// # Errors
/// As that.
pub async fn restore_fetched(data_dir: &Path, fetched: Fetched, options: RestoreOptions) -> anyhow::Result<String> {
    if !options.force
        && let Some(server) = Box::pin(survey::done_elsewhere(data_dir, Some(&fetched.file))).await
    {
        return Ok(repetition(&fetched.origin, &server));
    }
    let recovery = options.volume_wait.map(|wait| coracle_volume_operations::Recovery {
        is_new_machine: !settings::db(data_dir).join("wal").exists() || crate::volumes::is_still_new(data_dir),
        // No agent can join a drill.
        wait_seconds: if options.is_drill { 0 } else { wait.as_secs() },
        gives_up_nodes: options.gives_up_nodes,
        repository: fetched.volume_repository(),
    });
    let (dir, file, carried) = (data_dir.to_owned(), fetched.file.clone(), fetched.cluster_key.clone());
    let restored = coracle_tasks::spawn_blocking(move || restore_now(&dir, &file, &options, carried));
    let kept = restored.await?.with_context(|| format!("restore {}", fetched.origin))?;
    crate::volumes::note_recovery(data_dir, recovery.as_ref())?;
    let mut report = success(data_dir, &fetched.origin, kept.as_deref());
    for failure in fetched.restore_images(data_dir).await {
        report += &format!("\nPushed images are incomplete: {failure}");
    }
    Ok(report)
}

/// The report of a restore that has kept the replaced state in `kept`.
pub fn success(data_dir: &Path, origin: &str, kept: Option<&Path>) -> String {
    let restored = format!("The state of {origin} is restored.");
    let Some(kept) = kept else { return restored };
    format!("{restored} Any other servers follow automatically: do not repeat it there.\n{}", undo(data_dir, kept))
}

/// The report of a restore that was not needed.
pub fn repetition(origin: &str, server: &str) -> String {
    format!(
        "{origin} is already restored: that was done on {server}, and this server follows automatically. Nothing was \
         changed. To discard the writes since then too, use `coracle snapshot restore --force`."
    )
}

fn undo(data_dir: &Path, kept: &Path) -> String {
    let word = |path: &Path| {
        let text = std::path::absolute(path).as_deref().unwrap_or(path).display().to_string();
        let is_plain = text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
        if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
    };
    if kept.is_dir() {
        return format!("The previous state was damaged or the disk is full; its files are kept in {}", word(kept));
    }
    format!("To undo this: coracle snapshot restore {} --data-dir {}", word(kept), word(data_dir))
}

/// Runs a restore or a reset with its order noted for the next start.
fn ordered(
    data_dir: &Path,
    snapshot: Option<&coracle_raft::SnapshotHead>,
    is_drill: bool,
    change: &mut dyn FnMut() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let earlier = Memo::read(data_dir).pending;
    order::prepare(data_dir, snapshot, is_drill)?;
    // If this fails too, the unchanged incarnation voids the order.
    change().inspect_err(|_| drop(Memo::update(data_dir, &mut |memo| memo.pending.clone_from(&earlier))))
}

/// The folder's key; a damaged file counts as none.
fn own_key(path: &Path) -> Result<Option<ClusterKey>, PkiError> {
    match ClusterKey::load(path) {
        Err(PkiError::BadClusterKey(_)) => Ok(None),
        Err(PkiError::File { source, .. }) if source.kind() == std::io::ErrorKind::InvalidData => Ok(None),
        loaded => loaded,
    }
}

/// The key that was sealed with a snapshot, unless the directory belongs to a cluster whose own key decides.
fn carried_key(data_dir: &Path, text: String, file: &Path) -> anyhow::Result<Option<(ClusterKey, String)>> {
    let path = data_dir.join(CLUSTER_KEY);
    let text = match own_key(&path)?.filter(|_| record::has_copy(data_dir)) {
        None => text,
        // The present state must stay readable in case the restore fails.
        Some(own) if has_later_keys(data_dir, &own, &text, file) => format!("{text}\n{}", own.text()),
        Some(_) => return Ok(None),
    };
    Ok(Some((ClusterKey::parse(&path, &text)?, text)))
}

/// Whether the snapshot is of this server's cluster, after a rotation that the server has missed. Blocks.
pub(crate) fn has_later_keys(data_dir: &Path, own_key: &ClusterKey, carried_key: &str, file: &Path) -> bool {
    let (Some(own), Ok(key)) = (encryption::own_keys(data_dir, own_key), ClusterKey::parse(file, carried_key)) else {
        return false;
    };
    let (own_ca, mut is_later) = (CaHash::of_pem(own.server_ca.certificate_pem()), false);
    let read = coracle_raft::read_snapshot(file, |kv| {
        if kv.key == record::KEYS_RECORD
            && let Ok(keys) = record::open(&key, &kv.value)
        {
            is_later = keys.generation > own.generation && keys.knows_ca(&own_ca);
        }
    });
    read.is_ok() && is_later
}

/// Returns the copy of the replaced state.
fn restore_now(
    data_dir: &Path,
    file: &Path,
    options: &RestoreOptions,
    carried: Option<String>,
) -> anyhow::Result<Option<PathBuf>> {
    coracle_node::state_files::repair(data_dir);
    let path = data_dir.join(CLUSTER_KEY);
    let given = match (&options.key_file, carried) {
        (Some(key_file), _) => key_to_install(data_dir, key_file)?,
        (None, Some(text)) => carried_key(data_dir, text, file)?,
        (None, None) => None,
    };
    let had_key = path.exists();
    if let Some((key, text)) = &given {
        encryption::check_snapshot(data_dir, key, file)?;
        if had_key && own_key(&path)?.is_none() {
            std::fs::rename(&path, path.with_extension("damaged")).context("move the damaged key aside")?;
        }
        ClusterKey::install(&path, text)?;
    } else if let Some(key) = own_key(&path)? {
        encryption::check_snapshot(data_dir, &key, file)?;
    } else {
        bail!(
            "{} is missing or damaged: use `coracle snapshot restore FILE --cluster-key KEY`, where KEY is a copy of \
             DATA/server/cluster.key from a server of that cluster. A token cannot decrypt a snapshot",
            path.display()
        );
    }
    let (head, mut kept) = (coracle_raft::snapshot_head(file)?, None);
    let restored = ordered(data_dir, Some(&head), options.is_drill, &mut || {
        kept = coracle_raft::restore(&settings::db(data_dir), file, Memo::read(data_dir).identity)?.kept;
        Ok(())
    });
    restored.inspect_err(|_| {
        if !had_key {
            // If this fails too, the next restore replaces the key.
            let _ = std::fs::remove_file(&path);
        }
    })?;
    // The copy may be newer than the snapshot; keys and tokens that were replaced since, and revocations, are taken from it.
    record::set_aside(data_dir).context("move the copy of the keys aside")?;
    if let Some(replaced) = kept.as_ref().filter(|kept| kept.is_file()) {
        // The memo may be seconds old, or lost.
        let mut removed = Vec::new();
        coracle_raft::read_snapshot(replaced, |row| removed.extend(memo::removed_id(&row.key)))?;
        Memo::update(data_dir, &mut |memo| memo.removed.extend(removed.drain(..)))?;
    }
    own_name::note_restored(data_dir, &head.members.into_iter().map(|member| member.name).collect::<Vec<_>>())?;
    cancel_note(data_dir).map(|()| kept)
}

/// An action that was noted before a restore or a reset would discard its result.
fn cancel_note(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(NOTE);
    let removed = std::fs::remove_file(&path).and_then(|()| std::fs::File::open(data_dir.join("server"))?.sync_all());
    match removed {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("remove {}", path.display())),
    }
}

/// The key in `key_file` and the file's text; `None` when the folder has that key already. A key under which no server has run is
/// replaceable.
///
/// # Errors
/// The file holds no key, or the folder has another one in use.
pub fn key_to_install(data_dir: &Path, key_file: &Path) -> anyhow::Result<Option<(ClusterKey, String)>> {
    let text = coracle_schema::text::read(key_file)?;
    let (given, path) = (ClusterKey::parse(key_file, &text)?, data_dir.join(CLUSTER_KEY));
    match own_key(&path)? {
        Some(own) if own.text() == given.text() => Ok(None),
        Some(_) if record::has_copy(data_dir) => bail!(
            "{} is in use and differs from --cluster-key. To restore a snapshot of this cluster, omit --cluster-key; \
             to replace this cluster with another, choose an empty --data-dir, or run `coracle uninstall` first, which \
             deletes the snapshots and volumes in this one",
            path.display()
        ),
        _ => Ok(Some((given, text))),
    }
}

/// Notes what is to be done with the folder when the program starts again; until then nothing has changed.
///
/// # Errors
/// It cannot be written.
pub fn note(data_dir: &Path, action: &RestartAction) -> anyhow::Result<()> {
    files::write_durably(&data_dir.join(NOTE), &serde_json::to_vec(action)?, 0o600)
        .context("record the action for the next start")
}

/// Does what was noted. A snapshot that cannot be restored is a finding and leaves everything as it was.
///
/// # Errors
/// The folder cannot be used.
pub async fn act_on_note(data_dir: &Path, findings: &Findings) -> anyhow::Result<()> {
    coracle_raft::resume(&settings::db(data_dir)).context("set the outdated cluster data aside")?;
    let path = data_dir.join(NOTE);
    let bytes = match std::fs::read(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Staging::clear(data_dir);
            return Ok(());
        }
        bytes => bytes.with_context(|| path.display().to_string())?,
    };
    let action = serde_json::from_slice(&bytes).unwrap_or_else(|error| {
        // The other actions are decided again when their cause is seen again.
        tracing::warn!(%error, file = %path.display(), "ignoring a damaged file; if a restore was pending, repeat it");
        RestartAction::Reload
    });
    match action {
        RestartAction::Reload => {}
        RestartAction::Forget => forget(data_dir).await?,
        RestartAction::Follow { servers, had_opened } => {
            remembered::write(data_dir, &servers)?;
            forget(data_dir).await?;
            let kept = aside::list(&settings::db(data_dir)).pop();
            if let Some(kept) = kept.filter(|kept| had_opened && kept.reason == Reason::Superseded) {
                Memo::update(data_dir, &mut |memo| memo.abandoned = Some(kept.path.clone()))?;
            }
        }
        RestartAction::Return { servers, from, to } => {
            remembered::write(data_dir, &servers)?;
            let db = settings::db(data_dir);
            let kept = coracle_tasks::spawn_blocking(move || coracle_raft::revert(&db, from, to)).await?;
            let kept = kept.context("set the state of the reset aside")?;
            tracing::warn!(?kept, "set the state of the reset aside; this server is rejoining the majority");
        }
        RestartAction::SetAside(reason) => {
            let db = settings::db(data_dir);
            let kept = coracle_tasks::spawn_blocking(move || coracle_raft::set_aside(&db, reason)).await?;
            let kept = kept.context("set the cluster data aside")?;
            tracing::warn!(?reason, ?kept, "set the cluster data aside; this server is rejoining its cluster");
        }
        RestartAction::Restore(file) => {
            let options = RestoreOptions { force: true, ..RestoreOptions::default() };
            match restore_from(data_dir, None, &file.to_string_lossy(), options).await {
                Ok(report) => tracing::info!(report, "the snapshot is restored"),
                Err(error) => {
                    let what = format!("the snapshot was not restored; the server keeps its previous state: {error:#}");
                    findings.set(Code::Restore, Some(Finding::new(what, RESTORE_REMEDY)));
                }
            }
        }
    }
    // After it: doing it twice is harmless.
    cancel_note(data_dir)?;
    Staging::clear(data_dir);
    Ok(())
}

async fn forget(data_dir: &Path) -> anyhow::Result<()> {
    let db = settings::db(data_dir);
    let kept = coracle_tasks::spawn_blocking(move || coracle_raft::forget(&db)).await?;
    let kept = kept.context("set the outdated cluster data aside")?.map(|kept| kept.display().to_string());
    tracing::warn!(kept, "set the outdated cluster data aside; this server is rejoining its cluster");
    Ok(())
}
