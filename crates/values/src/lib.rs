//! Parsers of single values, which flags of `clusterctl` and keys of Compose files write alike. Each error says what
//! is wrong and what to write instead; the caller puts the name of the flag or key in front.

pub mod amount;
pub mod constraint;
pub mod container;
pub mod duration;
pub mod environment;
pub mod label;
pub mod moment;
pub mod mount;
pub mod placement;
pub mod port;
pub mod probe;
pub mod protection;
pub mod route;
pub mod schedule;
pub mod secrets;
pub mod stack;
pub mod template;
pub mod words;

use std::str::FromStr;

use cluster_input::quote::shown;

/// A whole number of digits alone. Rust's own parser takes a `+`, too, with which people ask for more.
pub fn digits<T: FromStr>(text: &str) -> Option<T> {
    let text = text.trim();
    let only_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    if only_digits { text.parse().ok() } else { None }
}
