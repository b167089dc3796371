//! Decodes a log search. Managers use the same code to reject a search that workers could not run.

use cluster_pb::control::v1 as pb;
use regex::bytes::{Regex, RegexBuilder};

use crate::ApiError;

const MAX_PATTERN_BYTES: usize = 1024;
/// Maximum size of a compiled pattern. Matching time is bounded by the length of a line times this size.
const MAX_COMPILED_BYTES: usize = 2 << 20;
/// Maximum number of context lines on each side of a match.
pub const MAX_CONTEXT_LINES: u32 = 1000;

/// Validates a search and compiles its pattern. Returns `None` if the pattern is empty, so that all lines match.
pub fn compile_pattern(search: &pb::LogSearch) -> Result<Option<Regex>, ApiError> {
    let invalid = |field: &str, problem: &str| {
        ApiError::invalid_field(format_args!("search.{field}"), problem)
    };
    for (field, lines) in
        [("lines_before", search.lines_before), ("lines_after", search.lines_after)]
    {
        if lines > MAX_CONTEXT_LINES {
            return Err(invalid(
                field,
                &format!("is more than {MAX_CONTEXT_LINES}; ask for fewer"),
            ));
        }
    }
    if search.pattern.is_empty() {
        return Ok(None);
    }
    if search.pattern.len() > MAX_PATTERN_BYTES {
        return Err(invalid("pattern", &format!("is longer than {MAX_PATTERN_BYTES} bytes")));
    }
    let mut builder = RegexBuilder::new(&search.pattern);
    builder.case_insensitive(search.ignore_case).size_limit(MAX_COMPILED_BYTES);
    builder.build().map(Some).map_err(|error| match error {
        regex::Error::Syntax(text) => {
            // Only the last line of the error has the reason; the preceding lines repeat the pattern.
            let reason = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
            let fix = r"write \ before a sign that stands for itself";
            invalid("pattern", &format!("is no regular expression: {reason}; {fix}"))
        }
        _ => invalid("pattern", r"is too large; repeat less, or write [a-z0-9] for \w"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_search_error_names_field_and_reason() {
        let search = |text: &str| pb::LogSearch { pattern: text.into(), ..Default::default() };
        let error_text = |search| compile_pattern(&search).unwrap_err().to_string();
        assert!(compile_pattern(&search("")).unwrap().is_none());
        assert!(compile_pattern(&search(r"<img \w{32}@\w+")).unwrap().is_some());
        let unclosed = error_text(search("main("));
        assert!(unclosed.contains("`search.pattern`: is no regular expression: unclosed group;"));
        assert!(error_text(search("((a{100}){100}){100}")).contains("is too large"));
        assert!(error_text(search(&"a".repeat(1025))).contains("longer than 1024"));
        assert!(
            error_text(pb::LogSearch { lines_after: 1001, ..search("") }).contains("lines_after")
        );
    }
}
