//! Fuzz targets for Raft messages, log records and snapshots.

use arbitrary::Unstructured;
use cluster_raft::fuzzing;

/// Maximum number of records that are generated from one input.
const RECORDS_MAX: usize = 64;
/// Maximum number of commands that are parsed from one input.
const COMMANDS_MAX: usize = 256;

pub fn messages(data: &[u8]) {
    fuzzing::envelope(data);
}

/// Applies the input as a list of commands, each with a two-byte length prefix.
pub fn commands(data: &[u8]) {
    let mut rest = data;
    let mut commands = Vec::new();
    while let Some((length, tail)) = rest.split_first_chunk::<2>()
        && commands.len() < COMMANDS_MAX
    {
        let length = usize::from(u16::from_le_bytes(*length)).min(tail.len());
        let (command, tail) = tail.split_at(length);
        commands.push(command);
        rest = tail;
    }
    fuzzing::commands(&commands);
}

/// Parses the input as log data. The first byte selects the mode: raw records, a segment file, or record bodies that
/// are framed with valid checksums, then truncated and corrupted in one byte.
pub fn records(data: &[u8]) {
    let Some((&kind, data)) = data.split_first() else { return };
    match kind % 4 {
        0 => drop(fuzzing::records(data)),
        1 => fuzzing::segment(data, false),
        2 => fuzzing::segment(data, true),
        _ => drop(check_framed_records(data)),
    }
}

fn check_framed_records(data: &[u8]) -> arbitrary::Result<()> {
    let mut input = Unstructured::new(data);
    let mut bytes = Vec::new();
    let mut ends = Vec::new();
    for _ in 0..input.int_in_range(0..=RECORDS_MAX)? {
        let durable = u32::from(input.arbitrary::<u16>()?);
        let body: Vec<u8> = input.arbitrary()?;
        bytes.extend(fuzzing::frame(&body, durable));
        ends.push(bytes.len());
    }
    bytes.extend(std::iter::repeat_n(0, usize::from(input.arbitrary::<u8>()?)));
    // A crash may leave a torn record. The records before it must stay readable, and no data after the truncation point
    // may parse as a record.
    let truncate_at = input.int_in_range(0..=bytes.len())?;
    let (total, _) = fuzzing::records(&bytes);
    bytes[truncate_at..].fill(0);
    let (remaining, _) = fuzzing::records(&bytes);
    let intact = ends.iter().filter(|end| **end <= truncate_at).count();
    assert_eq!(remaining, intact.min(total), "{intact} records precede the truncation point");
    if !bytes.is_empty() {
        let offset = input.int_in_range(0..=bytes.len() - 1)?;
        bytes[offset] ^= input.arbitrary::<u8>()?;
        fuzzing::records(&bytes);
    }
    Ok(())
}

/// Parses the input as a snapshot. The first byte selects the mode: a raw file, a file with a repaired header checksum,
/// or the encoded state alone.
pub fn snapshot(data: &[u8]) {
    let Some((&kind, data)) = data.split_first() else { return };
    match kind % 3 {
        0 => drop(fuzzing::snapshot(data, false)),
        1 => drop(fuzzing::snapshot(data, true)),
        _ => drop(fuzzing::state(data)),
    }
}
