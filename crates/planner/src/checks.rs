//! Switch for the checks that compare the planner's fast paths with the full computation.
//!
//! The checks run in every build with debug assertions, so that any test that plans can detect a wrong fast path.
//! Simulations and instruction-count benchmarks disable them, because they plan too often.

use std::sync::atomic::{AtomicBool, Ordering};

static DISABLED: AtomicBool = AtomicBool::new(false);

/// Disables the checks for this process, as in a release build.
pub fn disable() {
    DISABLED.store(true, Ordering::Relaxed);
}

pub(crate) fn are_enabled() -> bool {
    cfg!(debug_assertions) && !DISABLED.load(Ordering::Relaxed)
}
