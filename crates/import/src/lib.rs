//! Turns what runs on Docker into Compose files, and moves it into a cluster and back.
//!
//! *Flow.* [`engine`] speaks to Docker, and [`Snapshot`] holds what it answered. [`applications`] divides that into
//! stacks, Compose projects and single services and containers. A [`Draft`] is the Compose tree of one, with remarks on
//! what the tree cannot say. [`files`] writes it, or finds a project's own files. [`Review`] reads those again, and
//! makes findings with file and line of all remarks, notices and refusals. [`procedure`] moves an application into a
//! cluster and back, with the decisions of [`moving`].
//!
//! *Guarantee.* No setting is lost in silence. Fields are taken out of Docker's JSON as they are carried or found to
//! be a default, and whatever is left and set becomes a finding: so does a field that a later Docker adds.
//!
//! What never lives here: flags and printing.

mod application;
pub mod digests;
mod disk;
mod draft;
mod drift;
pub mod engine;
mod fields;
pub mod files;
mod group;
mod layer_files;
pub mod moving;
mod neighbours;
pub mod procedure;
mod review;
mod snapshot;
#[cfg(test)]
mod tests;
mod tree;
mod unmounted;

pub use application::{
    Application, Finding, Holder, Image, Kind, Member, Object, Topic, Volume, Weight,
};
pub use draft::Draft;
pub use draft::daemon::shifts_owners;
pub use draft::subnets::carried_subnets;
pub use group::applications;
pub use review::Review;
pub use snapshot::{Snapshot, Swarm};
