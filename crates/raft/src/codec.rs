//! Encodes the values of consensus, such as memberships and the messages between managers: a version byte, then postcard.
//!
//! Commands and states have their own format in [`cluster_model::format`].

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Format that this program writes, and the newest it reads.
pub(crate) const VERSION: u8 = 1;

/// Bytes that cannot be turned into a value, or a value that cannot be turned into bytes.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// Nothing there.
    #[error("the payload is empty")]
    Empty,
    /// A newer release wrote it.
    #[error("the payload is from a newer version (format {0})")]
    Newer(u8),
    /// The bytes do not fit the type.
    #[error("the payload is malformed")]
    Malformed(#[source] postcard::Error),
    /// The value does not serialize.
    #[error("the payload cannot be encoded")]
    Unencodable(#[source] postcard::Error),
}

/// Version byte and value.
pub(crate) fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Bytes, CodecError> {
    let bytes = postcard::to_extend(value, vec![VERSION]).map_err(CodecError::Unencodable)?;
    Ok(bytes.into())
}

/// The value behind a version byte.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.split_first() {
        None => Err(CodecError::Empty),
        Some((&VERSION, body)) => postcard::from_bytes(body).map_err(CodecError::Malformed),
        Some((&version, _)) => Err(CodecError::Newer(version)),
    }
}
