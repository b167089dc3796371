//! Serializes a tree as YAML that parses back to the same tree.

use std::fmt::Write as _;

use crate::node::{YamlMap, YamlNode, YamlValue};
use crate::scalar::needs_quotes;

pub fn emit(root: &YamlNode) -> String {
    let mut text = String::new();
    match &root.value {
        YamlValue::YamlMap(map) => write_map(map, 0, &mut text),
        _ => {
            write_value(root, 0, &mut text);
        }
    }
    text
}

fn write_map(map: &YamlMap, indent: usize, text: &mut String) {
    for (index, (key, node)) in map.iter().enumerate() {
        // The first key of a list item goes on the same line as the dash.
        let padding = if index == 0 && text.ends_with("- ") { 0 } else { indent };
        let _ = write!(text, "{:padding$}{}:", "", quote_if_needed(key, false));
        write_value(node, indent, text);
    }
}

/// Writes the value that follows a key, up to the end of its line or block.
fn write_value(node: &YamlNode, indent: usize, text: &mut String) {
    match &node.value {
        YamlValue::Null => text.push('\n'),
        YamlValue::Plain(plain) => {
            let _ = writeln!(text, " {}", format_scalar(plain, true));
        }
        YamlValue::Quoted(quoted) => {
            let _ = writeln!(text, " {}", format_scalar(quoted, false));
        }
        YamlValue::YamlMap(map) if map.is_empty() => text.push_str(" {}\n"),
        YamlValue::List(items) if items.is_empty() => text.push_str(" []\n"),
        YamlValue::YamlMap(map) => {
            text.push('\n');
            write_map(map, indent + 2, text);
        }
        YamlValue::List(items) => {
            text.push('\n');
            for item in items {
                let _ = write!(text, "{:1$}-", "", indent + 2);
                match &item.value {
                    YamlValue::YamlMap(map) if !map.is_empty() => {
                        text.push(' ');
                        write_map(map, indent + 4, text);
                    }
                    _ => write_value(item, indent + 2, text),
                }
            }
        }
    }
}

/// Formats a scalar value. `$` is doubled because values, unlike keys, are interpolated again when the output is
/// loaded.
fn format_scalar(text: &str, is_plain: bool) -> String {
    quote_if_needed(&text.replace('$', "$$"), is_plain)
}

/// Quotes the text if it would otherwise be parsed as YAML syntax, or if a string would be parsed as a number or
/// boolean. `is_plain` means that the source had no quotes, so a number or boolean stays unquoted.
fn quote_if_needed(text: &str, is_plain: bool) -> String {
    let is_safe_start = |c: char| c.is_ascii_alphanumeric() || "/._~".contains(c);
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "/._~-+=@$,:".contains(c);
    let is_simple =
        text.starts_with(is_safe_start) && text.chars().all(is_safe) && !text.ends_with(':');
    if is_simple
        && (is_plain || !needs_quotes(text))
        && text != "~"
        && !text.eq_ignore_ascii_case("null")
    {
        return text.to_owned();
    }
    let mut quoted = String::from("\"");
    for c in text.chars() {
        match c {
            '"' => quoted.push_str("\\\""),
            '\\' => quoted.push_str("\\\\"),
            '\n' => quoted.push_str("\\n"),
            '\t' => quoted.push_str("\\t"),
            // YAML 1.1 treats U+2028 and U+2029 as line breaks, and does not allow the other listed characters
            // unescaped.
            c if c.is_control() || "\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(c) => {
                let _ = write!(quoted, "\\u{:04x}", u32::from(c));
            }
            c => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}
