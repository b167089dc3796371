//! Explicit `Send` and `Sync` implementations for [`State`], which shorten the build.
//!
//! The compiler would infer both traits, but it repeats that inference through all persistent maps for each method of
//! an async trait (rust-lang/rust#87012). This took a third of the manager's compile time.

#![expect(unsafe_code, reason = "`Send` and `Sync` are unsafe traits")]

use super::State;

// SAFETY: The constant below compiles only if all fields are `Send`.
unsafe impl Send for State {}
// SAFETY: The constant below compiles only if all fields are `Sync`.
unsafe impl Sync for State {}

macro_rules! assert_fields_are_send_and_sync {
    ($($field:ident),*) => {
        // The pattern has no `..`, so a new field cannot be forgotten.
        const _: fn(&State) = |State { $($field),* }| {
            fn assert<T: Send + Sync>(_: &T) {}
            $(assert($field);)*
        };
    };
}

assert_fields_are_send_and_sync! {
    tables, slots, node_tasks, unassigned, service_names, ports, host_ports, route_owners, children,
    node_names, down, usage, by_load, volume_bytes, references
}
