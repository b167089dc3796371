//! Exponential back-off with full jitter. Each delay is random between 0 and an upper bound that doubles up to a cap,
//! so clients that failed together do not retry together.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

#[derive(Debug)]
pub struct Backoff {
    initial: Duration,
    cap: Duration,
    attempt: u32,
    rng: StdRng,
}

impl Backoff {
    /// Creates a back-off whose upper bound starts at `initial` and doubles up to `cap`. The jitter is seeded randomly.
    pub fn new(initial: Duration, cap: Duration) -> Self {
        Self::with_rng(initial, cap, StdRng::from_rng(&mut rand::rng()))
    }

    /// Like [`Backoff::new`], but the delays are determined by `rng`.
    pub fn with_rng(initial: Duration, cap: Duration, rng: StdRng) -> Self {
        Self { initial, cap: cap.max(initial), attempt: 0, rng }
    }

    /// Returns the next delay. There is no retry limit; a caller that needs a limit checks [`Backoff::attempts`].
    pub fn next_delay(&mut self) -> Duration {
        let bound = self.max_next_delay();
        self.attempt = self.attempt.saturating_add(1);
        bound.mul_f64(self.rng.random_range(0.0..=1.0))
    }

    /// Returns the largest delay that the next call of [`Backoff::next_delay`] can return.
    pub fn max_next_delay(&self) -> Duration {
        self.initial
            .saturating_mul(1u32.checked_shl(self.attempt).unwrap_or(u32::MAX))
            .min(self.cap)
    }

    /// Returns the number of delays since creation or the last [`Backoff::reset`].
    pub fn attempts(&self) -> u32 {
        self.attempt
    }

    /// Resets the upper bound to its initial value. Call this after a success.
    pub fn reset(&mut self) {
        self.attempt = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seeded(seed: u64) -> Backoff {
        let rng = StdRng::seed_from_u64(seed);
        Backoff::with_rng(Duration::from_millis(100), Duration::from_secs(2), rng)
    }

    #[test]
    fn bound_doubles_up_to_the_cap_and_resets() {
        let mut backoff = seeded(1);
        let bounds: Vec<u128> = (0..7)
            .map(|_| {
                let bound = backoff.max_next_delay();
                assert!(backoff.next_delay() <= bound);
                bound.as_millis()
            })
            .collect();
        assert_eq!(bounds, [100, 200, 400, 800, 1600, 2000, 2000]);
        for _ in 0..100 {
            assert!(backoff.next_delay() <= Duration::from_secs(2));
        }
        backoff.reset();
        assert_eq!(backoff.max_next_delay(), Duration::from_millis(100));
        assert_eq!(backoff.attempts(), 0);
    }

    #[test]
    fn jitter_is_full_and_deterministic_per_seed() {
        let delays = |seed| {
            let mut backoff = seeded(seed);
            (0..200).map(|_| backoff.next_delay()).collect::<Vec<_>>()
        };
        assert_eq!(delays(7), delays(7));
        assert_ne!(delays(7), delays(8));
        let capped = &delays(7)[10..];
        assert!(capped.iter().any(|delay| *delay < Duration::from_millis(300)));
        assert!(capped.iter().any(|delay| *delay > Duration::from_millis(1700)));
    }

    #[test]
    fn cap_below_initial_delay_is_ignored() {
        let backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(1));
        assert_eq!(backoff.max_next_delay(), Duration::from_secs(5));
    }
}
