//! Parses `--since`: a duration before now, a Unix time in seconds, or an RFC 3339 timestamp.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::duration::duration;
use super::excerpt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointInTime {
    Ago(Duration),
    /// A Unix time in milliseconds.
    At(u64),
}

impl PointInTime {
    /// Returns the Unix time in milliseconds. `now_ms` is the current time.
    pub fn unix_ms(self, now_ms: u64) -> u64 {
        match self {
            Self::Ago(ago) => {
                now_ms.saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX))
            }
            Self::At(unix_ms) => unix_ms,
        }
    }
}

pub fn since(text: &str) -> Result<PointInTime, String> {
    parse_time(text).ok_or_else(|| {
        format!(
            "`{}` is not a moment; write for example 5m (ago), 1700000000 or 2024-01-31T12:00:00Z",
            excerpt(text)
        )
    })
}

fn parse_time(text: &str) -> Option<PointInTime> {
    let time = match (parse_unix_time(text), duration(text)) {
        (Some(time), _) => time,
        (None, Ok(ago)) => return Some(PointInTime::Ago(ago)),
        (None, Err(_)) => parse_rfc3339(text)?,
    };
    let since_epoch = time.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(since_epoch.as_millis()).ok().map(PointInTime::At)
}

fn parse_unix_time(text: &str) -> Option<SystemTime> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    if !is_digits(seconds) || !is_digits(fraction) || fraction.len() > 9 {
        return None;
    }
    let nanos: u32 = format!("{fraction:0<9}").parse().ok()?;
    UNIX_EPOCH.checked_add(Duration::new(seconds.parse().ok()?, nanos))
}

/// Parses an RFC 3339 timestamp with `Z`, with an offset, or with neither (UTC). The time of day is optional.
fn parse_rfc3339(text: &str) -> Option<SystemTime> {
    if let Ok(time) = humantime::parse_rfc3339_weak(text) {
        return Some(time);
    }
    let date_only = text.len() == 10 && !text.contains(':');
    if date_only {
        return humantime::parse_rfc3339_weak(&format!("{text}T00:00:00Z")).ok();
    }
    let (local, offset) = text.split_at_checked(text.len().checked_sub(6)?)?;
    let (hours, minutes) = offset.get(1..)?.split_once(':')?;
    let shift =
        Duration::from_secs(hours.parse::<u64>().ok()? * 3600 + minutes.parse::<u64>().ok()? * 60);
    let time = humantime::parse_rfc3339_weak(local).ok()?;
    match offset.as_bytes().first()? {
        b'+' => time.checked_sub(shift),
        b'-' => time.checked_add(shift),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_unix_and_rfc3339_times_are_parsed() {
        let parse_ms = |text: &str| parse_time(text).map(|time| time.unix_ms(1_000_000_000));
        assert_eq!(parse_ms("5m"), Some(999_700_000));
        assert_eq!(parse_ms("1700000000"), Some(1_700_000_000_000));
        assert_eq!(parse_ms("1700000000.5"), Some(1_700_000_000_500));
        assert_eq!(parse_ms("1970-01-02T00:00:00Z"), Some(86_400_000));
        assert_eq!(parse_ms("1970-01-02T02:00:00+02:00"), Some(86_400_000));
        assert_eq!(parse_ms("1970-01-01T23:00:00-01:00"), Some(86_400_000));
        assert_eq!(parse_ms("1970-01-02"), Some(86_400_000));
        for text in ["", "yesterday", "-5m", "1970-13-01T00:00:00Z", "ü+02:00"] {
            assert_eq!(parse_ms(text), None, "{text}");
        }
    }
}
