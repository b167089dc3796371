//! `service diff SERVICE [--from N] [--to N]`: what two revisions run differently.

use std::collections::BTreeMap;

use cluster_client::Error;
use cluster_client::view::TaskSpecView;
use cluster_model::secrets::FileUse;
use cluster_pb::types::v1::Revision;
use serde::Serialize;
use serde_json::Value;

use super::history::revisions;
use super::rollback::revision;
use crate::invocation::Invocation;
use crate::output::{Format, Table};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name, id, or at least its first six characters
    service: String,

    /// The older revision (default: the one before the current one)
    #[arg(long, value_name = "REVISION", value_parser = revision, allow_hyphen_values = true)]
    from: Option<u32>,

    /// The newer revision (default: the current one)
    #[arg(long, value_name = "REVISION", value_parser = revision, allow_hyphen_values = true)]
    to: Option<u32>,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,

    /// Read from any manager without asking the leader; the result may be slightly out of date
    #[arg(long)]
    stale: bool,
}

#[derive(Debug, PartialEq, Serialize)]
pub struct Difference {
    pub field: String,
    /// Null: not there.
    pub from: Option<Value>,
    pub to: Option<Value>,
}

#[derive(Serialize)]
struct RevisionDiffView {
    from: u32,
    to: u32,
    differences: Vec<Difference>,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let kept = revisions(&mut invocation.client()?, &args.service, args.stale).await?;
    let from = choose(&kept, "--from", args.from, |revision| revision.previous)?;
    let to = choose(&kept, "--to", args.to, |revision| revision.current)?;
    let view = RevisionDiffView {
        from: from.number,
        to: to.number,
        differences: differences(&task(from), &task(to))?,
    };
    let printer = &mut invocation.printer;
    if args.output == Format::Json {
        return printer.json(&view);
    }
    printer.say(&format!("from revision {} to revision {}", view.from, view.to));
    if view.differences.is_empty() {
        printer.say("both run the same");
        return Ok(());
    }
    let mut table = Table::new(["FIELD", "FROM", "TO"]);
    table_rows(view.differences).into_iter().for_each(|row| table.row(row));
    printer.table(&table)
}

/// The rows of a table. Unlike JSON output, it omits fields that only follow from another changed field.
pub fn table_rows(mut differences: Vec<Difference>) -> Vec<[String; 3]> {
    /// A field, and the fields that its change explains.
    const IMPLIED: [(&str, &[&str]); 2] = [
        ("image", &["spec.container.image", "spec.container.options.image_digest"]),
        ("replicas", &["desired"]),
    ];
    for (field, implied) in IMPLIED {
        if differences.iter().any(|difference| difference.field == field) {
            differences.retain(|difference| !implied.contains(&difference.field.as_str()));
        }
    }
    differences.into_iter().flat_map(Difference::rows).collect()
}

impl Difference {
    /// For people: the field, what it was, what it is. Of lists only what is not in both.
    fn rows(self) -> Vec<[String; 3]> {
        let Self { field, from, to } = self;
        let list = |side: &Option<Value>| match side {
            Some(Value::Array(items)) => items.clone(),
            _ => Vec::new(),
        };
        let (before, after) = (list(&from), list(&to));
        if field.ends_with("options.files") {
            return files(before, after);
        }
        let only = |of: &[Value], other: &[Value]| {
            let own = of.iter().filter(|item| !other.contains(item));
            own.map(|item| shown(Some(item.clone()))).collect::<Vec<_>>().join(", ")
        };
        let (gone, new) = (only(&before, &after), only(&after, &before));
        match gone.is_empty() && new.is_empty() {
            // No lists, or the same in another order.
            true => vec![[field, shown(from), shown(to)]],
            false => {
                let listed = |items: String| if items.is_empty() { "-".to_owned() } else { items };
                vec![[field, listed(gone), listed(new)]]
            }
        }
    }
}

/// Secrets and configs, each with its place.
fn files(before: Vec<Value>, after: Vec<Value>) -> Vec<[String; 3]> {
    let read = |items: Vec<Value>| -> Vec<FileUse> {
        items.into_iter().filter_map(|item| serde_json::from_value(item).ok()).collect()
    };
    let (before, after) = (read(before), read(after));
    let place = |using: &FileUse| (using.target.clone(), using.variable.clone());
    let named = |using: &FileUse| {
        let at = if using.variable.is_empty() { &using.target } else { &using.variable };
        format!("{} {}, in {at}", using.kind.name(), using.name)
    };
    let version = |using: &FileUse| match using.version {
        // The managers have not given it a number yet.
        0 => "new content".to_owned(),
        version => format!("version {version}"),
    };
    let gone = before.iter().filter(|old| after.iter().all(|new| place(new) != place(old)));
    let mut rows: Vec<[String; 3]> =
        gone.map(|old| [named(old), version(old), "-".to_owned()]).collect();
    for new in &after {
        let old = before.iter().find(|old| place(old) == place(new));
        rows.push(match old {
            Some(old) if old == new => continue,
            None => [named(new), "-".to_owned(), version(new)],
            Some(old) if (old.kind, &old.name) != (new.kind, &new.name) => {
                [named(new), format!("{} {}", old.kind.name(), old.name), version(new)]
            }
            Some(old) if old.version != new.version => [named(new), version(old), version(new)],
            Some(_) => [named(new), "-".to_owned(), "other owner or mode".to_owned()],
        });
    }
    rows
}

fn shown(value: Option<Value>) -> String {
    match value {
        None => "-".to_owned(),
        Some(Value::String(text)) => text,
        Some(other) => other.to_string(),
    }
}

fn choose<'a>(
    kept: &'a [Revision],
    flag: &str,
    wanted: Option<u32>,
    default: impl Fn(&Revision) -> bool,
) -> Result<&'a Revision, Error> {
    let found = match wanted {
        Some(number) => kept.iter().find(|revision| revision.number == number),
        None => kept.iter().find(|revision| default(revision)),
    };
    let numbers: Vec<String> = kept.iter().map(|revision| revision.number.to_string()).collect();
    found.ok_or_else(|| match wanted {
        Some(number) => Error::refused(format!(
            "{flag}: revision {number} is not kept; there are {}",
            numbers.join(", ")
        )),
        None => Error::refused("the service has no earlier revision")
            .hint("choose two of `clusterctl service history` with --from and --to"),
    })
}

fn task(revision: &Revision) -> TaskSpecView {
    revision.task.clone().unwrap_or_default().into()
}

/// What two views of the same kind say differently.
pub fn differences(from: &impl Serialize, to: &impl Serialize) -> Result<Vec<Difference>, Error> {
    let (before, after) = (fields(from)?, fields(to)?);
    let mut names: Vec<&String> = before.keys().chain(after.keys()).collect();
    names.sort();
    names.dedup();
    let mut all = Vec::new();
    for name in names {
        let (from, to) = (before.get(name), after.get(name));
        if from != to {
            let value = |side: Option<&Value>| side.filter(|value| !value.is_null()).cloned();
            all.push(Difference { field: name.clone(), from: value(from), to: value(to) });
        }
    }
    Ok(all)
}

/// Every leaf under its path; environment variables under their names.
fn fields(view: &impl Serialize) -> Result<BTreeMap<String, Value>, Error> {
    let value = serde_json::to_value(view)
        .map_err(|error| Error::refused("encoding JSON").cause(error.to_string()))?;
    let mut leaves = BTreeMap::new();
    flatten(String::new(), value, &mut leaves);
    Ok(leaves)
}

fn flatten(path: String, value: Value, leaves: &mut BTreeMap<String, Value>) {
    let below = |name: &str| match path.as_str() {
        "" => name.to_owned(),
        path => format!("{path}.{name}"),
    };
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                flatten(below(&name), member, leaves);
            }
        }
        Value::Array(pairs) if path.ends_with("container.env") => {
            for pair in pairs.iter().filter_map(Value::as_str) {
                let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                leaves.insert(below(key), value.into());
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
    fn only_what_differs_is_told_field_by_field() {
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
        let listed = differences(
            &task(&revision(1, old.clone(), &[])),
            &task(&revision(2, new, &["node.role==worker"])),
        )
        .unwrap();
        let listed: Vec<(String, Option<Value>, Option<Value>)> =
            listed.into_iter().map(|one| (one.field, one.from, one.to)).collect();
        let row =
            |field: &str, from: Option<Value>, to: Option<Value>| (field.to_owned(), from, to);
        assert_eq!(
            listed,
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
            differences(&task(&revision(1, old.clone(), &[])), &task(&revision(2, old, &[])))
                .unwrap(),
            []
        );
    }

    fn rows(field: &str, from: Value, to: Value) -> Vec<[String; 3]> {
        Difference { field: field.into(), from: Some(from), to: Some(to) }.rows()
    }

    #[test]
    fn of_lists_only_what_is_not_in_both_is_shown() {
        let row = |texts: [&str; 3]| vec![texts.map(str::to_owned)];
        let shown = rows("container.cap_add", json!(["A", "B"]), json!(["B", "C", "D"]));
        assert_eq!(shown, row(["container.cap_add", "A", "C, D"]));
        let shown = rows("container.args", json!(["a", "b"]), json!(["b", "a"]));
        assert_eq!(shown, row(["container.args", r#"["a","b"]"#, r#"["b","a"]"#]));
        assert_eq!(rows("replicas", json!(1), json!(2)), row(["replicas", "1", "2"]));
    }

    #[test]
    fn a_changed_file_is_one_line() {
        let using = |name: &str, target: &str, version| FileUse {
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
        let list = |all: &[FileUse]| serde_json::to_value(all).unwrap();
        let kept = using("shop_web", "/etc/web.conf", 1);
        let before = list(&[kept.clone(), using("shop_api", "/etc/api.conf", 3)]);
        let after = list(&[kept, using("shop_api", "/etc/api.conf", 0)]);
        assert_eq!(
            rows("container.options.files", before, after),
            [["config shop_api, in /etc/api.conf", "version 3", "new content"].map(str::to_owned)]
        );
    }

    #[test]
    fn revisions_that_are_not_there_are_said_so() {
        let kept = [Revision { number: 3, current: true, ..Default::default() }];
        let said = choose(&kept, "--from", None, |revision| revision.previous).unwrap_err();
        assert!(said.message.contains("no earlier revision"));
        let said = choose(&kept, "--from", Some(1), |_| true).unwrap_err();
        assert_eq!(said.message, "--from: revision 1 is not kept; there are 3");
    }
}
