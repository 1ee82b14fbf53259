//! Makes tasks panic and lifts limits, for tests. Without debug assertions nothing here has an effect.
//!
//! A request reaches every running future of that name. If there is none, it reaches the next future, call or thread that starts.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{Critical, Task};

/// In the data directory, which only its owner can enter. A file in it with the name of a task is a request.
pub const FOLDER: &str = "inject-panics";
/// Beside [`FOLDER`]. A file in it at the start lifts the limit of that name, which leaves only the budget.
pub const LIFTED_FOLDER: &str = "lift-limits";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The number of requests for each name.
static REQUESTS: LazyLock<watch::Sender<BTreeMap<&str, u64>>> = LazyLock::new(watch::Sender::default);
/// Requests that have caused no panic yet.
static PENDING: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
static LIFTED: OnceLock<Vec<OsString>> = OnceLock::new();

/// Consumes the requests in [`FOLDER`] from now on, if it exists now.
pub fn follow(data_dir: &Path) {
    if cfg!(debug_assertions)
        && let Ok(files) = data_dir.join(LIFTED_FOLDER).read_dir()
    {
        LIFTED.get_or_init(|| files.flatten().map(|file| file.file_name()).collect());
    }
    let folder = data_dir.join(FOLDER);
    if cfg!(debug_assertions) && folder.is_dir() {
        consume(&folder);
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(POLL_INTERVAL);
                consume(&folder);
            }
        });
    }
}

/// Whether a test has lifted the limit `name`.
#[must_use]
pub fn is_lifted(name: &str) -> bool {
    cfg!(debug_assertions) && LIFTED.get().is_some_and(|names| names.iter().any(|lifted| lifted == name))
}

/// `limit`, unless a test has lifted it.
#[must_use]
pub fn liftable(name: &str, limit: usize) -> usize {
    if is_lifted(name) { usize::MAX / 2 } else { limit }
}

fn consume(folder: &Path) {
    let names = Task::ALL.iter().map(|task| task.name()).chain(Critical::ALL.iter().map(|task| task.name()));
    for name in names.filter(|name| std::fs::remove_file(folder.join(name)).is_ok()) {
        PENDING.lock().insert(name);
        REQUESTS.send_modify(|all| *all.entry(name).or_default() += 1);
    }
}

pub(crate) fn panic_if_pending(name: &'static str) {
    if cfg!(debug_assertions) && PENDING.lock().remove(name) {
        panic!("injected into {name}");
    }
}

pub(crate) async fn panic_on_request(name: &'static str) {
    let mut requests = REQUESTS.subscribe();
    let before = requests.borrow().get(name).copied();
    panic_if_pending(name);
    drop(requests.wait_for(|all| all.get(name).copied() != before).await);
    PENDING.lock().remove(name);
    panic!("injected into {name}");
}
