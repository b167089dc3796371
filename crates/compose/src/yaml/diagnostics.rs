//! Explains common YAML mistakes. The parser itself reports only the position at which it failed.

/// The position and cause of a parser error.
pub struct ParseFailure<'a> {
    pub line: usize,
    /// The zero-based column, in characters.
    pub column: usize,
    /// The parser's own error message.
    pub problem: &'a str,
    /// The construct that the parser was reading, such as a quoted scalar. `context_line` is the line on which that
    /// construct began.
    pub context: &'a str,
    pub context_line: usize,
}

pub const NBSP_MESSAGE: &str =
    "has a no-break space, as texts from web pages do; write a plain blank in its place";

/// Returns the faulty line and an explanation, if the failure matches a common mistake.
pub fn explain(text: &str, failure: &ParseFailure<'_>) -> Option<(usize, String)> {
    let lines: Vec<(usize, &str)> = (1..).zip(text.lines()).take(failure.line).collect();
    let last_lines = &lines[lines.len().saturating_sub(2)..];
    let diagnose = |predicate: &dyn Fn(&str) -> bool, message: &str| {
        let (number, _) = last_lines.iter().find(|(_, text)| predicate(text))?;
        Some((*number, message.to_owned()))
    };
    diagnose(&has_tab_indent, "is indented with a tab; YAML takes only blanks")
        .or_else(|| {
            diagnose(
                &|text| text.contains('\\') && failure.context.contains("quoted scalar"),
                "has a `\\` in double quotes, where it begins a special character; write single quotes",
            )
        })
        .or_else(|| diagnose(&has_misplaced_nbsp, NBSP_MESSAGE))
        .or_else(|| {
            let message = "is no part of the file: take the lines with ``` out";
            diagnose(&|text| text.trim_start().starts_with("```"), message)
        })
        // After an unclosed quote, the parser reads a string up to the next quote, which may be far away.
        .or_else(|| {
            let message = "has a `\"` without another one that ends the text";
            diagnose(&|text| text.matches('"').count() % 2 == 1, message)
        })
        .or_else(|| {
            let message = "has text after the closing quote; write `''` for a quote inside single quotes";
            diagnose(&|text| [value_of(text), entry_text(text)].into_iter().any(has_unescaped_quote), message)
        })
        .or_else(|| diagnose(&|text| lacks_space_after_dash(text), "needs a blank behind the `-`"))
        .or_else(|| explain_parser_message(&lines, failure))
        .or_else(|| explain_indentation(&lines, failure.problem))
}

fn has_tab_indent(line: &str) -> bool {
    line.chars().take_while(|c| c.is_whitespace()).any(|c| c == '\t') && !line.trim().is_empty()
}

/// Returns whether the line has a no-break space where YAML requires a space. Strings may contain that character.
pub fn has_misplaced_nbsp(line: &str) -> bool {
    let mut indent = line.chars().take_while(|c| c.is_whitespace());
    [":\u{a0}", "\u{a0}:"].iter().any(|pair| line.contains(pair))
        || line.trim_start().starts_with("-\u{a0}")
        || indent.any(|c| c == '\u{a0}')
}

/// Detects `-a`, which YAML parses as a string instead of a list item.
fn lacks_space_after_dash(line: &str) -> bool {
    line.trim()
        .strip_prefix('-')
        .is_some_and(|rest| !rest.is_empty() && !rest.starts_with([' ', '-']))
}

/// Detects an unescaped quote inside single quotes, as in `'it's'`.
fn has_unescaped_quote(value: &str) -> bool {
    let Some(quoted) = value.strip_prefix('\'') else { return false };
    let without_escapes = quoted.replace("''", "");
    without_escapes.split_once('\'').is_some_and(|(_, rest)| {
        let rest = rest.trim();
        !rest.is_empty() && !rest.starts_with(['#', ',', ']', '}', ':'])
    })
}

/// Translates the parser's message into an explanation for the line that it reports.
fn explain_parser_message(
    lines: &[(usize, &str)],
    failure: &ParseFailure<'_>,
) -> Option<(usize, String)> {
    let &(number, text) = lines.last().filter(|(number, _)| *number == failure.line)?;
    let brackets = if failure.context.contains("mapping") { ('{', '}') } else { ('[', ']') };
    Some(match failure.problem {
        "found character that cannot start any token" => {
            let first = text.chars().nth(failure.column)?;
            (number, format!("has a text that begins with `{first}`; write that text in quotes"))
        }
        "did not find expected '-' indicator" => {
            let name = key_of(text);
            (
                number,
                format!(
                    "`{name}` stands in a list: write `- ` before it, or indent it below its key"
                ),
            )
        }
        problem
            if problem.starts_with("did not find expected ','")
                && failure.context_line < number =>
        {
            (
                failure.context_line,
                format!("has a `{}` without the `{}` that closes it", brackets.0, brackets.1),
            )
        }
        problem if problem.starts_with("did not find expected ','") => {
            (number, format!("needs a `,` between the parts in `{}{}`", brackets.0, brackets.1))
        }
        problem
            if problem.starts_with("mapping values")
                && !value_of(text).starts_with(['{', '[', '"', '\''])
                && (value_of(text).contains(": ") || value_of(text).ends_with(':')) =>
        {
            (number, "has a `:` in the text behind its key; write that text in quotes".to_owned())
        }
        _ => return None,
    })
}

/// Explains a line whose indentation or syntax does not fit the preceding lines.
fn explain_indentation(lines: &[(usize, &str)], problem: &str) -> Option<(usize, String)> {
    let (&(number, text), earlier_lines) = lines.split_last()?;
    let has_content =
        |line: &&(usize, &str)| !line.1.trim().is_empty() && !line.1.trim_start().starts_with('#');
    let &(previous_number, previous) = earlier_lines.iter().rev().find(has_content)?;
    let (indent, previous_indent) = (indentation(text), indentation(previous));
    let previous_entry = entry_text(previous);
    if problem.starts_with("mapping values") {
        if !previous_entry.contains([' ', ':']) && previous_indent < indent {
            return Some((previous_number, format!("`{previous_entry}` needs a `:` behind it")));
        }
        if let Some((key, value)) = previous_entry.split_once(':')
            && !key.contains(' ')
            && !value.is_empty()
            && !value.starts_with(' ')
        {
            return Some((previous_number, format!("`{key}:` needs a blank behind it")));
        }
    } else if !problem.contains("expected key") {
        return None;
    }
    // Compare the line's indentation with that of the previous line. If the previous line is indented more, use the
    // least indented line of its block instead.
    let neighbour = if previous_indent > indent {
        let block = earlier_lines
            .iter()
            .rev()
            .filter(has_content)
            .take_while(|line| indentation(line.1) > indent);
        block.min_by_key(|line| indentation(line.1))?.1
    } else {
        (previous_indent < indent && !previous_entry.ends_with(':')).then_some(previous)?
    };
    Some((
        number,
        format!(
            "is indented by {}, `{}` above it by {}; keys of one block need the same indentation",
            describe_space_count(indent),
            key_of(neighbour),
            indentation(neighbour)
        ),
    ))
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start_matches(' ').len()
}

fn describe_space_count(count: usize) -> String {
    format!("{count} blank{}", if count == 1 { "" } else { "s" })
}

/// Returns the line without its indentation and list dash.
fn entry_text(line: &str) -> &str {
    line.trim().trim_start_matches("- ").trim_start()
}

fn value_of(line: &str) -> &str {
    entry_text(line).split_once(": ").map_or("", |(_, value)| value.trim())
}

fn key_of(line: &str) -> String {
    let name = entry_text(line).split(": ").next().unwrap_or_default();
    name.trim_end_matches(':').chars().take(40).collect()
}
