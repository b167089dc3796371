//! Computes the occurrences of a schedule, which consists of five cron fields and a time zone.
//!
//! The time zone database is compiled in, so all managers of one version compute the same times regardless of their
//! hosts. A fixed time (`30 2 * * *`) occurs once a day: if daylight saving time skips it, right after the gap, and if
//! it is repeated, at its first occurrence. The same holds for each time in a list (`0,30 2 * * *`). A repeating time
//! (`*/5 * * * *`) keeps its interval through both transitions.
//!
//! As in crontab(5), a day must match both the day of month and the day of week if one of these fields begins with `*`,
//! such as `*/2`. Otherwise one match is enough.

use cluster_model::spec::JobSchedule;
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use croner_jiff::tz::{TimeZone, TimeZoneDatabase};
use croner_jiff::{Timestamp, Zoned};

const MAX_SCHEDULE_BYTES: usize = 256;
/// Maximum number of listed times of day that are evaluated separately.
const MAX_LISTED_TIMES: usize = 24;

/// The name and the allowed values of each field, in order.
const FIELDS: [(&str, &str); 5] = [
    ("minute", "0-59"),
    ("hour", "0-23"),
    ("day of month", "1-31"),
    ("month", "1-12 or JAN-DEC"),
    ("day of week", "0-7 or SUN-SAT"),
];
/// The aliases for whole schedules that crontab(5) defines.
const ALIASES: [(&str, &str); 7] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];
const SYNTAX_HINT: &str = "write five fields (minute, hour, day of month, month, day of week) such as \
                   `*/5 * * * *`";

/// Checks a schedule; the error names the field, the rule and an example.
pub fn validate(cron: &str, time_zone: &str) -> Result<(), String> {
    let calendar = CronCalendar::new(cron, time_zone)?;
    // A schedule for a day that no month has would never launch. Leap days are at most 8 years apart.
    match calendar.next_after(0) {
        Some(_) => Ok(()),
        None => Err(format!("schedule `{cron}` never comes: no month has that day; {SYNTAX_HINT}")),
    }
}

/// Returns the first occurrence after `after_ms`, or `None` if there is none or the schedule is invalid.
pub fn next_after(schedule: &JobSchedule, after_ms: u64) -> Option<u64> {
    CronCalendar::new(&schedule.cron, &schedule.time_zone).ok()?.next_after(after_ms)
}

/// A parsed schedule.
pub(crate) struct CronCalendar {
    /// One expression for each fixed time of day, because the parser would treat a list of times as a repeating time.
    crons: Vec<Cron>,
    zone: TimeZone,
}

impl CronCalendar {
    pub fn new(cron: &str, time_zone: &str) -> Result<Self, String> {
        let alias = ALIASES.iter().find(|(name, _)| *name == cron.trim());
        let cron = alias.map_or(cron, |(_, fields)| fields);
        let whole = parse(cron)?;
        let times =
            split_times(cron).iter().map(|time| parse(time)).collect::<Result<Vec<_>, _>>()?;
        let crons = if times.is_empty() { vec![whole] } else { times };
        Ok(Self { crons, zone: parse_time_zone(time_zone)? })
    }

    pub fn next_after(&self, after_ms: u64) -> Option<u64> {
        let after = self.zoned(after_ms)?;
        let next = |cron: &Cron| unix_ms(&cron.find_next_occurrence(&after, false).ok()?);
        self.crons.iter().filter_map(next).filter(|at_ms| *at_ms > after_ms).min()
    }

    /// Returns the last occurrence at or before `until_ms`.
    pub fn last_at_or_before(&self, until_ms: u64) -> Option<u64> {
        let until = self.zoned(until_ms)?;
        let last = |cron: &Cron| unix_ms(&cron.find_previous_occurrence(&until, true).ok()?);
        self.crons.iter().filter_map(last).max()
    }

    fn zoned(&self, at_ms: u64) -> Option<Zoned> {
        let at = Timestamp::from_millisecond(i64::try_from(at_ms).ok()?).ok()?;
        Some(at.to_zoned(self.zone.clone()))
    }
}

/// Splits a schedule with a list of fixed times of day into one schedule for each time. The result is empty for other
/// schedules.
fn split_times(cron: &str) -> Vec<String> {
    let fields: Vec<&str> = cron.split_whitespace().collect();
    let [minutes, hours, rest @ ..] = fields.as_slice() else { return Vec::new() };
    let is_list = |field: &str| field.chars().all(|c| c.is_ascii_digit() || c == ',');
    let count = minutes.split(',').count() * hours.split(',').count();
    if !is_list(minutes) || !is_list(hours) || !(2..=MAX_LISTED_TIMES).contains(&count) {
        return Vec::new();
    }
    let rest = rest.join(" ");
    let for_hour = |hour: &str| -> Vec<String> {
        minutes.split(',').map(|minute| format!("{minute} {hour} {rest}")).collect()
    };
    hours.split(',').flat_map(for_hour).collect()
}

fn unix_ms(at: &Zoned) -> Option<u64> {
    u64::try_from(at.timestamp().as_millisecond()).ok()
}

fn parser(match_both_days: bool) -> CronParser {
    let builder = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);
    builder.dom_and_dow(match_both_days).build()
}

fn parse(text: &str) -> Result<Cron, String> {
    if text.len() > MAX_SCHEDULE_BYTES {
        return Err(format!(
            "schedule is {} bytes long, more than {MAX_SCHEDULE_BYTES}; {SYNTAX_HINT}",
            text.len()
        ));
    }
    let fields: Vec<&str> = text.split_whitespace().collect();
    if fields.len() != FIELDS.len() {
        return Err(format!(
            "schedule `{}` has {} fields, not 5; {SYNTAX_HINT}",
            text.escape_debug(),
            fields.len()
        ));
    }
    for (index, field) in fields.iter().enumerate() {
        let mut isolated = ["*"; 5];
        isolated[index] = field;
        if parser(false).parse(&isolated.join(" ")).is_err() {
            let (name, range) = FIELDS[index];
            return Err(format!(
                "schedule `{}`: {name} `{}` is not understood; use {range}, lists, ranges and \
                 steps, for example `*/5 * * * *`",
                text.escape_debug(),
                field.escape_debug()
            ));
        }
    }
    let match_both_days = fields[2].starts_with('*') || fields[4].starts_with('*');
    parser(match_both_days).parse(&fields.join(" ")).map_err(|_| {
        format!("schedule `{}` is not understood as a whole; {SYNTAX_HINT}", text.escape_debug())
    })
}

fn parse_time_zone(name: &str) -> Result<TimeZone, String> {
    if name.is_empty() {
        return Ok(TimeZone::UTC);
    }
    TimeZoneDatabase::bundled().get(name).map_err(|_| {
        let escaped: String = name.chars().take(64).flat_map(char::escape_debug).collect();
        format!("time zone `{escaped}` is not known; use a name such as Europe/Berlin, or UTC")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    fn parse_ms(text: &str) -> u64 {
        unix_ms(&text.parse::<Timestamp>().unwrap().to_zoned(TimeZone::UTC)).unwrap()
    }

    /// Returns the launch times on one day in Berlin, for a leader that plans every hour and at each requested wake-up.
    fn launches(cron: &str, day: &str) -> Vec<String> {
        let calendar = CronCalendar::new(cron, "Europe/Berlin").unwrap();
        let begin = parse_ms(&format!("{day}T00:00:00+01:00")) - 60 * MINUTE;
        let (mut now, mut last, mut found) = (begin, begin, Vec::new());
        while now < begin + 26 * 60 * MINUTE {
            if let Some(due) = calendar.last_at_or_before(now).filter(|due| *due > last) {
                let due_at = Timestamp::from_millisecond(due.try_into().unwrap()).unwrap();
                found.push(due_at.to_zoned(calendar.zone.clone()).strftime("%H:%M%:z").to_string());
                last = due;
            }
            let next = calendar.next_after(now.max(last)).unwrap();
            now = next.min(now + 60 * MINUTE);
        }
        found.retain(|time| !time.starts_with("23"));
        found
    }

    /// Returns the days on which the schedule fires in January 2026, which begins on a Thursday.
    fn days(cron: &str) -> Vec<i8> {
        let calendar = CronCalendar::new(cron, "").unwrap();
        let (mut now, end) = (parse_ms("2025-12-31T23:59:00Z"), parse_ms("2026-02-01T00:00:00Z"));
        let mut found = Vec::new();
        while let Some(next) = calendar.next_after(now).filter(|next| *next < end) {
            found.push(calendar.zoned(next).unwrap().day());
            now = next;
        }
        found
    }

    #[test]
    fn day_fields_combine_as_in_crontab() {
        assert_eq!(days("0 3 */2 * 1"), [5, 19], "Mondays with an odd date");
        assert_eq!(days("0 3 1-7 * */7"), [4], "the first Sunday");
        assert_eq!(days("0 3 1,2 * 1"), [1, 2, 5, 12, 19, 26], "either field may match");
        assert_eq!(days("0 3 * * 1"), [5, 12, 19, 26]);
        assert_eq!(days("0 3 5 * *"), [5]);
    }

    /// Releases have accepted and stored these schedules, which a stricter parser would refuse.
    #[test]
    fn schedules_with_typing_errors_keep_their_meaning() {
        assert_eq!(days("0 3 1,,2, * *"), [1, 2]);
        assert_eq!(days("0 3 * * jan"), days("0 3 * * 1"));
        assert_eq!(days("0 3 * * 1,L"), days("0 3 * * 1"));
    }

    #[test]
    fn crontab_aliases_are_supported() {
        assert_eq!(days("@weekly"), [4, 11, 18, 25]);
        assert_eq!((days("@monthly"), days("@daily").len()), (vec![1], 31));
        assert_eq!((days("@yearly"), days("@hourly").len()), (vec![1], 31 * 24));
        for (name, fields) in ALIASES {
            assert_eq!(validate(name, ""), Ok(()), "{name}: {fields}");
        }
        assert!(validate("@reboot", "").is_err());
    }

    #[test]
    fn fixed_time_fires_once_across_dst_change() {
        for cron in ["30 2 * * *", "0 2 * * *", "59 2 * * *"] {
            let found = launches(cron, "2026-03-29");
            assert_eq!(found, ["03:00+02:00"], "{cron}: 02:30 is skipped on this day");
        }
        assert_eq!(
            launches("30 2 * * *", "2026-10-25"),
            ["02:30+02:00"],
            "02:30 occurs twice on this day"
        );
        assert_eq!(launches("30 2 * * *", "2026-10-26"), ["02:30+01:00"]);
    }

    #[test]
    fn listed_times_fire_once_across_dst_change() {
        assert_eq!(
            launches("0,30 2 * * *", "2026-03-29"),
            ["03:00+02:00"],
            "both skipped times share one launch"
        );
        let found = launches("0,30 2,4 * * *", "2026-10-25");
        assert_eq!(found, ["02:00+02:00", "02:30+02:00", "04:00+01:00", "04:30+01:00"]);
        let found = launches("0,30 2 * * *", "2026-10-26");
        assert_eq!(found, ["02:00+01:00", "02:30+01:00"]);
    }

    #[test]
    fn repeating_time_keeps_interval_across_dst_change() {
        let found = launches("30 * * * *", "2026-03-29");
        assert_eq!(found[..4], ["00:30+01:00", "01:30+01:00", "03:30+02:00", "04:30+02:00"]);
        let found = launches("30 * * * *", "2026-10-25");
        assert!(found.contains(&"02:30+02:00".into()) && found.contains(&"02:30+01:00".into()));
    }
}
