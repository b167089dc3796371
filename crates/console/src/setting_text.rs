//! Turns the stored names and values of settings into the words and units that users write.

use cluster_input::duration::format_exact;
use serde_json::Value;

use crate::format;

/// The names of these fields end in a user's own text, and their values are text of any form.
const USER_FIELDS: [&str; 9] = [
    "env.",
    "labels.",
    "container_labels.",
    "route.",
    "sysctls.",
    "mount ",
    "file ",
    "variable ",
    "log.",
];
/// The values of these fields are the variants of an enum.
const ENUM_FIELDS: [&str; 3] = ["order", "condition", "failure_action"];

/// Returns the name and the value of a field. The value stays exact, because an approver decides by it.
pub fn readable(field: &str, value: &str) -> (String, String) {
    if USER_FIELDS.iter().any(|prefix| field.starts_with(prefix)) {
        return (field.to_owned(), value.to_owned());
    }
    let text = match serde_json::from_str(value) {
        Ok(Value::Number(ms)) if field.ends_with("_ms") => ms.as_u64().map(format_exact),
        Ok(Value::Array(items)) => Some(list(&items)),
        _ if ENUM_FIELDS.iter().any(|name| field.ends_with(name)) => Some(kebab_case(value)),
        _ => None,
    };
    let name = field.trim_end_matches("_ms").replace('_', " ").replace('.', ": ");
    (name, text.unwrap_or_else(|| value.to_owned()))
}

fn list(items: &[Value]) -> String {
    let separator = if items.iter().all(Value::is_string) { " " } else { "\n" };
    Vec::from_iter(items.iter().map(item)).join(separator)
}

fn item(value: &Value) -> String {
    match value {
        Value::String(word) => format::shell_word(word),
        Value::Array(items) => list(items),
        Value::Object(members) if members.keys().eq(["network"]) => {
            members.values().map(item).collect()
        }
        Value::Object(members) => {
            let pairs = members
                .iter()
                .map(|(name, member)| format!("{}: {}", name.replace('_', " "), item(member)));
            Vec::from_iter(pairs).join(", ")
        }
        other => other.to_string(),
    }
}

fn kebab_case(variant: &str) -> String {
    let mut text = String::new();
    for letter in variant.chars() {
        text.extend((letter.is_uppercase() && !text.is_empty()).then_some('-'));
        text.push(letter.to_ascii_lowercase());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_forms_become_the_words_of_a_compose_file() {
        for (field, value, expected) in [
            ("stop_grace_period_ms", "1000", "stop grace period = 1s"),
            ("update.order", "StartFirst", "update: order = start-first"),
            ("args", r#"["-c","echo a"]"#, "args = -c 'echo a'"),
            (
                "networks",
                r#"[{"aliases":["db"],"network":"a"}]"#,
                "networks = aliases: db, network: a",
            ),
            ("labels.sort_order", r#"["A"]"#, r#"labels.sort_order = ["A"]"#),
        ] {
            let (name, text) = readable(field, value);
            assert_eq!(format!("{name} = {text}"), expected);
        }
    }
}
