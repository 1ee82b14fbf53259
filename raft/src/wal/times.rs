//! How long the writes of the log take. The deadlines that wait for a disk follow these times.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A disk that takes longer for one write counts as dead, not as slow.
pub(crate) const MAX_WRITE_TIME: Duration = Duration::from_secs(30);
/// After a member has written a vote, at most two more writes on other members precede the new leader's first message.
const WRITES_AFTER_VOTE: u32 = 3;

#[derive(Default)]
pub(crate) struct WriteTimes(Mutex<Times>);

#[derive(Default)]
struct Times {
    /// The start of the write that is in progress.
    begun: Option<Instant>,
    /// The duration of the last complete write.
    last: Duration,
    /// The shorter of the last two, which a single stall does not change.
    usual: Duration,
    vote: VoteWrite,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum VoteWrite {
    #[default]
    None,
    InProgress,
    Finished(Instant),
}

impl WriteTimes {
    pub(super) fn begin(&self) {
        self.0.lock().begun = Some(Instant::now());
    }

    pub(super) fn end(&self) {
        let mut times = self.0.lock();
        let took = times.begun.take().map_or(Duration::ZERO, |begun| begun.elapsed());
        times.usual = if times.last.is_zero() { took } else { times.last.min(took) };
        times.last = took;
    }

    pub fn begin_vote(&self) {
        self.0.lock().vote = VoteWrite::InProgress;
    }

    pub fn end_vote(&self) {
        self.0.lock().vote = VoteWrite::Finished(Instant::now());
    }

    /// The age of the write that is in progress.
    pub fn stalled(&self) -> Duration {
        self.0.lock().begun.map_or(Duration::ZERO, |begun| begun.elapsed())
    }

    /// The duration of the last write, or the age of the current one if that is longer.
    pub fn latency(&self) -> Duration {
        let stalled = self.stalled();
        stalled.max(self.0.lock().last)
    }

    pub fn is_dead(&self) -> bool {
        self.stalled() > MAX_WRITE_TIME
    }

    pub fn is_writing_vote(&self) -> bool {
        self.0.lock().vote == VoteWrite::InProgress
    }

    /// Whether the election of this member's last vote may still be waiting for disks like this one. Another election would undo it.
    pub fn is_election_pending(&self) -> bool {
        let times = self.0.lock();
        match times.vote {
            VoteWrite::None => false,
            VoteWrite::InProgress => true,
            VoteWrite::Finished(at) => at.elapsed() < (WRITES_AFTER_VOTE * times.usual).min(MAX_WRITE_TIME),
        }
    }
}
