//! `--limit-memory 64M`, `--limit-cpu 0.5`, `--replicas 3`.

use super::{digits, shown};

/// A thousandth of a core, the least that managers accept.
const CPU_MIN: u64 = 1_000_000;

/// Bytes. K, M, G and T are binary, as Docker has them: `64M`, `64MB`, `64Mi` and `64MiB` are the
/// same.
pub fn bytes(text: &str) -> Result<u64, String> {
    let lower = text.trim().to_ascii_lowercase();
    let refuse = || {
        format!(
            "`{}` is not an amount of memory; write for example 64M, 64MiB or 1.5G",
            shown(text)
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
        _ => return Err(refuse()),
    };
    let millionths = decimal(number, 6).ok_or_else(refuse)?;
    let bytes = u128::from(millionths) * (1u128 << shift) / 1_000_000;
    u64::try_from(bytes).map_err(|_| format!("`{}` is more than any machine can have", shown(text)))
}

/// Billionths of a core.
pub fn cpus(text: &str) -> Result<u64, String> {
    let refuse = |what: &str| format!("`{}` {what}; write for example 0.5 or 2", shown(text));
    match decimal(text.trim(), 9).ok_or_else(|| refuse("is not a number of cores"))? {
        1..CPU_MIN => Err(refuse("is less than 0.001 cores, the least there is")),
        nanos => Ok(nanos),
    }
}

pub fn replicas(text: &str) -> Result<u32, String> {
    digits(text).ok_or_else(|| match text.trim().strip_prefix('+').and_then(digits::<u32>) {
        Some(_) => {
            format!("`{}` is a change; write the total number of replicas, such as 3", shown(text))
        }
        None => format!("`{}` is not a number of replicas; write 0, 1, 2 and so on", shown(text)),
    })
}

/// What `--replicas` says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replicas {
    Count(u32),
    /// The least and the most; requests decide between them.
    Range(u32, u32),
}

impl Replicas {
    pub fn least(self) -> u32 {
        let (Self::Count(least) | Self::Range(least, _)) = self;
        least
    }
}

/// `3` or `2..10`.
pub fn replicas_or_range(text: &str) -> Result<Replicas, String> {
    let ends = |between| {
        let (min, max) = text.split_once(between)?;
        digits::<u32>(min).zip(digits::<u32>(max))
    };
    match (ends(".."), ends("-").or(ends(":"))) {
        (Some((0, _)), _) => {
            Err("a range begins at 1 or more: without a task nothing answers".into())
        }
        (Some((min, max)), _) if min <= max => Ok(Replicas::Range(min, max)),
        (None, Some((min, max))) => Err(format!("a range has two dots; write {min}..{max}")),
        _ if text.contains("..") => {
            Err(format!("`{}` is not a range of replicas; write for example 2..10", shown(text)))
        }
        _ => replicas(text).map(Replicas::Count),
    }
}

/// Requests that one task takes at a time.
pub fn per_replica(text: &str) -> Result<u32, String> {
    digits(text).filter(|requests| *requests > 0).ok_or_else(|| {
        format!("`{}` is not a number of requests; write for example 50", shown(text))
    })
}

/// `2` or `25%`. Empty: the default, 1.
pub fn share(text: &str) -> Result<String, String> {
    let wrong = |what: &str| format!("`{}` {what}; write for example 2 or 25%", shown(text));
    let Some(percent) = text.strip_suffix('%') else {
        return match digits::<u32>(text) {
            Some(count) => Ok(count.to_string()),
            None if text.is_empty() => Ok(String::new()),
            None => Err(wrong("is neither a number nor a percentage")),
        };
    };
    match digits::<u32>(percent) {
        Some(percent @ 1..=100) => Ok(format!("{percent}%")),
        Some(_) => Err(wrong("is not 1% to 100%")),
        None => Err(wrong("is neither a number nor a percentage")),
    }
}

/// A ratio of 0 to 1 in millionths.
pub fn ratio(text: &str) -> Result<u32, String> {
    let millionths = decimal(text.trim(), 6).filter(|ratio| *ratio <= 1_000_000);
    let millionths = millionths.and_then(|ratio| u32::try_from(ratio).ok());
    millionths.ok_or_else(|| {
        format!("`{}` is not a ratio of 0 to 1; write for example 0.25", shown(text))
    })
}

/// A plain count.
pub fn count(text: &str) -> Result<u32, String> {
    digits(text)
        .ok_or_else(|| format!("`{}` is not a number; write 0, 1, 2 and so on", shown(text)))
}

/// Processes; 0 is no limit, and so is Docker's -1.
pub fn pids(text: &str) -> Result<u64, String> {
    match text.trim() {
        "-1" | "unlimited" => Ok(0),
        text => digits(text).ok_or_else(|| {
            format!("`{}` is not a number of processes; write for example 200", shown(text))
        }),
    }
}

/// Lines from the end of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tail {
    All,
    Last(u64),
}

pub fn tail(text: &str) -> Result<Tail, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "all" | "-1" => Ok(Tail::All),
        text => digits(text).map(Tail::Last).ok_or_else(|| {
            format!("`{}` is not a number of lines; write for example 100, or all", shown(text))
        }),
    }
}

/// 0 to 100.
pub fn priority(text: &str) -> Result<u32, String> {
    match digits(text) {
        Some(priority @ 0..=100) => Ok(priority),
        _ => Err(format!(
            "`{}` is not 0 to 100; write for example 70 (the default is 50)",
            shown(text)
        )),
    }
}

/// Restarts allowed in one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempts {
    Unlimited,
    AtMost(u32),
}

pub fn attempts(text: &str) -> Result<Attempts, String> {
    if text == "unlimited" {
        return Ok(Attempts::Unlimited);
    }
    digits(text).map(Attempts::AtMost).ok_or_else(|| {
        format!(
            "`{}` is not a number of restarts; write 0, 1, 2 and so on, or unlimited",
            shown(text)
        )
    })
}

/// A decimal number in units of 10^-`places`; more places than that are refused.
fn decimal(text: &str, places: u32) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = |part: &str| part.bytes().all(|b| b.is_ascii_digit());
    let fits = fraction.len() <= usize::try_from(places).ok()?;
    if (whole.is_empty() && fraction.is_empty()) || !digits(whole) || !digits(fraction) || !fits {
        return None;
    }
    let number = |part: &str| if part.is_empty() { Some(0u64) } else { part.parse().ok() };
    let missing = places - u32::try_from(fraction.len()).ok()?;
    let fraction = number(fraction)?.checked_mul(10u64.checked_pow(missing)?)?;
    number(whole)?.checked_mul(10u64.checked_pow(places)?)?.checked_add(fraction)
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
    fn cpus_are_exact() {
        assert_eq!(cpus("0.5"), Ok(500_000_000));
        assert_eq!(cpus("2"), Ok(2_000_000_000));
        assert_eq!(cpus(".001"), Ok(1_000_000));
        for text in ["", "-0.5", "half", "0.0000000001", "NaN", "99999999999999"] {
            assert!(cpus(text).is_err(), "{text}");
        }
    }

    #[test]
    fn shares_and_ratios_stay_within_the_whole() {
        assert_eq!(share("2").as_deref(), Ok("2"));
        assert_eq!(share("025%").as_deref(), Ok("25%"));
        assert_eq!(share("").as_deref(), Ok(""));
        for text in ["250%", "0%", "-1", "%", "half", "1.5%"] {
            assert!(share(text).unwrap_err().contains("2 or 25%"), "{text}");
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
    fn counts_refuse_what_is_no_count() {
        assert_eq!(replicas("1000000000"), Ok(1_000_000_000));
        for text in ["-1", "1.5", "", "many", "99999999999"] {
            assert!(replicas(text).unwrap_err().contains("replicas"), "{text}");
        }
        assert_eq!(attempts("unlimited"), Ok(Attempts::Unlimited));
        assert_eq!(attempts("3"), Ok(Attempts::AtMost(3)));
        assert!(attempts("-1").is_err());
    }
}
