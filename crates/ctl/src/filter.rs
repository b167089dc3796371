//! `--filter KEY=VALUE` for list commands. If a key is repeated, a row must match at least one of its values. Label
//! filters are the exception: a row must match all of them.

use std::collections::BTreeMap;

use cluster_client::Error;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListFilter {
    key: String,
    value: String,
}

/// A filter key that a list supports, with a predicate that tests whether a row matches a value.
pub type FilterKey<T> = (&'static str, fn(&T, &str) -> bool);

pub fn parse_filter(text: &str) -> Result<ListFilter, String> {
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => {
            Ok(ListFilter { key: key.trim().to_owned(), value: value.trim().to_owned() })
        }
        _ => Err("write KEY=VALUE, such as name=web".to_owned()),
    }
}

/// Removes the rows that do not match the filters.
pub fn apply_filters<T>(
    rows: &mut Vec<T>,
    filters: &[ListFilter],
    keys: &[FilterKey<T>],
) -> Result<(), Error> {
    for ListFilter { key, .. } in filters {
        let Some((_, matches)) = keys.iter().find(|(known, _)| known == key) else {
            let known: Vec<&str> = keys.iter().map(|(known, _)| *known).collect();
            return Err(Error::usage(format!("--filter: there is no key `{key}`"))
                .hint(format!("there are {}", known.join(", "))));
        };
        let same_key_filters = || filters.iter().filter(|other| other.key == *key);
        rows.retain(|row| {
            if key.ends_with("label") {
                same_key_filters().all(|filter| matches(row, &filter.value))
            } else {
                same_key_filters().any(|filter| matches(row, &filter.value))
            }
        });
    }
    Ok(())
}

/// Returns whether `labels` match a selector of the form `KEY` or `KEY=VALUE`.
pub fn has_label(labels: &BTreeMap<String, String>, selector: &str) -> bool {
    match selector.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|label| label == value),
        None => labels.contains_key(selector),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &[FilterKey<&str>] = &[
        ("name", |row, value| row.starts_with(value)),
        ("label", |row, value| row.contains(value)),
    ];

    fn filtered_rows(filters: &[&str]) -> Result<Vec<&'static str>, Error> {
        let mut rows = vec!["web-1", "web-12", "db-1"];
        let filters: Vec<ListFilter> =
            filters.iter().map(|text| parse_filter(text).unwrap()).collect();
        apply_filters(&mut rows, &filters, KEYS).map(|()| rows)
    }

    #[test]
    fn any_name_but_all_labels_must_match() {
        assert_eq!(filtered_rows(&[]).unwrap().len(), 3);
        assert_eq!(filtered_rows(&["name=web"]).unwrap(), ["web-1", "web-12"]);
        assert_eq!(filtered_rows(&["name=web", "name=db"]).unwrap().len(), 3);
        assert_eq!(filtered_rows(&["label=1", "label=2", "name=web"]).unwrap(), ["web-12"]);
    }

    #[test]
    fn unknown_key_lists_valid_keys() {
        let error = filtered_rows(&["colour=red"]).unwrap_err();
        assert!(error.message.contains("colour"), "{error}");
        assert_eq!(error.hint.as_deref(), Some("there are name, label"));
        assert_eq!(error.exit.code(), 2);
        assert!(parse_filter("web").unwrap_err().contains("name=web"));
    }

    #[test]
    fn label_selector_value_is_optional() {
        let labels = [("zone".to_owned(), "a".to_owned())].into();
        assert!(has_label(&labels, "zone") && has_label(&labels, "zone=a"));
        assert!(!has_label(&labels, "zone=b") && !has_label(&labels, "rack"));
    }
}
