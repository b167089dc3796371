//! Splits the command line in `--entrypoint` or `--args` into words by shell rules.

use super::excerpt;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShellWords(pub Vec<String>);

pub fn split_words(text: &str) -> Result<ShellWords, String> {
    // `shlex` treats a word that begins with `#` as a comment, but here it is a password or a colour. So `#` is
    // replaced with a private-use character during the split.
    const HASH_PLACEHOLDER: &str = "\u{e023}";
    let split = shlex::split(&text.replace('#', HASH_PLACEHOLDER));
    let words =
        split.ok_or_else(|| format!("`{}` has an unfinished quote or escape", excerpt(text)))?;
    Ok(ShellWords(words.iter().map(|word| word.replace(HASH_PLACEHOLDER, "#")).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_split_like_a_shell() {
        assert_eq!(split_words("/bin/sh -c 'a b'").unwrap().0, ["/bin/sh", "-c", "a b"]);
        assert_eq!(
            split_words("--pass #1 '#2' a#b -x").unwrap().0,
            ["--pass", "#1", "#2", "a#b", "-x"]
        );
        assert_eq!(split_words("").unwrap().0, Vec::<String>::new());
        assert!(split_words("it's").is_err());
    }
}
