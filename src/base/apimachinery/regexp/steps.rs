//! Counted work.

/// Steps between two checkpoints of the unit of work.
const CHECKPOINT_INTERVAL: u64 = 1024;

/// What compiling and matching may still take. A step is about 5 ns: one byte of a usual search.
#[derive(Debug)]
pub struct Steps(u64);

/// The work was not finished. This is neither a match nor a mismatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("matching takes too many steps")]
pub struct Exhausted;

impl Steps {
    pub const fn new(count: u64) -> Self {
        Self(count)
    }

    pub fn left(&self) -> u64 {
        self.0
    }

    /// Takes steps, or all that are left.
    ///
    /// # Errors
    /// There are not so many.
    #[inline]
    pub fn spend(&mut self, count: u64) -> Result<(), Exhausted> {
        let before = self.0;
        self.0 = before.saturating_sub(count);
        if count > before % CHECKPOINT_INTERVAL {
            coracle_tasks::budget::checkpoint();
        }
        if count <= before { Ok(()) } else { Err(Exhausted) }
    }
}
