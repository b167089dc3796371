//! Enrolls this host in a cluster: runs the [`preflight`] checks, writes the unit's environment file, starts the unit
//! through systemd, and rolls back on failure.
//!
//! *Flow.* The `init` and `join` commands of both daemons build an [`EnrollPlan`] and pass it to [`enroll()`]. That
//! function writes the settings atomically, enables and starts the unit, and waits until it is ready. It then removes
//! the one-time settings, above all the join token, from the file.
//!
//! *Guarantees.* A failure before the host has an identity is rolled back: no file and no enabled unit remain. After a
//! later failure the unit stays enabled and keeps retrying. In both cases the same command can be run again. Running it
//! again after a success changes nothing.
//!
//! Cluster state and the join protocol do not belong in this crate. systemd is controlled through its command-line
//! tools, so that tests can replace them with fakes.

pub mod address;
pub mod command;
mod data_dir_lock;
mod enroll;
pub mod env_file;
pub mod preflight;
mod systemd;
mod token;

pub use data_dir_lock::lock_holder;
pub use enroll::{EnrollError, EnrollOutcome, EnrollPlan, EnrollState, enroll};
pub use systemd::{SystemdClient, SystemdError, UnitState};
pub use token::{TokenError, TokenSource};
