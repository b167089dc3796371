//! Parses `.env` and `env_file` files as Compose does: quotes are removed from values, and variables are interpolated.

use crate::interpolation::{VariableLookup, interpolate};

/// A variable's name and value. A variable without a value is inherited from the caller's environment.
pub type EnvPair = (String, Option<String>);

/// The contents of a parsed env file.
#[derive(Debug, Default)]
pub struct EnvFile {
    pub pairs: Vec<EnvPair>,
    /// Variables that values refer to but that are not set, each with its line number.
    pub unset_variables: Vec<(usize, String)>,
}

/// Parses an env file, or returns the number of the first invalid line with an error message. As in Compose, `lookup`
/// takes precedence over the file's own definitions.
pub fn parse(text: &str, lookup: VariableLookup<'_>) -> Result<EnvFile, (usize, String)> {
    let mut pairs: Vec<EnvPair> = Vec::new();
    let mut unset_variables = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let line_number = text[..text.len() - rest.len()].matches('\n').count() + 1;
        let (line, after_line) = rest.split_once('\n').unwrap_or((rest, ""));
        let trimmed = line.trim();
        if trimmed.is_empty() || trimmed.starts_with('#') {
            rest = after_line;
            continue;
        }
        let indent = line.len() - line.trim_start().len();
        let after_export =
            line[indent..].strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t']));
        let assignment = after_export.unwrap_or(&line[indent..]);
        let Some(separator) = assignment.find(['=', ':']) else {
            check_key(assignment.trim()).map_err(|message| (line_number, message))?;
            pairs.push((assignment.trim().to_owned(), None));
            rest = after_line;
            continue;
        };
        let key = assignment[..separator].trim();
        check_key(key).map_err(|message| (line_number, message))?;
        // A quoted value may span several lines.
        let value_and_rest = &rest[line.len() - assignment.len() + separator + 1..];
        let (raw, remaining) = parse_value(value_and_rest)
            .map_err(|message| (line_number, format!("{key}: {message}")))?;
        let resolve = |name: &str| {
            let from_file = || pairs.iter().rev().find(|(key, _)| key == name)?.1.clone();
            lookup(name).or_else(from_file)
        };
        let value = match raw {
            RawValue::Literal(value) => value,
            RawValue::Interpolated(value) => {
                let mut unset_names = Vec::new();
                let interpolated =
                    interpolate(&escape_lone_dollars(&value), &resolve, &mut unset_names);
                unset_variables.extend(unset_names.into_iter().map(|name| (line_number, name)));
                interpolated.map_err(|message| (line_number, format!("{key}: {message}")))?
            }
        };
        pairs.push((key.to_owned(), Some(value)));
        rest = remaining;
    }
    Ok(EnvFile { pairs, unset_variables })
}

/// Escapes dollar signs that do not start a variable, as in passwords and regular expressions, so that they stay
/// literal.
fn escape_lone_dollars(value: &str) -> String {
    let mut text = String::with_capacity(value.len());
    let mut characters = value.chars().peekable();
    while let Some(c) = characters.next() {
        text.push(c);
        if c != '$' {
            continue;
        }
        match characters.peek() {
            Some('$') => text.extend(characters.next()),
            Some(next) if *next == '{' || *next == '_' || next.is_ascii_alphabetic() => {}
            _ => text.push('$'),
        }
    }
    text
}

fn check_key(key: &str) -> Result<(), String> {
    if key.is_empty() || key.contains(char::is_whitespace) {
        Err(format!("`{key}` is not the name of a variable; write KEY=VALUE"))
    } else {
        Ok(())
    }
}

enum RawValue {
    Literal(String),
    /// Variables in the value must be interpolated.
    Interpolated(String),
}

/// Parses the value at the start of `text`, and returns it with the remaining lines.
fn parse_value(text: &str) -> Result<(RawValue, &str), String> {
    let trimmed = text.trim_start_matches([' ', '\t']);
    if let Some(quoted) = trimmed.strip_prefix('\'') {
        let (value, rest) = parse_single_quoted(quoted)?;
        return Ok((RawValue::Literal(value), skip_rest_of_line(rest)?));
    }
    if let Some(quoted) = trimmed.strip_prefix('"') {
        let (value, rest) = parse_double_quoted(quoted)?;
        return Ok((RawValue::Interpolated(value), skip_rest_of_line(rest)?));
    }
    // A `#` starts a comment only after whitespace, because colours and passwords may begin with it.
    let (line, rest) = text.split_once('\n').unwrap_or((text, ""));
    let comment = line.find(" #").or(line.find("\t#"));
    let value = line[..comment.unwrap_or(line.len())].trim();
    Ok((RawValue::Interpolated(value.to_owned()), rest))
}

/// Checks that only a comment follows the closing quote, and returns the remaining lines.
fn skip_rest_of_line(text: &str) -> Result<&str, String> {
    let (line, rest) = text.split_once('\n').unwrap_or((text, ""));
    let trailing = line.trim();
    if trailing.is_empty() || trailing.starts_with('#') {
        Ok(rest)
    } else {
        // The trailing text may be part of a password, so the error omits it.

        let message =
            "has text after the closing quote; write `\\` before a quote inside the value";
        Err(message.to_owned())
    }
}

/// Parses a single-quoted value, in which `\'` is the only escape sequence.
fn parse_single_quoted(quoted: &str) -> Result<(String, &str), String> {
    let mut value = String::new();
    let mut is_escaped = false;
    for (index, c) in quoted.char_indices() {
        match (is_escaped, c) {
            (false, '\'') => return Ok((value, &quoted[index + 1..])),
            (false, '\\') => is_escaped = true,
            _ => {
                if is_escaped && c != '\'' {
                    value.push('\\');
                }
                is_escaped = false;
                value.push(c);
            }
        }
    }
    Err("a `'` is not closed; `\\'` is one within the value".to_owned())
}

fn parse_double_quoted(quoted: &str) -> Result<(String, &str), String> {
    let mut value = String::new();
    let mut characters = quoted.char_indices().peekable();
    while let Some((index, c)) = characters.next() {
        match c {
            '"' => return Ok((value, &quoted[index + 1..])),
            '\\' => match characters.next() {
                Some((_, 'a')) => value.push('\u{7}'),
                Some((_, 'b')) => value.push('\u{8}'),
                Some((_, 'f')) => value.push('\u{c}'),
                Some((_, 'n')) => value.push('\n'),
                Some((_, 'r')) => value.push('\r'),
                Some((_, 't')) => value.push('\t'),
                Some((_, 'v')) => value.push('\u{b}'),
                Some((_, '$')) => value.push_str("$$"),
                Some((_, c @ ('"' | '\\'))) => value.push(c),
                // An octal escape of up to three digits.
                Some((_, '0')) => {
                    let mut code_point = 0;
                    for _ in 0..3 {
                        let digit = characters.next_if(|(_, c)| c.is_digit(8));
                        let Some(digit) = digit.and_then(|(_, c)| c.to_digit(8)) else { break };
                        code_point = code_point * 8 + digit;
                    }
                    value.extend(char::from_u32(code_point));
                }
                Some((_, c)) => value.extend(['\\', c]),
                None => break,
            },
            c => value.push(c),
        }
    }
    Err("a `\"` is not closed".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lone_dollar_sign_stays_literal() {
        let unset = parse("A=1\nB=pa$word\n", &|_| None).unwrap().unset_variables;
        assert_eq!(unset, [(2, "word".to_owned())]);
        let text = "A=^https?://(localhost)(:[0-9]+)?$\nB=pa$5word\nC=\"$ $$ $A\"\n";
        let pairs = parse(text, &|name| (name == "A").then(|| "a".to_owned())).unwrap().pairs;
        let values: Vec<_> = pairs.into_iter().filter_map(|(_, value)| value).collect();
        assert_eq!(values, ["^https?://(localhost)(:[0-9]+)?$", "pa$5word", "$ $ a"]);
    }

    #[test]
    fn quotes_and_comments_are_stripped() {
        let text = "# c\nA=1 # note\nexport B = \"x ${A}\\n\"\nC='${A} #'\nD=\n\nE\nF=\"one\ntwo\"\nG=${HOME}/$A\nH=a#b\nI: y\nJ=\"\\$5\"\n";
        let lookup = |name: &str| (name == "HOME").then(|| "/root".to_owned());
        let parsed = parse(text, &lookup).unwrap().pairs;
        let expected = [
            ("A", Some("1")),
            ("B", Some("x 1\n")),
            ("C", Some("${A} #")),
            ("D", Some("")),
            ("E", None),
            ("F", Some("one\ntwo")),
            ("G", Some("/root/1")),
            ("H", Some("a#b")),
            ("I", Some("y")),
            ("J", Some("$5")),
        ];
        let parsed: Vec<_> =
            parsed.iter().map(|(key, value)| (key.as_str(), value.as_deref())).collect();
        assert_eq!(parsed, expected);
    }

    /// The cases come from "Syntax for environment files" in Docker's manual and from the tests of compose-go.
    #[test]
    fn comment_starts_only_after_whitespace() {
        for (line, expected) in [
            ("VAR=#ff8800", "#ff8800"),
            ("VAR=VAL # comment", "VAL"),
            ("VAR=VAL# not a comment", "VAL# not a comment"),
            ("VAR= # comment", ""),
            ("VAR=\"VAL # not a comment\"", "VAL # not a comment"),
            ("VAR=\"VAL\" # comment", "VAL"),
            ("VAR=\"bar#baz\"#", "bar#baz"),
            (r"VAR='Let\'s go!'", "Let's go!"),
            (r"VAR='C:\new'", r"C:\new"),
            (r#"VAR="{\"hello\": \"json\"}""#, r#"{"hello": "json"}"#),
            (r#"VAR="Z\aZ\bZ\fZ\nZ\rZ\tZ\vZ\\Z\0123Z""#, "Z\u{7}Z\u{8}Z\u{c}Z\nZ\rZ\tZ\u{b}Z\\ZSZ"),
            (r#"VAR="\x07""#, r"\x07"),
        ] {
            let pairs = parse(&format!("{line}\nNEXT=1\n"), &|_| None).unwrap().pairs;
            let values: Vec<_> = pairs.into_iter().filter_map(|(_, value)| value).collect();
            assert_eq!(values, [expected, "1"], "{line}");
        }
    }

    #[test]
    fn errors_include_the_line_number() {
        for (text, line, expected) in [
            ("A=1\nB='it's'\n", 2, "B: has text after"),
            ("B=\"a\"b\n", 1, "B: has text after"),
            ("A=1\nB='x\n", 2, "not closed"),
            ("A=1\nset X Y\n", 2, "KEY=VALUE"),
            ("A=${B\n", 1, "A: a `${`"),
        ] {
            let (line_number, message) = parse(text, &|_| None).unwrap_err();
            assert!(
                line_number == line && message.contains(expected),
                "{text}: {line_number} {message}"
            );
        }
    }
}
