//! No object costs more than its size: with one or two of its lists, maps or numbers scaled by ten, no stage of the way through
//! the cluster may allocate much more than ten times as much, and nothing more for a number.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `objects` | the fields of a kind, from the schema table; valid objects in which some are scaled |
//! | `cluster` | API, controllers and scheduler on one thread, their restart, diagnosis, and the kubelet's planning; what each stage allocates |
//!
//! Work that allocates nothing is not seen. To search for longer, or to repeat a failure:
//! `GROWTH_SEED=7 GROWTH_ROUNDS=500 cargo test --test fuzz growth::random -- --nocapture`.

mod cluster;
mod objects;

pub use self::cluster::controller_settings;

use self::cluster::{Outcome, STAGES};
use self::objects::{Case, KINDS};
use crate::budget::Allocated;
use crate::mutate::Random;

/// Entries of a scaled list: the baseline, and two sizes to compare.
const SIZES: [usize; 3] = [2, 20, 200];
/// Beyond most limits. A product that is small and ends here is bounded.
const CONFIRMATION: usize = 800;
/// For tables that double, and for retries that vary in number.
const TOLERANCE: usize = 2;
/// What a stage may allocate in addition.
const SLACK: Allocated = Allocated { bytes: 512 << 10, count: 4000 };
/// An excess that no limit excuses.
const GROSS_BYTES: usize = 64 << 20;
const METADATA: [&str; 5] = [
    "metadata.managedFields",
    "metadata.annotations",
    "metadata.labels",
    "metadata.ownerReferences",
    "metadata.finalizers",
];

/// What `large` allocates beyond what `factor` times the growth from `base` to `small` explains.
fn excess([base, small, large]: [Allocated; 3], factor: usize) -> Allocated {
    let of = |part: fn(Allocated) -> usize| {
        let growth = part(small).saturating_sub(part(base));
        part(large).saturating_sub(TOLERANCE * (part(base) + factor * growth) + part(SLACK))
    };
    Allocated { bytes: of(|cost| cost.bytes), count: of(|cost| cost.count) }
}

/// Whether the API accepted the largest object, or the stage that grows too fast.
fn check(case: &Case) -> Result<bool, String> {
    let [base, small, large] = SIZES.map(|size| cluster::measure(case, size));
    let factor = |from: usize, to: usize| if case.has_list() { to / from } else { 1 };
    let mut larger: Option<Outcome> = None;
    for (stage, name) in STAGES.iter().enumerate() {
        let costs = [&base, &small, &large].map(|outcome| outcome.costs[stage]);
        let first = excess(costs, factor(SIZES[1], SIZES[2]));
        if first == Allocated::default() {
            continue;
        }
        let is_confirmed = first.bytes > GROSS_BYTES || {
            let larger = larger.get_or_insert_with(|| cluster::measure(case, CONFIRMATION)).costs[stage];
            excess([costs[0], costs[2], larger], factor(SIZES[2], CONFIRMATION)) != Allocated::default()
        };
        if is_confirmed {
            return Err(format!("{case}: {name} allocates {costs:?} for the sizes {SIZES:?}"));
        }
    }
    println!("{case}: {}", large.refusal.as_deref().unwrap_or("accepted"));
    Ok(large.refusal.is_none())
}

#[test]
fn random_fields_cost_no_more_than_their_size() {
    let number = |name: &str, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let (first, rounds) = (number("GROWTH_SEED", 0), number("GROWTH_ROUNDS", KINDS.len() as u64));
    let (mut accepted, mut faults) = (0, Vec::new());
    for seed in first..first + rounds {
        match check(&Case::random(&KINDS[seed as usize % KINDS.len()], &mut Random(seed))) {
            Ok(is_accepted) => accepted += u64::from(is_accepted),
            Err(fault) => faults.push(format!("GROWTH_SEED={seed} GROWTH_ROUNDS=1: {fault}")),
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(rounds < 10 || accepted * 2 >= rounds, "only {accepted} of {rounds} objects passed validation");
}

#[test]
fn known_products_cost_no_more_than_their_size() {
    // The variant 1 makes every owner a controller.
    for (kind, paths, variant, is_accepted) in [
        ("Role", &["rules.resources", "rules.verbs"][..], 0, false),
        ("ConfigMap", &["metadata.ownerReferences"], 1, false),
        ("Pod", &["spec.containers.envFrom"], 0, true),
        ("Pod", &["spec.volumes"], 0, true),
        ("StatefulSet", &["spec.replicas"], 0, true),
        ("Job", &["spec.completions"], 0, true),
        ("Endpoints", &["subsets", "metadata.labels"], 0, true),
        ("Pod", &METADATA, 0, true),
        ("Service", &METADATA, 0, true),
    ] {
        assert_eq!(check(&Case::new(kind, paths, variant)), Ok(is_accepted), "{kind} {paths:?}");
    }
}

#[test]
fn a_square_is_an_excess_and_a_line_is_none() {
    let grows = |cost: fn(usize) -> usize, factor| {
        excess(SIZES.map(|size| Allocated { bytes: (1 << 20) + cost(size), count: 0 }), factor).bytes > 0
    };
    assert!(grows(|size| 100 * size * size, 10) && grows(|size| 100_000 * size, 1));
    assert!(!grows(|size| 100_000 * size, 10));
}
