//! Converts our IDs to the formats that Docker's clients expect.

use cluster_model::TaskId;
use cluster_pb::types::v1::FileKind;
use sha2::{Digest, Sha256};

/// Length of a secret or config ID, as in Swarm.
const FILE_ID_LENGTH: usize = 25;
/// Number of leading hex digits of a container ID that encode the task ID.
const TASK_PREFIX_LENGTH: usize = 16;

/// Converts a task ID to or from its Docker form by reversing it. Docker displays only the first 12 characters, and
/// tasks that were created together differ only in the 13th, so they would otherwise look identical.
pub fn reverse_task_id(id: &str) -> String {
    id.chars().rev().collect()
}

/// Returns a container ID of 64 hex digits: the bit-reversed task ID, so that the leading digits differ, followed by a
/// hash.
pub fn container_id(task_id: &str) -> String {
    format!(
        "{:016x}{}",
        reversed_task_bits(task_id),
        hex::encode(&Sha256::digest(task_id)[TASK_PREFIX_LENGTH / 2..])
    )
}

fn reversed_task_bits(task_id: &str) -> u64 {
    task_id.parse().map_or(0, |TaskId(bits)| bits.reverse_bits())
}

/// Returns whether the task's container ID starts with `prefix`. This is called for every task, so the hash is computed
/// only if the leading digits match.
pub fn container_id_has_prefix(task_id: &str, prefix: &str) -> bool {
    let digits = reversed_task_bits(task_id)
        .to_be_bytes()
        .into_iter()
        .flat_map(|byte| [byte >> 4, byte & 15]);
    digits
        .zip(prefix.chars())
        .all(|(actual, expected)| expected.to_digit(16) == Some(u32::from(actual)))
        && container_id(task_id).starts_with(prefix)
}

/// Decodes our task ID from a container ID or a prefix of it. Returns `None` for fewer than 16 digits.
pub fn task_id_from_container(id: &str) -> Option<String> {
    let bits = u64::from_str_radix(id.get(..TASK_PREFIX_LENGTH)?, 16).ok()?;
    Some(TaskId(bits.reverse_bits()).to_string())
}

/// Returns the Docker ID of a secret or config. `number` is our own ID, a small integer (`StoredFile.id` or
/// `FileUse.file`). Docker's users refer to objects by ID prefix, so the number is hashed to give each ID a distinct
/// prefix.
pub fn file_id(kind: FileKind, number: u64) -> String {
    let hash = Sha256::digest(format!("{} {number}", kind.as_str_name()));
    hex::encode(hash).chars().take(FILE_ID_LENGTH).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_tasks_have_distinct_short_ids() {
        let [first, second] =
            [0x1234_5678_9abc_def0, 0x1234_5678_9abc_def1].map(|bits| TaskId(bits).to_string());
        assert_ne!(reverse_task_id(&first)[..12], reverse_task_id(&second)[..12]);
        assert_ne!(container_id(&first)[..12], container_id(&second)[..12]);
        assert_eq!(container_id(&first).len(), 64);
        assert_eq!(task_id_from_container(&container_id(&first)), Some(first));
    }
}
