//! The parameter `filters` of lists and events.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::error::Error;

/// An object must meet each filter, and of its values any one; of labels all.
#[derive(Clone, Debug, Default)]
pub struct Filters(BTreeMap<String, Vec<String>>);

/// Go's clients send sets, most others lists.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    Set(BTreeMap<String, bool>),
    List(Vec<String>),
}

impl Filters {
    pub fn parse(text: Option<&str>, known: &[&str]) -> Result<Self, Error> {
        let sent: Option<BTreeMap<String, Values>> =
            serde_json::from_str(text.unwrap_or("null"))
                .map_err(|_| Error::invalid(r#"invalid filter: write {"NAME":["VALUE"]}"#))?;
        let filter = |(name, values): (String, Values)| match values {
            _ if !known.contains(&name.as_str()) => {
                Err(Error::invalid(format!("invalid filter '{name}'; use {}", known.join(", "))))
            }
            Values::Set(set) => Ok((name, set.into_keys().collect())),
            Values::List(list) => Ok((name, list)),
        };
        sent.into_iter().flatten().map(filter).collect::<Result<_, _>>().map(Self)
    }

    pub fn values(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// True also without that filter.
    pub fn admit(&self, name: &str, fits: impl Fn(&str) -> bool) -> bool {
        let values = self.values(name);
        values.is_empty() || values.iter().any(|value| fits(value))
    }

    pub fn admit_equal(&self, name: &str, own: &str) -> bool {
        self.admit(name, |value| value == own)
    }

    /// How a swarm compares names and ids.
    pub fn admit_prefix(&self, name: &str, own: &str) -> bool {
        self.admit(name, |value| own.starts_with(value))
    }

    /// How Docker compares the names of networks and volumes. Of its regular expressions, `^` and `$` are known.
    pub fn admit_part(&self, name: &str, own: &str) -> bool {
        let own = format!("^{own}$");
        self.admit(name, |value| own.contains(value))
    }

    pub fn truth(&self, name: &str) -> Result<Option<bool>, Error> {
        match self.values(name) {
            [] => Ok(None),
            [value] if matches!(value.as_str(), "1" | "true" | "True") => Ok(Some(true)),
            [value] if matches!(value.as_str(), "0" | "false" | "False") => Ok(Some(false)),
            _ => Err(Error::invalid(format!("invalid filter '{name}'; use true or false"))),
        }
    }

    /// Values are `KEY` or `KEY=VALUE`.
    pub fn admit_labels(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(name).iter().all(|wanted| match wanted.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|own| own == value),
            None => labels.contains_key(wanted),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_are_read_and_all_labels_must_fit() {
        let labels = [("a".to_owned(), "b=c".to_owned())].into();
        for (text, fits) in [
            (r#"{"label":{"a=b=c":true}}"#, true),
            (r#"{"label":["a"]}"#, true),
            (r#"{"label":["a","b"]}"#, false),
            (r#"{"label":["a="]}"#, false),
        ] {
            let filters = Filters::parse(Some(text), &["label"]).unwrap();
            assert_eq!(filters.admit_labels("label", &labels), fits, "{text}");
        }
    }

    #[test]
    fn an_unknown_filter_is_refused_with_the_known_ones() {
        let error = Filters::parse(Some(r#"{"nam":["a"]}"#), &["id", "name"]).unwrap_err();
        assert_eq!(error, Error::invalid("invalid filter 'nam'; use id, name"));
    }
}
