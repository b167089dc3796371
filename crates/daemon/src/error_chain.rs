//! Formats an error and its causes on one line.

use std::error::Error;

/// Formats an error with all its causes. Some errors include their cause in their own message, so a cause that already
/// appears in the text is skipped.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct NestedError {
        text: &'static str,
        source: Option<Box<NestedError>>,
    }

    fn nested(texts: &[&'static str]) -> Option<Box<NestedError>> {
        let (text, rest) = texts.split_first()?;
        Some(Box::new(NestedError { text, source: nested(rest) }))
    }

    #[test]
    fn causes_are_appended_without_duplicates() {
        let render =
            |texts: &[&'static str]| nested(texts).map(|error| error_chain(&*error)).unwrap();
        assert_eq!(render(&["writing the log", "disk full"]), "writing the log: disk full");
        assert_eq!(
            render(&["writing: disk full", "disk full", "no space"]),
            "writing: disk full: no space"
        );
    }
}
