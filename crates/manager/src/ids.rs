//! Random ids. They are made here and travel in commands, because `apply` may use no randomness.

use cluster_model::TaskId;
use rand::Rng as _;

pub fn mint() -> u64 {
    rand::rng().random()
}

/// Pairs a request to a worker with its reply; too long to be guessed.
pub fn request_id() -> String {
    format!("{}{}", TaskId(mint()), TaskId(mint()))
}
