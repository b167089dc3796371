//! The differences between two JSON views, such as the task specs of two revisions.

use std::collections::BTreeMap;

use cluster_model::secrets::FileReference;
use cluster_pb::types::v1::Revision;
use cluster_wire::rights::MASK;
use serde::Serialize;
use serde_json::Value;

use crate::Error;
use crate::view::TaskSpecView;

#[derive(Debug, PartialEq, Serialize)]
pub struct FieldDifference {
    pub field: String,
    /// The old value, or null if the field was absent.
    pub from: Option<Value>,
    pub to: Option<Value>,
}

/// Converts differences to table rows. Unlike the JSON output, the rows omit fields that are implied by another changed
/// field.
pub fn table_rows(mut differences: Vec<FieldDifference>) -> Vec<[String; 3]> {
    /// Each entry is a field, and the fields whose changes it implies.
    const IMPLIED: [(&str, &[&str]); 2] = [
        ("image", &["spec.container.image", "spec.container.options.image_digest"]),
        ("replicas", &["desired"]),
    ];
    for (field, implied) in IMPLIED {
        if differences.iter().any(|difference| difference.field == field) {
            differences.retain(|difference| !implied.contains(&difference.field.as_str()));
        }
    }
    differences.into_iter().flat_map(FieldDifference::rows).collect()
}

impl FieldDifference {
    /// Returns table rows with the field, its old value and its new value. For lists, only removed and added items are
    /// shown.
    fn rows(self) -> Vec<[String; 3]> {
        let Self { field, from, to } = self;
        let list_items = |side: &Option<Value>| match side {
            Some(Value::Array(items)) => items.clone(),
            _ => Vec::new(),
        };
        let (before, after) = (list_items(&from), list_items(&to));
        if field.ends_with("options.files") {
            return file_rows(before, after);
        }
        let items_only_in = |values: &[Value], other: &[Value]| {
            let unique = values.iter().filter(|item| !other.contains(item));
            unique.map(|item| format_value(Some(item.clone()))).collect::<Vec<_>>().join(", ")
        };
        let (removed, added) = (items_only_in(&before, &after), items_only_in(&after, &before));
        if removed.is_empty() && added.is_empty() {
            // The values are not lists, or are lists that differ only in order.
            vec![[field, format_value(from), format_value(to)]]
        } else {
            let or_dash = |items: String| if items.is_empty() { "-".to_owned() } else { items };
            vec![[field, or_dash(removed), or_dash(added)]]
        }
    }
}

/// Returns the rows for changed secrets and configs, which are matched by their target path or variable.
fn file_rows(before: Vec<Value>, after: Vec<Value>) -> Vec<[String; 3]> {
    let parse = |items: Vec<Value>| -> Vec<FileReference> {
        items.into_iter().filter_map(|item| serde_json::from_value(item).ok()).collect()
    };
    let (before, after) = (parse(before), parse(after));
    let location = |file: &FileReference| (file.target.clone(), file.variable.clone());
    let label = |file: &FileReference| {
        let target = if file.variable.is_empty() { &file.target } else { &file.variable };
        format!("{} {}, in {target}", file.kind.name(), file.name)
    };
    let version = |file: &FileReference| match file.version {
        // The managers have not assigned a version number yet.
        0 => "new content".to_owned(),
        version => format!("version {version}"),
    };
    let removed =
        before.iter().filter(|old| after.iter().all(|new| location(new) != location(old)));
    let mut rows: Vec<[String; 3]> =
        removed.map(|old| [label(old), version(old), "-".to_owned()]).collect();
    for new in &after {
        let old = before.iter().find(|old| location(old) == location(new));
        rows.push(match old {
            Some(old) if old == new => continue,
            None => [label(new), "-".to_owned(), version(new)],
            Some(old) if (old.kind, &old.name) != (new.kind, &new.name) => {
                [label(new), format!("{} {}", old.kind.name(), old.name), version(new)]
            }
            Some(old) if old.version != new.version => [label(new), version(old), version(new)],
            Some(_) => [label(new), "-".to_owned(), "other owner or mode".to_owned()],
        });
    }
    rows
}

pub fn format_value(value: Option<Value>) -> String {
    match value {
        None => "-".to_owned(),
        Some(Value::String(text)) => text,
        Some(other) => other.to_string(),
    }
}

pub fn task_spec(revision: &Revision) -> TaskSpecView {
    revision.task.clone().unwrap_or_default().into()
}

/// Returns the fields that differ between two revisions, including the variables whose masked values differ.
pub fn revision_differences(from: &Revision, to: &Revision) -> Result<Vec<FieldDifference>, Error> {
    let mut all = differences(&task_spec(from), &task_spec(to))?;
    for (name, first) in &to.value_revisions {
        if from.value_revisions.get(name).is_some_and(|other| other != first) {
            let (field, mask) = (format!("container.env.{name}"), || Some(MASK.into()));
            all.push(FieldDifference { field, from: mask(), to: mask() });
        }
    }
    all.sort_by(|a, b| a.field.cmp(&b.field));
    Ok(all)
}

/// Whether a revision has masked values that cannot be compared, because its manager runs an earlier release.
pub fn has_incomparable_values(revision: &Revision) -> bool {
    let containers = revision.task.iter().flat_map(|task| &task.container);
    let mut variables = containers.flat_map(|container| &container.env);
    revision.value_revisions.is_empty() && variables.any(|pair| pair.ends_with(MASK))
}

/// Returns the fields that differ between two views of the same type.
pub fn differences(
    from: &impl Serialize,
    to: &impl Serialize,
) -> Result<Vec<FieldDifference>, Error> {
    let (before, after) = (leaf_fields(from)?, leaf_fields(to)?);
    let mut names: Vec<&String> = before.keys().chain(after.keys()).collect();
    names.sort();
    names.dedup();
    let mut changes = Vec::new();
    for name in names {
        let (from, to) = (before.get(name), after.get(name));
        if from != to {
            let value = |side: Option<&Value>| side.filter(|value| !value.is_null()).cloned();
            changes.push(FieldDifference { field: name.clone(), from: value(from), to: value(to) });
        }
    }
    Ok(changes)
}

/// Flattens a view into a map from field path to leaf value. Each environment variable has its own entry.
pub fn leaf_fields(view: &impl Serialize) -> Result<BTreeMap<String, Value>, Error> {
    let value = serde_json::to_value(view)
        .map_err(|error| Error::refused("encoding JSON").cause(error.to_string()))?;
    let mut leaves = BTreeMap::new();
    flatten(String::new(), value, &mut leaves);
    Ok(leaves)
}

fn flatten(path: String, value: Value, leaves: &mut BTreeMap<String, Value>) {
    let child_path = |name: &str| match path.as_str() {
        "" => name.to_owned(),
        path => format!("{path}.{name}"),
    };
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                flatten(child_path(&name), member, leaves);
            }
        }
        Value::Array(pairs) if path.ends_with("container.env") => {
            for pair in pairs.iter().filter_map(Value::as_str) {
                let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                leaves.insert(child_path(key), value.into());
            }
        }
        Value::Null => {}
        leaf => {
            leaves.insert(path, leaf);
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::secrets::FileKind;
    use cluster_pb::types::v1 as pb;
    use serde_json::json;

    use super::*;

    fn revision(number: u32, container: pb::ContainerSpec, constraints: &[&str]) -> Revision {
        let constraints = constraints.iter().map(|text| (*text).to_owned()).collect();
        let task = pb::TaskSpec { container: Some(container), constraints, ..Default::default() };
        Revision { number, task: Some(task), ..Default::default() }
    }

    #[test]
    fn diff_lists_only_changed_fields() {
        let env = |pairs: &[&str]| pairs.iter().map(|pair| (*pair).to_owned()).collect();
        let old = pb::ContainerSpec {
            image: "web:1".into(),
            env: env(&["A=1", "B=2"]),
            user: Some("1".into()),
            ..Default::default()
        };
        let new =
            pb::ContainerSpec { image: "web:2".into(), env: env(&["B=3", "C=4"]), ..old.clone() };
        let new = pb::ContainerSpec { user: None, ..new };
        let changes = differences(
            &task_spec(&revision(1, old.clone(), &[])),
            &task_spec(&revision(2, new, &["node.role==worker"])),
        )
        .unwrap();
        let changes: Vec<(String, Option<Value>, Option<Value>)> =
            changes.into_iter().map(|change| (change.field, change.from, change.to)).collect();
        let row =
            |field: &str, from: Option<Value>, to: Option<Value>| (field.to_owned(), from, to);
        assert_eq!(
            changes,
            [
                row("constraints", Some(json!([])), Some(json!(["node.role==worker"]))),
                row("container.env.A", Some(json!("1")), None),
                row("container.env.B", Some(json!("2")), Some(json!("3"))),
                row("container.env.C", None, Some(json!("4"))),
                row("container.image", Some(json!("web:1")), Some(json!("web:2"))),
                row("container.user", Some(json!("1")), None),
            ]
        );
        assert_eq!(
            differences(
                &task_spec(&revision(1, old.clone(), &[])),
                &task_spec(&revision(2, old, &[]))
            )
            .unwrap(),
            []
        );
    }

    fn rows(field: &str, from: Value, to: Value) -> Vec<[String; 3]> {
        FieldDifference { field: field.into(), from: Some(from), to: Some(to) }.rows()
    }

    #[test]
    fn list_diff_shows_removed_and_added_items() {
        let row = |texts: [&str; 3]| vec![texts.map(str::to_owned)];
        let actual = rows("container.cap_add", json!(["A", "B"]), json!(["B", "C", "D"]));
        assert_eq!(actual, row(["container.cap_add", "A", "C, D"]));
        let actual = rows("container.args", json!(["a", "b"]), json!(["b", "a"]));
        assert_eq!(actual, row(["container.args", r#"["a","b"]"#, r#"["b","a"]"#]));
        assert_eq!(rows("replicas", json!(1), json!(2)), row(["replicas", "1", "2"]));
    }

    #[test]
    fn changed_config_is_one_row() {
        let file = |name: &str, target: &str, version| FileReference {
            name: name.into(),
            target: target.into(),
            version,
            kind: FileKind::Config,
            file: 1,
            pinned: false,
            variable: String::new(),
            uid: 0,
            gid: 0,
            mode: 0o444,
            writable: false,
        };
        let to_json = |all: &[FileReference]| serde_json::to_value(all).unwrap();
        let unchanged = file("shop_web", "/etc/web.conf", 1);
        let before = to_json(&[unchanged.clone(), file("shop_api", "/etc/api.conf", 3)]);
        let after = to_json(&[unchanged, file("shop_api", "/etc/api.conf", 0)]);
        assert_eq!(
            rows("container.options.files", before, after),
            [["config shop_api, in /etc/api.conf", "version 3", "new content"].map(str::to_owned)]
        );
    }
}
