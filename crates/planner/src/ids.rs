//! Generates ids for new tasks from a seed that the caller provides.

use cluster_model::TaskId;

/// A stream of task ids. Two streams with the same seed are equal, so the caller seeds each with
/// fresh randomness.
#[derive(Clone, Debug)]
pub struct IdGenerator {
    state: u64,
}

impl IdGenerator {
    pub fn new(seed: u64) -> Self {
        Self { state: seed }
    }

    /// Returns the first of `count` consecutive ids. The range never overflows `u64`.
    pub fn allocate_range(&mut self, count: u64) -> TaskId {
        loop {
            self.state = self.state.wrapping_add(0x9E37_79B9_7F4A_7C15);
            let base = mix64(self.state);
            if base.checked_add(count).is_some() {
                return TaskId(base);
            }
        }
    }
}

/// The finalizer of splitmix64: every input bit affects every output bit.
pub(crate) fn mix64(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_deterministic_and_ranges_are_disjoint() {
        let stream = |seed| {
            let mut ids = IdGenerator::new(seed);
            (0..100).map(|_| ids.allocate_range(1000).0).collect::<Vec<_>>()
        };
        assert_eq!(stream(7), stream(7));
        assert_ne!(stream(7), stream(8));
        let mut bases = stream(7);
        bases.sort_unstable();
        assert!(bases.windows(2).all(|pair| pair[1] - pair[0] >= 1000));
    }
}
