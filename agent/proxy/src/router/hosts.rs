//! Values by host name, with wildcards.

use std::sync::Arc;

use coracle_routes::table::Host;

/// The most entries of a chunk.
const CHUNK_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Exact,
    OneLabel,
    Suffix,
    Any,
}

type Key<'a> = (Kind, &'a str);
type Entry<T> = (Kind, Box<str>, T);

/// A sorted list, because most maps have one entry and there are thousands of them. It consists of chunks that are never empty
/// and that clones share, so a change copies only one.
#[derive(Clone)]
pub(super) struct HostMap<T>(Vec<Arc<Vec<Entry<T>>>>);

impl<T> Default for HostMap<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Clone> FromIterator<(Host, T)> for HostMap<T> {
    fn from_iter<I: IntoIterator<Item = (Host, T)>>(entries: I) -> Self {
        let mut map = Self::default();
        entries.into_iter().for_each(|(host, value)| map.set(&host, Some(value)));
        map
    }
}

impl<T: Clone> HostMap<T> {
    /// Adds, replaces or removes the value of a host.
    pub(super) fn set(&mut self, host: &Host, value: Option<T>) {
        let (kind, name) = key(host);
        let ((at, found), entry) = (self.position((kind, name)), value.map(|value| (kind, Box::from(name), value)));
        let Some(chunk) = self.0.get_mut(at).map(Arc::make_mut) else {
            self.0 = entry.map_or_else(Vec::new, |entry| vec![Arc::new(vec![entry])]);
            return;
        };
        chunk.splice(found.map_or_else(|index| index..index, |index| index..index + 1), entry);
        if chunk.len() > CHUNK_MAX {
            let rest = chunk.split_off(CHUNK_MAX / 2);
            chunk.shrink_to_fit();
            self.0.insert(at + 1, Arc::new(rest));
        } else if chunk.is_empty() {
            self.0.remove(at);
        }
    }

    pub(super) fn has_one(&self) -> bool {
        matches!(&self.0[..], [chunk] if chunk.len() == 1)
    }

    pub(super) fn has_exactly(&self, name: &str) -> bool {
        self.position((Kind::Exact, name)).1.is_ok()
    }

    pub(super) fn get_mut(&mut self, host: &Host) -> Option<&mut T> {
        let (at, found) = self.position(key(host));
        let index = found.ok()?;
        Some(&mut Arc::make_mut(&mut self.0[at])[index].2)
    }

    /// The chunk of a key, and the result of a binary search in it.
    fn position(&self, key: Key<'_>) -> (usize, Result<usize, usize>) {
        let later = self.0.get(1..).unwrap_or_default();
        let at = later.partition_point(|chunk| (chunk[0].0, &*chunk[0].1) <= key);
        (
            at,
            self.0.get(at).map_or(Err(0), |chunk| chunk.binary_search_by(|(kind, name, _)| (*kind, &**name).cmp(&key))),
        )
    }

    /// The values whose hosts match a name in lower case, the most specific first.
    pub(super) fn matches<'a, 'n>(&'a self, name: &'n str) -> impl Iterator<Item = &'a T> + use<'a, 'n, T> {
        let suffixes = name.match_indices('.').filter(|(index, _)| *index > 0).map(move |(index, _)| &name[index..]);
        let one_label = suffixes.clone().take(1).map(|suffix| (Kind::OneLabel, suffix));
        let wildcards = one_label.chain(suffixes.map(|suffix| (Kind::Suffix, suffix)));
        let keys = std::iter::once((Kind::Exact, name)).chain(wildcards).chain([(Kind::Any, "")]);
        keys.filter_map(move |key| {
            let (at, found) = self.position(key);
            found.ok().map(|index| &self.0[at][index].2)
        })
    }
}

fn key(host: &Host) -> Key<'_> {
    match host {
        Host::Exact(name) => (Kind::Exact, name),
        Host::OneLabel(suffix) => (Kind::OneLabel, suffix),
        Host::Suffix(suffix) => (Kind::Suffix, suffix),
        Host::Any => (Kind::Any, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_from_the_most_specific_host_to_the_least() {
        let hosts = [
            Host::Any,
            Host::Suffix(".example".into()),
            Host::Suffix(".b.example".into()),
            Host::OneLabel(".b.example".into()),
            Host::Exact("a.b.example".into()),
        ];
        let map: HostMap<u8> = hosts.into_iter().zip(0..).collect();
        let found = |name| map.matches(name).copied().collect::<Vec<_>>();
        assert_eq!(found("a.b.example"), [4, 3, 2, 1, 0]);
        assert_eq!(found("x.a.b.example"), [2, 1, 0]);
        assert_eq!(found("b.example"), [1, 0]);
        assert_eq!(found(".example"), [0]);
        assert_eq!(found(""), [0]);
    }

    #[test]
    fn a_change_copies_one_chunk_and_leaves_clones_as_they_were() {
        let host = |number: u32| Host::Exact(number.to_string());
        let old: HostMap<u32> = (0..1000).map(|number| (host(number), number)).collect();
        let mut new = old.clone();
        *new.get_mut(&host(7)).unwrap() = 0;
        assert_eq!(new.0.iter().filter(|chunk| Arc::strong_count(chunk) == 1).count(), 1);
        (0..900).for_each(|number| new.set(&host(number), None));
        for number in 0..1000 {
            let found = [&old, &new].map(|map| map.matches(&number.to_string()).next().copied());
            assert_eq!(found, [Some(number), (number >= 900).then_some(number)]);
        }
    }
}
