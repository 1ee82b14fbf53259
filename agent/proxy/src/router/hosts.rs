//! Values by host name, with wildcards.

use coracle_routes::table::Host;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Exact,
    OneLabel,
    Suffix,
    Any,
}

/// A sorted list, because most maps have one entry and there are thousands of them.
pub(super) struct HostMap<T>(Box<[(Kind, Box<str>, T)]>);

impl<T> FromIterator<(Host, T)> for HostMap<T> {
    fn from_iter<I: IntoIterator<Item = (Host, T)>>(entries: I) -> Self {
        let entries = entries.into_iter().map(|(host, value)| match host {
            Host::Exact(name) => (Kind::Exact, name.into_boxed_str(), value),
            Host::OneLabel(suffix) => (Kind::OneLabel, suffix.into_boxed_str(), value),
            Host::Suffix(suffix) => (Kind::Suffix, suffix.into_boxed_str(), value),
            Host::Any => (Kind::Any, Box::default(), value),
        });
        let mut sorted: Vec<_> = entries.collect();
        sorted.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
        Self(sorted.into())
    }
}

impl<T> HostMap<T> {
    /// The values whose hosts match a name in lower case, the most specific first.
    pub(super) fn matches<'a, 'n>(&'a self, name: &'n str) -> impl Iterator<Item = &'a T> + use<'a, 'n, T> {
        let suffixes = name.match_indices('.').filter(|(index, _)| *index > 0).map(move |(index, _)| &name[index..]);
        let one_label = suffixes.clone().take(1).map(|suffix| (Kind::OneLabel, suffix));
        let wildcards = one_label.chain(suffixes.map(|suffix| (Kind::Suffix, suffix)));
        let keys = std::iter::once((Kind::Exact, name)).chain(wildcards).chain([(Kind::Any, "")]);
        keys.filter_map(move |key| {
            let index = self.0.partition_point(|(kind, name, _)| (*kind, &**name) < key);
            self.0.get(index).filter(|(kind, name, _)| (*kind, &**name) == key).map(|(_, _, value)| value)
        })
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
}
