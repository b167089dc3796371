//! Derives typed errors from a peer's error replies, which carry only text in the replication protocol of 0.3.0.

use std::io;

use super::BtrfsError;

/// The start of every [`BtrfsError`] message. Other workers match it in error replies, so it must not change.
pub(super) const BTRFS_ERROR_PREFIX: &str = "btrfs: ";

/// Restores the type of the error in an error reply, which has the form `on NODE: ERROR`. This has to match text:
/// workers of 0.3.0 send only the message, and cannot parse a reply that has any other field.
pub(super) fn decode_error_reply(message: &str) -> io::Error {
    let message: String = message.chars().take(500).collect();
    if message.split_once(": ").is_some_and(|(_, error)| error.starts_with(BTRFS_ERROR_PREFIX)) {
        io::Error::other(BtrfsError(message))
    } else {
        io::Error::other(message)
    }
}
