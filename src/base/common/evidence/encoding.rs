//! Evidence as JSON of a bounded size.

use std::collections::HashMap;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::{Entry, Evidence};

/// Bytes of the response of one node or server.
pub const MACHINE_BYTES: usize = 1 << 20;
/// Bytes of the API's response.
pub const CLUSTER_BYTES: usize = 8 << 20;
/// Entries of one kind in a response. An empty one takes far more memory than JSON, so the bytes are no sufficient limit.
const LIST_MAX: usize = 16_384;
/// The first limit that is tried for the bytes of one kind in one namespace.
const FIRST_SHARE: usize = 128 << 10;

impl Evidence {
    /// JSON of at most so many bytes. If there is more, the namespaces with the most lose their last entries.
    #[must_use]
    pub fn encode(mut self, bytes: usize) -> String {
        let mut share = FIRST_SHARE;
        loop {
            let json = serde_json::to_string(&self).unwrap_or_default();
            if (json.len() <= bytes && self.longest_list() <= LIST_MAX) || self.longest_list() == 0 {
                return json;
            }
            self.shorten(share);
            share /= 2;
        }
    }
}

/// Keeps the entries that fit into so many bytes for each namespace.
pub(super) fn shorten<E: Entry + Serialize>(list: &mut Vec<E>, share: usize) {
    let mut bytes: HashMap<String, usize> = HashMap::new();
    list.retain(|entry| {
        let used = bytes.entry(entry.namespace().to_owned()).or_default();
        let total = *used + serde_json::to_string(entry).map_or(0, |json| json.len());
        if total <= share {
            *used = total;
        }
        total <= share
    });
}

/// Decodes the first entries of a list.
pub(super) fn bounded<'de, D: Deserializer<'de>, E: Deserialize<'de>>(input: D) -> Result<Vec<E>, D::Error> {
    input.deserialize_seq(Bounded(PhantomData))
}

struct Bounded<E>(PhantomData<E>);

impl<'de, E: Deserialize<'de>> Visitor<'de> for Bounded<E> {
    type Value = Vec<E>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<E>, A::Error> {
        let mut list = Vec::new();
        while list.len() < LIST_MAX {
            let Some(entry) = items.next_element()? else { return Ok(list) };
            list.push(entry);
        }
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::evidence::volume::FullVolume;

    #[test]
    fn many_or_large_entries_displace_none_of_another_namespace() {
        let entry = |namespace: &str, length: usize| FullVolume {
            namespace: namespace.to_owned(),
            volume: "v".repeat(length),
            ..FullVolume::default()
        };
        let mut volumes = vec![entry("many", 1); 500];
        volumes.extend([entry("large", 20_000), entry("shop", 1), entry("shop", 2)]);
        let json = Evidence { volumes, ..Evidence::default() }.encode(10_000);
        assert!(json.len() <= 10_000, "{}", json.len());
        let decoded: Evidence = serde_json::from_str(&json).unwrap();
        let count = |namespace: &str| decoded.volumes.iter().filter(|entry| entry.namespace == namespace).count();
        assert_eq!(count("shop"), 2);
        assert_ne!(count("many"), 0);
    }

    #[test]
    fn a_list_of_empty_entries_takes_bounded_memory() {
        let json = format!(r#"{{"volumes": [{}{{}}]}}"#, "{},".repeat(3 * LIST_MAX));
        assert_eq!(serde_json::from_str::<Evidence>(&json).unwrap().volumes.len(), LIST_MAX);
    }
}
