//! Distinguishes a starved request from a busy machine, by comparison with a server that has no other clients.

use std::sync::mpsc::channel;
use std::time::Duration;

use crate::harness::Server;

/// Requests that finish sooner pass without the cost of a comparison.
const HEAD_START: Duration = Duration::from_millis(500);
/// A request is starved when the control server completes this many writes in a row while it waits.
const WRITES: usize = 10;

/// A server that shares only the processors and the disk with the one under test.
pub struct Control(Server);

impl Control {
    pub fn start() -> Control {
        Control(Server::start(&["--disable-agent"]))
    }

    /// Whether `request` succeeds without being starved. It needs its own timeout against a hang.
    pub fn is_served(&self, request: &(dyn Fn() -> bool + Sync)) -> bool {
        let (sender, outcome) = channel();
        let after_a_write = |_| {
            write(&self.0).unwrap();
            outcome.try_recv().ok()
        };
        std::thread::scope(|scope| {
            scope.spawn(move || sender.send(request()));
            outcome.recv_timeout(HEAD_START).ok().or_else(|| (0..WRITES).find_map(after_a_write)).unwrap_or(false)
        })
    }
}

/// Changes an object as the administrator.
fn write(server: &Server) -> Result<String, String> {
    let value = format!("value={}", rand::random::<u64>());
    server.kubectl_try(&["--request-timeout=60s", "annotate", "--overwrite", "namespace", "default", &value])
}
