//! Support for this crate's fuzz target (feature `fuzzing`). Random input almost never has valid checksums, so it would
//! not reach the decoder, although a crafted file would. The checksums of fuzzed input are therefore recomputed.

use super::{MAGIC, PREAMBLE_BYTES};
use crate::blocks::{BLOCK_HEADER_BYTES, checksum};

/// Overwrites the magic number and all checksums of a file with valid values.
pub fn fix_checksums(bytes: &mut [u8]) {
    if bytes.len() < PREAMBLE_BYTES {
        return;
    }
    bytes[..8].copy_from_slice(MAGIC);
    let read_u32 = |bytes: &[u8], offset: usize| {
        u32::from_le_bytes([bytes[offset], bytes[offset + 1], bytes[offset + 2], bytes[offset + 3]])
            as usize
    };
    let header_end = PREAMBLE_BYTES.saturating_add(read_u32(bytes, 12)).min(bytes.len());
    let mut sum = crc32fast::Hasher::new();
    sum.update(&bytes[8..16]);
    sum.update(&bytes[PREAMBLE_BYTES..header_end]);
    bytes[16..PREAMBLE_BYTES].copy_from_slice(&sum.finalize().to_le_bytes());
    let mut offset = header_end;
    for block_number in 0.. {
        let payload_start = offset + BLOCK_HEADER_BYTES;
        if payload_start > bytes.len() {
            return;
        }
        let payload_end = payload_start.saturating_add(read_u32(bytes, offset)).min(bytes.len());
        let sum = checksum(block_number, &bytes[payload_start..payload_end]);
        bytes[offset + 4..payload_start].copy_from_slice(&sum.to_le_bytes());
        if payload_end == payload_start {
            return;
        }
        offset = payload_end;
    }
}
