use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};

use coracle_common::grpc;
use sha2::{Digest, Sha256};

use super::*;

/// Each transaction raises a counter in rows on many pages. The program ends when its input does.
const WRITER: &str = "
import select, sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.executescript('PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF; CREATE TABLE kine(id INTEGER PRIMARY KEY, n, value)')
db.executemany('INSERT INTO kine VALUES (?, 0, zeroblob(10000))', [(id,) for id in range(200)])
db.executescript(sys.argv[2])
print(flush=True)
while not select.select([sys.stdin], [], [], 0.0002)[0]:
    db.execute('UPDATE kine SET n = n + 1 WHERE id % 50 = 0')
";
const READER: &str = "
import sqlite3, sys
db = sqlite3.connect(sys.argv[1])
for query in 'PRAGMA integrity_check', 'SELECT count(*) FROM kine', 'SELECT count(DISTINCT n) FROM kine WHERE id % 50 = 0':
    print(*db.execute(query).fetchone())
";

struct K3s {
    data_dir: tempfile::TempDir,
    writer: Child,
}

impl K3s {
    fn start(sql: &str) -> K3s {
        let data_dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let server = data_dir.path().join("server");
        fs::create_dir_all(server.join("db")).unwrap();
        fs::write(server.join("token"), "hunter2").unwrap();
        let mut command = Command::new("python3");
        command.args(["-c", WRITER]).arg(server.join("db/state.db")).arg(sql);
        let mut k3s = K3s { data_dir, writer: command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap() };
        k3s.writer.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        k3s
    }

    async fn copy(&self) -> Result<PathBuf, DatastoreError> {
        let folder = self.data_dir.path().join("copy");
        Datastore::locate(self.data_dir.path(), None).unwrap().copy(self.data_dir.path(), &folder).await?;
        Ok(folder)
    }
}

impl Drop for K3s {
    fn drop(&mut self) {
        let _ = self.writer.wait();
    }
}

fn assert_consistent(folder: &Path) {
    let output = Command::new("python3").args(["-c", READER]).arg(folder.join("state.db")).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "ok\n200\n1\n", "{output:?}");
}

#[tokio::test]
async fn a_copy_of_sqlite_is_consistent_during_writes_and_checkpoints() {
    let mut k3s = K3s::start("PRAGMA wal_autocheckpoint=50");
    for _ in 0..8 {
        assert_consistent(&k3s.copy().await.unwrap());
    }
    assert!(k3s.writer.wait().unwrap().success(), "a write has failed");
    assert_consistent(&k3s.copy().await.unwrap());
}

#[tokio::test]
async fn a_copy_is_private_and_has_the_token_and_the_rows_that_are_only_in_the_log() {
    let mut k3s = K3s::start("PRAGMA wal_autocheckpoint=0");
    k3s.writer.kill().unwrap();
    let folder = k3s.copy().await.unwrap();
    let mode = |name: &str| folder.join(name).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!([".", "state.db", "state.db-wal", "token"].map(mode), [0o700, 0o600, 0o600, 0o600]);
    assert_consistent(&folder);
    fs::create_dir(partial_of(&folder)).unwrap();
    discard(&folder).unwrap();
    assert_eq!(files::entries(k3s.data_dir.path()), [k3s.data_dir.path().join("server")]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_copy_leaves_only_the_earlier_one() {
    let k3s = K3s::start("PRAGMA journal_mode=DELETE; BEGIN EXCLUSIVE");
    let folder = k3s.data_dir.path().join("copy");
    files::write(&folder.join("state.db"), b"earlier", 0o600).unwrap();
    assert!(matches!(k3s.copy().await, Err(DatastoreError::Busy(_))));
    assert_eq!(fs::read(folder.join("state.db")).unwrap(), b"earlier");
    assert!(!partial_of(&folder).exists());
}

#[test]
fn the_datastore_is_found_where_k3s_finds_it() {
    let root = tempfile::tempdir().unwrap();
    for (endpoint, path) in [
        (None, Some("server/db/state.db")),
        (Some("sqlite://"), Some("server/db/state.db")),
        (Some("sqlite://own.db?_journal=WAL"), Some("server/own.db")),
        (Some("sqlite://file:/mnt/own.db"), Some("/mnt/own.db")),
        (Some("postgres://user:hunter2@db/k3s"), None),
        (Some("https://etcd:2379"), None),
    ] {
        let expected = path.map(|path| Datastore::Sqlite { database: root.path().join(path) });
        assert_eq!(Datastore::locate(root.path(), endpoint), expected, "{endpoint:?}");
    }
    fs::create_dir_all(root.path().join("server/db/etcd/member/wal")).unwrap();
    assert!(matches!(Datastore::locate(root.path(), Some("mysql://")), Some(Datastore::Etcd { .. })));
}

#[test]
fn the_check_reports_what_cannot_be_copied() {
    let root = tempfile::tempdir_in("/dev/shm").unwrap();
    let database = root.path().join("state.db");
    let sqlite = Datastore::Sqlite { database: database.clone() };
    let finding = |datastore: Option<&Datastore>| {
        let mut report = Report::default();
        check(datastore, root.path(), &root.path().join("new/copy"), &mut report);
        (report.items()[0].code, report.is_blocked())
    };
    assert_eq!(finding(None), ("datastore-not-copied", false));
    assert_eq!(finding(Some(&sqlite)), ("datastore-unreadable", true));
    fs::write(&database, "small").unwrap();
    assert_eq!(finding(Some(&sqlite)), ("datastore", false));
    File::create(super::sqlite::log_of(&database)).unwrap().set_len(disk(root.path()).0).unwrap();
    assert_eq!(finding(Some(&sqlite)), ("datastore-no-room", true));
}

async fn snapshot_of(blobs: Vec<Vec<u8>>) -> Result<Vec<u8>, DatastoreError> {
    let root = tempfile::tempdir().unwrap();
    let socket = root.path().join("socket");
    tokio::spawn(grpc::serve(grpc::listen(&socket).unwrap(), move |_| {
        let (sender, receiver) = tokio::sync::mpsc::channel(8);
        for blob in blobs.clone() {
            sender.try_send(etcd::SnapshotResponse { blob }).unwrap();
        }
        std::future::ready(Ok(grpc::Reply::stream(receiver)))
    }));
    let target = root.path().join("snapshot");
    etcd::download(Box::new(tokio::net::UnixStream::connect(&socket).await.unwrap()), &target).await?;
    Ok(fs::read(target).unwrap())
}

#[tokio::test]
async fn a_snapshot_of_etcd_must_end_with_its_hash() {
    let blobs = vec![b"data".to_vec(), b"base".to_vec(), Sha256::digest(b"database").to_vec()];
    assert_eq!(snapshot_of(blobs.clone()).await.unwrap(), blobs.concat());
    for incomplete in [&blobs[..0], &blobs[..2], &blobs[1..]] {
        assert!(matches!(snapshot_of(incomplete.to_vec()).await, Err(DatastoreError::Checksum)));
    }
}

#[tokio::test]
async fn the_printed_commands_restore_a_damaged_sqlite_database() {
    let mut k3s = K3s::start("PRAGMA wal_autocheckpoint=0");
    k3s.writer.kill().unwrap();
    k3s.writer.wait().unwrap();
    let copy = k3s.copy().await.unwrap();
    let root = k3s.data_dir.path();
    let verify = || Datastore::locate(root, None).unwrap().verify(root, &copy);
    let run =
        |script: &str| assert!(Command::new("sh").args(["-ec", script]).current_dir(root).status().unwrap().success());
    verify().unwrap();
    for (damage, expected) in [
        ("rm server/db/state.db-wal", "is incomplete"),
        ("truncate -s 16384 server/db/state.db", "is incomplete"),
        ("truncate -s 0 server/db/state.db", "is not a database"),
        ("seq 1000 >server/db/state.db", "is not a database"),
        ("rm -r server", "is missing"),
    ] {
        run(damage);
        let refusal = verify().unwrap_err().to_string();
        assert!(refusal.contains(expected), "{damage}: {refusal}");
        for command in refusal.lines().filter_map(|line| line.strip_prefix("  sudo ")) {
            run(command);
        }
        verify().unwrap();
        // The reader merges the log into the database.
        assert_consistent(&root.join("server/db"));
        verify().unwrap();
    }
    assert_eq!(fs::read(root.join("server/token")).unwrap(), b"hunter2");
    run("rm -r server copy");
    assert!(verify().unwrap_err().to_string().contains("There is no copy"));
}

#[test]
fn an_etcd_member_needs_a_log_and_one_meta_page() {
    let root = tempfile::tempdir().unwrap();
    let member = root.path().join("server/db/etcd/member");
    let datastore = Datastore::Etcd { addresses: Vec::new() };
    let verify = || datastore.verify(root.path(), root.path()).map_err(|refusal| refusal.to_string());
    let write_meta = |page: usize| {
        let bytes = [vec![0; page + 16], 0xED0C_DAED_u32.to_ne_bytes().to_vec()].concat();
        files::write(&member.join("snap/db"), &bytes, 0o600).unwrap();
    };
    assert!(verify().unwrap_err().contains("--cluster-reset-restore-path="));
    write_meta(0);
    assert!(verify().unwrap_err().contains("*.wal is missing"));
    files::write(&member.join("wal/0-0.wal"), b"entries", 0o600).unwrap();
    for (page, is_usable) in [(0, true), (4096, true), (65536, true), (7, false)] {
        write_meta(page);
        assert_eq!(verify().is_ok(), is_usable, "{page}");
    }
}
