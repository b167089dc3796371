//! Backups in repositories of the program `restic`, release 0.14 or later. Nothing here knows what a cluster is.
//!
//! *Guarantees*: the password and the credentials are never in arguments, in files or in errors. restic ends when the
//! future that runs it is dropped, when this process dies, and when it makes no progress. A backup that fails or is cut
//! off leaves no snapshot. Only snapshots that were made here, under the host name given, are ever forgotten.
//!
//! Plain `restic restore` gives a folder as `data`, and a stream under the name that it was given.

mod child;
mod error;
mod keys;
mod locks;
mod mounts;
mod program;
mod progress;
mod reading;
mod repository;
mod snapshot;
mod storing;
mod target;
mod version;

pub use error::Error;
pub use mounts::check_mounted;
pub use repository::{Keep, Repository};
pub use snapshot::{Label, Set, Snapshot};
pub use target::{Invalid, Target};
pub use version::{MIN_VERSION, check_version};

/// What a folder is called in its snapshot.
pub const FOLDER: &str = "data";
