//! Which of the wanted permissions are not held.
//!
//! A rule stands for the product of its lists, which is never expanded. The items of one list are grouped by the held rules that
//! cover them, and the next list is checked once for each group, against those rules only. Comparison is literal, as upstream's:
//! a wanted `*` is covered only by `*`.

use super::rule::{PolicyRule, compact};
use std::collections::{BTreeMap, BTreeSet, HashSet};

use coracle_apimachinery::ordering::Gather;

/// Missing permissions that are listed, and their bytes.
const LISTED_MAX: usize = 1000;
const LISTED_SIZE_MAX: usize = 64 * 1024;
/// Bytes of a name whose lookup counts as one step.
const STEP_SIZE: usize = 64;

/// The comparison ran out of steps. Rules can be built so that no two items share a group.
#[derive(Debug, PartialEq, Eq)]
pub struct TooComplex;

/// Permissions that are wanted but not held.
#[derive(Debug, Default)]
pub struct Missing {
    /// Each with one verb on one thing.
    permissions: Vec<PolicyRule>,
    size: usize,
    /// There are more than these.
    pub is_partial: bool,
}

#[derive(Clone, Copy)]
enum Dimension {
    Group,
    Resource,
    Name,
    /// Stands for `resourceNames` in a rule without any; has one empty item.
    AnyName,
    Url,
    Verb,
}

/// A held rule, prepared for lookups.
struct Held<'r> {
    groups: HashSet<&'r str>,
    resources: HashSet<&'r str>,
    names: HashSet<&'r str>,
    verbs: HashSet<&'r str>,
    urls: &'r [String],
}

struct Search<'r> {
    held: &'r [Held<'r>],
    /// The wanted rule; the lists that were split hold the group being checked.
    lists: Vec<(Dimension, Vec<&'r str>)>,
    steps: usize,
    missing: Missing,
}

/// What of `wanted` the rules in `own` do not cover.
///
/// # Errors
/// That takes more than `steps` lookups.
pub fn missing<'r>(
    own: impl IntoIterator<Item = &'r PolicyRule>,
    wanted: &[PolicyRule],
    mut steps: usize,
) -> Result<Missing, TooComplex> {
    let held = own.into_iter().map(|rule| Held::new(rule, &mut steps)).collect::<Result<Vec<_>, _>>()?;
    let all: Vec<usize> = (0..held.len()).collect();
    let mut search = Search { held: &held, lists: Vec::new(), steps, missing: Missing::default() };
    for rule in wanted {
        let names = match rule.resource_names.as_slice() {
            [] => (Dimension::AnyName, vec![""]),
            names => (Dimension::Name, items(names)),
        };
        let verbs = (Dimension::Verb, items(&rule.verbs));
        let groups = (Dimension::Group, items(&rule.api_groups));
        let on_resources = vec![groups, (Dimension::Resource, items(&rule.resources)), names, verbs.clone()];
        for lists in [on_resources, vec![(Dimension::Url, items(&rule.non_resource_urls)), verbs]] {
            if lists.iter().all(|(_, items)| !items.is_empty()) {
                search.lists = lists;
                search.split(0, &all)?;
            }
        }
    }
    Ok(search.missing)
}

fn items(list: &[String]) -> Vec<&str> {
    list.iter().map(String::as_str).collect()
}

fn spend(steps: &mut usize, cost: usize) -> Result<(), TooComplex> {
    *steps = steps.checked_sub(cost).ok_or(TooComplex)?;
    Ok(())
}

impl Missing {
    pub fn is_empty(&self) -> bool {
        self.permissions.is_empty()
    }

    /// As rules, one for each thing.
    pub fn rules(&self) -> Vec<PolicyRule> {
        compact(self.permissions.clone())
    }

    /// The rules, described and sorted as upstream does.
    pub fn lines(&self) -> Vec<String> {
        let texts: BTreeSet<String> = self.rules().iter().map(PolicyRule::describe).gather();
        let more = self.is_partial.then(|| format!("and more; at most {LISTED_MAX} permissions are listed"));
        texts.into_iter().chain(more).collect()
    }

    /// Adds the product of `lists`, each combined with `chosen`, as far as there is room.
    fn add<'r>(&mut self, chosen: &mut Vec<(Dimension, &'r str)>, lists: &[(Dimension, Vec<&'r str>)]) {
        let Some(((dimension, items), rest)) = lists.split_first() else { return self.add_one(chosen) };
        for item in items {
            if self.is_partial {
                return;
            }
            chosen.push((*dimension, *item));
            self.add(chosen, rest);
            chosen.pop();
        }
    }

    fn add_one(&mut self, chosen: &[(Dimension, &str)]) {
        if self.permissions.len() >= LISTED_MAX || self.size >= LISTED_SIZE_MAX {
            self.is_partial = true;
            return;
        }
        let mut rule = PolicyRule::default();
        for &(dimension, item) in chosen {
            let list = match dimension {
                Dimension::Group => &mut rule.api_groups,
                Dimension::Resource => &mut rule.resources,
                Dimension::Name => &mut rule.resource_names,
                Dimension::AnyName => continue,
                Dimension::Url => &mut rule.non_resource_urls,
                Dimension::Verb => &mut rule.verbs,
            };
            list.push(item.to_owned());
            self.size += item.len();
        }
        self.permissions.push(rule);
    }
}

impl<'r> Held<'r> {
    fn new(rule: &'r PolicyRule, steps: &mut usize) -> Result<Held<'r>, TooComplex> {
        // Building a set costs more than a lookup, in time and in memory.
        spend(steps, 32)?;
        let mut set = |list: &'r [String]| -> Result<HashSet<&'r str>, TooComplex> {
            spend(steps, list.iter().map(|item| 4 + item.len() / STEP_SIZE).sum())?;
            Ok(list.iter().map(String::as_str).collect())
        };
        Ok(Held {
            groups: set(&rule.api_groups)?,
            resources: set(&rule.resources)?,
            names: set(&rule.resource_names)?,
            verbs: set(&rule.verbs)?,
            urls: &rule.non_resource_urls,
        })
    }

    fn covers(&self, dimension: Dimension, item: &str) -> bool {
        let has = |set: &HashSet<&str>| set.contains("*") || set.contains(item);
        match dimension {
            Dimension::Group => has(&self.groups),
            Dimension::Verb => has(&self.verbs),
            Dimension::Resource => {
                let everywhere = |(_, sub): (&str, &str)| self.resources.contains(format!("*/{sub}").as_str());
                has(&self.resources) || item.split_once('/').is_some_and(everywhere)
            }
            Dimension::Name => self.names.is_empty() || self.names.contains(item),
            Dimension::AnyName => self.names.is_empty(),
            Dimension::Url => {
                let is_prefix = |own: &String| own.strip_suffix('*').is_some_and(|prefix| item.starts_with(prefix));
                self.urls.iter().any(|own| own == item || is_prefix(own))
            }
        }
    }
}

impl Search<'_> {
    /// Checks the lists from `at` on against `candidates`, the held rules that cover the lists before it.
    fn split(&mut self, at: usize, candidates: &[usize]) -> Result<(), TooComplex> {
        if self.missing.is_partial {
            return Ok(());
        }
        if candidates.is_empty() {
            self.missing.add(&mut Vec::new(), &self.lists);
            return Ok(());
        }
        let Some((dimension, items)) = self.lists.get_mut(at) else { return Ok(()) };
        let (dimension, items) = (*dimension, std::mem::take(items));
        let lookups: usize = match dimension {
            Dimension::Url => candidates.iter().map(|&rule| 1 + self.held[rule].urls.len()).sum(),
            _ => candidates.len(),
        };
        let mut groups: BTreeMap<Vec<usize>, Vec<&str>> = BTreeMap::new();
        for &item in &items {
            spend(&mut self.steps, lookups.saturating_mul(1 + item.len() / STEP_SIZE))?;
            let covering = candidates.iter().copied().filter(|&rule| self.held[rule].covers(dimension, item));
            groups.entry(covering.collect()).or_default().push(item);
        }
        for (covering, group) in groups {
            self.lists[at].1 = group;
            self.split(at + 1, &covering)?;
        }
        self.lists[at].1 = items;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Attributes;

    fn rule([api_groups, resources, resource_names, verbs]: [Vec<String>; 4]) -> PolicyRule {
        PolicyRule { api_groups, resources, resource_names, verbs, ..PolicyRule::default() }
    }

    fn names(count: usize) -> Vec<String> {
        (0..count).map(|n| format!("n{n}")).collect()
    }

    #[test]
    fn steps_grow_with_the_lists_and_not_with_their_product() {
        let wanted = [rule([(); 4].map(|()| names(1000)))];
        let by_verb = |verbs: &[String]| rule([names(1000), names(1000), names(1000), verbs.to_vec()]);
        let halves: Vec<PolicyRule> = names(1000).chunks(500).map(by_verb).collect();
        assert!(missing(&halves, &wanted, 50_000).unwrap().is_empty());
        let found = missing(&halves[..1], &wanted, 50_000).unwrap();
        assert_eq!((found.permissions.len(), found.is_partial), (LISTED_MAX, true));
        assert_eq!(found.lines().last().unwrap(), "and more; at most 1000 permissions are listed");
        assert_eq!(missing(&halves, &wanted, 30_000).unwrap_err(), TooComplex);
    }

    #[test]
    fn exactly_what_no_held_rule_allows_is_missing() {
        let mut state = 7_u64;
        let mut list = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let is_chosen = |(bit, _): &(usize, String)| (state >> (40 + 2 * bit)) & 3 != 0;
            names(3).into_iter().enumerate().filter(is_chosen).map(|(_, name)| name).collect::<Vec<_>>()
        };
        let (all, wanted) = (names(3), [rule([(); 4].map(|()| names(3)))]);
        for count in (0..200).map(|round| round % 8) {
            let own: Vec<PolicyRule> = (0..count).map(|_| rule([(); 4].map(|()| list()))).collect();
            let found = missing(&own, &wanted, usize::MAX).unwrap().rules();
            for n in 0..81 {
                let [group, resource, name, verb] = [1, 3, 9, 27].map(|unit| all[n / unit % 3].as_str());
                let request = Attributes { group, resource, name, verb, is_resource: true, ..Attributes::default() };
                let allows = |rules: &[PolicyRule]| rules.iter().any(|rule| rule.allows(&request));
                assert_ne!(allows(&own), allows(&found), "{request:?} with {own:?}");
            }
        }
    }
}
