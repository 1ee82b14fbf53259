//! The standard library's collections are the reference.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;

use super::*;

/// Returns a repeatable sequence of numbers below a limit.
fn numbers(mut state: u64) -> impl FnMut(u64) -> u64 {
    move |limit| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % limit
    }
}

fn assert_same(map: &mut OrdMap<u64, u64>, reference: &BTreeMap<u64, u64>) {
    assert!(map.chunks.iter().all(|chunk| !chunk.is_empty() && chunk.capacity() < 4 * (chunk.len() + 1)));
    assert_eq!((map.len(), map.is_empty()), (reference.len(), reference.is_empty()));
    assert!(map.iter().eq(reference));
    assert!(map.keys().rev().eq(reference.keys().rev()));
    assert!(map.clone().into_iter().eq(reference.clone()));
    assert!(map.values_mut().map(|value| *value).eq(reference.values().copied()));
    assert_eq!(
        (map.first_key_value(), map.last_key_value()),
        (reference.first_key_value(), reference.last_key_value())
    );
    assert_eq!(*map, OrdMap::from_iter(reference.clone()));
}

#[test]
fn random_changes_give_the_results_of_a_btree() {
    for keys in [3, 70, 2000] {
        let mut below = numbers(keys);
        let (mut map, mut reference) = (OrdMap::new(), BTreeMap::new());
        for step in 0..24_000 {
            let key = below(keys);
            let is_growing = step / 4000 % 2 == 0;
            match below(8) {
                0..4 if is_growing => assert_eq!(map.insert(key, step), reference.insert(key, step)),
                0..5 => assert_eq!(map.remove_entry(&key), reference.remove_entry(&key)),
                5 => assert_eq!(
                    map.entry(key).and_modify(|value| *value += 1).or_insert(step),
                    reference.entry(key).and_modify(|value| *value += 1).or_insert(step)
                ),
                6 if !is_growing && key.is_multiple_of(2) => assert_eq!(map.pop_first(), reference.pop_first()),
                6 if !is_growing => assert_eq!(map.pop_last(), reference.pop_last()),
                _ => assert_eq!(map.get_mut(&key), reference.get_mut(&key)),
            }
            if step % 200 == 0 {
                assert_same(&mut map, &reference);
            }
        }
    }
}

#[test]
fn every_range_has_the_entries_of_a_btree_from_both_ends() {
    let mut below = numbers(1);
    for length in [0, 1, 150] {
        let reference: BTreeMap<u64, u64> = (0..length).map(|index| (2 * index + 1, index)).collect();
        let map = OrdMap::from_iter(reference.clone());
        let bounds = |key| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded];
        // Chunks end at the keys 63, 127 and 191.
        let keys = [0, 1, 2, 62, 63, 64, 65, 66, 127, 128, 129, 191, 193, 298, 299, 300];
        for (start, end) in keys.iter().flat_map(|start| keys.map(|end| (*start, end))) {
            for range in bounds(start).iter().flat_map(|start| bounds(end).map(|end| (*start, end))) {
                let mut expected = reference.iter().filter(|(key, _)| std::ops::RangeBounds::contains(&range, *key));
                let mut entries = map.range(range);
                loop {
                    let (actual, expected) = match below(2) {
                        0 => (entries.next(), expected.next()),
                        _ => (entries.next_back(), expected.next_back()),
                    };
                    assert_eq!(actual, expected, "{range:?}");
                    if actual.is_none() {
                        break;
                    }
                }
            }
        }
    }
}

#[test]
fn extraction_visits_each_entry_once_and_in_order() {
    let mut reference: BTreeMap<u64, u64> = (0..500).map(|key| (key, key)).collect();
    let mut map = OrdMap::from_iter(reference.clone());
    let matches = |key: &u64, value: &mut u64| {
        *value += 1;
        !key.is_multiple_of(7) || (100..300).contains(key)
    };
    assert_eq!(map.extract(matches), Vec::from_iter(reference.extract_if(.., matches)));
    assert_same(&mut map, &reference);
    map.retain(|key, _| *key > 400);
    reference.retain(|key, _| *key > 400);
    assert_same(&mut map, &reference);
}

#[test]
fn operations_on_sets_give_the_results_of_a_btree() {
    let mut below = numbers(2);
    for round in 0..500 {
        let limit = [4, 300][round % 2];
        let [left, right] = [0; 2].map(|_| BTreeSet::from_iter((0..below(limit)).map(|_| below(limit))));
        let [one, other] = [&left, &right].map(|set| OrdSet::from_iter(set.clone()));
        assert!(one.union(&other).eq(left.union(&right)));
        assert!((&one | &other).into_iter().eq(&left | &right));
        assert!((&one - &other).into_iter().eq(&left - &right));
        assert!(one.intersection(&other).eq(left.intersection(&right)));
        assert!(one.difference(&other).eq(left.difference(&right)));
        assert!(one.symmetric_difference(&other).eq(left.symmetric_difference(&right)));
        assert_eq!(
            (one.is_subset(&other), one.is_superset(&other)),
            (left.is_subset(&right), left.is_superset(&right))
        );
        assert_eq!((one.is_disjoint(&other), one.cmp(&other)), (left.is_disjoint(&right), left.cmp(&right)));
    }
}

/// Names of nftables chains and stored files are made of these forms, and must not change between releases.
#[test]
fn hashes_and_texts_are_those_of_a_btree() {
    let json = r#"{"b":[3,1,3],"a":[9],"c":[],"a":[2]}"#;
    let map: OrdMap<String, OrdSet<u8>> = serde_json::from_str(json).unwrap();
    let reference: BTreeMap<String, BTreeSet<u8>> = serde_json::from_str(json).unwrap();
    let hasher = RandomState::new();
    assert_eq!(hasher.hash_one(&map), hasher.hash_one(&reference));
    assert_eq!(format!("{map:?} {map:#?}"), format!("{reference:?} {reference:#?}"));
    assert_eq!(serde_json::to_string(&map).unwrap(), serde_json::to_string(&reference).unwrap());
    for wrong in ["[]", r#"{"a":{}}"#] {
        let error = serde_json::from_str::<OrdMap<String, OrdSet<u8>>>(wrong).unwrap_err();
        let expected = serde_json::from_str::<BTreeMap<String, BTreeSet<u8>>>(wrong).unwrap_err();
        assert_eq!(error.to_string(), expected.to_string());
    }
}
