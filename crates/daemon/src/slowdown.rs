//! A timeout multiplier for tests on emulated hardware. Release builds ignore it.

/// Returns the multiplier from `CLUSTER_TEST_SLOWDOWN`, or 1 by default.
pub fn test_slowdown() -> u32 {
    let text = std::env::var("CLUSTER_TEST_SLOWDOWN").ok().filter(|_| cfg!(debug_assertions));
    text.and_then(|text| text.parse().ok()).unwrap_or(1).clamp(1, 100)
}
