//! Ordering of constraint values. Only numbers and versions are ordered.

use std::cmp::Ordering;

/// Compares two values as numbers if both are numbers, and otherwise as versions. Returns `None` if that fails too.
pub(super) fn compare(left: &str, right: &str) -> Option<Ordering> {
    if let (Some(left), Some(right)) = (parse_number(left), parse_number(right)) {
        return left.partial_cmp(&right);
    }
    Some(ParsedVersion::parse(left)?.cmp(&ParsedVersion::parse(right)?))
}

/// Returns whether `text` is a number or a version.
pub(super) fn is_comparable(text: &str) -> bool {
    parse_number(text).is_some() || ParsedVersion::parse(text).is_some()
}

/// Parses digits with an optional sign and fraction. Exponents and infinity are not accepted.
fn parse_number(text: &str) -> Option<f64> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if is_digits(whole) && is_digits(fraction) { text.parse().ok() } else { None }
}

/// A version of dotted numbers with an optional leading `v` and an optional pre-release suffix. A pre-release sorts
/// before its release.
#[derive(Debug, PartialEq, Eq)]
struct ParsedVersion<'a> {
    numbers: Vec<u64>,
    prerelease: Option<&'a str>,
}

impl<'a> ParsedVersion<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let text = text.strip_prefix(['v', 'V']).unwrap_or(text);
        let (numbers, prerelease) = match text.split_once('-') {
            Some((numbers, prerelease)) => (numbers, Some(prerelease)),
            None => (text, None),
        };
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '+' | '_');
        if prerelease
            .is_some_and(|prerelease| prerelease.is_empty() || !prerelease.chars().all(is_allowed))
        {
            return None;
        }
        let mut components = Vec::new();
        for part in numbers.split('.') {
            if part.is_empty() || !part.bytes().all(|byte| byte.is_ascii_digit()) {
                return None;
            }
            components.push(part.parse().ok()?);
        }
        // Trailing zeros are dropped, so that 1.2 equals 1.2.0.
        while components.len() > 1 && components.last() == Some(&0) {
            components.pop();
        }
        Some(Self { numbers: components, prerelease })
    }
}

impl Ord for ParsedVersion<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.numbers.cmp(&other.numbers).then_with(|| match (self.prerelease, other.prerelease) {
            (None, None) => Ordering::Equal,
            (None, Some(_)) => Ordering::Greater,
            (Some(_), None) => Ordering::Less,
            (Some(left), Some(right)) => compare_prerelease(left, right),
        })
    }
}

impl PartialOrd for ParsedVersion<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Compares pre-release suffixes as semantic versioning does: component by component, with numbers before words.
fn compare_prerelease(left: &str, right: &str) -> Ordering {
    let sort_key = |text: &str| match text.parse::<u64>() {
        Ok(number) => (0, number, String::new()),
        Err(_) => (1, 0, text.to_owned()),
    };
    left.split('.').map(sort_key).cmp(right.split('.').map(sort_key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_compare_as_numbers_or_else_as_versions() {
        let assert_order =
            |left, order, right| assert_eq!(compare(left, right), order, "{left} {right}");
        assert_order("9", Some(Ordering::Less), "10");
        assert_order("-1", Some(Ordering::Less), "0.5");
        assert_order("1.9", Some(Ordering::Greater), "1.10");
        assert_order("v1.9", Some(Ordering::Less), "1.10");
        assert_order("1.9.0", Some(Ordering::Less), "1.10.0");
        assert_order("1.2", Some(Ordering::Equal), "1.2.0");
        assert_order("5.15.0-91-generic", Some(Ordering::Less), "5.15.0");
        assert_order("5.15.0-91-generic", Some(Ordering::Greater), "5.4.0");
        assert_order("1.0.0-rc.2", Some(Ordering::Less), "1.0.0-rc.10");
        assert_order("ssd", None, "1");
        assert_order("", None, "1");
        assert_order("1..2", None, "1");
        assert_order("inf", None, "1");
    }
}
