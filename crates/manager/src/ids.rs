//! Random ids. They are generated here and passed in commands, because `apply` must not use randomness.

use cluster_model::TaskId;
use rand::RngExt as _;

pub fn random_id() -> u64 {
    rand::rng().random()
}

/// Returns an unguessable id that pairs a request to a worker with its reply.
pub fn request_id() -> String {
    format!("{}{}", TaskId(random_id()), TaskId(random_id()))
}
