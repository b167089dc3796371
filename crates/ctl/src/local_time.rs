//! Parses and formats times in the user's time zone. Users select backups by local time, so the zone is always shown.

use std::fs;

use cluster_client::Error;
use cluster_input::quote::excerpt;
use cluster_values::timestamp::{PointInTime, since};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::{TimeZone, TimeZoneDatabase};

/// A point in time as given on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeArg {
    /// A date and time without a zone.
    Local(DateTime),
    Exact(PointInTime),
}

pub struct UserTimeZone(TimeZone);

pub fn parse_time(text: &str) -> Result<TimeArg, String> {
    // A bare number is a Unix timestamp, even if it could be read as a date.
    let pieces = Pieces::parse(text).ok().filter(|_| text.contains('-'));
    let parsed = match pieces {
        Some(pieces) if pieces.time_zone_annotation().is_some() => None,
        Some(pieces) if pieces.offset().is_none() => {
            Some(TimeArg::Local(pieces.date().to_datetime(pieces.time().unwrap_or_default())))
        }
        Some(_) => text.parse().ok().and_then(unix_millis).map(PointInTime::At).map(TimeArg::Exact),
        None => since(text).ok().map(TimeArg::Exact),
    };
    parsed.ok_or_else(|| {
        format!(
            "`{}` is not a moment; write for example '2026-12-01 14:00' (your local time), 2026-12-01T13:00Z or \
             3h (ago)",
            excerpt(text)
        )
    })
}

/// Accepts the same forms as [`parse_time`], but a time without a zone is in UTC, like the timestamps of log lines.
pub fn parse_log_time(text: &str) -> Result<PointInTime, String> {
    since(text).or_else(|error| {
        let at_ms = parse_time(text)
            .ok()
            .and_then(|time| time.at_ms(0, || Ok(UserTimeZone(TimeZone::UTC))).ok());
        at_ms.map(PointInTime::At).ok_or(error)
    })
}

impl TimeArg {
    /// Converts to Unix milliseconds. A local time that occurs twice, at the end of daylight saving time, resolves to
    /// the earlier instant.
    pub fn at_ms(
        self,
        now_ms: u64,
        zone: impl Fn() -> Result<UserTimeZone, Error>,
    ) -> Result<u64, Error> {
        match self {
            Self::Exact(moment) => Ok(moment.unix_ms(now_ms)),
            Self::Local(local) => {
                let at = zone()?.0.to_ambiguous_timestamp(local).earlier();
                let at_ms = at.ok().and_then(unix_millis);
                at_ms.ok_or_else(|| Error::usage(format!("{local} is not between 1970 and 9999")))
            }
        }
    }
}

impl UserTimeZone {
    /// Returns the zone from `TZ`, or else from `/etc/localtime`, as the C library does.
    pub fn local() -> Result<Self, Error> {
        let Some(name) = std::env::var_os("TZ") else {
            return Ok(Self(read_zone_file("/etc/localtime").unwrap_or(TimeZone::UTC)));
        };
        let name = name.to_string_lossy();
        Self::from_name(&name).ok_or_else(|| {
            Error::usage(format!("TZ is `{}`, which is no time zone", excerpt(&name)))
                .hint("set it to a name such as Europe/Berlin, or write the time with Z or +01:00")
        })
    }

    /// Returns the local zone, or UTC on error. This is safe for display, because the output names the zone.
    pub fn local_or_utc() -> Self {
        Self::local().unwrap_or(Self(TimeZone::UTC))
    }

    pub fn from_name(name: &str) -> Option<Self> {
        let zone = match name.trim_start_matches(':') {
            "" => Some(TimeZone::UTC),
            path if path.starts_with('/') => read_zone_file(path),
            name => TimeZoneDatabase::bundled().get(name).or_else(|_| TimeZone::posix(name)).ok(),
        };
        zone.map(Self)
    }

    pub fn into_inner(self) -> TimeZone {
        self.0
    }

    /// Formats a timestamp as `2026-12-01 14:00:00 CET`.
    pub fn format(&self, at_ms: u64) -> String {
        self.format_with(at_ms, "%Y-%m-%d %H:%M:%S %Z")
    }

    /// Formats the date with its zone and the time of day separately, for lists that print each date only once.
    pub fn day_and_time(&self, at_ms: u64) -> (String, String) {
        (self.format_with(at_ms, "%Y-%m-%d %Z"), self.format_with(at_ms, "%H:%M:%S"))
    }

    fn format_with(&self, at_ms: u64, pattern: &str) -> String {
        match i64::try_from(at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()) {
            Some(at) => at.to_zoned_datetime(self.0.clone()).strftime(pattern).to_string(),
            None => "after the year 9999".to_owned(),
        }
    }
}

fn read_zone_file(path: &str) -> Option<TimeZone> {
    // Read only small regular files, because a device may never reach EOF.
    fs::metadata(path).ok().filter(|metadata| metadata.is_file() && metadata.len() < 1 << 20)?;
    TimeZone::tzif("local", &fs::read(path).ok()?).ok()
}

fn unix_millis(at: Timestamp) -> Option<u64> {
    u64::try_from(at.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `text` in the given zone and returns Unix seconds.
    fn unix_seconds(zone: &str, text: &str) -> u64 {
        let zone = || Ok(UserTimeZone::from_name(zone).unwrap());
        parse_time(text).unwrap().at_ms(20_000_000, zone).unwrap() / 1000
    }

    /// The expected values come from `TZ=… date -d … +%s`.
    #[test]
    fn time_without_zone_is_local() {
        assert_eq!(unix_seconds("Europe/Berlin", "2026-12-01 14:00"), 1_796_130_000);
        assert_eq!(unix_seconds(":Europe/Berlin", "2026-07-01T14:00:00"), 1_782_907_200);
        assert_eq!(unix_seconds("EST5", "2026-12-01"), 1_796_101_200);
        assert_eq!(unix_seconds("", "2026-12-01 13:00"), 1_796_130_000);
        assert!(UserTimeZone::from_name("Europe/Atlantis").is_none());
    }

    #[test]
    fn log_times_need_no_seconds_and_default_to_utc() {
        for text in [
            "2026-12-01 13:00",
            "2026-12-01 13:00:00",
            "2026-12-01T13:00Z",
            "2026-12-01 14:00+01:00",
        ] {
            assert_eq!(parse_log_time(text), Ok(PointInTime::At(1_796_130_000_000)), "{text}");
        }
    }

    #[test]
    fn absolute_and_relative_times_ignore_local_zone() {
        for text in ["2026-12-01T13:00Z", "2026-12-01 15:00:00+02:00", "1796130000"] {
            assert_eq!(unix_seconds("Asia/Tokyo", text), 1_796_130_000, "{text}");
        }
        assert_eq!(unix_seconds("Asia/Tokyo", "3h"), 20_000 - 10_800);
        for text in ["", "14:00", "yesterday", "2026-13-01", "2026-12-01T14:00[Asia/Tokyo]"] {
            assert!(parse_time(text).unwrap_err().contains("for example"), "{text}");
        }
    }

    #[test]
    fn ambiguous_dst_time_resolves_to_earlier_instant() {
        let at_ms = unix_seconds("Europe/Berlin", "2026-10-25 02:30") * 1000;
        let zone = UserTimeZone::from_name("Europe/Berlin").unwrap();
        assert_eq!(zone.format(at_ms), "2026-10-25 02:30:00 CEST");
        assert_eq!(zone.format(at_ms + 3_600_000), "2026-10-25 02:30:00 CET");
        assert_eq!(zone.format(u64::MAX), "after the year 9999");
    }
}
