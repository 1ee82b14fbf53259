//! Threads with one single-threaded runtime and one connection pool each.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use coracle_tasks::Task;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::upstream::Pool;

/// Another thread starts when each has this many connections. Fewer threads handle more events for each wake-up.
const CONNECTIONS_PER_THREAD: usize = 32;
const MAX_THREADS: usize = 16;

pub(crate) struct Worker {
    pub runtime: Handle,
    pub pool: Arc<Pool>,
    pub connections: AtomicUsize,
    /// Its end ends the thread.
    _running: oneshot::Sender<()>,
}

pub(crate) struct Workers {
    all: Mutex<Vec<Arc<Worker>>>,
    limit: usize,
}

impl Default for Workers {
    fn default() -> Self {
        let limit = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
        Self { all: Mutex::default(), limit }
    }
}

impl Workers {
    /// The worker with the fewest connections.
    pub(crate) fn choose(&self) -> io::Result<Arc<Worker>> {
        let mut all = self.all.lock();
        match all.iter().min_by_key(|worker| worker.connections.load(Relaxed)).cloned() {
            Some(worker) if all.len() >= self.limit || worker.connections.load(Relaxed) < CONNECTIONS_PER_THREAD => {
                Ok(worker)
            }
            least => Worker::start().inspect(|worker| all.push(worker.clone())).or_else(|error| least.ok_or(error)),
        }
    }
}

impl Worker {
    fn start() -> io::Result<Arc<Self>> {
        let (running, stopped) = oneshot::channel::<()>();
        let (report, started) = std::sync::mpsc::sync_channel(1);
        std::thread::Builder::new().name("proxy".to_owned()).spawn(move || {
            match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = report.send(Ok(runtime.handle().clone()));
                    // The runtime catches the panics of its tasks, so this is one of its driver, which cannot be resumed.
                    // The agent reports the exit and starts another proxy.
                    if Task::IngressProxy.contain(&"runtime", || runtime.block_on(stopped)).is_none() {
                        std::process::exit(1);
                    }
                }
                Err(error) => drop(report.send(Err(error))),
            }
        })?;
        let runtime = started.recv().map_err(io::Error::other)??;
        Ok(Arc::new(Self { runtime, pool: Arc::default(), connections: AtomicUsize::new(0), _running: running }))
    }
}
