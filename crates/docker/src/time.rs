//! Times as RFC 3339 and durations as nanoseconds. One time that Go cannot read makes a client lose the whole list.

use std::time::SystemTime;

use jiff::Timestamp;

pub const NANOS_PER_MS: u64 = 1_000_000;

/// From milliseconds since 1970. 0 becomes Go's zero time, which means "never".
pub fn moment(ms: u64) -> String {
    let known = i64::try_from(ms).ok().filter(|ms| *ms > 0);
    let time = known.and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.map_or("0001-01-01T00:00:00Z".to_owned(), |time| time.to_string())
}

/// Go's durations are signed.
pub fn nanos(ms: u64) -> i64 {
    i64::try_from(ms.saturating_mul(NANOS_PER_MS)).unwrap_or(i64::MAX)
}

/// From `SECONDS` or `SECONDS.FRACTION` since 1970. Earlier moments, such as Go's zero time, are 0.
pub fn read_nanos(text: &str) -> Option<u64> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos: u64 = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
    let seconds = u64::try_from(seconds.parse::<i64>().ok()?);
    Some(seconds.map_or(0, |seconds| seconds.saturating_mul(1_000_000_000).saturating_add(nanos)))
}

pub fn now_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fraction_has_any_length() {
        let read =
            ["2", "2.5", "2.0000000019", "-62135596800.000000000", "5m", "1.x"].map(read_nanos);
        assert_eq!(
            read,
            [Some(2_000_000_000), Some(2_500_000_000), Some(2_000_000_001), Some(0), None, None]
        );
    }

    #[test]
    fn every_number_is_a_time_that_go_reads() {
        assert_eq!(moment(1_500), "1970-01-01T00:00:01.5Z");
        assert_eq!([moment(0), moment(u64::MAX)], ["0001-01-01T00:00:00Z"; 2]);
    }
}
