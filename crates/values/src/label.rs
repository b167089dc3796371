//! Parses `--label KEY=VALUE`.

use super::excerpt;

pub type Label = (String, String);

/// Parses `KEY=VALUE`, or `KEY` for a label with an empty value.
pub fn label(text: &str) -> Result<Label, String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() {
        return Err(format!("`{}` has no key; write KEY=VALUE", excerpt(text)));
    }
    Ok((key.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_without_a_key_is_rejected() {
        assert_eq!(label("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert_eq!(label("a"), Ok(("a".into(), String::new())));
        assert!(label("=b").is_err());
        assert!(label("").is_err());
    }
}
