//! The `filters` query parameter of the list and event endpoints.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::error::DockerError;

/// Values by filter name. An object must match at least one value of every filter, and all values of a label filter.
#[derive(Clone, Debug, Default)]
pub struct QueryFilters(BTreeMap<String, Vec<String>>);

/// The values of one filter. Go clients send a set, and most other clients send a list.
#[derive(Deserialize)]
#[serde(untagged)]
enum FilterValues {
    Set(BTreeMap<String, bool>),
    List(Vec<String>),
}

impl QueryFilters {
    pub fn parse(text: Option<&str>, supported: &[&str]) -> Result<Self, DockerError> {
        let parsed: Option<BTreeMap<String, FilterValues>> =
            serde_json::from_str(text.unwrap_or("null"))
                .map_err(|_| DockerError::invalid(r#"invalid filter: write {"NAME":["VALUE"]}"#))?;
        let parse_filter = |(name, values): (String, FilterValues)| match values {
            _ if !supported.contains(&name.as_str()) => Err(DockerError::invalid(format!(
                "invalid filter '{name}'; use {}",
                supported.join(", ")
            ))),
            FilterValues::Set(set) => Ok((name, set.into_keys().collect())),
            FilterValues::List(list) => Ok((name, list)),
        };
        parsed.into_iter().flatten().map(parse_filter).collect::<Result<_, _>>().map(Self)
    }

    pub fn values(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns true if the filter is absent or any of its values satisfies `predicate`.
    pub fn matches_any(&self, name: &str, predicate: impl Fn(&str) -> bool) -> bool {
        let values = self.values(name);
        values.is_empty() || values.iter().any(|value| predicate(value))
    }

    pub fn matches_exact(&self, name: &str, actual: &str) -> bool {
        self.matches_any(name, |value| value == actual)
    }

    /// Matches by prefix, as Swarm does for names and IDs.
    pub fn matches_prefix(&self, name: &str, actual: &str) -> bool {
        self.matches_any(name, |value| actual.starts_with(value))
    }

    /// Matches by substring, as Docker does for network and volume names. Only `^` and `$` of its regex syntax are
    /// supported.
    pub fn matches_substring(&self, name: &str, actual: &str) -> bool {
        let actual = format!("^{actual}$");
        self.matches_any(name, |value| actual.contains(value))
    }

    pub fn bool_value(&self, name: &str) -> Result<Option<bool>, DockerError> {
        match self.values(name) {
            [] => Ok(None),
            [value] if matches!(value.as_str(), "1" | "true" | "True") => Ok(Some(true)),
            [value] if matches!(value.as_str(), "0" | "false" | "False") => Ok(Some(false)),
            _ => Err(DockerError::invalid(format!("invalid filter '{name}'; use true or false"))),
        }
    }

    /// Returns true if `labels` matches all values of the filter. Each value is `KEY` or `KEY=VALUE`.
    pub fn matches_labels(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(name).iter().all(|selector| match selector.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|actual| actual == value),
            None => labels.contains_key(selector),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_and_lists_parse_and_all_labels_must_match() {
        let labels = [("a".to_owned(), "b=c".to_owned())].into();
        for (text, expected) in [
            (r#"{"label":{"a=b=c":true}}"#, true),
            (r#"{"label":["a"]}"#, true),
            (r#"{"label":["a","b"]}"#, false),
            (r#"{"label":["a="]}"#, false),
        ] {
            let filters = QueryFilters::parse(Some(text), &["label"]).unwrap();
            assert_eq!(filters.matches_labels("label", &labels), expected, "{text}");
        }
    }

    #[test]
    fn unknown_filter_error_lists_supported_filters() {
        let error = QueryFilters::parse(Some(r#"{"nam":["a"]}"#), &["id", "name"]).unwrap_err();
        assert_eq!(error, DockerError::invalid("invalid filter 'nam'; use id, name"));
    }
}
