//! CPU shares of version 1 (2..=262144) as weights of version 2 (1..=10000), and back.
//!
//! Upstream has two conversions. Only siblings compete, and all siblings use the same one.

const MIN_SHARES: u64 = 2;
const MAX_SHARES: u64 = 262_144;

/// A conversion between shares and weights.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    /// That of the kubelet, for pods and the cgroups above them (KEP-2254).
    Linear,
    /// That of runc since 1.3.2 and of crun since 1.23, for containers. The logarithm of the weight is a parabola in that of the
    /// shares, which passes through the minimum, the default and the maximum of both ranges.
    Quadratic,
}

impl Scale {
    /// The value of `cpu.weight`.
    #[must_use]
    pub fn weight(self, shares: u64) -> u64 {
        let shares = shares.clamp(MIN_SHARES, MAX_SHARES);
        match self {
            Scale::Linear => 1 + (shares - MIN_SHARES) * 9_999 / (MAX_SHARES - MIN_SHARES),
            Scale::Quadratic => {
                let bits = (shares as f64).log2();
                10_f64.powf((bits - 1.0) * (bits + 126.0) / 612.0).ceil() as u64
            }
        }
    }

    /// Approximately the shares that a weight stands for.
    #[must_use]
    pub fn shares(self, weight: f64) -> f64 {
        match self {
            Scale::Linear => (2.0 + (weight - 1.0) * 262_142.0 / 9999.0).floor(),
            Scale::Quadratic => (((16_129.0 + 2448.0 * weight.log10()).sqrt() - 125.0) / 2.0).exp2().round(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_have_the_weights_of_the_kubelet_and_containers_those_of_runc() {
        let shares = [0, 2, 102, 1024, 2000, 262_144, u64::MAX];
        assert_eq!(shares.map(|shares| Scale::Linear.weight(shares)), [1, 1, 4, 39, 77, 10_000, 10_000]);
        assert_eq!(shares.map(|shares| Scale::Quadratic.weight(shares)), [1, 1, 17, 100, 170, 10_000, 10_000]);
    }

    #[test]
    fn a_weight_converts_back_to_about_its_shares() {
        let weights = [1.0, 100.0, 10_000.0];
        assert_eq!(weights.map(|weight| Scale::Linear.shares(weight) as u64), [2, 2597, 262_144]);
        assert_eq!(weights.map(|weight| Scale::Quadratic.shares(weight) as u64), [2, 1024, 262_144]);
    }
}
