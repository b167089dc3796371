//! Human-readable formatting of text, times and quantities.

use std::fmt::Write as _;
use std::time::UNIX_EPOCH;

pub use cluster_client::describe::{format_bytes, short_image_name};
pub use cluster_wire::time::format_time_ago;

/// Capitalizes a word as Docker does for states: `Running`.
pub fn capitalize(text: &str) -> String {
    let lower = text.to_lowercase();
    let mut chars = lower.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}

/// Formats the time until a future instant, for example `in 16s`.
pub fn format_until(then_ms: u64, now_ms: u64) -> String {
    match then_ms.saturating_sub(now_ms).div_ceil(1000) {
        0 => "now".to_owned(),
        seconds => {
            format!("in {}", humantime::format_duration(std::time::Duration::from_secs(seconds)))
        }
    }
}

/// Formats Unix milliseconds in RFC 3339.
pub fn format_rfc3339(ms: u64) -> String {
    let at = UNIX_EPOCH + std::time::Duration::from_millis(ms);
    // Formatting fails for years after 9999.
    let mut text = String::new();
    match write!(text, "{}", humantime::format_rfc3339_millis(at)) {
        Ok(()) => text,
        Err(_) => "after the year 9999".to_owned(),
    }
}

/// Formats Unix nanoseconds in RFC 3339, with full precision.
pub fn format_rfc3339_nanos(nanos: u64) -> String {
    let at = UNIX_EPOCH + std::time::Duration::from_nanos(nanos);
    humantime::format_rfc3339_nanos(at).to_string()
}

/// Formats nano-CPUs as a decimal number of cores.
pub fn format_cores(nanos: u64) -> String {
    let text = format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Formats a count with a noun whose plural ends in `s`.
pub fn count_noun(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_after_year_9999_has_a_placeholder() {
        assert_eq!(format_rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(format_rfc3339(300_000_000_000_000), "after the year 9999");
    }

    #[test]
    fn ages_are_formatted_in_words() {
        assert_eq!(format_time_ago(1_000, 1_500), "just now");
        assert_eq!(format_time_ago(1_000, 2_000), "1 second ago");
        assert_eq!(format_time_ago(1_000, 121_000), "2 minutes ago");
        assert_eq!(format_time_ago(5_000, 1_000), "just now");
        assert_eq!(format_time_ago(0, 1_000), "never");
        assert_eq!(format_time_ago(1, 3 * 86_400_000), "2 days ago");
    }

    #[test]
    fn future_times_are_formatted_as_durations() {
        assert_eq!(format_until(17_000, 1_500), "in 16s");
        assert_eq!(format_until(1_000, 1_500), "now");
        assert_eq!(format_until(3_661_000, 0), "in 1h 1m 1s");
    }

    #[test]
    fn amounts_are_exact_or_rounded_down() {
        assert_eq!(format_bytes(64 << 20), "64MiB");
        assert_eq!(format_bytes((3 << 30) / 2), "1.5GiB");
        assert_eq!(format_bytes(100), "100B");
        assert_eq!(format_cores(500_000_000), "0.5");
        assert_eq!(format_cores(2_000_000_000), "2");
        assert_eq!(format_cores(1_000_000), "0.001");
    }
}
