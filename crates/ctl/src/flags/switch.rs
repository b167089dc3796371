//! `--read-only=true`: the words that Docker takes, and some more.

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

const YES: [&str; 5] = ["true", "t", "1", "yes", "on"];
const NO: [&str; 5] = ["false", "f", "0", "no", "off"];

/// For flags that also ignore case.
pub fn switch() -> impl TypedValueParser<Value = bool> {
    let words = [YES, NO].map(|[word, aliases @ ..]| PossibleValue::new(word).aliases(aliases));
    PossibleValuesParser::new(words)
        .map(|word| YES.iter().any(|yes| yes.eq_ignore_ascii_case(&word)))
}
