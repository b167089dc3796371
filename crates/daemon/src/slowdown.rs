//! Longer timeouts for tests on an emulated machine. Release builds ignore them.

/// The factor in `CLUSTER_TEST_SLOWDOWN`, or 1.
pub fn test_slowdown() -> u32 {
    test_slowdown_from("CLUSTER_TEST_SLOWDOWN")
}

/// The factor in another environment variable, or 1.
pub fn test_slowdown_from(variable: &str) -> u32 {
    let text = std::env::var(variable).ok().filter(|_| cfg!(debug_assertions));
    text.and_then(|text| text.parse().ok()).unwrap_or(1).clamp(1, 100)
}
