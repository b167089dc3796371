//! Programs that were written for a release of `cluster-client` must compile with every later release.
//!
//! The module of a release uses the crate's whole documented interface, with explicit types. It is compiled, but never
//! run and never edited: if it stops compiling, undo the change to the interface. The module of the next release needs
//! only the items that are new in it.

use std::fs;
use std::path::Path;

/// Checks the types of fields, for structs that may gain further fields. A path in brackets leads to a nested struct
/// whose type programs cannot name.
macro_rules! open_structs {
    ($($name:ty $([$($path:tt)*])? { $($field:ident: $type:ty),* })*) => {$(
        const _: fn(&$name) = |value| {
            let _inner = &(*value) $($($path)*)?;
            $(let _: $type = _inner.$field;)*
        };
    )*};
}

/// Checks the types of fields, and that the structs have no other fields, which would break literals and patterns.
macro_rules! closed_structs {
    ($($name:ident { $($field:ident: $type:ty),* })*) => {$(
        const _: fn($name) -> $name = |value| {
            $(let _: $type = value.$field;)*
            $name { $($field: value.$field),* }
        };
    )*};
}

/// Checks that each enum has exactly these variants, because a further one would break a `match` without `_`.
macro_rules! closed_enums {
    ($($name:ty { $($variant:ident $(($payload:ty))?),* })*) => {$(
        const _: fn($name) = |value| {
            type Released = $name;
            $($(let _: fn($payload) -> Released = Released::$variant;)?)*
            match value {
                $(Released::$variant { .. } => {})*
            }
        };
    )*};
}

/// Checks that the types implement the traits in brackets.
macro_rules! implement {
    ([$($bounds:tt)*] $($name:ty),* $(,)?) => {
        const _: fn() = || {
            fn check<T: $($bounds)*>() {}
            $(check::<$name>();)*
        };
    };
}

#[allow(dead_code, deprecated, clippy::all, clippy::too_many_lines)] // Frozen code cannot follow new lints.
mod v0_4 {
    mod control_messages;
    mod example;
    mod functions;
    mod rpcs;
    mod types;
    mod types_messages;
}

/// Returns the public enums without `#[non_exhaustive]` in a source file.
fn exhaustive_enums(source: &str) -> Vec<String> {
    let (mut names, mut is_marked) = (Vec::new(), false);
    for line in source.lines().map(str::trim) {
        if let Some(rest) = line.strip_prefix("pub enum ").filter(|_| !is_marked) {
            names.extend(rest.split([' ', '<']).next().map(str::to_owned));
        }
        is_marked =
            line.starts_with("#[non_exhaustive]") || is_marked && line.starts_with(['#', '/']);
    }
    names
}

fn exhaustive_enums_below(path: &Path) -> Vec<String> {
    // The module `describe` is hidden from the documentation, and may change in any release.
    if path.file_stem().is_some_and(|name| name == "describe") {
        return Vec::new();
    }
    if path.is_file() {
        return exhaustive_enums(&fs::read_to_string(path).expect("a source file"));
    }
    let entries = fs::read_dir(path).expect("a source directory");
    entries.flat_map(|entry| exhaustive_enums_below(&entry.expect("an entry").path())).collect()
}

/// `crates/pb/build.rs` marks the generated enums by itself.
#[test]
fn new_public_enums_are_non_exhaustive() {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates/client/src");
    assert_eq!(
        exhaustive_enums_below(&sources),
        ["Exit"],
        "mark a new enum with `#[non_exhaustive]`"
    );
}
