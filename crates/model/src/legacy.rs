//! Readers and writers for the stored formats and status messages of releases up to 0.3.0.
//!
//! These releases stored commands and states with postcard, which has no field names, so a struct could not grow. Each
//! feature stored its new data in a different way: in nested tables, the tag of the stop signal, hidden node labels, or
//! the text of a message. This module converts between the old layouts and the flat types of the rest of the crate.
//!
//! The readers stay forever. The writers are needed for managers of 0.3.0 during a rolling upgrade, and for the
//! snapshots that older clients download.
//!
//! The module is frozen, and the golden files in `crates/raft/tests/golden` check every byte. To add a field to a
//! struct that 0.3.0 stored with postcard, give the field the serde attribute shown in [`added`]; this module needs no
//! change.

pub mod added;
pub(crate) mod command;
pub(crate) mod container;
pub(crate) mod json;
pub mod messages;
pub(crate) mod node;
pub(crate) mod ports;
pub(crate) mod requirements;
pub(crate) mod state;
mod state_requirements;
pub mod worker_specs;
