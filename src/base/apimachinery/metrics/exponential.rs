//! The buckets of a native histogram: exponential, and stored only where something was observed.

/// Upstream's growth factor of at most 1.1.
const FINEST_SCHEMA: i32 = 3;
/// Upstream's bound for one series. Beyond it, neighboring buckets merge.
const BUCKETS_MAX: usize = 160;

/// Bucket `i` counts the values up to `2^(i / 2^schema)` that the one before it does not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exponential {
    /// There are `2^schema` buckets for each power of two.
    pub schema: i32,
    /// Observations of zero, which no bucket holds.
    pub zeros: u64,
    /// Index and count, ascending.
    pub buckets: Vec<(i32, u64)>,
}

impl Default for Exponential {
    fn default() -> Exponential {
        Exponential { schema: FINEST_SCHEMA, zeros: 0, buckets: Vec::new() }
    }
}

impl Exponential {
    pub(super) fn observe(&mut self, value: f64) {
        if value <= 0.0 {
            self.zeros += 1;
            return;
        }
        let index = (value.log2() * 2_f64.powi(self.schema)).ceil() as i32;
        match self.buckets.binary_search_by_key(&index, |bucket| bucket.0) {
            Ok(at) => self.buckets[at].1 += 1,
            Err(at) => self.buckets.insert(at, (index, 1)),
        }
        while self.buckets.len() > BUCKETS_MAX {
            self.halve_resolution();
        }
    }

    fn halve_resolution(&mut self) {
        self.schema -= 1;
        for (index, _) in &mut self.buckets {
            *index = (*index + 1).div_euclid(2);
        }
        self.buckets.dedup_by(|later, earlier| {
            let is_same = later.0 == earlier.0;
            if is_same {
                earlier.1 += later.1;
            }
            is_same
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observed(schema: i32, values: impl IntoIterator<Item = f64>) -> Exponential {
        let mut histogram = Exponential { schema, ..Exponential::default() };
        values.into_iter().for_each(|value| histogram.observe(value));
        histogram
    }

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let histogram = observed(FINEST_SCHEMA, [1.0, 0.0, 1.05, 1.09, 1.1, 0.25, 2.0]);
        assert_eq!((histogram.zeros, histogram.buckets), (1, vec![(-16, 1), (0, 1), (1, 2), (2, 1), (8, 1)]));
    }

    #[test]
    fn too_many_buckets_merge_into_those_of_a_coarser_schema() {
        let values = || (-200..200).map(|step| 1.07_f64.powi(step));
        let merged = observed(FINEST_SCHEMA, values());
        assert!(merged.schema < FINEST_SCHEMA && merged.buckets.len() <= BUCKETS_MAX, "{merged:?}");
        assert_eq!(merged, observed(merged.schema, values()));
    }
}
