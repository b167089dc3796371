//! Ids as Docker's programs need them.

use cluster_pb::types::v1::FileKind;
use sha2::{Digest, Sha256};

/// As in a swarm.
const FILE_ID_LENGTH: usize = 25;

/// Docker shows 12 characters, and the tasks of one plan differ only in the 13th. Reversed twice, an id is ours again.
pub fn task(id: &str) -> String {
    id.chars().rev().collect()
}

/// Of a secret or config, from `StoredFile.id` or `FileUse.file`. Those are small numbers, and Docker's users name
/// objects by the first characters.
pub fn file(kind: FileKind, number: u64) -> String {
    let hash = Sha256::digest(format!("{} {number}", kind.as_str_name()));
    hex::encode(hash).chars().take(FILE_ID_LENGTH).collect()
}
