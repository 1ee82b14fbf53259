//! A unit of a loop: work that is marked, has a budget, and is set aside when it exceeds that.

use std::future::poll_fn;
use std::pin::Pin;

use super::{Verdict, Work, overruns};
use crate::budget::{self, Budget, Exceeded, Owner};

/// Why [`Work::attempt`] has no result.
#[derive(Debug, PartialEq, Eq)]
pub struct SetAside {
    /// The message for an event, which comes with the first refusal only.
    pub message: Option<String>,
}

/// Why [`Work::attempt_future`] has no result.
#[derive(Debug, PartialEq, Eq)]
pub enum Unfinished {
    /// The object is set aside.
    SetAside(SetAside),
    /// Other work of its namespace holds the memory, so the caller has to retry.
    Postponed,
}

impl Work<'_> {
    /// Runs `work` unless the object is set aside, and sets it aside if it exceeds `budget`. For `version`, see [`Work::check`].
    ///
    /// # Errors
    /// The object is set aside.
    pub fn attempt<T>(
        self,
        budget: Budget,
        version: &dyn Fn() -> String,
        work: impl FnOnce() -> T,
    ) -> Result<T, SetAside> {
        self.admit(version)?;
        let outcome = self.run(|| budget.run(work));
        outcome.inspect(|_| self.finished()).map_err(|exceeded| self.overran(version(), exceeded))
    }

    /// As [`Work::attempt`], for `pin!(work)`, which runs concurrently with other work of its namespace.
    ///
    /// # Errors
    /// See [`Unfinished`].
    pub async fn attempt_future<F: Future + Unpin>(
        self,
        budget: Budget,
        version: &(dyn Fn() -> String + Sync),
        work: F,
    ) -> Result<F::Output, Unfinished> {
        self.admit(version).map_err(Unfinished::SetAside)?;
        let mut work = budget.drive_for(Some(self.owner()), work);
        let outcome = poll_fn(|context| self.run(|| Pin::new(&mut work).poll(context))).await;
        outcome.inspect(|_| self.finished()).map_err(|exceeded| match exceeded {
            Exceeded::Pool => {
                overruns::yield_to(self);
                Unfinished::Postponed
            }
            Exceeded::Memory(_) | Exceeded::Cpu(_) => Unfinished::SetAside(self.overran(version(), exceeded)),
        })
    }

    pub(super) fn owner(self) -> Owner {
        let (namespace, _) = self.key.split_once('/').unwrap_or_default();
        Owner::new(namespace, self.component)
    }

    fn admit(self, version: &dyn Fn() -> String) -> Result<(), SetAside> {
        budget::count_unit();
        match self.check(version) {
            Verdict::Admitted => Ok(()),
            Verdict::OverBudget => Err(SetAside { message: None }),
            Verdict::SetAside(message) => Err(SetAside { message }),
        }
    }

    /// Sets this version of the object aside.
    pub fn overran(self, version: String, exceeded: Exceeded) -> SetAside {
        let message = overruns::add(self, version, exceeded);
        SetAside { message: Some(format!("{message}; make it or the objects that it refers to smaller")) }
    }
}
