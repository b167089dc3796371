//! Formatting of quantities, lists and users' text.

use std::fmt::Display;

use cluster_input::quote::truncate_with_ellipsis;
use maud::Html;

/// Maximum length of a message or value from the cluster, in characters.
const MAX_TEXT_CHARS: usize = 400;
const MAX_LISTED_NAMES: usize = 3;

/// Formats a count with a noun whose plural ends in `s`.
pub fn count(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    format!("{number} {noun}{}", if number == "1" { "" } else { "s" })
}

/// Formats a count with the text that agrees with it, as in `1 task starts` and `2 tasks start`.
pub fn agree(number: impl Display, singular: &str, plural: &str) -> String {
    let number = number.to_string();
    format!("{number} {}", if number == "1" { singular } else { plural })
}

/// Formats a number with at most three significant digits, and at most two decimals.
pub fn decimal(value: f64) -> String {
    let decimals = if value >= 100.0 {
        0
    } else if value >= 1.0 {
        1
    } else {
        2
    };
    let text = format!("{value:.decimals$}");
    if decimals == 0 { text } else { text.trim_end_matches('0').trim_end_matches('.').to_owned() }
}

/// Returns the size and the name of the largest unit that fits.
pub fn byte_unit(bytes: u64) -> (f64, &'static str) {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let (shift, name) = units.into_iter().find(|(shift, _)| bytes >> shift > 0).unwrap_or((0, "B"));
    ((1u64 << shift) as f64, name)
}

pub fn bytes(bytes: u64) -> String {
    let (size, name) = byte_unit(bytes);
    format!("{} {name}", decimal(bytes as f64 / size))
}

pub fn cores(microcores: u64) -> String {
    decimal(microcores as f64 / 1e6)
}

/// Formats a duration and rounds it up, so that a possible loss is never understated.
pub fn duration_rounded_up(ms: u64) -> String {
    match ms.div_ceil(1000).max(1) {
        seconds @ ..120 => count(seconds, "second"),
        seconds @ ..7_200 => count(seconds.div_ceil(60), "minute"),
        seconds @ ..172_800 => count(seconds.div_ceil(3_600), "hour"),
        seconds => count(seconds.div_ceil(86_400), "day"),
    }
}

/// Lists the first few names, and counts the rest.
pub fn names<S: AsRef<str>>(names: impl IntoIterator<Item = S>) -> String {
    let mut names = names.into_iter();
    let first: Vec<String> =
        names.by_ref().take(MAX_LISTED_NAMES).map(|name| name.as_ref().to_owned()).collect();
    match names.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

pub fn shorten(text: &str) -> String {
    truncate_with_ellipsis(text, MAX_TEXT_CHARS)
}

/// Turns a message of the API into a sentence. A first word that may be a name keeps its spelling.
pub fn sentence(message: &str) -> String {
    const COMMON_FIRST_WORDS: [&str; 14] = [
        "the", "no", "it", "its", "this", "a", "an", "all", "service", "volume", "node", "manager",
        "write", "slot",
    ];
    let text = shorten(message.trim_end_matches('.'));
    let is_common = text.split(' ').next().is_some_and(|word| COMMON_FIRST_WORDS.contains(&word));
    format!("{}.", if is_common { capitalize(&text) } else { text })
}

pub fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}

/// Quotes a word for a shell, unless no shell would interpret it.
pub fn shell_word(word: &str) -> String {
    let is_plain = word.starts_with(|c: char| c.is_ascii_alphanumeric() || "-/".contains(c))
        && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=@~".contains(c));
    if is_plain { word.to_owned() } else { shlex::try_quote(word).unwrap_or_default().into_owned() }
}

/// Whether [`finish`] replaces the character with a mark.
pub fn is_invisible(c: char) -> bool {
    c.is_control() && !matches!(c, '\n' | '\t')
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns the HTML that is sent to the browser. Control characters and direction marks become visible marks, because
/// users' text could otherwise hide or reorder the text around it.
pub fn finish(markup: Html) -> String {
    let html = markup.into_string();
    let mut output = String::with_capacity(html.len());
    for c in html.chars() {
        if is_invisible(c) {
            output.push_str(&format!("‹U+{:04X}›", u32::from(c)));
        } else {
            output.push(c);
        }
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_short_and_losses_are_rounded_up() {
        assert_eq!(
            [bytes(0), bytes(1536), bytes(100 << 20), bytes(10 << 30)],
            ["0 B", "1.5 KiB", "100 MiB", "10 GiB"]
        );
        assert_eq!([cores(0), cores(24_000), cores(1_440_000)], ["0", "0.02", "1.4"]);
        assert_eq!(
            [0, 8_001, 121_000].map(duration_rounded_up),
            ["1 second", "9 seconds", "3 minutes"]
        );
    }

    #[test]
    fn words_that_a_shell_would_interpret_are_quoted() {
        assert_eq!(
            ["web=3", "db/1~7", "*.example.com", "a b"].map(shell_word),
            ["web=3", "db/1~7", "'*.example.com'", "'a b'"]
        );
    }
}
