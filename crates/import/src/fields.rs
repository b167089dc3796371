//! Docker's JSON, from which fields are taken as they are understood, so that the rest can be reported.
//!
//! A field of an unexpected type is not taken.

use serde_json::Value;

pub struct Fields {
    value: Value,
    /// Its own place in Docker's object, such as `HostConfig`.
    path: String,
}

impl Fields {
    pub fn new(path: &str, value: &Value) -> Self {
        Self { value: value.clone(), path: path.to_owned() }
    }

    /// All that is not taken yet.
    pub fn whole(&self) -> &Value {
        &self.value
    }

    /// Looks without taking. Paths have dots: `Resources.Limits.Pids`.
    pub fn peek(&self, path: &str) -> &Value {
        path.split('.').fold(&self.value, |value, key| &value[key])
    }

    pub fn take(&mut self, path: &str) -> Value {
        let found = path.split('.').try_fold(&mut self.value, |value, key| value.get_mut(key));
        found.map(Value::take).unwrap_or_default()
    }

    /// For fields that are no settings, or that mean nothing on Linux.
    pub fn skip(&mut self, paths: &[&str]) {
        paths.iter().for_each(|path| drop(self.take(path)));
    }

    /// Takes a field if it has this value.
    pub fn skip_default(&mut self, path: &str, default: impl Into<Value>) {
        if *self.peek(path) == default.into() {
            self.take(path);
        }
    }

    pub fn text(&mut self, path: &str) -> String {
        self.take_as(path, |value| value.as_str().map(str::to_owned)).unwrap_or_default()
    }

    pub fn flag(&mut self, path: &str) -> bool {
        self.take_as(path, Value::as_bool).unwrap_or(false)
    }

    pub fn number(&mut self, path: &str) -> Option<i64> {
        self.take_as(path, Value::as_i64)
    }

    /// For numbers of which 0 means that none is set.
    pub fn amount(&mut self, path: &str) -> Option<i64> {
        self.number(path).filter(|number| *number != 0)
    }

    pub fn texts(&mut self, path: &str) -> Vec<String> {
        let all = |value: &Value| {
            value.as_array()?.iter().map(|item| item.as_str().map(str::to_owned)).collect()
        };
        self.take_as(path, all).unwrap_or_default()
    }

    pub fn pairs(&mut self, path: &str) -> Vec<(String, String)> {
        let pair =
            |(key, value): (&String, &Value)| Some((key.clone(), value.as_str()?.to_owned()));
        self.take_as(path, |value| value.as_object()?.iter().map(pair).collect())
            .unwrap_or_default()
    }

    /// Lends an object out; what `read` leaves of it stays here.
    pub fn within<T>(&mut self, path: &str, read: impl FnOnce(&mut Self) -> T) -> T {
        let mut inner = Self { value: self.take(path), path: String::new() };
        let result = read(&mut inner);
        if let Some(place) =
            path.split('.').try_fold(&mut self.value, |value, key| value.get_mut(key))
        {
            *place = inner.value;
        }
        result
    }

    /// The same for each item of a list.
    pub fn each<T>(&mut self, path: &str, mut read: impl FnMut(&mut Self) -> Option<T>) -> Vec<T> {
        self.within(path, |list| {
            let items = list.value.as_array_mut().into_iter().flatten();
            let one = |item: &mut Value| {
                let mut inner = Self { value: item.take(), path: String::new() };
                let result = read(&mut inner);
                *item = inner.value;
                result
            };
            items.filter_map(one).collect()
        })
    }

    /// What nobody took, and is set: each with its path.
    pub fn rest(self) -> Vec<(String, Value)> {
        let mut rest = Vec::new();
        collect(self.path, self.value, &mut rest);
        rest
    }

    fn take_as<T>(&mut self, path: &str, read: impl Fn(&Value) -> Option<T>) -> Option<T> {
        let found = read(self.peek(path))?;
        self.take(path);
        Some(found)
    }
}

fn collect(path: String, value: Value, rest: &mut Vec<(String, Value)>) {
    match value {
        Value::Object(fields) => {
            fields
                .into_iter()
                .for_each(|(key, value)| collect(format!("{path}.{key}"), value, rest));
        }
        Value::Array(items) if items.iter().all(Value::is_object) => {
            for (place, item) in items.into_iter().enumerate() {
                collect(format!("{path}[{place}]"), item, rest);
            }
        }
        // Go writes these for what nobody set.
        value if value.is_null() || value == false || value == 0 || value == "" => {}
        value => rest.push((path, value)),
    }
}

/// A text, or none.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The items of a list, or none.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub fn texts(value: &Value) -> Vec<String> {
    items(value).iter().map(|item| text(item).to_owned()).collect()
}

/// The keys of an object, or none.
pub fn keys(value: &Value) -> impl Iterator<Item = &str> {
    value.as_object().into_iter().flat_map(|fields| fields.keys().map(String::as_str))
}
