//! Parses quantities, as in `--limit-memory 64M`, `--limit-cpu 0.5` and `--replicas 3`.

use super::{excerpt, parse_digits};

/// The smallest CPU amount that managers accept: a thousandth of a core.
const MIN_CPU_NANOS: u64 = 1_000_000;

/// Parses a size in bytes. As in Docker, K, M, G and T are binary units, so `64M`, `64MB`, `64Mi` and `64MiB` are
/// equal.
pub fn bytes(text: &str) -> Result<u64, String> {
    let lower = text.trim().to_ascii_lowercase();
    let invalid = || {
        format!(
            "`{}` is not an amount of memory; write for example 64M, 64MiB or 1.5G",
            excerpt(text)
        )
    };
    let digits_end = lower.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(lower.len());
    let (number, unit) = lower.split_at(digits_end);
    let shift = match unit.trim() {
        "" | "b" => 0,
        "k" | "kb" | "ki" | "kib" => 10,
        "m" | "mb" | "mi" | "mib" => 20,
        "g" | "gb" | "gi" | "gib" => 30,
        "t" | "tb" | "ti" | "tib" => 40,
        _ => return Err(invalid()),
    };
    let millionths = parse_fixed_point(number, 6).ok_or_else(invalid)?;
    let bytes = u128::from(millionths) * (1u128 << shift) / 1_000_000;
    u64::try_from(bytes)
        .map_err(|_| format!("`{}` is more than any machine can have", excerpt(text)))
}

/// Parses a number of cores, and returns it in billionths of a core.
pub fn cpus(text: &str) -> Result<u64, String> {
    let invalid =
        |reason: &str| format!("`{}` {reason}; write for example 0.5 or 2", excerpt(text));
    match parse_fixed_point(text.trim(), 9).ok_or_else(|| invalid("is not a number of cores"))? {
        1..MIN_CPU_NANOS => Err(invalid("is less than 0.001 cores, the least there is")),
        nanos => Ok(nanos),
    }
}

pub fn replicas(text: &str) -> Result<u32, String> {
    parse_digits(text).ok_or_else(|| {
        match text.trim().strip_prefix('+').and_then(parse_digits::<u32>) {
            Some(_) => {
                format!(
                    "`{}` is a change; write the total number of replicas, such as 3",
                    excerpt(text)
                )
            }
            None => {
                format!("`{}` is not a number of replicas; write 0, 1, 2 and so on", excerpt(text))
            }
        }
    })
}

/// The value of `--replicas`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaSetting {
    Count(u32),
    /// The minimum and maximum for autoscaling by request load.
    Range(u32, u32),
}

impl ReplicaSetting {
    /// Returns the number of replicas that the service starts with. A service that can sleep starts awake, so that its
    /// deploy shows whether it works.
    pub fn initial_count(self) -> u32 {
        match self {
            Self::Count(count) => count,
            Self::Range(minimum, _) => minimum.max(1),
        }
    }
}

/// Parses a count such as `3` or a range such as `2..10`.
pub fn replicas_or_range(text: &str) -> Result<ReplicaSetting, String> {
    let bounds = |separator| {
        let (min, max) = text.split_once(separator)?;
        parse_digits::<u32>(min).zip(parse_digits::<u32>(max))
    };
    match (bounds(".."), bounds("-").or(bounds(":"))) {
        (Some((min, max)), _) if min <= max && max > 0 => Ok(ReplicaSetting::Range(min, max)),
        (None, Some((min, max))) => Err(format!("a range has two dots; write {min}..{max}")),
        _ if text.contains("..") => {
            Err(format!("`{}` is not a range of replicas; write for example 2..10", excerpt(text)))
        }
        _ => replicas(text).map(ReplicaSetting::Count),
    }
}

/// Parses the autoscaling target: the number of concurrent requests for each replica.
pub fn per_replica(text: &str) -> Result<u32, String> {
    parse_digits(text).filter(|requests| *requests > 0).ok_or_else(|| {
        format!("`{}` is not a number of requests; write for example 50", excerpt(text))
    })
}

/// Parses a count such as `2` or a percentage such as `25%`. An empty value is returned unchanged, and stands for the
/// default of 1.
pub fn count_or_percent(text: &str) -> Result<String, String> {
    let invalid =
        |reason: &str| format!("`{}` {reason}; write for example 2 or 25%", excerpt(text));
    let Some(percent) = text.strip_suffix('%') else {
        return match parse_digits::<u32>(text) {
            Some(count) => Ok(count.to_string()),
            None if text.is_empty() => Ok(String::new()),
            None => Err(invalid("is neither a number nor a percentage")),
        };
    };
    match parse_digits::<u32>(percent) {
        Some(percent @ 1..=100) => Ok(format!("{percent}%")),
        Some(_) => Err(invalid("is not 1% to 100%")),
        None => Err(invalid("is neither a number nor a percentage")),
    }
}

/// Parses a ratio from 0 to 1, and returns it in millionths.
pub fn ratio(text: &str) -> Result<u32, String> {
    let millionths = parse_fixed_point(text.trim(), 6).filter(|ratio| *ratio <= 1_000_000);
    let millionths = millionths.and_then(|ratio| u32::try_from(ratio).ok());
    millionths.ok_or_else(|| {
        format!("`{}` is not a ratio of 0 to 1; write for example 0.25", excerpt(text))
    })
}

/// Parses a non-negative integer.
pub fn count(text: &str) -> Result<u32, String> {
    parse_digits(text)
        .ok_or_else(|| format!("`{}` is not a number; write 0, 1, 2 and so on", excerpt(text)))
}

/// Parses a process limit. Both 0 and Docker's -1 mean no limit.
pub fn pids(text: &str) -> Result<u64, String> {
    match text.trim() {
        "-1" | "unlimited" => Ok(0),
        text => parse_digits(text).ok_or_else(|| {
            format!("`{}` is not a number of processes; write for example 200", excerpt(text))
        }),
    }
}

/// The number of lines to show from the end of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogTail {
    All,
    Last(u64),
}

/// Parses `--tail`: a number of lines, or `all`.
pub fn tail(text: &str) -> Result<LogTail, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "all" | "-1" => Ok(LogTail::All),
        text => parse_digits(text).map(LogTail::Last).ok_or_else(|| {
            format!("`{}` is not a number of lines; write for example 100, or all", excerpt(text))
        }),
    }
}

/// Parses a priority from 0 to 100.
pub fn priority(text: &str) -> Result<u32, String> {
    match parse_digits(text) {
        Some(priority @ 0..=100) => Ok(priority),
        _ => Err(format!(
            "`{}` is not 0 to 100; write for example 70 (the default is 50)",
            excerpt(text)
        )),
    }
}

/// The number of restarts allowed for one replica (slot).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartAttempts {
    Unlimited,
    AtMost(u32),
}

/// Parses the maximum number of restart attempts: a count, or `unlimited`.
pub fn attempts(text: &str) -> Result<RestartAttempts, String> {
    if text == "unlimited" {
        return Ok(RestartAttempts::Unlimited);
    }
    parse_digits(text).map(RestartAttempts::AtMost).ok_or_else(|| {
        format!(
            "`{}` is not a number of restarts; write 0, 1, 2 and so on, or unlimited",
            excerpt(text)
        )
    })
}

/// Parses a decimal number as an integer in units of 10^-`scale`. Rejects numbers with more than `scale` decimal
/// places.
fn parse_fixed_point(text: &str, scale: u32) -> Option<u64> {
    let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_digits = |part: &str| part.bytes().all(|b| b.is_ascii_digit());
    let fits_scale = fraction.len() <= usize::try_from(scale).ok()?;
    if (integer.is_empty() && fraction.is_empty())
        || !is_digits(integer)
        || !is_digits(fraction)
        || !fits_scale
    {
        return None;
    }
    let parse_part = |part: &str| if part.is_empty() { Some(0u64) } else { part.parse().ok() };
    let padding = scale - u32::try_from(fraction.len()).ok()?;
    let fraction = parse_part(fraction)?.checked_mul(10u64.checked_pow(padding)?)?;
    parse_part(integer)?.checked_mul(10u64.checked_pow(scale)?)?.checked_add(fraction)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_has_binary_units() {
        for text in ["64M", "64m", "64MB", "64MiB", "65536k", "67108864", "0.0625g"] {
            assert!(bytes(text).is_ok(), "{text}");
        }
        assert_eq!(bytes("64M"), Ok(64 << 20));
        assert_eq!(bytes("1.5G"), Ok(3 << 29));
        assert_eq!(bytes("0"), Ok(0));
        for text in ["", "M", "64X", "-1", "1e3", "1.2.3", "64 M B", ".", "9999999999T"] {
            assert!(bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn cpus_are_parsed_without_rounding() {
        assert_eq!(cpus("0.5"), Ok(500_000_000));
        assert_eq!(cpus("2"), Ok(2_000_000_000));
        assert_eq!(cpus(".001"), Ok(1_000_000));
        for text in ["", "-0.5", "half", "0.0000000001", "NaN", "99999999999999"] {
            assert!(cpus(text).is_err(), "{text}");
        }
    }

    #[test]
    fn percentages_and_ratios_are_range_checked() {
        assert_eq!(count_or_percent("2").as_deref(), Ok("2"));
        assert_eq!(count_or_percent("025%").as_deref(), Ok("25%"));
        assert_eq!(count_or_percent("").as_deref(), Ok(""));
        for text in ["250%", "0%", "-1", "%", "half", "1.5%"] {
            assert!(count_or_percent(text).unwrap_err().contains("2 or 25%"), "{text}");
        }
        assert_eq!(ratio("0.25"), Ok(250_000));
        assert_eq!(ratio("1"), Ok(1_000_000));
        for text in ["2", "-0.1", "1.000001", "10%", "", "NaN"] {
            assert!(ratio(text).unwrap_err().contains("0.25"), "{text}");
        }
        assert!(priority("101").is_err() && priority("-1").is_err() && priority("0").is_ok());
        assert!(count("-1").is_err());
    }

    #[test]
    fn invalid_counts_are_rejected() {
        assert_eq!(replicas("1000000000"), Ok(1_000_000_000));
        for text in ["-1", "1.5", "", "many", "99999999999"] {
            assert!(replicas(text).unwrap_err().contains("replicas"), "{text}");
        }
        assert_eq!(attempts("unlimited"), Ok(RestartAttempts::Unlimited));
        assert_eq!(attempts("3"), Ok(RestartAttempts::AtMost(3)));
        assert!(attempts("-1").is_err());
    }
}
