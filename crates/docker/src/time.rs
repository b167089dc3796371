//! Formats times as RFC 3339 and durations as nanoseconds. Every time must be valid for Go, because a Go client rejects
//! a whole list response if it cannot parse one timestamp in it.

use std::time::SystemTime;

use jiff::Timestamp;

pub const NANOS_PER_MS: u64 = 1_000_000;

/// Formats Unix milliseconds as RFC 3339. 0 becomes Go's zero time, which means "never".
pub fn format_time(ms: u64) -> String {
    let valid_ms = i64::try_from(ms).ok().filter(|ms| *ms > 0);
    let time = valid_ms.and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.map_or("0001-01-01T00:00:00Z".to_owned(), |time| time.to_string())
}

/// Converts milliseconds to a Go duration, which is a signed number of nanoseconds.
pub fn ms_to_nanos(ms: u64) -> i64 {
    i64::try_from(ms.saturating_mul(NANOS_PER_MS)).unwrap_or(i64::MAX)
}

/// Parses a Unix time, `SECONDS` or `SECONDS.FRACTION`, into nanoseconds. Times before 1970, such as Go's zero time,
/// become 0.
pub fn parse_unix_nanos(text: &str) -> Option<u64> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos: u64 = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
    let seconds = u64::try_from(seconds.parse::<i64>().ok()?);
    Some(seconds.map_or(0, |seconds| seconds.saturating_mul(1_000_000_000).saturating_add(nanos)))
}

pub fn now_ms() -> u64 {
    let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fraction_of_any_length_is_parsed() {
        let parsed = ["2", "2.5", "2.0000000019", "-62135596800.000000000", "5m", "1.x"]
            .map(parse_unix_nanos);
        assert_eq!(
            parsed,
            [Some(2_000_000_000), Some(2_500_000_000), Some(2_000_000_001), Some(0), None, None]
        );
    }

    #[test]
    fn out_of_range_times_format_as_go_zero_time() {
        assert_eq!(format_time(1_500), "1970-01-01T00:00:01.5Z");
        assert_eq!([format_time(0), format_time(u64::MAX)], ["0001-01-01T00:00:00Z"; 2]);
    }
}
