//! Content digests: SHA-256, the common algorithm, and SHA-512, which OCI documents may also use.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::{ImageError, Result};

const SHA256: &str = "sha256";
const SHA512: &str = "sha512";

/// A content digest: `sha256:<64 lower-case hex>` or `sha512:<128 lower-case hex>`. The value is validated, so its hex
/// part is safe as a file name, and its length identifies the algorithm.
///
/// [`FromStr`] parses input from users and managers and accepts only SHA-256, because image references are pinned only
/// with that algorithm.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest(String);

impl Digest {
    #[must_use]
    pub fn sha256(bytes: &[u8]) -> Self {
        let mut hasher = DigestHasher::default();
        hasher.update(bytes);
        hasher.finalize()
    }

    /// Hashes `bytes` with the algorithm of this digest.
    pub(crate) fn hash_with_same_algorithm(&self, bytes: &[u8]) -> Self {
        let mut hasher = DigestHasher::for_digest(self);
        hasher.update(bytes);
        hasher.finalize()
    }

    /// Parses the hex part of a digest, inferring the algorithm from its length.
    #[must_use]
    pub fn from_hex(hex: &str) -> Option<Self> {
        let algorithm = if hex.len() == 128 { SHA512 } else { SHA256 };
        format!("{algorithm}:{hex}").try_into().ok()
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the algorithm name, the part before the colon.
    #[must_use]
    pub fn algorithm(&self) -> &str {
        &self.0[..SHA256.len()]
    }

    /// Returns the hex-encoded hash, the part after the colon.
    #[must_use]
    pub fn hex(&self) -> &str {
        &self.0[SHA256.len() + 1..]
    }
}

impl FromStr for Digest {
    type Err = ImageError;

    fn from_str(text: &str) -> Result<Self> {
        let digest =
            Self::try_from(text.to_owned()).ok().filter(|digest| digest.algorithm() == SHA256);
        digest.ok_or_else(|| ImageError::InvalidReference {
            text: text.chars().take(100).collect(),
            reason: "a digest is `sha256:` and 64 lower-case hexadecimal digits",
        })
    }
}

/// Parses a digest from an OCI document, which may use either algorithm.
impl TryFrom<String> for Digest {
    type Error = ImageError;

    fn try_from(text: String) -> Result<Self> {
        let hex_and_length = match text.split_once(':') {
            Some((SHA256, hex)) => Some((hex, 64)),
            Some((SHA512, hex)) => Some((hex, 128)),
            _ => None,
        };
        let is_valid = hex_and_length.is_some_and(|(hex, length)| {
            hex.len() == length && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
        });
        if is_valid {
            return Ok(Self(text));
        }
        Err(ImageError::InvalidReference {
            text: text.chars().take(100).collect(),
            reason: "a digest is `sha256:` and 64, or `sha512:` and 128 lower-case hexadecimal digits",
        })
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.0
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Computes a digest incrementally.
#[derive(Clone)]
pub(crate) struct DigestHasher(ring::digest::Context);

impl Default for DigestHasher {
    fn default() -> Self {
        Self(ring::digest::Context::new(&ring::digest::SHA256))
    }
}

impl DigestHasher {
    /// Creates a hasher that uses the algorithm of `digest`.
    pub(crate) fn for_digest(digest: &Digest) -> Self {
        match digest.algorithm() {
            SHA512 => Self(ring::digest::Context::new(&ring::digest::SHA512)),
            _ => Self::default(),
        }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub(crate) fn finalize(self) -> Digest {
        let hash = self.0.finish();
        let algorithm = if hash.as_ref().len() == 64 { SHA512 } else { SHA256 };
        Digest(format!("{algorithm}:{}", hex::encode(hash)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sha512_is_accepted_only_in_documents() {
        // Digests of empty input, as printed by `sha256sum` and `sha512sum`.
        let sha256 = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        let sha512 = "sha512:cf83e1357eefb8bdf1542850d66d8007d620e4050b5715dc83f4a921d36ce9ce\
                    47d0d13c5d85f2b0ff8318d2877eec2f63b931bd47417a81a538327af927da3e";
        for text in [sha256, sha512] {
            let digest = Digest::try_from(text.to_owned()).unwrap();
            assert_eq!(digest.hash_with_same_algorithm(b""), digest);
            assert_ne!(digest.hash_with_same_algorithm(b"x"), digest);
            assert_eq!(Digest::from_hex(digest.hex()), Some(digest));
        }
        assert!(sha256.parse::<Digest>().is_ok() && sha512.parse::<Digest>().is_err());
        for invalid in ["sha512:cf83", "sha256:", "md5:d41d8cd98f00b204e9800998ecf8427e", "x"] {
            assert!(Digest::try_from(invalid.to_owned()).is_err(), "{invalid}");
        }
    }
}
