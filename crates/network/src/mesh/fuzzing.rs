//! Fuzzing entry points for the mesh's worker-to-worker protocol. This module requires the `fuzzing` feature.

use futures::FutureExt;

use super::preamble::{PING, PREAMBLE_LEN, Preamble, ReplyStatus};
use super::udp_tunnel;

/// Parses arbitrary bytes as the frames of a UDP tunnel.
pub fn frames(bytes: &[u8]) {
    // Reading from a slice never blocks.
    let _ = udp_tunnel::read_all(bytes).now_or_never();
}

/// Parses arbitrary bytes as a preamble, and checks that a valid preamble encodes to the same bytes.
pub fn preamble(bytes: &[u8; PREAMBLE_LEN]) {
    if let Some(decoded) = Preamble::decode(bytes) {
        assert_ne!(*bytes, PING);
        assert_eq!(decoded.encode().as_ref(), Some(bytes));
    }
    if let Some(status) = ReplyStatus::decode(bytes[0]) {
        assert_eq!(status as u8, bytes[0]);
    }
}

/// The length of a preamble in bytes.
pub const PREAMBLE: usize = PREAMBLE_LEN;
