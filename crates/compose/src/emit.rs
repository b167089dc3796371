//! A tree as YAML, such that reading it gives the same tree.

use std::fmt::Write as _;

use crate::node::{Map, Node, Value};
use crate::scalar::reads_otherwise;

pub fn emit(root: &Node) -> String {
    let mut text = String::new();
    match &root.value {
        Value::Map(map) => block(map, 0, &mut text),
        _ => {
            value(root, 0, &mut text);
        }
    }
    text
}

fn block(map: &Map, indent: usize, text: &mut String) {
    for (place, (key, node)) in map.iter().enumerate() {
        // The first key of a list's item stands behind its dash.
        let margin = if place == 0 && text.ends_with("- ") { 0 } else { indent };
        let _ = write!(text, "{:margin$}{}:", "", written(key, false));
        value(node, indent, text);
    }
}

/// What stands behind a key, up to the end of its line or block.
fn value(node: &Node, indent: usize, text: &mut String) {
    match &node.value {
        Value::Null => text.push('\n'),
        Value::Plain(plain) => {
            let _ = writeln!(text, " {}", scalar(plain, true));
        }
        Value::Quoted(quoted) => {
            let _ = writeln!(text, " {}", scalar(quoted, false));
        }
        Value::Map(map) if map.is_empty() => text.push_str(" {}\n"),
        Value::List(items) if items.is_empty() => text.push_str(" []\n"),
        Value::Map(map) => {
            text.push('\n');
            block(map, indent + 2, text);
        }
        Value::List(items) => {
            text.push('\n');
            for item in items {
                let _ = write!(text, "{:1$}-", "", indent + 2);
                match &item.value {
                    Value::Map(map) if !map.is_empty() => {
                        text.push(' ');
                        block(map, indent + 4, text);
                    }
                    _ => value(item, indent + 2, text),
                }
            }
        }
    }
}

/// `$` is doubled, because variables are filled in again; keys have none.
fn scalar(text: &str, is_plain: bool) -> String {
    written(&text.replace('$', "$$"), is_plain)
}

/// With quotes where YAML, or a reader of numbers and switches, would see something else.
fn written(text: &str, is_plain: bool) -> String {
    let begins = |c: char| c.is_ascii_alphanumeric() || "/._~".contains(c);
    let inside = |c: char| c.is_ascii_alphanumeric() || "/._~-+=@$,:".contains(c);
    let is_simple = text.starts_with(begins) && text.chars().all(inside) && !text.ends_with(':');
    if is_simple
        && (is_plain || !reads_otherwise(text))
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
            // YAML 1.1 takes the first two for line breaks, and allows the others in no file.
            c if c.is_control() || "\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(c) => {
                let _ = write!(quoted, "\\u{:04x}", u32::from(c));
            }
            c => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}
