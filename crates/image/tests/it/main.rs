//! Integration tests of the image store with archives, registries and directories.
//!
//! Like the store itself, the tests need root to set owners and create whiteout devices. They use only loopback
//! networking.

// `allow-unwrap-in-tests` covers test functions but not their helpers.
#![allow(clippy::unwrap_used)] // A panic in a helper fails the test, as intended.

mod archive_layouts;
mod archives;
mod fixture;
mod formats;
mod peers;
mod pulls;
mod registry;
mod registry_kinds;
mod store;
mod tool_quirks;
mod unpack;
