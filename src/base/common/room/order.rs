//! The one order in which a disk is relieved. Nothing here touches a disk.

use coracle_apimachinery::ordering::Order;

use super::{Amount, SIGNIFICANT};

/// Bounds [`least_gain`], in multiples of [`SIGNIFICANT`].
const MAX_FACTOR: u64 = 256;
/// What nobody misses is freed beyond the shortage by so many multiples of [`SIGNIFICANT`], so that the next writes fit too.
const SLACK_FACTOR: u64 = 16;

/// What takes room, in the order in which it goes. Anything else is never removed for room: volumes, tagged pushed images,
/// imported images that a workload names, snapshots, the store, and the files of other programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// An unused image that a registry has.
    PulledImage,
    /// The files of pushed images that were removed.
    RemovedImage,
    /// Unused pushed images that have lost their tags.
    SupersededImage,
    /// The parts of pushes that seem abandoned.
    AbandonedPush,
    /// Temporary copies of volumes and the files of ended containers. Their size is not known.
    Leftovers,
    /// The logs of deleted pods.
    OldLogs,
    /// A pod whose volume keeps growing beyond its claim. Stopping it frees nothing, but it would take whatever is freed.
    OvergrownPod,
    /// An imported image that no workload names.
    UnnamedImport,
    /// The next pod in rank, with the ephemeral storage of all pods that could be evicted.
    EphemeralPod,
    DeletedVolume,
    /// Any other pod that keeps filling the disk. Stopping it frees nothing, and saves the store.
    GrowingPod,
}

impl Kind {
    /// The last kind that a request for room may cost. Later ones are only copies, or somebody's running work.
    pub const EXPENDABLE: Self = Self::AbandonedPush;

    pub(super) fn is_pod(self) -> bool {
        matches!(self, Self::OvergrownPod | Self::EphemeralPod | Self::GrowingPod)
    }

    fn is_data(self) -> bool {
        matches!(self, Self::UnnamedImport | Self::DeletedVolume)
    }
}

/// What makes a removal worth its cost, if the whole need cannot be met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// Nothing does: a write fits or does not.
    Whole,
    /// A gain of [`least_gain`], and for data a gain of half of what is wanted.
    Relief,
    /// Any gain, and for data the same as with [`Goal::Relief`]. This is the garbage collection of images.
    Collection,
    /// Even an empty disk would be below the threshold, which is how administrators test eviction. Everything in reach goes.
    Forced,
}

/// Why room is reclaimed.
#[derive(Clone, Copy, Debug)]
pub struct Need {
    /// What should be available.
    pub wanted: Amount,
    /// The last kind that may go.
    pub reach: Kind,
    pub goal: Goal,
}

/// The gain that is worth evictions below a threshold. It is not the deficit, since a file that grows slowly would then take one
/// pod after another.
pub fn least_gain(threshold: Amount) -> Amount {
    threshold.combine(SIGNIFICANT, |threshold, unit| (threshold / 4).clamp(unit, unit * MAX_FACTOR))
}

/// The indexes of the items that go next. They are of one kind, and the caller measures again before it asks for more.
/// Within a kind, `items` begins with what should go first.
pub(super) fn next(items: &[(Kind, Amount)], need: Need, lack: Amount) -> Vec<usize> {
    // Some file systems derive their free inodes from their free blocks, so the bytes come first.
    let of = |amount: Amount| if lack.bytes > 0 { amount.bytes } else { amount.inodes };
    let (kind, size) = (|at: usize| items[at].0, |at: usize| of(items[at].1));
    let total = |chosen: &[usize]| chosen.iter().map(|at| size(*at)).fold(0, u64::saturating_add);
    let mut chosen: Vec<usize> = (0..items.len()).filter(|at| kind(*at) <= need.reach).collect();
    chosen.order_by_key(|at| (kind(*at), *at));
    let is_unmeasured = |at: usize| matches!(kind(at), Kind::Leftovers | Kind::OvergrownPod | Kind::GrowingPod);
    let is_forced = need.goal == Goal::Forced;
    chosen.retain(|at| is_forced || is_unmeasured(*at) || size(*at) > 0);

    if total(&chosen) < of(lack) && !is_forced {
        if need.goal == Goal::Whole {
            return Vec::new();
        }
        if total(&chosen) < of(need.wanted) / 2 {
            chosen.retain(|at| !kind(*at).is_data());
            if need.goal == Goal::Relief && total(&chosen) < of(least_gain(need.wanted)) {
                chosen.retain(|at| is_unmeasured(*at));
            }
        }
    }

    let is_cheap = chosen.first().is_some_and(|at| kind(*at) < Kind::OvergrownPod);
    let slack = if is_cheap { (of(need.wanted) / 4).min(of(SIGNIFICANT) * SLACK_FACTOR) } else { 0 };
    let mut freed = 0_u64;
    chosen.retain(|at| {
        let is_needed = freed < of(lack).saturating_add(slack);
        if is_needed {
            freed = freed.saturating_add(size(*at));
        }
        is_needed
    });
    if !is_cheap {
        // What a later item makes unnecessary is spared.
        for position in (0..chosen.len()).rev() {
            let at = chosen[position];
            if !is_unmeasured(at) && freed.saturating_sub(size(at)) >= of(lack) {
                freed -= size(at);
                chosen.remove(position);
            }
        }
    }
    let Some(first) = chosen.first().map(|at| kind(*at)) else { return chosen };
    chosen.retain(|at| kind(*at) == first);
    if first.is_pod() {
        chosen.truncate(1);
    }
    chosen
}
