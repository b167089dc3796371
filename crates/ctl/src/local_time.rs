//! Moments in the user's time zone. People choose earlier data by the clock on their wall, so the zone is always shown.

use std::fs;

use cluster_client::Error;
use cluster_input::quote::shown;
use cluster_values::moment::{Moment, since};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::{TimeZone, TimeZoneDatabase};

/// A moment as a user wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Time {
    /// Without a zone.
    Local(DateTime),
    Exact(Moment),
}

pub struct Zone(TimeZone);

pub fn time(text: &str) -> Result<Time, String> {
    // Digits alone are seconds since 1970, although some of them spell a date.
    let pieces = Pieces::parse(text).ok().filter(|_| text.contains('-'));
    let read = match pieces {
        Some(pieces) if pieces.time_zone_annotation().is_some() => None,
        Some(pieces) if pieces.offset().is_none() => {
            Some(Time::Local(pieces.date().to_datetime(pieces.time().unwrap_or_default())))
        }
        Some(_) => text.parse().ok().and_then(milliseconds).map(Moment::At).map(Time::Exact),
        None => since(text).ok().map(Time::Exact),
    };
    read.ok_or_else(|| {
        format!(
            "`{}` is not a moment; write for example '2026-12-01 14:00' (your local time), 2026-12-01T13:00Z or \
             3h (ago)",
            shown(text)
        )
    })
}

/// Accepts the same forms as [`time`], but one without a zone is in UTC, like the timestamps of log lines.
pub fn log_time(text: &str) -> Result<Moment, String> {
    since(text).or_else(|error| {
        let at_ms = time(text).ok().and_then(|time| time.at_ms(0, || Ok(Zone(TimeZone::UTC))).ok());
        at_ms.map(Moment::At).ok_or(error)
    })
}

impl Time {
    /// A time of day that occurs twice, when summer time ends, is the earlier one.
    pub fn at_ms(self, now_ms: u64, zone: impl Fn() -> Result<Zone, Error>) -> Result<u64, Error> {
        match self {
            Self::Exact(moment) => Ok(moment.at_ms(now_ms)),
            Self::Local(local) => {
                let at = zone()?.0.to_ambiguous_timestamp(local).earlier();
                let at_ms = at.ok().and_then(milliseconds);
                at_ms.ok_or_else(|| Error::usage(format!("{local} is not between 1970 and 9999")))
            }
        }
    }
}

impl Zone {
    /// From `TZ`, else from `/etc/localtime`, as the C library finds it.
    pub fn local() -> Result<Self, Error> {
        let Some(name) = std::env::var_os("TZ") else {
            return Ok(Self(from_file("/etc/localtime").unwrap_or(TimeZone::UTC)));
        };
        let name = name.to_string_lossy();
        Self::named(&name).ok_or_else(|| {
            Error::usage(format!("TZ is `{}`, which is no time zone", shown(&name)))
                .hint("set it to a name such as Europe/Berlin, or write the time with Z or +01:00")
        })
    }

    /// For showing moments, where UTC misleads nobody.
    pub fn local_or_utc() -> Self {
        Self::local().unwrap_or(Self(TimeZone::UTC))
    }

    pub fn named(name: &str) -> Option<Self> {
        let zone = match name.trim_start_matches(':') {
            "" => Some(TimeZone::UTC),
            path if path.starts_with('/') => from_file(path),
            name => TimeZoneDatabase::bundled().get(name).or_else(|_| TimeZone::posix(name)).ok(),
        };
        zone.map(Self)
    }

    /// `2026-12-01 14:00:00 CET`
    pub fn show(&self, at_ms: u64) -> String {
        self.written(at_ms, "%Y-%m-%d %H:%M:%S %Z")
    }

    /// For lists that name each day, with its zone, only once.
    pub fn day_and_time(&self, at_ms: u64) -> (String, String) {
        (self.written(at_ms, "%Y-%m-%d %Z"), self.written(at_ms, "%H:%M:%S"))
    }

    fn written(&self, at_ms: u64, pattern: &str) -> String {
        match i64::try_from(at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()) {
            Some(at) => at.to_zoned(self.0.clone()).strftime(pattern).to_string(),
            None => "after the year 9999".to_owned(),
        }
    }
}

fn from_file(path: &str) -> Option<TimeZone> {
    // A device would have no end.
    fs::metadata(path).ok().filter(|file| file.is_file() && file.len() < 1 << 20)?;
    TimeZone::tzif("local", &fs::read(path).ok()?).ok()
}

fn milliseconds(at: Timestamp) -> Option<u64> {
    u64::try_from(at.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In seconds since 1970.
    fn read(zone: &str, text: &str) -> u64 {
        let zone = || Ok(Zone::named(zone).unwrap());
        time(text).unwrap().at_ms(20_000_000, zone).unwrap() / 1000
    }

    /// The numbers are those of `TZ=… date -d … +%s`.
    #[test]
    fn a_time_without_a_zone_is_local() {
        assert_eq!(read("Europe/Berlin", "2026-12-01 14:00"), 1_796_130_000);
        assert_eq!(read(":Europe/Berlin", "2026-07-01T14:00:00"), 1_782_907_200);
        assert_eq!(read("EST5", "2026-12-01"), 1_796_101_200);
        assert_eq!(read("", "2026-12-01 13:00"), 1_796_130_000);
        assert!(Zone::named("Europe/Atlantis").is_none());
    }

    #[test]
    fn log_times_need_no_seconds_and_default_to_utc() {
        for text in [
            "2026-12-01 13:00",
            "2026-12-01 13:00:00",
            "2026-12-01T13:00Z",
            "2026-12-01 14:00+01:00",
        ] {
            assert_eq!(log_time(text), Ok(Moment::At(1_796_130_000_000)), "{text}");
        }
    }

    #[test]
    fn other_times_are_the_same_everywhere() {
        for text in ["2026-12-01T13:00Z", "2026-12-01 15:00:00+02:00", "1796130000"] {
            assert_eq!(read("Asia/Tokyo", text), 1_796_130_000, "{text}");
        }
        assert_eq!(read("Asia/Tokyo", "3h"), 20_000 - 10_800);
        for text in ["", "14:00", "yesterday", "2026-13-01", "2026-12-01T14:00[Asia/Tokyo]"] {
            assert!(time(text).unwrap_err().contains("for example"), "{text}");
        }
    }

    #[test]
    fn the_hour_that_occurs_twice_is_the_earlier_one_and_its_zone_shows_that() {
        let at_ms = read("Europe/Berlin", "2026-10-25 02:30") * 1000;
        let zone = Zone::named("Europe/Berlin").unwrap();
        assert_eq!(zone.show(at_ms), "2026-10-25 02:30:00 CEST");
        assert_eq!(zone.show(at_ms + 3_600_000), "2026-10-25 02:30:00 CET");
        assert_eq!(zone.show(u64::MAX), "after the year 9999");
    }
}
