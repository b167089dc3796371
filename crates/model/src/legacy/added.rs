//! Serde adapter for a field that was added to a struct after 0.3.0:
//! `#[serde(default, skip_serializing_if = "is_default", with = "crate::legacy::added")]`.
//!
//! The field is stored by name as usual. The positional layout has no bytes for it, so it reads as its default there, and
//! writing any other value fails instead of losing it.

use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub fn serialize<T: Serialize, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() {
        value.serialize(serializer)
    } else {
        Err(S::Error::custom("the format of 0.3.0 cannot hold this field"))
    }
}

pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: Deserialize<'de> + Default,
    D: Deserializer<'de>,
{
    if deserializer.is_human_readable() { T::deserialize(deserializer) } else { Ok(T::default()) }
}
