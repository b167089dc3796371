//! Parses durations, as in `--restart-delay 5s` and `--timeout 30s`.

use std::time::Duration;

use super::excerpt;

pub fn duration(text: &str) -> Result<Duration, String> {
    let invalid =
        || format!("`{}` is not a duration; write for example 500ms, 5s or 1m30s", excerpt(text));
    if text.trim() == "0" {
        return Ok(Duration::ZERO);
    }
    // `M` is ambiguous: some tools read it as minutes, others as months.
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err(format!("`{}` may mean minutes or months; write 5m or 5months", excerpt(text)));
    }
    humantime::parse_duration(&text.to_ascii_lowercase()).map_err(|error| match error {
        humantime::DurationError::NumberOverflow => format!("`{}` is too long", excerpt(text)),
        _ => invalid(),
    })
}

pub fn milliseconds(text: &str) -> Result<u64, String> {
    let parsed = duration(text)?;
    let ms = u64::try_from(parsed.as_millis())
        .map_err(|_| format!("`{}` is too long", excerpt(text)))?;
    if ms == 0 && !parsed.is_zero() {
        return Err(format!("`{}` is shorter than 1ms", excerpt(text)));
    }
    Ok(ms)
}

/// Parses a duration in milliseconds, and returns 0 for `off`.
pub fn millis_or_off(text: &str) -> Result<u64, String> {
    match text {
        "off" => Ok(0),
        _ => milliseconds(text).map_err(|problem| format!("{problem}; or off")),
    }
}

/// A duration in milliseconds for a setting that can be reset. `None` resets the setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionalMillis(pub Option<u64>);

/// Parses an optional duration. An empty value and 0 both yield `None`.
pub fn optional_millis(text: &str) -> Result<OptionalMillis, String> {
    if text.is_empty() {
        Ok(OptionalMillis(None))
    } else {
        milliseconds(text).map(|ms| OptionalMillis((ms != 0).then_some(ms)))
    }
}

/// Like [`optional_millis`], but rejects 0.
pub fn optional_nonzero_millis(text: &str) -> Result<OptionalMillis, String> {
    match optional_millis(text)? {
        OptionalMillis(None) if !text.is_empty() => {
            Err("0 makes no sense here; write for example 5s, or '' for the default".to_owned())
        }
        parsed => Ok(parsed),
    }
}

/// Like [`optional_millis`], but keeps 0 as a duration of zero.
pub fn optional_millis_with_zero(text: &str) -> Result<OptionalMillis, String> {
    if text.is_empty() {
        Ok(OptionalMillis(None))
    } else {
        milliseconds(text).map(|ms| OptionalMillis(Some(ms)))
    }
}

/// The value of `--restart-delay`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartDelay {
    /// The first restart is immediate, and each further restart waits longer.
    BackOff,
    Fixed(u64),
}

/// Parses `--restart-delay`: a fixed duration, or `backoff`.
pub fn delay(text: &str) -> Result<RestartDelay, String> {
    if text == "backoff" {
        return Ok(RestartDelay::BackOff);
    }
    milliseconds(text).map(RestartDelay::Fixed).map_err(|error| format!("{error}, or backoff"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(milliseconds("1m30s"), Ok(90_000));
        assert_eq!(milliseconds("100ms"), Ok(100));
        assert_eq!(milliseconds("0"), Ok(0));
        for text in ["5", "", "-5s", "5 parsecs", "1ns", "999999999999999y"] {
            assert!(milliseconds(text).is_err(), "{text}");
        }
        assert_eq!(optional_millis(""), Ok(OptionalMillis(None)));
        assert_eq!(optional_millis("0"), Ok(OptionalMillis(None)));
        assert_eq!(optional_millis("5s"), Ok(OptionalMillis(Some(5_000))));
        assert_eq!(optional_nonzero_millis(""), Ok(OptionalMillis(None)));
        assert_eq!(optional_nonzero_millis("5s"), Ok(OptionalMillis(Some(5_000))));
        assert!(optional_nonzero_millis("0s").unwrap_err().contains("for example 5s"));
        assert_eq!(optional_millis_with_zero("0"), Ok(OptionalMillis(Some(0))));
        assert_eq!(delay("backoff"), Ok(RestartDelay::BackOff));
        assert_eq!(delay("5s"), Ok(RestartDelay::Fixed(5_000)));
        assert!(delay("soon").unwrap_err().contains("backoff"));
    }
}
