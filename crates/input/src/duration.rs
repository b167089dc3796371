//! Formats durations for messages and tables. Days are the largest unit, because months differ in length.

/// Each unit's length in milliseconds, its suffix in flags, and its name.
const UNITS: [(u64, &str, &str); 5] = [
    (86_400_000, "day", "day"),
    (3_600_000, "h", "hour"),
    (60_000, "m", "minute"),
    (1_000, "s", "second"),
    (1, "ms", "millisecond"),
];

/// Formats milliseconds without loss, in the syntax that flags accept: `1m30s500ms`, `90days`.
pub fn format_exact(ms: u64) -> String {
    let (mut rest, mut parts) = (ms, Vec::new());
    for (unit_ms, suffix, name) in UNITS {
        let count = rest / unit_ms;
        rest %= unit_ms;
        if count > 0 {
            let plural = if count > 1 && name == "day" { "s" } else { "" };
            parts.push(format!("{count}{suffix}{plural}"));
        }
    }
    if parts.is_empty() { "0s".to_owned() } else { parts.concat() }
}

/// Formats milliseconds in the largest unit that fits, rounded down: `0 seconds`, `1 minute`, `3 days`.
pub fn format_rounded(ms: u64) -> String {
    let [day, hour, minute, second, _] = UNITS;
    let (unit_ms, _, name) =
        [day, hour, minute].into_iter().find(|(unit_ms, ..)| ms >= *unit_ms).unwrap_or(second);
    let count = ms / unit_ms;
    format!("{count} {name}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_lists_every_nonzero_unit() {
        assert_eq!(format_exact(0), "0s");
        assert_eq!(format_exact(90_500), "1m30s500ms");
        assert_eq!(format_exact(90_000_000), "1day1h");
        assert_eq!(format_exact(90 * 86_400_000), "90days");
    }

    #[test]
    fn rounded_uses_the_largest_whole_unit() {
        assert_eq!(format_rounded(999), "0 seconds");
        assert_eq!(format_rounded(119_999), "1 minute");
        assert_eq!(format_rounded(7_200_000), "2 hours");
        assert_eq!(format_rounded(400 * 86_400_000), "400 days");
    }
}
