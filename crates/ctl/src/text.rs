//! How texts, ages and amounts are shown to people.

use std::fmt::Write as _;
use std::time::UNIX_EPOCH;

pub use cluster_wire::time::ago;

/// As Docker writes states: `Running`.
pub fn capital(text: &str) -> String {
    let lower = text.to_lowercase();
    let mut chars = lower.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}

/// `in 16s`, of a moment to come.
pub fn until(then_ms: u64, now_ms: u64) -> String {
    match then_ms.saturating_sub(now_ms).div_ceil(1000) {
        0 => "now".to_owned(),
        seconds => {
            format!("in {}", humantime::format_duration(std::time::Duration::from_secs(seconds)))
        }
    }
}

/// A moment in RFC 3339.
pub fn moment(ms: u64) -> String {
    let at = UNIX_EPOCH + std::time::Duration::from_millis(ms);
    // Refuses years after 9999.
    let mut text = String::new();
    match write!(text, "{}", humantime::format_rfc3339_millis(at)) {
        Ok(()) => text,
        Err(_) => "after the year 9999".to_owned(),
    }
}

/// A moment in RFC 3339 to the nanosecond.
pub fn moment_nanos(nanos: u64) -> String {
    let at = UNIX_EPOCH + std::time::Duration::from_nanos(nanos);
    humantime::format_rfc3339_nanos(at).to_string()
}

/// Bytes with a binary unit; exact when they are a whole number of it.
pub fn bytes(count: u64) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    for (unit, shift) in units {
        let one = 1u64 << shift;
        if count >= one {
            let (whole, tenth) = (count / one, count % one * 10 / one);
            return if tenth == 0 {
                format!("{whole}{unit}")
            } else {
                format!("{whole}.{tenth}{unit}")
            };
        }
    }
    format!("{count}B")
}

/// Billionths of a core as cores.
pub fn cores(nanos: u64) -> String {
    let text = format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_beyond_the_calendar_are_shown_too() {
        assert_eq!(moment(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(moment(300_000_000_000_000), "after the year 9999");
    }

    #[test]
    fn ages_read_like_words() {
        assert_eq!(ago(1_000, 1_500), "just now");
        assert_eq!(ago(1_000, 2_000), "1 second ago");
        assert_eq!(ago(1_000, 121_000), "2 minutes ago");
        assert_eq!(ago(5_000, 1_000), "just now");
        assert_eq!(ago(0, 1_000), "never");
        assert_eq!(ago(1, 3 * 86_400_000), "2 days ago");
    }

    #[test]
    fn what_is_to_come_reads_like_words() {
        assert_eq!(until(17_000, 1_500), "in 16s");
        assert_eq!(until(1_000, 1_500), "now");
        assert_eq!(until(3_661_000, 0), "in 1h 1m 1s");
    }

    #[test]
    fn amounts_are_exact_or_rounded_down() {
        assert_eq!(bytes(64 << 20), "64MiB");
        assert_eq!(bytes((3 << 30) / 2), "1.5GiB");
        assert_eq!(bytes(100), "100B");
        assert_eq!(cores(500_000_000), "0.5");
        assert_eq!(cores(2_000_000_000), "2");
        assert_eq!(cores(1_000_000), "0.001");
    }
}
