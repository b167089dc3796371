//! Moving one application from Docker into a cluster, and back: all that needs neither of them.
//!
//! *Flow.* [`instances`] says where each container runs and what it has mounted. [`additions`] and [`data`] compare that
//! with the stack, and decide what the Compose files lack and which folder becomes which volume. [`specs`] stops and
//! restores services of a Swarm, and [`progress`] is the file that lets a move go on after a kill. [`helper`] packs the
//! running program as an image, in which it reads secrets and runs [`changes`] and [`mirror`].

pub mod additions;
pub mod changes;
pub mod data;
pub mod helper;
pub mod instances;
pub mod mirror;
pub mod order;
pub mod progress;
pub mod protection;
pub mod specs;
#[cfg(test)]
mod tests;

use serde_json::Value;

/// The label of what a move makes, on Docker and in the cluster. Its value says what the object came from.
pub const LABEL: &str = "cluster.import";

/// Empty if the value is absent.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Docker writes `null` for an empty list.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
