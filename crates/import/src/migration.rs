//! The building blocks for migrating an application from Docker into a cluster and back. They call neither Docker's API
//! nor the cluster's. User-facing messages call a migration a "move".
//!
//! *Flow.* [`instances`] determines the host and the mounts of each container. [`overrides`] compares these with the
//! stack to find settings that the Compose files lack, and [`volume_plan`] selects the directory that each volume is
//! copied from. [`specs`] builds the specs that stop and restore Swarm services, and [`progress`] persists the state
//! that lets an interrupted migration resume. [`helper_image`] packages the running executable as an image, whose
//! containers read secrets and run [`changes`] and [`mirror`].

pub mod changes;
pub mod helper_image;
pub mod instances;
pub mod mirror;
pub mod order;
pub mod overrides;
pub mod progress;
pub mod protection;
pub mod specs;
#[cfg(test)]
mod tests;
pub mod volume_plan;

use serde_json::Value;

/// The label on objects that a migration creates, on Docker and in the cluster. Its value identifies the object's
/// source.
pub const IMPORT_LABEL: &str = "cluster.import";

/// Returns the value as a string, or an empty string if it is absent.
pub fn json_str(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of an array. Docker serializes an empty list as `null`, which gives an empty slice.
pub fn json_array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
