//! Parsers for flag values that need `clap`, files or the process environment. All other values are parsed in
//! [`cluster_values`].

mod boolean;
mod environment;
mod pem;
mod secrets;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use cluster_compose::stack::ResolvePolicy;

pub use self::boolean::bool_parser;
pub use self::environment::build_environment;
pub use self::pem::{read_pem, read_text_file};
pub use self::secrets::read_secret_content;

/// Returns the value parser for `--resolve-image`.
pub fn resolve_image_parser() -> impl TypedValueParser<Value = ResolvePolicy> {
    PossibleValuesParser::new(["always", "changed", "never"]).map(|word| match word.as_str() {
        "always" => ResolvePolicy::Always,
        "changed" => ResolvePolicy::Changed,
        _ => ResolvePolicy::Never,
    })
}
