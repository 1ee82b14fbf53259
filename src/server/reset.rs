//! Beginning anew, with no server running in the folder: one member again (`coracle server --cluster-reset`), or one member with
//! the state of a snapshot. The other servers notice by themselves that their cluster has a new incarnation and join that.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::time::SystemTime;

use anyhow::{Context, bail};
use bytes::Bytes;
use coracle_auth::pki::{CLUSTER_KEY, ClusterKey, files, record};
use coracle_backup::offsite::Offsite;
use coracle_backup::offsite::source::Staging;
use coracle_common::findings::{Finding, Findings};
use coracle_common::join::CaHash;
use coracle_raft::id_text::from_text;
use http::Request;
use http_body_util::Full;

use super::cluster::{Member, remembered};
use super::keys::Keyring;
use super::peers::Peers;
use super::{RestartAction, Settings, encryption, own_name, settings};

/// What is to be done at the next start, under the data folder.
const NOTE: &str = "server/again.json";
/// How long each of the other servers may take to say that it lives.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// `coracle server --cluster-reset [--cluster-reset-restore-path FILE]`: does it and ends.
///
/// # Errors
/// It would be wrong, or cannot be done.
pub async fn run(settings: &Settings) -> anyhow::Result<()> {
    let db = settings.db();
    if let Some(file) = &settings.restore_path {
        let (configured, resolv_conf) = (settings.snapshots.s3.clone(), settings.node.resolv_conf.clone());
        let offsite = Offsite::without_server(configured, Default::default(), resolv_conf);
        let origin = restore_from(&settings.data_dir, &offsite, &file.to_string_lossy(), None).await?;
        println!(
            "The state of {origin} is restored. Start the server as usual, without --cluster-reset; the other servers \
             rejoin automatically."
        );
        return Ok(());
    }
    if !db.join("wal").exists() {
        bail!("--cluster-reset: {} holds no cluster", settings.data_dir.display());
    }
    refuse_if_alive(settings, &db).await?;
    coracle_tasks::spawn_blocking(move || coracle_raft::reset(&db)).await?.context("--cluster-reset")?;
    // The record may be sealed with a key that only the lost servers had.
    record::set_aside(&settings.data_dir).context("move the copy of the keys aside")?;
    println!(
        "This server is now a single-server cluster. Start it as usual, without --cluster-reset; the other servers \
         rejoin automatically when they come back."
    );
    Ok(())
}

/// Others that live and would be a majority together with this server make a reset wrong: two clusters would go on.
async fn refuse_if_alive(settings: &Settings, db: &Path) -> anyhow::Result<()> {
    let own = coracle_raft::member_id(db)?;
    let Some(keys) = Keyring::cached(&settings.data_dir)? else { return Ok(()) };
    let members = remembered::read(&settings.data_dir);
    if members.len() == 1 {
        bail!("--cluster-reset: this server is already a single-server cluster; start it without that flag");
    }
    let peers = Peers::new(own, SystemTime::UNIX_EPOCH);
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
    let Ok(request) = Request::get("/livez").header("host", "kubernetes").body(Full::new(Bytes::new())) else {
        return false;
    };
    matches!(tokio::time::timeout(ANSWER_TIMEOUT, peers.request(id, &member.address, request)).await, Ok(Ok(_)))
}

/// Gives the folder the state of a snapshot, and the key in `key_file` if it has none in use. Nothing is written before both are
/// checked.
///
/// # Errors
/// The file is no snapshot, the cluster key is missing or wrong, or the folder cannot be used.
pub async fn restore(data_dir: &Path, file: &Path, key_file: Option<&Path>) -> anyhow::Result<()> {
    let (dir, from, key_file) = (data_dir.to_owned(), file.to_owned(), key_file.map(Path::to_owned));
    let restored = coracle_tasks::spawn_blocking(move || restore_now(&dir, &from, key_file.as_deref(), None));
    restored.await?.with_context(|| format!("restore {}", file.display()))
}

/// As [`restore`], from a file, a sealed file or S3. Returns the path or URL that `source` stood for.
///
/// # Errors
/// As [`restore`] and [`Offsite::fetch`].
pub async fn restore_from(
    data_dir: &Path,
    offsite: &Offsite,
    source: &str,
    key_file: Option<&Path>,
) -> anyhow::Result<String> {
    let fetched = Box::pin(offsite.fetch(source, data_dir)).await?;
    let (dir, key_file, file, carried) =
        (data_dir.to_owned(), key_file.map(Path::to_owned), fetched.file, fetched.cluster_key);
    let restored = coracle_tasks::spawn_blocking(move || restore_now(&dir, &file, key_file.as_deref(), carried));
    restored.await?.with_context(|| format!("restore {}", fetched.origin))?;
    Ok(fetched.origin)
}

/// The key that was sealed with a snapshot, unless the directory belongs to a cluster whose own key decides.
fn carried_key(data_dir: &Path, text: String, file: &Path) -> anyhow::Result<Option<(ClusterKey, String)>> {
    let path = data_dir.join(CLUSTER_KEY);
    let text = match ClusterKey::load(&path)?.filter(|_| record::has_copy(data_dir)) {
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

fn restore_now(data_dir: &Path, file: &Path, key_file: Option<&Path>, carried: Option<String>) -> anyhow::Result<()> {
    let path = data_dir.join(CLUSTER_KEY);
    let given = match (key_file, carried) {
        (Some(key_file), _) => key_to_install(data_dir, key_file)?,
        (None, Some(text)) => carried_key(data_dir, text, file)?,
        (None, None) => None,
    };
    let had_key = path.exists();
    if let Some((key, text)) = &given {
        encryption::check_snapshot(data_dir, key, file)?;
        ClusterKey::install(&path, text)?;
    } else if let Some(key) = ClusterKey::load(&path)? {
        encryption::check_snapshot(data_dir, &key, file)?;
    } else {
        bail!(
            "{} is missing: use `coracle snapshot restore FILE --cluster-key KEY`, where KEY is a copy of \
             DATA/server/cluster.key from a server of that cluster. A token cannot decrypt a snapshot",
            path.display()
        );
    }
    let restored = coracle_raft::restore(&settings::db(data_dir), file).inspect_err(|_| {
        if !had_key {
            // If this fails too, the next restore replaces the key.
            let _ = std::fs::remove_file(&path);
        }
    })?;
    // The copy may be newer than the snapshot; the tokens of then are good again, unless keys were replaced or nodes revoked since.
    record::set_aside(data_dir).context("move the copy of the keys aside")?;
    own_name::note_restored(data_dir, &restored.former_members)
}

/// The key in `key_file` and the file's text; `None` when the folder has that key already. A key under which no server has run is
/// replaceable.
///
/// # Errors
/// The file holds no key, or the folder has another one in use.
pub fn key_to_install(data_dir: &Path, key_file: &Path) -> anyhow::Result<Option<(ClusterKey, String)>> {
    let text = coracle_schema::text::read(key_file)?;
    let (given, path) = (ClusterKey::parse(key_file, &text)?, data_dir.join(CLUSTER_KEY));
    match ClusterKey::load(&path)? {
        Some(own) if own.text() == given.text() => Ok(None),
        Some(_) if record::has_copy(data_dir) => bail!(
            "{} is in use and differs from --cluster-key. To restore a snapshot of this cluster, omit --cluster-key; \
             to replace this cluster with another, run `coracle uninstall` first or choose an empty --data-dir",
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
    match serde_json::from_slice(&bytes).with_context(|| path.display().to_string())? {
        RestartAction::Reload => {}
        RestartAction::Forget => {
            let db = settings::db(data_dir);
            let forgotten = coracle_tasks::spawn_blocking(move || coracle_raft::forget(&db)).await?;
            forgotten.context("remove the outdated cluster data")?;
            tracing::info!("removed the outdated cluster data; this server is rejoining its cluster");
        }
        RestartAction::SetAside(reason) => {
            let db = settings::db(data_dir);
            let kept = coracle_tasks::spawn_blocking(move || coracle_raft::set_aside(&db, reason)).await?;
            let kept = kept.context("set the cluster data aside")?;
            tracing::warn!(?reason, ?kept, "set the cluster data aside; this server is rejoining its cluster");
        }
        RestartAction::Restore(file) => match restore(data_dir, &file, None).await {
            Ok(()) => tracing::info!(file = %file.display(), "the snapshot is restored"),
            Err(error) => {
                let what = format!("the snapshot was not restored; the server keeps its previous state: {error:#}");
                findings.set(
                    "restore",
                    Some(Finding::new(what, "correct the cause and restore it again, or restart the server")),
                );
            }
        },
    }
    // After it: doing it twice is harmless.
    std::fs::remove_file(&path).with_context(|| path.display().to_string())?;
    Staging::clear(data_dir);
    Ok(())
}
