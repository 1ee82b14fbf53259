//! Divides the free space of a repository's directory among the uploads that run at the same time.
//!
//! Nothing is stored, because a new leader ends the Jobs of the previous one before it starts any.

use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct Space(Mutex<State>);

#[derive(Default)]
struct State {
    /// The sum of all allotments.
    allotted: u64,
    /// What will be free once they are used up. Subtracting them from a later measurement would count their written part twice.
    remaining: u64,
}

/// The bytes that a running upload may add. If it is just dropped, all count as written.
pub(crate) struct Allotment<'a> {
    space: &'a Space,
    bytes: u64,
}

impl Space {
    /// Allots `bytes` if `fits` accepts what other uploads leave of the `free` bytes, which the caller has just measured.
    pub fn allot(&self, bytes: u64, free: u64, fits: impl FnOnce(u64) -> bool) -> Option<Allotment<'_>> {
        let mut state = self.0.lock();
        let available = state.remaining.clamp(free.saturating_sub(state.allotted), free);
        if !fits(available) {
            return None;
        }
        state.remaining = available.saturating_sub(bytes);
        state.allotted = state.allotted.saturating_add(bytes);
        Some(Allotment { space: self, bytes })
    }
}

impl Allotment<'_> {
    /// Ends it after an upload that has `added` so many bytes.
    pub fn settle(self, added: u64) {
        let mut state = self.space.0.lock();
        state.remaining = state.remaining.saturating_add(self.bytes).saturating_sub(added);
        // Dropping `self` locks it again.
        drop(state);
    }
}

impl Drop for Allotment<'_> {
    fn drop(&mut self) {
        let mut state = self.space.0.lock();
        state.allotted = state.allotted.saturating_sub(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_of_a_running_upload_counts_once() {
        let space = Space::default();
        let allot = |bytes, free, expected: u64| space.allot(bytes, free, |available| available == expected).unwrap();
        let first = allot(600, 1000, 1000);
        // The first has written 500 bytes.
        let second = allot(300, 500, 400);
        drop(allot(0, 500, 100));
        second.settle(10);
        drop(allot(0, 490, 390));
        // Another program has filled the disk.
        drop(allot(0, 20, 20));
        drop(first);
        drop(allot(0, 700, 700));
    }
}
