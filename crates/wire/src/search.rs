//! Decoding a search in logs. Managers refuse with it what workers could not carry out.

use cluster_pb::control::v1 as pb;
use regex::bytes::{Regex, RegexBuilder};

use crate::Failure;

const PATTERN_BYTES_MAX: usize = 1024;
/// Matching takes at most the length of a line times the size of the compiled pattern.
const COMPILED_BYTES_MAX: usize = 2 << 20;
/// Lines before a match, and after it.
pub const CONTEXT_MAX: u32 = 1000;

/// Checks a search and compiles its pattern; `None`: all lines match.
pub fn pattern(search: &pb::LogSearch) -> Result<Option<Regex>, Failure> {
    let refuse = |field: &str, problem: &str| {
        Failure::invalid_field(format_args!("search.{field}"), problem)
    };
    for (field, lines) in
        [("lines_before", search.lines_before), ("lines_after", search.lines_after)]
    {
        if lines > CONTEXT_MAX {
            return Err(refuse(field, &format!("is more than {CONTEXT_MAX}; ask for fewer")));
        }
    }
    if search.pattern.is_empty() {
        return Ok(None);
    }
    if search.pattern.len() > PATTERN_BYTES_MAX {
        return Err(refuse("pattern", &format!("is longer than {PATTERN_BYTES_MAX} bytes")));
    }
    let mut builder = RegexBuilder::new(&search.pattern);
    builder.case_insensitive(search.ignore_case).size_limit(COMPILED_BYTES_MAX);
    builder.build().map(Some).map_err(|error| match error {
        regex::Error::Syntax(text) => {
            // Its other lines repeat the pattern.
            let reason = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
            let fix = r"write \ before a sign that stands for itself";
            refuse("pattern", &format!("is no regular expression: {reason}; {fix}"))
        }
        _ => refuse("pattern", r"is too large; repeat less, or write [a-z0-9] for \w"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_field_and_reason() {
        let search = |text: &str| pb::LogSearch { pattern: text.into(), ..Default::default() };
        let refusal = |search| pattern(&search).unwrap_err().to_string();
        assert!(pattern(&search("")).unwrap().is_none());
        assert!(pattern(&search(r"<img \w{32}@\w+")).unwrap().is_some());
        let unclosed = refusal(search("main("));
        assert!(unclosed.contains("`search.pattern`: is no regular expression: unclosed group;"));
        assert!(refusal(search("((a{100}){100}){100}")).contains("is too large"));
        assert!(refusal(search(&"a".repeat(1025))).contains("longer than 1024"));
        assert!(refusal(pb::LogSearch { lines_after: 1001, ..search("") }).contains("lines_after"));
    }
}
