//! Deserializes JSON as Go does, because clients rely on that: field names are case-insensitive, and `null` means
//! absent.
//!
//! Structs need `#[serde(default)]` and cannot use `flatten`. Errors include the path of the offending field.

use std::cell::Cell;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};
use serde_json::Value;

use crate::error::DockerError;

pub fn from_value<T: DeserializeOwned>(value: &Value) -> Result<T, DockerError> {
    let error_has_path = Cell::new(false);
    let root = LenientDeserializer { value, path: String::new(), error_has_path: &error_has_path };
    T::deserialize(root).map_err(|error| DockerError::invalid(error.to_string()))
}

struct LenientDeserializer<'a> {
    value: &'a Value,
    path: String,
    /// Whether a field has already added its path to the error.
    error_has_path: &'a Cell<bool>,
}

impl<'a> LenientDeserializer<'a> {
    fn child(&self, name: &str, value: &'a Value) -> Self {
        let separator = if self.path.is_empty() || name.starts_with('[') { "" } else { "." };
        Self {
            value,
            path: format!("{}{separator}{name}", self.path),
            error_has_path: self.error_has_path,
        }
    }

    /// Prefixes the error with this field's path, unless a nested field has already done so.
    fn add_path(&self, error: serde_json::Error) -> serde_json::Error {
        if self.path.is_empty() || self.error_has_path.replace(true) {
            error
        } else {
            serde_json::Error::custom(format!("field {}: {error}", self.path))
        }
    }
}

impl<'de> IntoDeserializer<'de, serde_json::Error> for LenientDeserializer<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for LenientDeserializer<'de> {
    type Error = serde_json::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        let result = match self.value {
            Value::Array(items) => {
                let item = |(index, item)| self.child(&format!("[{index}]"), item);
                visitor.visit_seq(SeqDeserializer::new(items.iter().enumerate().map(item)))
            }
            Value::Object(fields) => {
                let fields =
                    fields.iter().map(|(key, nested)| (key.as_str(), self.child(key, nested)));
                visitor.visit_map(MapDeserializer::new(fields))
            }
            scalar => scalar.deserialize_any(visitor),
        };
        result.map_err(|error| self.add_path(error))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        field_names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        let Value::Object(fields) = self.value else {
            return Err(self.add_path(serde_json::Error::custom("expected an object")));
        };
        let non_null = fields.iter().filter(|(_, value)| !value.is_null());
        let fields = non_null.map(|(key, value)| {
            let name = field_names.iter().copied().find(|name| name.eq_ignore_ascii_case(key));
            (name.unwrap_or(key), self.child(key, value))
        });
        visitor.visit_map(MapDeserializer::new(fields)).map_err(|error| self.add_path(error))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    /// Treats `null` in a list or a map as the empty string.
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        if self.value.is_null() { visitor.visit_str("") } else { self.deserialize_any(visitor) }
    }

    /// Skips the value without traversing it, which would allocate a path for each nested field.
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
    struct SampleBody {
        labels: BTreeMap<String, String>,
        inner: Vec<SampleBody>,
        count: u32,
    }

    #[test]
    fn field_names_ignore_case_but_map_keys_keep_it() {
        let sent = json!({ "labels": { "aB": null }, "COUNT": 2, "Inner": null, "New": 1 });
        let labels = [("aB".to_owned(), String::new())].into();
        assert_eq!(from_value(&sent), Ok(SampleBody { labels, inner: Vec::new(), count: 2 }));
    }

    #[test]
    fn error_contains_field_path_once() {
        let error =
            from_value::<SampleBody>(&json!({ "Inner": [{}, { "Count": "x" }] })).unwrap_err();
        assert_eq!(error.message, "field Inner[1].Count: invalid type: string \"x\", expected u32");
    }
}
