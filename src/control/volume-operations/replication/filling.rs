//! The steps from a plain folder to filled copies. The folder is the volume until the last one, so after any fault they begin again.

use std::time::Duration;

use coracle_volume_types::Place;
use coracle_volume_types::replicated::{Action, Disk, Health, Progress, Standing, State};

use super::plan::{Side, Step};

/// For a node to respond, and for new copies to connect.
const INTERRUPTION_MAX: Duration = Duration::from_secs(60);

enum Outcome {
    Proceeds,
    Waits,
    Fails,
}

pub(super) fn advance(step: &mut Step<'_>, seed: &Place) {
    let outcome = next(step, seed);
    step.plan.health = if matches!(outcome, Outcome::Waits) { Health::Interrupted } else { Health::Converting };
    step.plan.is_abandoned = match outcome {
        Outcome::Proceeds => false,
        Outcome::Waits => step.facts.interrupted_for >= INTERRUPTION_MAX,
        Outcome::Fails => true,
    };
    if step.plan.is_abandoned {
        step.plan.orders.clear();
    }
}

fn next(step: &mut Step<'_>, seed: &Place) -> Outcome {
    // The copies may have been in use since the snapshot, so they must not be formatted again.
    if step.standing() == Standing::Void {
        return Outcome::Fails;
    }
    for &side in step.sides() {
        match step.state(side) {
            None => return Outcome::Waits,
            Some(State::Missing) => step.order(side, Action::Create { bytes: step.plan.record.bytes }),
            Some(State::Up(it)) if !it.is_frozen && it.disk != Disk::Absent => {}
            Some(_) => return Outcome::Fails,
        }
    }
    let Some(primary) = step.live(Side::Primary).filter(|_| step.plan.orders.is_empty()) else {
        return Outcome::Proceeds;
    };
    let is_paired = step.plan.record.secondary.is_some();
    if is_paired && !step.is_in_sync() {
        match step.linked() {
            Some((_, secondary)) if [primary.disk, secondary.disk] == [Disk::Inconsistent; 2] => {
                step.order(Side::Primary, Action::Initialize);
            }
            _ => step.connect(),
        }
        return Outcome::Waits;
    }
    let name = step.plan.record.primary.id.clone();
    match primary.transfer.as_ref().filter(|it| it.name == name).map(|it| &it.progress) {
        _ if !primary.is_primary && is_paired => step.order(Side::Primary, Action::Promote { is_new: true }),
        _ if !primary.is_primary => step.order(Side::Primary, Action::ContinueAlone { is_new: true }),
        None => step.order(Side::Primary, Action::Import { name, from: seed.clone() }),
        Some(Progress::Running) => {}
        Some(Progress::Done { .. }) if primary.is_mounted => {
            let record = &mut step.plan.record;
            (record.seed, record.standing) = (None, if is_paired { Standing::Both } else { Standing::Alone });
        }
        Some(_) => return Outcome::Fails,
    }
    Outcome::Proceeds
}
