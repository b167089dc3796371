//! Environment variables, written as `KEY=VALUE`.

pub mod file;

use cluster_input::quote::shown;

/// Adds a pair. One with the same key is replaced in its position.
pub fn put(all: &mut Vec<String>, pair: String) {
    let key = key_of(&pair).to_owned();
    match all.iter_mut().find(|other| key_of(other) == key) {
        Some(other) => *other = pair,
        None => all.push(pair),
    }
}

pub fn key_of(pair: &str) -> &str {
    pair.split_once('=').map_or(pair, |(key, _)| key)
}

/// No program looks for a variable without a name, or with a blank in it.
pub fn check_key(key: &str, value: &str) -> Result<(), String> {
    if key.is_empty() {
        return Err(format!("`={}` has no key; write KEY=VALUE", shown(value)));
    }
    if !key.contains(char::is_whitespace) {
        return Ok(());
    }
    let problem = format!("`{}` has blanks in the key", shown(key));
    // `- A=1` comes from lists in YAML.
    let bare = key.trim_start_matches(['-', ' ']).trim();
    Err(match bare.is_empty() || bare.contains(char::is_whitespace) {
        true => format!("{problem}; write KEY=VALUE"),
        false => format!("{problem}; write {}={}", shown(bare), shown(value.trim())),
    })
}
