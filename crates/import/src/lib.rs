//! Converts applications that run on Docker to Compose files, and migrates them into a cluster and back.
//!
//! *Flow.* [`engine`] is the Docker API client, and [`DockerSnapshot`] holds the state that it read.
//! [`group_applications`] groups that state into stacks, Compose projects, and standalone services and containers. A
//! [`ComposeDraft`] is the Compose tree of one application, with diagnostics for the settings that Compose cannot
//! express. [`files`] writes the draft, or finds a project's own files. [`ComposeReview`] parses the files again, and
//! turns all diagnostics, notices and errors into findings with a file and line. [`procedure`] migrates an application
//! into a cluster and back, using the planning logic in [`migration`].
//!
//! *Guarantee.* No setting is dropped silently. Each field is removed from Docker's JSON when it is converted or
//! recognized as a default. Every remaining field that is set becomes a finding, including fields that a future Docker
//! release adds.
//!
//! Flag parsing and output formatting do not belong in this crate.

mod application;
pub mod digests;
mod disk;
mod draft;
mod drift;
pub mod engine;
mod external_deps;
mod fields;
pub mod files;
mod group;
mod layer_files;
pub mod migration;
pub mod procedure;
mod review;
mod snapshot;
#[cfg(test)]
mod tests;
mod tree;
mod unmounted_volumes;

pub use application::{
    Application, ApplicationKind, ApplicationMember, DockerImage, DockerObject, DockerVolume,
    Finding, FindingTopic, Severity, VolumeLocation,
};
pub use draft::ComposeDraft;
pub use draft::daemon::uid_remap_reason;
pub use draft::subnets::preserved_subnets;
pub use group::group_applications;
pub use review::ComposeReview;
pub use snapshot::{DockerSnapshot, SwarmStatus};
