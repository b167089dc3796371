//! `--filter KEY=VALUE` of lists. Values of one key are alternatives, but of labels, which all count.

use std::collections::BTreeMap;

use cluster_client::Error;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    key: String,
    value: String,
}

/// A key of a list, and whether a row has a value of it.
pub type Key<T> = (&'static str, fn(&T, &str) -> bool);

pub fn filter(text: &str) -> Result<Filter, String> {
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => {
            Ok(Filter { key: key.trim().to_owned(), value: value.trim().to_owned() })
        }
        _ => Err("write KEY=VALUE, such as name=web".to_owned()),
    }
}

/// Drops rows that the filters do not let through.
pub fn keep<T>(rows: &mut Vec<T>, filters: &[Filter], keys: &[Key<T>]) -> Result<(), Error> {
    for Filter { key, .. } in filters {
        let Some((_, has)) = keys.iter().find(|(known, _)| known == key) else {
            let known: Vec<&str> = keys.iter().map(|(known, _)| *known).collect();
            return Err(Error::usage(format!("--filter: there is no key `{key}`"))
                .hint(format!("there are {}", known.join(", "))));
        };
        let values = || filters.iter().filter(|other| other.key == *key);
        rows.retain(|row| match key.ends_with("label") {
            true => values().all(|filter| has(row, &filter.value)),
            false => values().any(|filter| has(row, &filter.value)),
        });
    }
    Ok(())
}

/// `KEY` or `KEY=VALUE`.
pub fn has_label(labels: &BTreeMap<String, String>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|label| label == value),
        None => labels.contains_key(wanted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &[Key<&str>] = &[
        ("name", |row, wanted| row.starts_with(wanted)),
        ("label", |row, wanted| row.contains(wanted)),
    ];

    fn kept(filters: &[&str]) -> Result<Vec<&'static str>, Error> {
        let mut rows = vec!["web-1", "web-12", "db-1"];
        let filters: Vec<Filter> = filters.iter().map(|text| filter(text).unwrap()).collect();
        keep(&mut rows, &filters, KEYS).map(|()| rows)
    }

    #[test]
    fn names_are_alternatives_and_labels_add_up() {
        assert_eq!(kept(&[]).unwrap().len(), 3);
        assert_eq!(kept(&["name=web"]).unwrap(), ["web-1", "web-12"]);
        assert_eq!(kept(&["name=web", "name=db"]).unwrap().len(), 3);
        assert_eq!(kept(&["label=1", "label=2", "name=web"]).unwrap(), ["web-12"]);
    }

    #[test]
    fn an_unknown_key_names_those_there_are() {
        let error = kept(&["colour=red"]).unwrap_err();
        assert!(error.message.contains("colour"), "{error}");
        assert_eq!(error.hint.as_deref(), Some("there are name, label"));
        assert_eq!(error.exit.code(), 2);
        assert!(filter("web").unwrap_err().contains("name=web"));
    }

    #[test]
    fn labels_are_asked_for_with_or_without_a_value() {
        let labels = [("zone".to_owned(), "a".to_owned())].into();
        assert!(has_label(&labels, "zone") && has_label(&labels, "zone=a"));
        assert!(!has_label(&labels, "zone=b") && !has_label(&labels, "rack"));
    }
}
