//! Readers for the stored formats and status messages of releases up to 0.3.0.
//!
//! These releases stored commands and states with postcard, which has no field names, so a struct could not grow. Each
//! feature stored its new data in a different way: in nested tables, the tag of the stop signal, hidden node labels, or
//! the text of a message. This module converts between the old layouts and the flat types of the rest of the crate.
//!
//! The readers stay forever. Only states are still written, for the snapshots that older clients download, and so that the
//! hash of an old state stays the same.
//!
//! The module is frozen, and the golden files in `crates/raft/tests/golden` check every byte. A new field or variant needs
//! no change here, only its mark from `format::since`.

pub(crate) mod command;
pub(crate) mod container;
pub mod messages;
pub(crate) mod node;
pub(crate) mod ports;
pub(crate) mod requirements;
pub(crate) mod state;
mod state_requirements;
pub mod worker_specs;
