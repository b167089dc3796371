//! Encodes Raft values, such as memberships and messages between managers, as a version byte followed by postcard.
//!
//! Commands and states have their own format in [`cluster_model::format`].

use bytes::Bytes;
use cluster_model::format::{PositionalDecodeError, PositionalEncodeError, encode_positional};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The format version that this binary writes, and the newest that it reads.
pub(crate) const FORMAT_VERSION: u8 = 1;

/// An error from encoding or decoding a value.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The payload has no bytes.
    #[error("the payload is empty")]
    Empty,
    /// A newer release wrote the payload.
    #[error("the payload is from a newer version (format {0})")]
    NewerFormat(u8),
    /// The bytes do not decode as the expected type.
    #[error("the payload is malformed")]
    Malformed(#[source] PositionalDecodeError),
    /// The value cannot be serialized.
    #[error("the payload cannot be encoded")]
    Unencodable(#[source] PositionalEncodeError),
}

/// Encodes a value, prefixed with the version byte.
pub(crate) fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Bytes, CodecError> {
    let bytes = encode_positional(FORMAT_VERSION, value).map_err(CodecError::Unencodable)?;
    Ok(bytes.into())
}

/// Checks the version byte and decodes the value that follows it.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.split_first() {
        None => Err(CodecError::Empty),
        Some((&FORMAT_VERSION, body)) => postcard::from_bytes(body).map_err(CodecError::Malformed),
        Some((&version, _)) => Err(CodecError::NewerFormat(version)),
    }
}
