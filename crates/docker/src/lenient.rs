//! Reads JSON as Go does, because clients rely on it: names of fields in any case, and `null` as absent.
//!
//! Structures need `#[serde(default)]`, and cannot use `flatten`. An error names the path of its field.

use std::cell::Cell;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};
use serde_json::Value;

use crate::error::Error;

pub fn read<T: DeserializeOwned>(value: &Value) -> Result<T, Error> {
    let is_located = Cell::new(false);
    let field = Field { value, path: String::new(), is_located: &is_located };
    T::deserialize(field).map_err(|error| Error::invalid(error.to_string()))
}

struct Field<'a> {
    value: &'a Value,
    path: String,
    /// Whether a field has already added its path to the error.
    is_located: &'a Cell<bool>,
}

impl<'a> Field<'a> {
    fn below(&self, name: &str, value: &'a Value) -> Self {
        let dot = if self.path.is_empty() || name.starts_with('[') { "" } else { "." };
        Self { value, path: format!("{}{dot}{name}", self.path), is_located: self.is_located }
    }

    /// The innermost field names itself; those around it pass the error on.
    fn named(&self, error: serde_json::Error) -> serde_json::Error {
        match self.path.is_empty() || self.is_located.replace(true) {
            true => error,
            false => serde_json::Error::custom(format!("field {}: {error}", self.path)),
        }
    }
}

impl<'de> IntoDeserializer<'de, serde_json::Error> for Field<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Field<'de> {
    type Error = serde_json::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        let read = match self.value {
            Value::Array(items) => {
                let item = |(place, item)| self.below(&format!("[{place}]"), item);
                visitor.visit_seq(SeqDeserializer::new(items.iter().enumerate().map(item)))
            }
            Value::Object(fields) => {
                let fields = fields.iter().map(|(key, it)| (key.as_str(), self.below(key, it)));
                visitor.visit_map(MapDeserializer::new(fields))
            }
            plain => plain.deserialize_any(visitor),
        };
        read.map_err(|error| self.named(error))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        let Value::Object(fields) = self.value else {
            return Err(self.named(serde_json::Error::custom("expected an object")));
        };
        let present = fields.iter().filter(|(_, value)| !value.is_null());
        let fields = present.map(|(key, value)| {
            let name = known.iter().copied().find(|name| name.eq_ignore_ascii_case(key));
            (name.unwrap_or(key), self.below(key, value))
        });
        visitor.visit_map(MapDeserializer::new(fields)).map_err(|error| self.named(error))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    /// In a list or a map, `null` is the empty string.
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        if self.value.is_null() { visitor.visit_str("") } else { self.deserialize_any(visitor) }
    }

    /// Without going through it: each field below would get a path.
    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_unit()
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str bytes byte_buf unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Sample {
        labels: BTreeMap<String, String>,
        inner: Vec<Sample>,
        count: u32,
    }

    #[test]
    fn fields_have_any_case_but_keys_of_maps_keep_theirs() {
        let sent = json!({ "labels": { "aB": null }, "COUNT": 2, "Inner": null, "New": 1 });
        let labels = [("aB".to_owned(), String::new())].into();
        assert_eq!(read(&sent), Ok(Sample { labels, inner: Vec::new(), count: 2 }));
    }

    #[test]
    fn an_error_names_its_field_once() {
        let error = read::<Sample>(&json!({ "Inner": [{}, { "Count": "x" }] })).unwrap_err();
        assert_eq!(error.message, "field Inner[1].Count: invalid type: string \"x\", expected u32");
    }
}
