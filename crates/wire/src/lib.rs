//! Between protobuf and the model: decoding refuses with a field path, encoding never fails.
//!
//! Only this crate knows both sides. Here also: the table of error codes that clients may rely on.
//! Never here: rules of the domain (they are the model's), transport, I/O.

pub mod backups;
pub mod conditions;
pub mod contacts;
pub mod dispatch;
pub mod error;
pub mod event;
pub mod held;
pub mod ingress;
pub mod legacy;
pub mod log_target;
pub mod object;
pub mod queue;
pub mod search;
pub mod spec;
pub mod states;
pub mod time;
pub mod usage;
pub mod version;
pub mod warnings;

pub use error::{Code, Failure};
pub use spec::DecodeError;
