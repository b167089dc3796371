//! What every daemon of ours needs and nobody wants to write twice: telemetry, metrics, a supervised tree
//! of tasks, shutdown on signals, back-off, a lock on the data directory, durable small files,
//! options from the environment, memory that is free again, mutexes, the date, Unix sockets, and notifications to systemd.
//!
//! Nothing here knows what a cluster is. The crate depends on none of ours.

mod backoff;
mod blocking;
mod build;
mod chain;
mod date;
pub mod fsx;
mod lock;
pub mod memory;
mod merge;
pub mod metrics;
mod mutex;
pub mod panics;
mod scope;
pub mod settings;
pub mod shutdown;
mod slowdown;
pub mod systemd;
pub mod telemetry;
pub mod unix;

pub use backoff::Backoff;
pub use blocking::{Background, blocking};
pub use build::{BuildInfo, build_info};
pub use chain::chain;
pub use date::{date_ms, since_epoch};
pub use lock::{DataDirLock, Error as LockError};
pub use merge::merge_sorted;
pub use mutex::lock;
pub use scope::{Failure, OnError, Outcome, Scope, Stuck};
pub use slowdown::{test_slowdown, test_slowdown_from};
