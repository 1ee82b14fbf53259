//! Whether k3s can start on its datastore. It takes a missing one for a new cluster, and keeps failing on a damaged one.
//!
//! Only damage that no crash can cause counts, because SQLite and etcd recover from a crash.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::{Datastore, sqlite};
use crate::switch::files;

const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";
const SQLITE_HEADER_BYTES: usize = 100;
const BOLT_MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_ne_bytes();
const BOLT_MAGIC_OFFSET: usize = 16;
/// Either of the first two pages suffices, and their size is that of the machine's pages.
const BOLT_META_PAGES: [usize; 4] = [0, 4 << 10, 16 << 10, 64 << 10];
const HEAD_BYTES: u64 = 65 << 10;
const INTACT_QUORUM: &str = "If a majority of the servers have intact etcd files, you need no restore: turn this server off. \
    On all other machines, run `coracle stop-pods` and stop Coracle's service. Turn off the agents that never moved. \
    Then revert each machine with --without and this server's name.\n";

/// Why a revert does not begin, and how to restore the datastore.
#[derive(Debug, thiserror::Error)]
#[error("k3s cannot start on its datastore, so nothing was stopped: {damage}\n{remedy}")]
pub struct Unusable {
    damage: Damage,
    remedy: String,
}

#[derive(Debug, thiserror::Error)]
enum Damage {
    #[error("{} is missing", .0.display())]
    Missing(PathBuf),
    #[error("{} cannot be read: {cause}", .path.display())]
    Unreadable { path: PathBuf, cause: io::Error },
    #[error("{} is not a database", .0.display())]
    Malformed(PathBuf),
    #[error("{} is incomplete", .0.display())]
    Incomplete(PathBuf),
}

impl Datastore {
    /// Inspects the files without changing them. `copy` is the folder of the copy.
    ///
    /// # Errors
    /// They are missing or plainly damaged.
    pub fn verify(&self, k3s_data_dir: &Path, copy: &Path) -> Result<(), Unusable> {
        let inspected = match self {
            Datastore::Sqlite { database } => inspect_sqlite(database),
            Datastore::Etcd { .. } => inspect_etcd(&k3s_data_dir.join("server/db/etcd/member")),
        };
        let Err(damage) = inspected else { return Ok(()) };
        let mut remedy = self.remedy(k3s_data_dir, copy);
        if matches!(self, Datastore::Etcd { .. }) {
            remedy.insert_str(0, INTACT_QUORUM);
        }
        Err(Unusable { damage, remedy })
    }

    fn remedy(&self, k3s_data_dir: &Path, copy: &Path) -> String {
        if !copy.is_dir() {
            return format!("There is no copy in {}. Restore a backup of k3s, or stay with Coracle.", copy.display());
        }
        let install = |name: &str, target: &Path| {
            format!("  sudo install -D -m 600 --backup=numbered {} {}", quoted(&copy.join(name)), quoted(target))
        };
        let mut lines = vec!["Restore the copy from before the migration, and then repeat the revert:".to_owned()];
        let token = k3s_data_dir.join("server/token");
        if !token.exists() && copy.join("token").exists() {
            lines.push(install("token", &token));
        }
        match self {
            Datastore::Sqlite { database } => {
                lines.extend([install("state.db-wal", &sqlite::log_of(database)), install("state.db", database)]);
            }
            // The restore needs the API port.
            Datastore::Etcd { .. } => lines.extend([
                "  # Give k3s the environment and the arguments of its service, except --server.".to_owned(),
                "  sudo systemctl stop coracle".to_owned(),
                format!(
                    "  sudo k3s server --data-dir={} --cluster-reset --cluster-reset-restore-path={}",
                    quoted(k3s_data_dir),
                    quoted(&copy.join("etcd-snapshot"))
                ),
                "  sudo systemctl start coracle".to_owned(),
                "On the other servers, move k3s's server/db away. \
                 See \"The copy of the datastore\" in docs/migrate.md."
                    .to_owned(),
            ]),
        }
        lines.join("\n")
    }
}

/// See <https://sqlite.org/fileformat.html#the_database_header>.
fn inspect_sqlite(database: &Path) -> Result<(), Damage> {
    let header = head(database)?;
    if header.len() < SQLITE_HEADER_BYTES || !header.starts_with(SQLITE_MAGIC) {
        return Err(Damage::Malformed(database.to_owned()));
    }
    // A log or a journal may have the pages that the file lacks.
    let resolved = database.canonicalize().unwrap_or_else(|_| database.to_owned());
    if length(&sqlite::log_of(&resolved)) > 0 || length(&sqlite::with_suffix(&resolved, "-journal")) > 0 {
        return Ok(());
    }
    let page_bytes = match u16::from_be_bytes([header[16], header[17]]) {
        1 => 1 << 16,
        bytes => u64::from(bytes),
    };
    let pages = u64::from(u32::from_be_bytes([header[28], header[29], header[30], header[31]]));
    // The first table begins on the second page.
    if length(database) < pages.max(2) * page_bytes { Err(Damage::Incomplete(database.to_owned())) } else { Ok(()) }
}

fn inspect_etcd(member: &Path) -> Result<(), Damage> {
    let database = member.join("snap/db");
    let pages = head(&database)?;
    let is_meta = |page: usize| pages.get(page + BOLT_MAGIC_OFFSET..).is_some_and(|rest| rest.starts_with(&BOLT_MAGIC));
    if !BOLT_META_PAGES.into_iter().any(is_meta) {
        return Err(Damage::Malformed(database));
    }
    let log = member.join("wal");
    let has_segment =
        files::entries(&log).iter().any(|path| path.extension().is_some_and(|it| it == "wal") && length(path) > 0);
    if has_segment { Ok(()) } else { Err(Damage::Missing(log.join("*.wal"))) }
}

fn head(path: &Path) -> Result<Vec<u8>, Damage> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut bytes)) {
        Ok(_) => Ok(bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Damage::Missing(path.to_owned())),
        Err(cause) => Err(Damage::Unreadable { path: path.to_owned(), cause }),
    }
}

fn length(path: &Path) -> u64 {
    path.metadata().map_or(0, |found| found.len())
}

fn quoted(path: &Path) -> String {
    format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"))
}
