//! Values of flags that need `clap`, files or this process's environment. All others are parsed in
//! [`cluster_values`].

mod environment;
mod pem;
mod secrets;
mod switch;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use cluster_compose::stack::Resolve;

pub use self::environment::environment;
pub use self::pem::{pem, text_file};
pub use self::secrets::secret_content;
pub use self::switch::switch;

/// `--resolve-image`
pub fn resolve() -> impl TypedValueParser<Value = Resolve> {
    PossibleValuesParser::new(["always", "changed", "never"]).map(|word| match word.as_str() {
        "always" => Resolve::Always,
        "changed" => Resolve::Changed,
        _ => Resolve::Never,
    })
}
