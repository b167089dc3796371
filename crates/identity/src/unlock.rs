//! Unlock keys, which encrypt the data keys of a locked manager. Their format is `CLUSTER-UNLOCK-1-<52 characters>`.
//!
//! This module never prints a key. [`UnlockKey::expose`] returns it for display to its owner.

use rand::TryRng;
use rand::rngs::SysRng;
use subtle::ConstantTimeEq;

use crate::base32;

const PREFIX: &str = "CLUSTER-UNLOCK-1-";
const KEY_BYTES: usize = 32;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum UnlockError {
    #[error(
        "this is not an unlock key: one looks like CLUSTER-UNLOCK-1-<52 letters>; `clusterctl \
         cluster unlock-key` prints it"
    )]
    NotAKey,
    #[error("the unlock key is damaged: a letter is wrong or missing")]
    Damaged,
    #[error("generating an unlock key: the system's random number generator failed")]
    NoRandomness,
}

/// A random 256-bit key. It implements neither `Debug` nor `Display`.
#[derive(Clone)]
pub struct UnlockKey([u8; KEY_BYTES]);

impl UnlockKey {
    pub fn generate() -> Result<Self, UnlockError> {
        let mut bytes = [0; KEY_BYTES];
        SysRng.try_fill_bytes(&mut bytes).map_err(|_| UnlockError::NoRandomness)?;
        Ok(Self(bytes))
    }

    /// Parses the output of [`UnlockKey::expose`], ignoring case and surrounding whitespace or quotes.
    pub fn parse(text: &str) -> Result<Self, UnlockError> {
        let text = cluster_input::text::find_prefixed_word(text, PREFIX);
        let Some((prefix, encoded)) = text.split_at_checked(PREFIX.len()) else {
            return Err(UnlockError::NotAKey);
        };
        if !prefix.eq_ignore_ascii_case(PREFIX) {
            return Err(UnlockError::NotAKey);
        }
        base32::decode(encoded).map(Self).ok_or(UnlockError::Damaged)
    }

    /// Returns the key as text. The caller is responsible for keeping it secret.
    pub fn expose(&self) -> String {
        format!("{PREFIX}{}", base32::encode(&self.0))
    }

    pub fn as_bytes(&self) -> &[u8; KEY_BYTES] {
        &self.0
    }

    /// Compares two keys in constant time.
    pub fn matches(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_round_trips_and_malformed_keys_are_rejected() {
        let key = UnlockKey::generate().unwrap();
        let text = key.expose();
        assert!(UnlockKey::parse(&format!(" {text}\n")).unwrap().matches(&key));
        assert!(UnlockKey::parse(&text.to_uppercase()).unwrap().matches(&key));
        assert!(UnlockKey::parse(&format!("\"{text}\"")).unwrap().matches(&key));
        assert!(!UnlockKey::generate().unwrap().matches(&key));
        let parse_error = |text: &str| UnlockKey::parse(text).err();
        assert_eq!(parse_error(""), Some(UnlockError::NotAKey));
        assert_eq!(parse_error("CLUSTER-1-worker-abc-def"), Some(UnlockError::NotAKey));
        assert_eq!(parse_error(&text[..text.len() - 1]), Some(UnlockError::Damaged));
        assert_eq!(parse_error(&format!("{text}a")), Some(UnlockError::Damaged));
        assert_eq!(parse_error(&text.replace('-', "é")), Some(UnlockError::NotAKey));
    }
}
