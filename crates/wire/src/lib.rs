//! Conversions between protobuf and the model. Decoding fails with the path of the invalid field; encoding never fails.
//!
//! Only this crate knows both representations. It also defines the error codes that clients may rely on. Domain rules
//! belong to the model, and this crate contains no transport code or I/O.

pub mod assignment_state;
pub mod backups;
pub mod branch;
pub mod conditions;
pub mod contacts;
pub mod dispatch;
pub mod endpoint_buckets;
pub mod error;
pub mod event;
pub mod ingress;
pub mod legacy;
pub mod log_resume;
pub mod log_target;
pub mod object;
pub mod queue;
pub mod rights;
pub mod runtimes;
pub mod search;
pub mod spec;
pub mod states;
pub mod time;
pub mod usage;
pub mod version;
pub mod warnings;

pub use error::{ApiError, Code};
pub use spec::DecodeError;
