//! Object ids: one newtype per kind of object, with 64 random bits that are displayed as 13 base32 characters.
//!
//! Ids are generated outside the state machine, either by the manager that admits a request, or as a random base plus
//! an ordinal within a plan. `apply` refuses an id that is already in use.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The lower-case Crockford alphabet. It omits `i`, `l`, `o` and `u`, so that ids are unambiguous when read aloud.
const ALPHABET: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
/// Number of characters in an id: 13 * 5 = 65 bits, enough for 64.
const LENGTH: usize = 13;

/// The error for a string that is not a valid id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an id: an id is 13 characters of 0-9 and a-z without i, l, o, u")]
pub struct ParseIdError(String);

fn encode(value: u64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut text = [0u8; LENGTH];
    let mut rest = value;
    for digit in text.iter_mut().rev() {
        *digit = ALPHABET[(rest & 31) as usize];
        rest >>= 5;
    }
    f.write_str(std::str::from_utf8(&text).map_err(|_| fmt::Error)?)
}

fn decode(text: &str) -> Result<u64, ParseIdError> {
    let invalid = || ParseIdError(text.chars().take(40).collect());
    if text.len() != LENGTH {
        return Err(invalid());
    }
    let mut value: u64 = 0;
    for (index, byte) in text.bytes().enumerate() {
        let digit = ALPHABET.iter().position(|c| *c == byte).ok_or_else(invalid)? as u64;
        // The first character carries only the top 4 bits.
        if index == 0 && digit > 15 {
            return Err(invalid());
        }
        value = (value << 5) | digit;
    }
    Ok(value)
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                encode(self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                encode(self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                decode(text).map($name)
            }
        }
    };
}

id!(
    /// Identifies the cluster. It is fixed at bootstrap.
    ClusterId
);
id!(
    /// Identifies a manager or a worker, and is the common name of its certificate.
    NodeId
);
id!(
    /// Identifies a service.
    ServiceId
);
id!(
    /// Identifies a task, which is one attempt to fill one slot. It is never reused.
    TaskId
);

id!(
    /// Identifies a network.
    NetworkId
);

impl TaskId {
    /// Returns the lowest id whose string form starts with `text`, or `None` if no id has this prefix.
    pub fn first_with_prefix(text: &str) -> Option<Self> {
        format!("{text:0<LENGTH$}").parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip_and_keep_their_order() {
        for value in [0, 1, 31, 32, u64::MAX, u64::MAX / 3] {
            let id = TaskId(value);
            assert_eq!(id.to_string().len(), 13);
            assert_eq!(id.to_string().parse::<TaskId>(), Ok(id));
        }
        assert!(TaskId(5).to_string() < TaskId(1 << 40).to_string());
    }

    #[test]
    fn first_with_prefix_returns_the_lowest_matching_id() {
        let id = TaskId(u64::MAX / 3);
        let text = id.to_string();
        for length in 0..=LENGTH {
            let first = TaskId::first_with_prefix(&text[..length]).unwrap();
            assert!(first <= id && first.to_string().starts_with(&text[..length]));
            let before = first.0.checked_sub(1).map(|before| TaskId(before).to_string());
            assert!(!before.is_some_and(|before| before.starts_with(&text[..length])));
        }
        for text in ["i", "z", "db-1", "00000000000001"] {
            assert_eq!(TaskId::first_with_prefix(text), None, "{text}");
        }
    }

    #[test]
    fn invalid_ids_are_rejected() {
        for text in ["", "abc", "iiiiiiiiiiiii", "zzzzzzzzzzzzz", "00000000000001"] {
            assert!(text.parse::<ServiceId>().is_err(), "{text}");
        }
    }
}
