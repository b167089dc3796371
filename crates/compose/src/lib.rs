//! Compose files in, specs out.
//!
//! *Flow.* [`load`] makes one tree of several files, in which every part knows its file and line: it reads each text
//! with `yaml`, fills in `variables`, makes forms `long`, follows `extends` and `include`, and lets `merge` add the
//! next file. [`stack::read`] turns that tree into the specs of services, networks, secrets and configs. Single values
//! are parsed by [`cluster_values`].
//!
//! What never lives here: connections to a cluster, and printing. The caller opens the Compose files; only [`stack`]
//! reads the files that they name beside them.

mod dotenv;
mod emit;
mod load;
mod long;
mod merge;
mod needed;
mod node;
mod paths;
mod scalar;
pub mod stack;
mod variables;
mod yaml;

pub use dotenv::read as read_env_file;
pub use emit::emit;
pub use load::{Loaded, Outside, Source, Unset, load};
pub use needed::keep_services;
pub use node::{Map, Node, Problem, SourcePlace, Value};
pub use scalar::{Meaning, meaning};
