//! The work for one object, under a budget and the quarantine.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use coracle_apimachinery::budget::{self, Budget, Exceeded};
use coracle_apimachinery::quarantine::{Verdict, Work};

use crate::objects::Objects;
use crate::table::Origin;

/// Less than for other objects, because the proxy of a small machine has 128 MiB in all.
const MEMORY: usize = 64 << 20;

thread_local! {
    static CACHED: Cell<i64> = const { Cell::new(0) };
}

#[cfg(test)]
type Hook = fn(&str, &str);

#[cfg(test)]
thread_local! {
    /// Runs at the start of each unit, with its component and key.
    pub(crate) static HOOK: Cell<Option<Hook>> = const { Cell::new(None) };
    /// Added to [`now`].
    pub(crate) static ELAPSED: Cell<std::time::Duration> = const { Cell::new(std::time::Duration::ZERO) };
}

/// Runs `work`, which changes nothing but its result and caches. `component` names the step for the quarantine. The error is a
/// message for users. An object beyond its budget is not set aside, because a change of an object that it names can repair it.
/// `may_recover` is set after a failure that a retry may not repeat.
pub(crate) fn run<T>(
    component: &str,
    objects: &Objects,
    origin: &Origin,
    may_recover: &mut bool,
    work: impl FnOnce() -> T,
) -> Result<T, String> {
    let (version, size) = objects.version_and_size(origin).unwrap_or_default();
    let key = key(origin);
    let marked = Work { component, key: &key };
    if marked.check(|| format!("{version:x}")) != Verdict::Admitted {
        return Err("it is set aside, because the server died while compiling it; change or delete it".to_owned());
    }
    budget::count_unit();
    let budget = Budget { memory: MEMORY, ..Budget::OBJECT }.with_input(size);
    #[cfg(test)]
    let work = || {
        HOOK.get().into_iter().for_each(|hook| hook(component, &key));
        work()
    };
    // A proxy has no quarantine, so a panic would end each new process too.
    let result = marked.run(|| catch_unwind(AssertUnwindSafe(|| budget.run(work))));
    marked.finished();
    *may_recover |= !matches!(result, Ok(Ok(_) | Err(Exceeded::Memory(_))));
    let result = result.map_err(|_| "compiling it failed with an internal error; see the log".to_owned())?;
    result.map_err(|exceeded| format!("compiling it takes {exceeded}; split it, or reduce the objects that it names"))
}

/// Releases a deleted object from the quarantine.
pub(crate) fn forget(component: &str, origin: &Origin) {
    Work { component, key: &key(origin) }.check(String::new);
}

/// Fills a cache that several objects share. That counts for the budget, but not for [`retained`].
pub(crate) fn cache<T>(fill: impl FnOnce() -> T) -> T {
    let before = retained();
    let value = fill();
    CACHED.set(budget::allocated() - before);
    value
}

/// The difference around a piece of work is the bytes that its result holds.
pub(crate) fn retained() -> i64 {
    budget::allocated() - CACHED.get()
}

/// The clock of retries and turns.
pub(crate) fn now() -> Instant {
    #[cfg(test)]
    return Instant::now() + ELAPSED.get();
    #[cfg(not(test))]
    Instant::now()
}

fn key(origin: &Origin) -> String {
    format!("{} {}", origin.kind.names().1.to_lowercase(), origin.name)
}
