//! WireGuard keys of hosts, encoded as hexadecimal text.

use std::fmt;
use std::io;
use std::str::FromStr;

use curve25519_dalek::MontgomeryPoint;
use rand::TryRng;
use rand::rngs::SysRng;

const KEY_LEN: usize = 32;

/// A host's private key. Anyone who has it can decrypt traffic to the host and impersonate the host.
#[derive(Clone, PartialEq, Eq)]
pub struct PrivateKey([u8; KEY_LEN]);

/// A host's public key, which identifies the host to its peers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublicKey([u8; KEY_LEN]);

/// A malformed key. The error omits the input, which may be a nearly correct secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a key has 64 hexadecimal digits")]
pub struct ParseKeyError;

impl PrivateKey {
    pub fn generate() -> io::Result<Self> {
        let mut bytes = [0; KEY_LEN];
        SysRng.try_fill_bytes(&mut bytes).map_err(io::Error::other)?;
        Ok(Self::from_bytes(bytes))
    }

    /// Clamps the key as Curve25519 requires. WireGuard also clamps keys, and reports them in that form.
    pub(super) fn from_bytes(mut bytes: [u8; KEY_LEN]) -> Self {
        bytes[0] &= 0xf8;
        bytes[KEY_LEN - 1] = bytes[KEY_LEN - 1] & 0x7f | 0x40;
        PrivateKey(bytes)
    }

    pub fn public_key(&self) -> PublicKey {
        PublicKey(MontgomeryPoint::mul_base_clamped(self.0).to_bytes())
    }

    /// Returns the secret as hexadecimal text. Use it only for the key file and for WireGuard.
    pub fn to_secret_hex(&self) -> String {
        hex::encode(self.0)
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl PublicKey {
    pub(super) fn from_bytes(bytes: [u8; KEY_LEN]) -> Self {
        PublicKey(bytes)
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

fn decode_hex(text: &str) -> Result<[u8; KEY_LEN], ParseKeyError> {
    let mut bytes = [0; KEY_LEN];
    hex::decode_to_slice(text, &mut bytes).map_err(|_| ParseKeyError)?;
    Ok(bytes)
}

impl FromStr for PrivateKey {
    type Err = ParseKeyError;

    fn from_str(text: &str) -> Result<Self, ParseKeyError> {
        decode_hex(text).map(Self::from_bytes)
    }
}

impl FromStr for PublicKey {
    type Err = ParseKeyError;

    fn from_str(text: &str) -> Result<Self, ParseKeyError> {
        decode_hex(text).map(Self::from_bytes)
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey(…)")
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicKey({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test key pair. The public key was computed with `openssl pkey -pubout`.
    const PRIVATE: &str = "480102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e5f";
    const PUBLIC: &str = "acce140efb912fba938f1cd9afac5c64ec333c13a3f9d0b69f16663c37aea130";

    #[test]
    fn public_key_is_derived_from_private_key() {
        let key: PrivateKey = PRIVATE.parse().unwrap();
        assert_eq!(key.public_key().to_string(), PUBLIC);
        assert_eq!(PUBLIC.parse(), Ok(key.public_key()));
        assert_eq!(key.to_secret_hex().parse(), Ok(key));
    }

    #[test]
    fn private_keys_are_unique_redacted_and_validated() {
        let [first, second] = [(); 2].map(|()| PrivateKey::generate().unwrap());
        assert_ne!(first, second);
        assert_eq!(format!("{first:?}"), "PrivateKey(…)");
        for text in ["", "00", &PRIVATE[1..], &format!("{PRIVATE}0"), &PRIVATE.replace('7', "g")] {
            assert_eq!(text.parse::<PrivateKey>(), Err(ParseKeyError), "{text}");
        }
    }
}
