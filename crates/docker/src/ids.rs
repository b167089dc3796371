//! Ids as Docker's programs need them.

use cluster_model::TaskId;
use cluster_pb::types::v1::FileKind;
use sha2::{Digest, Sha256};

/// As in a swarm.
const FILE_ID_LENGTH: usize = 25;
/// The digits of a container's id that hold its task's id.
const HEAD_LENGTH: usize = 16;

/// Docker shows 12 characters, and the tasks of one plan differ only in the 13th. Reversed twice, an id is ours again.
pub fn task(id: &str) -> String {
    id.chars().rev().collect()
}

/// 64 hexadecimal digits: the bits of our task's id reversed, so that the first ones differ, and then a hash.
pub fn container(task_id: &str) -> String {
    format!("{:016x}{}", head(task_id), hex::encode(&Sha256::digest(task_id)[HEAD_LENGTH / 2..]))
}

fn head(task_id: &str) -> u64 {
    task_id.parse().map_or(0, |TaskId(bits)| bits.reverse_bits())
}

/// Whether the id of a task's container begins so. It is asked of all tasks, and hashes only for one whose head fits.
pub fn container_begins(task_id: &str, start: &str) -> bool {
    let digits = head(task_id).to_be_bytes().into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.zip(start.chars()).all(|(own, wanted)| wanted.to_digit(16) == Some(u32::from(own)))
        && container(task_id).starts_with(start)
}

/// Our id of the only task whose container's id can begin so. None for fewer than 16 digits.
pub fn task_of_container(id: &str) -> Option<String> {
    let bits = u64::from_str_radix(id.get(..HEAD_LENGTH)?, 16).ok()?;
    Some(TaskId(bits.reverse_bits()).to_string())
}

/// Of a secret or config, from `StoredFile.id` or `FileUse.file`. Those are small numbers, and Docker's users name
/// objects by the first characters.
pub fn file(kind: FileKind, number: u64) -> String {
    let hash = Sha256::digest(format!("{} {number}", kind.as_str_name()));
    hex::encode(hash).chars().take(FILE_ID_LENGTH).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_of_one_plan_differ_in_what_docker_shows() {
        let [one, next] =
            [0x1234_5678_9abc_def0, 0x1234_5678_9abc_def1].map(|it| TaskId(it).to_string());
        assert_ne!(task(&one)[..12], task(&next)[..12]);
        assert_ne!(container(&one)[..12], container(&next)[..12]);
        assert_eq!(container(&one).len(), 64);
        assert_eq!(task_of_container(&container(&one)), Some(one));
    }
}
