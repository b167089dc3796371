//! Serde adapter for a field that was added to a struct after 0.3.0:
//! `#[serde(default, skip_serializing_if = "is_default", with = "crate::legacy::added")]`.
//!
//! In JSON, the field is stored by name as usual. The postcard layout of 0.3.0 has no bytes for the field, so reading
//! that layout yields the default, and writing any other value fails instead of silently dropping it.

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
