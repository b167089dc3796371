//! Computes and applies JSON merge patches (RFC 7386), with one extension: an array whose length is unchanged is
//! patched by index.

use serde_json::{Map, Value};

pub fn diff(from: &Value, to: &Value) -> Value {
    let diff_if_changed =
        |(key, from, to): (String, &Value, &Value)| (from != to).then(|| (key, diff(from, to)));
    match (from, to) {
        (Value::Object(old), Value::Object(new)) => {
            let keys = old.keys().chain(new.keys().filter(|key| !old.contains_key(*key)));
            keys.map(|key| (key.clone(), &from[key], &to[key]))
                .filter_map(diff_if_changed)
                .collect::<Map<_, _>>()
                .into()
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            let pairs = old.iter().zip(new).enumerate();
            let pairs = pairs.map(|(index, (from, to))| (index.to_string(), from, to));
            pairs.filter_map(diff_if_changed).collect::<Map<_, _>>().into()
        }
        _ => to.clone(),
    }
}

pub fn apply(target: &mut Value, patch: &Value) {
    match (target, patch) {
        (Value::Object(fields), Value::Object(changes)) => {
            for (key, change) in changes {
                match change {
                    Value::Null => drop(fields.remove(key)),
                    change => apply(fields.entry(key).or_insert(Value::Null), change),
                }
            }
        }
        (Value::Array(items), Value::Object(changes)) => {
            for (index, change) in changes {
                if let Some(item) = index.parse().ok().and_then(|index: usize| items.get_mut(index))
                {
                    apply(item, change);
                }
            }
        }
        (target, patch) => target.clone_from(patch),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn patch_is_minimal_and_reproduces_target() {
        let from =
            json!({ "Same": 1, "Gone": {}, "Items": [{ "A": 1 }, { "A": 2 }], "Longer": [1] });
        let to = json!({ "Same": 1, "New": {}, "Items": [{ "A": 1 }, { "A": 2, "B": 3 }], "Longer": [1, 2] });
        let patch = diff(&from, &to);
        assert_eq!(
            patch,
            json!({ "Gone": null, "New": {}, "Items": { "1": { "B": 3 } }, "Longer": [1, 2] })
        );
        let mut patched = from;
        apply(&mut patched, &patch);
        assert_eq!(patched, to);
    }
}
