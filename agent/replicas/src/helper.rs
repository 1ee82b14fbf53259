//! The program that the kernel runs for each event of DRBD. It bounds every freeze, also while no agent runs.
//!
//! It always exits with 0. A failure would break every resync, and after `fence-peer` the codes 3 to 7 would thaw the volume.

use std::fs;
use std::time::{Duration, Instant};

use coracle_apimachinery::error_chain::explain;
use coracle_volume_types::replicated::FREEZE_MAX;

use crate::Error;
use crate::drbd::RESOURCE_PREFIX;
use crate::machine::{HELPER, Machine, Scope, Session};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A killed agent keeps its locks while one of its threads waits for the frozen volume. The lock only spares a volume that is being
/// thawed, so giving up without it loses no data.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Exits if the kernel has started this process as its helper.
pub fn main_if_requested() {
    let mut arguments = std::env::args_os();
    if arguments.next().is_none_or(|name| name != HELPER) {
        return;
    }
    if arguments.next().is_some_and(|event| event == "fence-peer")
        && let Some(resource) = arguments.next()
        && let Some(id) = resource.to_str().and_then(|name| name.strip_prefix(RESOURCE_PREFIX))
    {
        bound_freeze(&Machine::this(), id, FREEZE_MAX, &log);
    }
    std::process::exit(0);
}

/// Returns when the copy is not frozen. The kernel also calls it during a promotion, and waits for it then.
pub(crate) fn bound_freeze(machine: &Machine, id: &str, limit: Duration, log: &dyn Fn(&str)) {
    let begun = Instant::now();
    loop {
        match frozen(machine, id) {
            Ok(None) => return,
            _ if begun.elapsed() < limit => std::thread::sleep(POLL_INTERVAL),
            _ => {
                if let Err(error) = give_up(machine, id, log) {
                    log(&format!("failed to give up the copy {id}: {}", explain(&error)));
                    std::thread::sleep(RETRY_DELAY);
                }
            }
        }
    }
}

fn frozen(machine: &Machine, id: &str) -> Result<Option<Session>, Error> {
    let Some(session) = machine.session(id)? else { return Ok(None) };
    Ok(machine.device(&session)?.is_some_and(|device| device.is_frozen).then_some(session))
}

fn give_up(machine: &Machine, id: &str, log: &dyn Fn(&str)) -> Result<(), Error> {
    let lock = machine.unheld_lock()?;
    lock.acquire(Scope::State(id), LOCK_TIMEOUT);
    let Some(session) = frozen(machine, id)? else { return Ok(()) };
    log(&format!("the replicated volume {} has been frozen for too long; killing its pods", session.volume));
    machine.give_up(&lock, &session)
}

/// The helper has no standard error, so it writes to the kernel's log.
fn log(message: &str) {
    let _ = fs::write("/dev/kmsg", format!("<3>coracle: {message}\n"));
}
