//! Resolves the type of unquoted scalars as Compose's YAML parser does. Only `true` and `false` are booleans, and
//! numbers include YAML 1.1 forms such as `0123` and `1_000`.

/// The resolved type and value of an unquoted scalar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResolvedScalar {
    Text,
    Bool(bool),
    /// A number, formatted as Compose formats it where a string is expected.
    Number(String),
}

pub fn resolve_scalar(text: &str) -> ResolvedScalar {
    match text {
        "true" | "True" | "TRUE" => return ResolvedScalar::Bool(true),
        "false" | "False" | "FALSE" => return ResolvedScalar::Bool(false),
        ".nan" | ".NaN" | ".NAN" => return ResolvedScalar::Number("NaN".to_owned()),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => {
            return ResolvedScalar::Number("+Inf".to_owned());
        }
        "-.inf" | "-.Inf" | "-.INF" => return ResolvedScalar::Number("-Inf".to_owned()),
        _ => {}
    }
    let number = match text.chars().next() {
        Some('.') => canonical_float(text),
        Some('+' | '-' | '0'..='9') => {
            let digits = text.replace('_', "");
            canonical_integer(&digits).or_else(|| canonical_float(&digits))
        }
        _ => None,
    };
    number.map_or(ResolvedScalar::Text, ResolvedScalar::Number)
}

/// Returns whether some YAML parser would read the unquoted text as a type other than string.
pub fn needs_quotes(text: &str) -> bool {
    const KEYWORDS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
    let is_timestamp = || {
        text.starts_with(|c: char| c.is_ascii_digit())
            && text.contains(['-', ':'])
            && text.chars().all(|c| c.is_ascii_digit() || "-:.+TtZz".contains(c))
    };
    resolve_scalar(text) != ResolvedScalar::Text
        || text.parse::<f64>().is_ok()
        || text.starts_with("0x")
        || text.starts_with('~')
        || KEYWORDS.contains(&text.to_ascii_lowercase().as_str())
        || is_timestamp()
}

fn canonical_integer(text: &str) -> Option<String> {
    let (is_negative, digits) = match text.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let (digits, base) = match digits.get(..2).map(str::to_ascii_lowercase).as_deref() {
        Some("0x") => (&digits[2..], 16),
        Some("0o") => (&digits[2..], 8),
        Some("0b") => (&digits[2..], 2),
        _ if digits.len() > 1 && digits.starts_with('0') => (&digits[1..], 8),
        _ => (digits, 10),
    };
    // `from_str_radix` would accept a second sign.
    let value = u64::from_str_radix(digits, base).ok().filter(|_| !digits.starts_with('+'))?;
    if is_negative {
        (value <= i64::MIN.unsigned_abs()).then(|| match value {
            0 => "0".to_owned(),
            value => format!("-{value}"),
        })
    } else {
        Some(value.to_string())
    }
}

fn canonical_float(text: &str) -> Option<String> {
    let is_numeric = text.chars().all(|c| c.is_ascii_digit() || "+-.eE".contains(c));
    let value: f64 = text.parse().ok().filter(|value: &f64| is_numeric && value.is_finite())?;
    let scientific = format!("{value:e}");
    let (digits, exponent) = scientific.split_once('e')?;
    let exponent: i32 = exponent.parse().ok()?;
    Some(match exponent {
        -4..=20 => value.to_string(),
        _ => {
            let sign = if exponent < 0 { '-' } else { '+' };
            format!("{digits}e{sign}{:02}", exponent.abs())
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are the ones that Compose passes to a container for `KEY: TEXT` under `environment`.
    #[test]
    fn numbers_are_formatted_like_compose() {
        for (text, expected) in [
            ("0123", "83"),
            ("0o17", "15"),
            ("0x1F", "31"),
            ("0b11", "3"),
            ("1_000", "1000"),
            ("+5", "5"),
            ("-7", "-7"),
            ("08", "8"),
            ("0049123", "49123"),
            ("1.10", "1.1"),
            ("3.0", "3"),
            (".5", "0.5"),
            ("1e3", "1000"),
            ("1e21", "1e+21"),
            ("0.00001", "1e-05"),
            ("18446744073709551615", "18446744073709551615"),
            ("99999999999999999999", "100000000000000000000"),
        ] {
            assert_eq!(resolve_scalar(text), ResolvedScalar::Number(expected.to_owned()), "{text}");
        }
    }

    #[test]
    fn only_true_and_false_are_booleans() {
        assert_eq!(resolve_scalar("True"), ResolvedScalar::Bool(true));
        assert_eq!(resolve_scalar("FALSE"), ResolvedScalar::Bool(false));
        for text in [
            "yes",
            "on",
            "n",
            "22:22",
            "2020-01-01",
            "1.2.3",
            "0x",
            "-",
            "+",
            ".",
            "1+1",
            "tRue",
            "",
            "é",
        ] {
            assert_eq!(resolve_scalar(text), ResolvedScalar::Text, "{text}");
        }
    }

    #[test]
    fn ambiguous_strings_need_quotes() {
        for text in ["000123", "False", "1_000", "2020-01-01", "22:22", "yes", "~/x", "nan", "1e3"]
        {
            assert!(needs_quotes(text), "{text}");
        }
        for text in ["127.0.0.1", "nginx:1.27", "./data", "a-b", "1.2.3"] {
            assert!(!needs_quotes(text), "{text}");
        }
    }
}
