//! Shuffle sharding: each flow has a hand of a few queues out of many, so that a flow that fills all of its own rarely fills
//! all of another's.

/// The most queues that a hand can hold: 15 of 15 queues still fit the entropy of a hash.
const HAND_MAX: usize = 15;
/// Bits of a hash that a hand may use up. All 64 would favour some of the queues that are dealt last.
pub const HASH_BITS: u32 = 60;

/// The queues of one flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hand {
    cards: [u32; HAND_MAX],
    size: usize,
}

impl Hand {
    /// The numbers of the queues, all different.
    pub fn queues(&self) -> &[u32] {
        &self.cards[..self.size]
    }
}

/// About how many bits of a hash a hand uses up.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a small positive number")]
pub fn entropy(queues: u32, hand_size: u32) -> u32 {
    (f64::from(queues).log2() * f64::from(hand_size)).ceil() as u32
}

/// Whether hands of this size can be dealt from so many queues.
pub fn is_dealable(queues: u32, hand_size: u32) -> bool {
    (1..=queues).contains(&hand_size) && entropy(queues, hand_size) <= HASH_BITS
}

/// Deals the hand of a flow; `hash` decides alone. `hand_size` must be [dealable](is_dealable).
pub fn deal(mut hash: u64, queues: u32, hand_size: u32) -> Hand {
    let mut hand = Hand { cards: [0; HAND_MAX], size: (hand_size as usize).min(HAND_MAX) };
    for drawn in 0..hand.size {
        // The position among the queues that are left.
        let left = u64::from(queues.saturating_sub(drawn as u32).max(1));
        let mut card = (hash % left) as u32;
        hash /= left;
        // The hand is kept sorted, so that one pass turns the position into the queue's number.
        let mut at = 0;
        while at < drawn && hand.cards[at] <= card {
            card += 1;
            at += 1;
        }
        hand.cards.copy_within(at..drawn, at + 1);
        hand.cards[at] = card;
    }
    hand
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hand_holds_different_queues_and_all_hands_come_up() {
        let mut seen = std::collections::BTreeSet::new();
        for hash in 0..60 {
            let hand = deal(hash, 5, 3);
            assert!(hand.queues().is_sorted_by(|a, b| a < b) && hand.queues().iter().all(|q| *q < 5), "{hand:?}");
            seen.insert(hand.queues().to_vec());
        }
        assert_eq!(seen.len(), 10, "every way to choose 3 of 5");
    }

    #[test]
    fn queues_come_up_equally_often() {
        let mut counts = [0; 8];
        for hash in 0..8 * 7 * 100 {
            for queue in deal(hash, 8, 2).queues() {
                counts[*queue as usize] += 1;
            }
        }
        assert_eq!(counts, [1400; 8]);
    }

    #[test]
    fn only_what_a_hash_can_decide_is_dealt() {
        for (queues, hand, expected) in [
            (128, 6, true),
            (15, 15, true),
            (16, 15, true),
            (64, 11, false),
            (1, 1, true),
            (4, 5, false),
            (4, 0, false),
        ] {
            assert_eq!(is_dealable(queues, hand), expected, "{hand} of {queues}");
        }
    }
}
