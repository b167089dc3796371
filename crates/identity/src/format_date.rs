//! Formats certificate timestamps for messages.

use std::time::{Duration, UNIX_EPOCH};

/// The last second of the year 9999, which is the latest time that a certificate can contain.
const MAX_UNIX_TIME: u64 = 253_402_300_799;

/// Formats Unix seconds as RFC 3339, for example `2026-12-22T15:55:09Z`.
pub fn format_date(unix_seconds: u64) -> String {
    humantime::format_rfc3339_seconds(
        UNIX_EPOCH + Duration::from_secs(unix_seconds.min(MAX_UNIX_TIME)),
    )
    .to_string()
}

#[cfg(test)]
mod tests {
    #[test]
    fn formats_and_clamps_timestamps() {
        assert_eq!(super::format_date(1_797_954_909), "2026-12-22T15:55:09Z");
        assert_eq!(super::format_date(u64::MAX), "9999-12-31T23:59:59Z");
    }
}
