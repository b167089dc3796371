//! A consuming reader for Docker's JSON. Each field is removed when it is converted, so the remaining fields can be
//! reported as settings that were not imported.
//!
//! A field of an unexpected type is not consumed.

use serde_json::Value;

pub struct JsonFields {
    value: Value,
    /// The path of `value` within the Docker object, such as `HostConfig`.
    path: String,
}

impl JsonFields {
    pub fn new(path: &str, value: &Value) -> Self {
        Self { value: value.clone(), path: path.to_owned() }
    }

    /// Returns the JSON that has not been consumed yet.
    pub fn remaining(&self) -> &Value {
        &self.value
    }

    /// Returns a field without consuming it. Paths are dot-separated, as in `Resources.Limits.Pids`.
    pub fn peek(&self, path: &str) -> &Value {
        path.split('.').fold(&self.value, |value, key| &value[key])
    }

    pub fn take(&mut self, path: &str) -> Value {
        let field = path.split('.').try_fold(&mut self.value, |value, key| value.get_mut(key));
        field.map(Value::take).unwrap_or_default()
    }

    /// Discards fields that are not settings, or that have no effect on Linux.
    pub fn skip(&mut self, paths: &[&str]) {
        paths.iter().for_each(|path| drop(self.take(path)));
    }

    /// Discards a field if it has the given default value.
    pub fn skip_if_equal(&mut self, path: &str, default: impl Into<Value>) {
        if *self.peek(path) == default.into() {
            self.take(path);
        }
    }

    pub fn take_string(&mut self, path: &str) -> String {
        self.take_as(path, |value| value.as_str().map(str::to_owned)).unwrap_or_default()
    }

    pub fn take_bool(&mut self, path: &str) -> bool {
        self.take_as(path, Value::as_bool).unwrap_or(false)
    }

    pub fn take_i64(&mut self, path: &str) -> Option<i64> {
        self.take_as(path, Value::as_i64)
    }

    /// Consumes a number for which 0 means unset.
    pub fn take_nonzero(&mut self, path: &str) -> Option<i64> {
        self.take_i64(path).filter(|number| *number != 0)
    }

    pub fn take_strings(&mut self, path: &str) -> Vec<String> {
        let to_strings = |value: &Value| {
            value.as_array()?.iter().map(|item| item.as_str().map(str::to_owned)).collect()
        };
        self.take_as(path, to_strings).unwrap_or_default()
    }

    pub fn take_pairs(&mut self, path: &str) -> Vec<(String, String)> {
        let pair =
            |(key, value): (&String, &Value)| Some((key.clone(), value.as_str()?.to_owned()));
        self.take_as(path, |value| value.as_object()?.iter().map(pair).collect())
            .unwrap_or_default()
    }

    /// Calls `read` on the nested object at `path`. Fields that `read` does not consume are put back.
    pub fn with_object<T>(&mut self, path: &str, read: impl FnOnce(&mut Self) -> T) -> T {
        let mut inner = Self { value: self.take(path), path: String::new() };
        let result = read(&mut inner);
        if let Some(slot) =
            path.split('.').try_fold(&mut self.value, |value, key| value.get_mut(key))
        {
            *slot = inner.value;
        }
        result
    }

    /// Calls `read` on each item of the array at `path`, and collects the results. Unconsumed fields are put back.
    pub fn map_items<T>(
        &mut self,
        path: &str,
        mut read: impl FnMut(&mut Self) -> Option<T>,
    ) -> Vec<T> {
        self.with_object(path, |list| {
            let items = list.value.as_array_mut().into_iter().flatten();
            let read_item = |item: &mut Value| {
                let mut inner = Self { value: item.take(), path: String::new() };
                let result = read(&mut inner);
                *item = inner.value;
                result
            };
            items.filter_map(read_item).collect()
        })
    }

    /// Returns the path and value of each field that is set and was not consumed.
    pub fn into_unconsumed(self) -> Vec<(String, Value)> {
        let mut unconsumed = Vec::new();
        collect_set_fields(self.path, self.value, &mut unconsumed);
        unconsumed
    }

    fn take_as<T>(&mut self, path: &str, read: impl Fn(&Value) -> Option<T>) -> Option<T> {
        let field = read(self.peek(path))?;
        self.take(path);
        Some(field)
    }
}

fn collect_set_fields(path: String, value: Value, unconsumed: &mut Vec<(String, Value)>) {
    match value {
        Value::Object(fields) => {
            fields.into_iter().for_each(|(key, value)| {
                collect_set_fields(format!("{path}.{key}"), value, unconsumed)
            });
        }
        Value::Array(items) if items.iter().all(Value::is_object) => {
            for (index, item) in items.into_iter().enumerate() {
                collect_set_fields(format!("{path}[{index}]"), item, unconsumed);
            }
        }
        // Go serializes unset fields as these zero values.
        value if value.is_null() || value == false || value == 0 || value == "" => {}
        value => unconsumed.push((path, value)),
    }
}

/// Returns the value as a string, or an empty string if it has another type.
pub fn json_str(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of an array, or an empty slice if the value has another type.
pub fn json_array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub fn json_strings(value: &Value) -> Vec<String> {
    json_array(value).iter().map(|item| json_str(item).to_owned()).collect()
}

/// Returns the keys of an object, or no keys if the value has another type.
pub fn json_keys(value: &Value) -> impl Iterator<Item = &str> {
    value.as_object().into_iter().flat_map(|fields| fields.keys().map(String::as_str))
}
