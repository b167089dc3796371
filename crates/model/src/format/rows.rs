//! Serde adapter that stores a table as a list of key-value pairs, because JSON allows only strings as the keys of a map.
//!
//! It also replaces imbl's own reader, which allocates for as many entries as the input claims to have, so that a few
//! damaged bytes could request terabytes.

use std::fmt;

use imbl::OrdMap;
use serde::de::{Deserialize, Deserializer, SeqAccess, Visitor};
use serde::ser::{Serialize, SerializeSeq as _, Serializer};

pub(crate) fn serialize<S, K, V>(table: &OrdMap<K, V>, serializer: S) -> Result<S::Ok, S::Error>
where
    S: Serializer,
    K: Serialize + Ord,
    V: Serialize,
{
    let mut rows = serializer.serialize_seq(Some(table.len()))?;
    table.iter().try_for_each(|row| rows.serialize_element(&row))?;
    rows.end()
}

pub(crate) fn deserialize<'de, D, K, V>(deserializer: D) -> Result<OrdMap<K, V>, D::Error>
where
    D: Deserializer<'de>,
    K: Deserialize<'de> + Ord + Clone,
    V: Deserialize<'de> + Clone,
{
    deserialize_rows(deserializer, |table: &mut OrdMap<K, V>, (key, value)| {
        table.insert(key, value);
    })
}

/// Reads a list, and passes each row to `insert`.
pub(crate) fn deserialize_rows<'de, D, T, R>(
    deserializer: D,
    insert: fn(&mut T, R),
) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default,
    R: Deserialize<'de>,
{
    deserializer.deserialize_seq(RowVisitor(insert))
}

struct RowVisitor<T, R>(fn(&mut T, R));

impl<'de, T: Default, R: Deserialize<'de>> Visitor<'de> for RowVisitor<T, R> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of rows")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut rows: A) -> Result<T, A::Error> {
        let mut table = T::default();
        while let Some(row) = rows.next_element()? {
            (self.0)(&mut table, row);
        }
        Ok(table)
    }
}
