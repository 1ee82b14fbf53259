//! Unions of ranges of addresses or ports, in the form that an nftables interval set requires.

use ipnet::IpNet;

use crate::nft::ElementData;

/// First and last value, both included.
pub type Bounds = (u128, u128);

/// Sorted ranges that neither overlap nor touch.
#[derive(Debug, Clone, PartialEq)]
pub struct Ranges(Vec<Bounds>);

impl Ranges {
    /// The union of any ranges.
    pub fn new(mut ranges: Vec<Bounds>) -> Self {
        ranges.retain(|(first, last)| first <= last);
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let joins = next.0 <= kept.1.saturating_add(1);
            if joins {
                kept.1 = kept.1.max(next.1);
            }
            joins
        });
        Self(ranges)
    }

    /// The addresses of a CIDR as numbers.
    pub fn bounds(cidr: IpNet) -> Bounds {
        match cidr {
            IpNet::V4(cidr) => (cidr.network().to_bits().into(), cidr.broadcast().to_bits().into()),
            IpNet::V6(cidr) => (cidr.network().to_bits(), cidr.broadcast().to_bits()),
        }
    }

    /// The ranges in ascending order.
    pub fn as_slice(&self) -> &[Bounds] {
        &self.0
    }

    /// Whether every value of a range is included.
    pub fn covers(&self, range: Bounds) -> bool {
        self.gaps(range).is_empty()
    }

    /// The parts of a range that are not included.
    pub fn gaps(&self, (first, last): Bounds) -> Vec<Bounds> {
        let (mut gaps, mut next) = (Vec::new(), first);
        for &(from, to) in self.0.iter().filter(|(from, to)| *to >= first && *from <= last) {
            if from > next {
                gaps.push((next, from - 1));
            }
            if to >= last {
                return gaps;
            }
            next = to + 1;
        }
        gaps.push((next, last));
        gaps
    }

    /// Set elements with keys of `width` bytes (1 to 16): the start of each range, and the value after it if there is one.
    pub fn elements(&self, width: usize) -> impl Iterator<Item = (Vec<u8>, ElementData)> {
        let key = move |value: u128| value.to_be_bytes()[16 - width..].to_vec();
        let highest = u128::MAX >> (128 - 8 * width);
        self.0.iter().flat_map(move |&(first, last)| {
            let end = (last < highest).then(|| (key(last + 1), ElementData::IntervalEnd));
            std::iter::once((key(first), ElementData::None)).chain(end)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_overlap_or_touch_are_joined_and_gaps_reach_both_ends() {
        let ranges = Ranges::new(vec![(20, u128::MAX), (5, 9), (0, 4), (6, 7), (30, 40), (15, 12)]);
        assert_eq!(ranges.as_slice(), [(0, 9), (20, u128::MAX)]);
        assert_eq!(ranges.gaps((0, u128::MAX)), [(10, 19)]);
        assert_eq!(Ranges::new(vec![(3, 4)]).gaps((0, 9)), [(0, 2), (5, 9)]);
        assert!(ranges.covers((1, 9)) && !ranges.covers((1, 10)));
    }
}
