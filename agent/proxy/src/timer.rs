//! Timeouts that cost nothing while data flows.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep};

/// Stands for no limit, and cannot overflow an instant.
pub(crate) const FOREVER: Duration = Duration::from_secs(365 * 24 * 3600);
/// How long the rest of a refused request is discarded before its connection or stream is closed.
pub(crate) const LINGER: Duration = Duration::from_secs(5);

/// A timeout of the table, in which zero is no limit.
pub(crate) fn limit(configured: Option<Duration>, default: Duration) -> Duration {
    match configured {
        None => default,
        Some(Duration::ZERO) => FOREVER,
        Some(duration) => duration.min(FOREVER),
    }
}

/// Limits how long an operation stays pending. The timer is created when it first does.
#[derive(Default)]
pub(crate) struct Stall {
    sleep: Option<Pin<Box<Sleep>>>,
    armed: bool,
}

impl Stall {
    /// Whether the deadline has passed. `deadline` is evaluated once for each stall.
    pub(crate) fn expired(&mut self, cx: &mut Context<'_>, deadline: impl FnOnce() -> Instant) -> bool {
        if !std::mem::replace(&mut self.armed, true) {
            match &mut self.sleep {
                Some(sleep) => sleep.as_mut().reset(deadline()),
                None => self.sleep = Some(Box::pin(tokio::time::sleep_until(deadline()))),
            }
        }
        self.sleep.as_mut().is_some_and(|sleep| sleep.as_mut().poll(cx).is_ready())
    }

    pub(crate) fn end(&mut self) {
        self.armed = false;
    }
}
