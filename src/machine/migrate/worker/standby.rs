//! `coracle migrate --standby`: ends the freeze of a migration whose worker is gone.
//!
//! systemd restarts a worker that crashes, but not one that was stopped, or whose unit or binary was removed. The standby has a unit and
//! a binary of its own. It only requests the way back, and the worker decides under its lock, so a late request discards no write.
//!
//! It runs on the first server alone. Coracle starts there first, so only that journal proves that Coracle has accepted no write.

use std::path::Path;
use std::time::Duration;

use crate::switch::journal::{Journal, Request};
use crate::switch::service::{self, WORKER};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive polls without a worker. They take much longer than systemd needs to restart one.
const MISSED_POLLS: u32 = 30;

/// Returns when the freeze has ended, or must no longer end by itself. `installed` is the path of the binary, which may be gone.
pub async fn run(installed: &Path) -> anyhow::Result<()> {
    let is_needed = || anyhow::Ok(Journal::load()?.is_some_and(|journal| journal.can_thaw_unattended()));
    while await_loss(is_needed, super::is_running).await? {
        service::repair_worker(installed)?;
        if !Request::is_pending() {
            Request::Abandon.save()?;
        }
        service::systemctl(&["restart", WORKER])?;
    }
    Ok(())
}

/// Returns true when the worker is gone, and false when that no longer matters.
async fn await_loss(
    is_needed: impl Fn() -> anyhow::Result<bool>,
    mut is_running: impl FnMut() -> bool,
) -> anyhow::Result<bool> {
    let mut missed = 0;
    while is_needed()? {
        missed = if is_running() { 0 } else { missed + 1 };
        if missed == MISSED_POLLS {
            return Ok(true);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_uninterrupted_absence_counts() {
        let mut polls = 0;
        let returns_once = || {
            polls += 1;
            polls == MISSED_POLLS
        };
        assert!(await_loss(|| Ok(true), returns_once).await.unwrap());
        assert_eq!(polls, 2 * MISSED_POLLS);
        assert!(!await_loss(|| Ok(false), || false).await.unwrap());
    }
}
