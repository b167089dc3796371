//! Helpers for environment variables in the form `KEY=VALUE`.

pub mod file;

use cluster_input::quote::excerpt;

/// Adds a `KEY=VALUE` pair. An existing pair with the same key is replaced in place.
pub fn upsert_variable(env: &mut Vec<String>, pair: String) {
    let key = key_of(&pair).to_owned();
    match env.iter_mut().find(|other| key_of(other) == key) {
        Some(other) => *other = pair,
        None => env.push(pair),
    }
}

pub fn key_of(pair: &str) -> &str {
    pair.split_once('=').map_or(pair, |(key, _)| key)
}

/// Rejects a variable name that is empty or contains whitespace, because no application would read it.
pub fn check_key(key: &str, value: &str) -> Result<(), String> {
    if key.is_empty() {
        return Err(format!("`={}` has no key; write KEY=VALUE", excerpt(value)));
    }
    if !key.contains(char::is_whitespace) {
        return Ok(());
    }
    let problem = format!("`{}` has blanks in the key", excerpt(key));
    // A line such as `- A=1` was probably copied from a YAML list.
    let trimmed = key.trim_start_matches(['-', ' ']).trim();
    Err(if trimmed.is_empty() || trimmed.contains(char::is_whitespace) {
        format!("{problem}; write KEY=VALUE")
    } else {
        format!("{problem}; write {}={}", excerpt(trimmed), excerpt(value.trim()))
    })
}
