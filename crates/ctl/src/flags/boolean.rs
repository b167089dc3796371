//! Boolean flag values, as in `--read-only=true`. Accepts Docker's spellings and a few more.

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

const TRUE_VALUES: [&str; 5] = ["true", "t", "1", "yes", "on"];
const FALSE_VALUES: [&str; 5] = ["false", "f", "0", "no", "off"];

/// Returns the value parser for boolean flags. The flag must also set `ignore_case`.
pub fn bool_parser() -> impl TypedValueParser<Value = bool> {
    let words = [TRUE_VALUES, FALSE_VALUES]
        .map(|[word, aliases @ ..]| PossibleValue::new(word).aliases(aliases));
    PossibleValuesParser::new(words)
        .map(|word| TRUE_VALUES.iter().any(|spelling| spelling.eq_ignore_ascii_case(&word)))
}
