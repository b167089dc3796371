//! The stored format of commands and states.
//!
//! The first byte is the [`ClusterVersion`] that is needed to read the rest. Since 0.4.0, values are stored as JSON, by
//! the names of their fields, and unknown names are refused. A release may therefore add tables, fields and variants,
//! but it must never remove one or change its stored name.
//!
//! A cluster may have a million tasks, so tasks, plans and status reports are stored by position instead, with
//! postcard. Each such *row* (one task, plan step or report) ends with an optional JSON extension, which holds the
//! row's newer fields.
//!
//! A name that is newer than 0.4.0 has a mark from `since`, which raises the first byte of a command that contains the
//! name. Applying that command raises the version of the state. [`crate::legacy`] reads the formats of earlier releases.

mod bulk;
pub(crate) mod embedded_json;
pub(crate) mod rows;
pub(crate) mod since;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::io::{self, BufRead, Read, Write};

use serde::{Deserialize, Serialize};

use self::bulk::ExtendedRow;
use crate::command::{Command, Envelope, PlanStep, StatusReport};
use crate::id::NodeId;
use crate::legacy;
use crate::state::{State, Tables};
use crate::task::Task;
use crate::version::ClusterVersion;

/// Tasks are written in blocks of about this size. Each block is prefixed with its length.
const TASK_BLOCK_BYTES: usize = 256 << 10;

/// An error of encoding or decoding a command or a state.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error("the payload is empty")]
    Empty,
    #[error("the payload is from a newer version (format {0})")]
    Newer(u8),
    #[error("the payload does not match its layout")]
    Positional(#[from] PositionalDecodeError),
    #[error("the payload cannot be encoded")]
    Unencodable(#[from] PositionalEncodeError),
    #[error("the payload does not match its fields")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub type PositionalDecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, !>;
pub type PositionalEncodeError = postcard::SerializerError<!, !>;

/// Encodes a value with postcard, after a version byte.
pub fn encode_positional<T: Serialize + ?Sized>(
    version_byte: u8,
    value: &T,
) -> Result<Vec<u8>, PositionalEncodeError> {
    let mut bytes = vec![version_byte];
    postcard::to_extend(value, &mut bytes)?;
    Ok(bytes)
}

#[derive(Serialize, Deserialize)]
struct StoredEnvelope<'a> {
    user: Cow<'a, str>,
    at_ms: Option<u64>,
    body: StoredBody<'a>,
}

#[derive(Serialize, Deserialize)]
enum StoredBody<'a> {
    Json(String),
    Plan { at_ms: u64, changes: Vec<ExtendedRow<'a, PlanStep>> },
    Status(Vec<(NodeId, ExtendedRow<'a, StatusReport>)>),
}

/// Returns the version that is needed to read an encoded command or state.
pub fn version_of(bytes: &[u8]) -> ClusterVersion {
    ClusterVersion(bytes.first().copied().unwrap_or_default())
}

/// Encodes a command for the envelope's version, or for a newer one if the command needs that.
pub fn encode_command(envelope: &Envelope) -> Result<Vec<u8>, FormatError> {
    let (bytes, min_version) = since::min_version_of(|| serialize_envelope(envelope));
    let mut bytes = bytes?;
    bytes[0] = envelope.version.max(min_version).max(ClusterVersion::V0_4).0;
    Ok(bytes)
}

/// Serializes an envelope after one free byte, which is for the version.
fn serialize_envelope(envelope: &Envelope) -> Result<Vec<u8>, FormatError> {
    let body = match &envelope.body {
        Command::Plan { at_ms, changes } => StoredBody::Plan {
            at_ms: *at_ms,
            changes: changes.iter().map(ExtendedRow::new).collect::<Result<_, _>>()?,
        },
        Command::RecordStatus { reports } => {
            let rows = reports.iter().map(|(node, report)| Ok((*node, ExtendedRow::new(report)?)));
            StoredBody::Status(rows.collect::<Result<_, FormatError>>()?)
        }
        other => StoredBody::Json(serde_json::to_string(other)?),
    };
    let stored =
        StoredEnvelope { user: Cow::Borrowed(&envelope.user), at_ms: envelope.at_ms, body };
    Ok(encode_positional(0, &stored)?)
}

/// Decodes a command of this or any earlier release.
pub fn decode_command(bytes: &[u8]) -> Result<Envelope, FormatError> {
    let (&version_byte, rest) = bytes.split_first().ok_or(FormatError::Empty)?;
    if (1..=legacy::command::LAST_COMMAND_SET).contains(&version_byte) {
        return Ok(legacy::command::decode(version_byte, rest)?);
    }
    let version = supported_version(version_byte)?;
    let StoredEnvelope { user, at_ms, body } = postcard::from_bytes(rest)?;
    let body = match body {
        StoredBody::Json(json) => serde_json::from_str(&json)?,
        StoredBody::Plan { at_ms, changes } => Command::Plan {
            at_ms,
            changes: changes.into_iter().map(ExtendedRow::into_row).collect::<Result<_, _>>()?,
        },
        StoredBody::Status(rows) => {
            let reports = rows.into_iter().map(|(node, row)| Ok((node, row.into_row()?)));
            Command::RecordStatus { reports: reports.collect::<Result<_, FormatError>>()? }
        }
    };
    Ok(Envelope { version, user: user.into_owned(), at_ms, body })
}

/// Encodes a state in the format of its cluster version. Equal states yield equal bytes. `out` should be buffered.
pub fn encode_state(state: &State, mut out: impl Write) -> Result<(), FormatError> {
    let is_legacy = state.version() < ClusterVersion::V0_4;
    match is_legacy.then(|| legacy::state::encode(state)).flatten() {
        Some(bytes) => Ok(out.write_all(&bytes)?),
        None => encode_state_as_json(state, &mut out),
    }
}

/// Writes the version, one line of JSON with all tables except the tasks, and the blocks of tasks. An empty block is
/// last.
pub(crate) fn encode_state_as_json(state: &State, out: &mut dyn Write) -> Result<(), FormatError> {
    let mut bytes = vec![0];
    let (written, min_version) =
        since::min_version_of(|| serde_json::to_writer(&mut bytes, &state.tables));
    written?;
    bytes[0] = state.version().max(min_version).max(ClusterVersion::V0_4).0;
    bytes.push(b'\n');
    out.write_all(&bytes)?;
    let mut tasks = state.tasks();
    loop {
        bytes.clear();
        while bytes.len() < TASK_BLOCK_BYTES
            && let Some(task) = tasks.next()
        {
            postcard::to_extend(&ExtendedRow::new(task)?, &mut bytes)?;
        }
        out.write_all(&u32::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes())?;
        out.write_all(&bytes)?;
        if bytes.is_empty() {
            return Ok(());
        }
    }
}

/// Decodes a state of this or any earlier release. Nothing may follow the state in `input`.
pub fn decode_state(input: &mut dyn BufRead) -> Result<State, FormatError> {
    let mut version_byte = [0];
    input.read_exact(&mut version_byte)?;
    let [version_byte] = version_byte;
    if (1..=legacy::state::LAST_FORMAT).contains(&version_byte) {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        let layout = postcard::from_bytes_exact(&bytes)?;
        drop(bytes);
        return Ok(legacy::state::upgrade(version_byte, layout).into());
    }
    supported_version(version_byte)?;
    // `from_slice` would compile a second decoder for every type that commands have too.
    let mut json = String::new();
    input.read_line(&mut json)?;
    let mut tables: Tables = serde_json::from_str(&json)?;
    drop(json);
    loop {
        let mut length = [0; 4];
        input.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length);
        if length == 0 {
            return Ok(tables.into());
        }
        // The buffer grows with the bytes that arrive, so a damaged length cannot exhaust the memory.
        let mut bytes = Vec::with_capacity(2 * TASK_BLOCK_BYTES);
        if (&mut *input).take(length.into()).read_to_end(&mut bytes)? < length as usize {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            let row: ExtendedRow<'_, Task>;
            (row, rest) = postcard::take_from_bytes(rest)?;
            tables.tasks.insert(row.into_row()?);
        }
    }
}

fn supported_version(byte: u8) -> Result<ClusterVersion, FormatError> {
    let version = ClusterVersion(byte);
    let is_supported = (ClusterVersion::V0_4..=ClusterVersion::CURRENT).contains(&version);
    is_supported.then_some(version).ok_or(FormatError::Newer(byte))
}
