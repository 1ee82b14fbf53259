//! Sets of completion indexes. They stay ranges: `0-1999999999` is twelve bytes.

use std::collections::BTreeMap;

/// A set of indexes, as in `0,2-4`: the last of each range by its first. Ranges neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes(BTreeMap<i32, i32>);

impl Indexes {
    /// Reads the text; what is no index below `limit` is left out.
    pub fn parse(text: &str, limit: i32) -> Indexes {
        let ranges = text.split(',').filter_map(|part| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            Some((first.trim().parse::<i32>().ok()?, last.trim().parse::<i32>().ok()?.min(limit.saturating_sub(1))))
        });
        let mut indexes = Indexes::default();
        ranges.filter(|(first, last)| first <= last).for_each(|(first, last)| indexes.add(first, last));
        indexes
    }

    fn add(&mut self, mut first: i32, mut last: i32) {
        while let Some((&start, &end)) = self.0.range(..=last.saturating_add(1)).next_back()
            && end >= first - 1
        {
            self.0.remove(&start);
            (first, last) = (first.min(start), last.max(end));
        }
        self.0.insert(first, last);
    }

    pub(super) fn insert(&mut self, index: i32) {
        self.add(index, index);
    }

    pub(super) fn subtract(&mut self, other: &Indexes) {
        for (&first, &last) in &other.0 {
            while let Some((&start, &end)) = self.0.range(..=last).next_back()
                && end >= first
            {
                self.0.remove(&start);
                if start < first {
                    self.0.insert(start, first - 1);
                }
                if end > last {
                    self.0.insert(last + 1, end);
                }
            }
        }
    }

    pub(super) fn has(&self, index: i32) -> bool {
        self.end_of(index).is_some()
    }

    /// The last index of the range that holds `index`.
    pub(super) fn end_of(&self, index: i32) -> Option<i32> {
        self.0.range(..=index).next_back().map(|(_, last)| *last).filter(|last| *last >= index)
    }

    pub(super) fn len(&self) -> i32 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// How many indexes are in both sets.
    pub(super) fn common(&self, other: &Indexes) -> i32 {
        let overlaps = self.0.iter().flat_map(|(first, last)| {
            let reaching = other.0.range(..=*last).rev().take_while(move |(_, end)| *end >= first);
            reaching.map(move |(start, end)| end.min(last) - start.max(first) + 1)
        });
        overlaps.sum()
    }
}

impl std::fmt::Display for Indexes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut separator = "";
        for (first, last) in &self.0 {
            match last - first {
                0 => write!(f, "{separator}{first}")?,
                1 => write!(f, "{separator}{first},{last}")?,
                _ => write!(f, "{separator}{first}-{last}")?,
            }
            separator = ",";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_billion_indexes_are_a_few_ranges() {
        let mut all = Indexes::parse("7-1999999999,0-2,1-5", i32::MAX);
        assert_eq!((all.len(), all.has(6), all.end_of(7)), (1_999_999_999, false, Some(1_999_999_999)));
        assert_eq!(all.common(&Indexes::parse("4-8,1999999999-2000000005", i32::MAX)), 5);
        all.insert(6);
        assert_eq!(all.to_string(), "0-1999999999");
        all.subtract(&Indexes::parse("0,5-7", i32::MAX));
        assert_eq!(all.to_string(), "1-4,8-1999999999");
    }
}
