//! How the seats of a server are divided between priority levels: by their shares at first, then by what each of them wants, within
//! the limits of what it lends and borrows.

use super::demand::Wanted;
use coracle_strategy::flow::rules::{LevelKind, LevelSpec};

/// How slowly a level gives up seats that it wanted before: the half-life is 5 minutes of adjustments every 10 s.
const SMOOTHING: f64 = 0.977;
/// A level that wants nothing still takes part in the division of what is left.
const TARGET_MIN: f64 = 0.001;
/// Halvings of the interval in which the fair proportion lies; enough for the last bit that matters.
const HALVINGS: usize = 50;

/// The seats that a level's configuration gives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    pub nominal: u32,
    /// What it keeps when others borrow all that it lends.
    pub min: u32,
    /// What it has when it borrows as much as it may.
    pub max: u32,
}

impl Bounds {
    /// What a level begins with: half of what it lends is lent.
    pub fn initial(&self) -> u32 {
        self.nominal - (self.nominal - self.min) / 2
    }
}

fn round(seats: f64) -> u32 {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "saturates, which is what is wanted")]
    let rounded = seats.round() as u32;
    rounded
}

/// Divides `total` seats by shares.
pub fn divide(total: u32, specs: &[LevelSpec]) -> Vec<Bounds> {
    let sum: f64 = specs.iter().map(|spec| f64::from(spec.shares)).sum();
    let bounds = |spec: &LevelSpec| {
        // Rounded up, so that the smallest share is worth a seat.
        let nominal = if sum > 0.0 { round((f64::from(total) * f64::from(spec.shares) / sum).ceil()) } else { 0 };
        let percent = |percent: u32| round(f64::from(nominal) * f64::from(percent) / 100.0);
        let borrows = spec.borrowing_limit_percent.map_or(total, percent);
        let min = nominal.saturating_sub(percent(spec.lendable_percent));
        Bounds { nominal, min, max: nominal.saturating_add(borrows) }
    };
    specs.iter().map(bounds).collect()
}

/// What a level wants, over time.
#[derive(Clone, Copy, Debug, Default)]
pub struct SmoothedDemand {
    /// The most since the last adjustment.
    pub max: u32,
    /// Grows at once, shrinks slowly.
    pub smoothed: f64,
}

impl SmoothedDemand {
    /// Takes in what was wanted since the last adjustment.
    pub fn update(&mut self, wanted: Wanted) {
        self.max = wanted.max;
        self.smoothed = wanted.envelope.max(SMOOTHING * self.smoothed + (1.0 - SMOOTHING) * wanted.envelope);
    }
}

/// The seats that each level may use until the next adjustment.
pub fn adjust(levels: &[(LevelKind, Bounds, SmoothedDemand)]) -> Vec<u32> {
    let exempt = |kind: LevelKind| kind == LevelKind::Exempt;
    // A level keeps what it used, up to its nominal seats; an exempt one whatever it used.
    let keeps = |(kind, bounds, want): &(LevelKind, Bounds, SmoothedDemand)| {
        bounds.min.max(if exempt(*kind) { want.max } else { want.max.min(bounds.nominal) })
    };
    let nominal: f64 = levels.iter().map(|(_, bounds, _)| f64::from(bounds.nominal)).sum();
    let used: f64 = levels.iter().filter(|l| exempt(l.0)).map(|l| f64::from(keeps(l))).sum();
    let left = nominal - used;
    let limited = || levels.iter().filter(|l| !exempt(l.0));
    let least: f64 = limited().map(|(_, bounds, _)| f64::from(bounds.min)).sum();
    let kept: f64 = limited().map(|l| f64::from(keeps(l))).sum();
    // Exempt requests took more than the others can lend: what is there above their minimum is divided in proportion.
    let short = (left < kept).then(|| if kept > least { ((left - least) / (kept - least)).max(0.0) } else { 0.0 });
    let proportion =
        if short.is_none() { fair_proportion(left, limited().map(|l| (keeps(l), l.1.max, l.2.smoothed))) } else { 0.0 };
    let seats = |level: &(LevelKind, Bounds, SmoothedDemand)| {
        let (bounds, keeps) = (level.1, keeps(level));
        match short {
            _ if exempt(level.0) => keeps,
            Some(part) => bounds.min + round(f64::from(keeps - bounds.min) * part),
            None => round(share(proportion, keeps, bounds.max, level.2.smoothed)),
        }
    };
    levels.iter().map(seats).collect()
}

/// What a level gets when each gets the same proportion of what it wants.
fn share(proportion: f64, least: u32, most: u32, wanted: f64) -> f64 {
    let (least, most) = (f64::from(least), f64::from(most));
    (proportion * wanted.max(least).max(TARGET_MIN)).clamp(least, most.max(least))
}

/// The proportion at which all shares add up to `seats`: the sum grows with it, so it is found by halving.
fn fair_proportion(seats: f64, levels: impl Iterator<Item = (u32, u32, f64)> + Clone) -> f64 {
    let sum = |proportion: f64| {
        levels.clone().map(|(least, most, wanted)| share(proportion, least, most, wanted)).sum::<f64>()
    };
    let (mut low, mut high) = (0.0, seats.max(1.0) / TARGET_MIN);
    for _ in 0..HALVINGS {
        let middle = low + (high - low) / 2.0;
        if sum(middle) < seats { low = middle } else { high = middle }
    }
    high
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(shares: u32, lendable_percent: u32) -> LevelSpec {
        LevelSpec { kind: LevelKind::Reject, shares, lendable_percent, borrowing_limit_percent: None }
    }

    fn want(max: u32) -> SmoothedDemand {
        SmoothedDemand { max, smoothed: f64::from(max) }
    }

    #[test]
    fn shares_of_a_fresh_cluster_are_upstreams() {
        // catch-all, exempt, global-default, leader-election, node-high, system, workload-high, workload-low
        let shares = [(5, 0), (0, 0), (20, 50), (10, 0), (40, 25), (30, 33), (40, 50), (100, 90)];
        let bounds = divide(600, &shares.map(|(shares, lendable)| spec(shares, lendable)));
        let seats: Vec<(u32, u32)> = bounds.iter().map(|b| (b.nominal, b.min)).collect();
        assert_eq!(seats, [(13, 13), (0, 0), (49, 24), (25, 25), (98, 73), (74, 50), (98, 49), (245, 24)]);
        assert_eq!(bounds[0].max, 613);
        assert_eq!(divide(600, &[spec(0, 0)])[0].nominal, 0);
    }

    #[test]
    fn a_busy_level_borrows_what_idle_ones_lend() {
        let bounds = divide(100, &[spec(50, 50), spec(50, 0)]);
        let level = |at: usize, wanted| (LevelKind::Reject, bounds[at], want(wanted));
        assert_eq!(adjust(&[level(0, 0), level(1, 200)]), [25, 75], "the first lends half of its own");
        assert_eq!(adjust(&[level(0, 200), level(1, 0)]), [50, 50], "the second lends nothing");
        assert_eq!(adjust(&[level(0, 200), level(1, 200)]), [50, 50], "nobody loses what it uses");
        assert_eq!(adjust(&[level(0, 40), level(1, 200)]), [40, 60]);
    }

    #[test]
    fn borrowing_has_its_limit() {
        let borrower = LevelSpec { borrowing_limit_percent: Some(10), ..spec(50, 0) };
        let bounds = divide(100, &[spec(50, 100), borrower]);
        assert_eq!(bounds[1].max, 55);
        let levels = [(LevelKind::Reject, bounds[0], want(0)), (LevelKind::Reject, bounds[1], want(200))];
        assert_eq!(adjust(&levels)[1], 55);
    }

    #[test]
    fn exempt_requests_take_from_what_others_lend_and_no_more() {
        let bounds = divide(100, &[spec(0, 0), spec(100, 40)]);
        let levels = |exempt, other| {
            adjust(&[(LevelKind::Exempt, bounds[0], want(exempt)), (LevelKind::Reject, bounds[1], want(other))])
        };
        assert_eq!(levels(20, 10), [20, 80]);
        assert_eq!(levels(20, 100), [20, 80]);
        assert_eq!(levels(500, 100), [500, 60]);
    }

    #[test]
    fn demand_is_forgotten_slowly() {
        let mut want = SmoothedDemand::default();
        want.update(Wanted { max: 50, envelope: 40.0 });
        want.update(Wanted { max: 1, envelope: 0.0 });
        assert_eq!(want.max, 1);
        assert!((want.smoothed - 40.0 * SMOOTHING).abs() < 1e-9);
    }
}
