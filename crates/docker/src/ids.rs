//! Ids as Docker's programs need them.

/// Docker shows 12 characters, and the tasks of one plan differ only in the 13th. Reversed twice, an id is ours again.
pub fn task(id: &str) -> String {
    id.chars().rev().collect()
}
