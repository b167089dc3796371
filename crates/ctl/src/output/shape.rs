//! `--format`: lists and objects as Docker's templates make them.

use cluster_client::Error;
use cluster_input::quote::{one_line, shortened};
use serde_json::{Map, Value};

use super::{Printer, Table};
use crate::filter::{Filter, filter};
use crate::template::Template;
use crate::text::capital;

/// What `--format` asks for.
#[derive(Clone, Debug)]
pub enum Shape {
    /// An object a line.
    Json,
    /// As without `--format`.
    Usual,
    Columns(Template),
    Lines(Template),
}

/// Arguments of lists that Docker has.
#[derive(Clone, Debug, clap::Args)]
pub struct Choice {
    /// Show only matching items, such as name=web; an unknown KEY lists the valid ones
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = filter)]
    pub filter: Vec<Filter>,

    /// json (one object per line), or a Go template of the columns, such as '{{.Name}} {{.Image}}';
    /// begin with `table` for a header
    #[arg(long, value_name = "TEMPLATE", value_parser = shape, conflicts_with = "output")]
    pub format: Option<Shape>,
}

/// Arguments of inspections that Docker has.
#[derive(Clone, Debug, clap::Args)]
pub struct Focus {
    /// json, or a Go template of Docker's fields, such as '{{.Spec.Name}}'
    #[arg(long, short, value_name = "TEMPLATE", value_parser = shape, conflicts_with = "output")]
    format: Option<Shape>,
}

impl Focus {
    /// The form, unless it is the usual one.
    pub fn shape(&self) -> Option<&Shape> {
        self.format.as_ref().filter(|shape| !matches!(shape, Shape::Usual))
    }
}

/// Longest complaint about a template; the user's text is in it.
const COMPLAINT_MAX: usize = 300;

pub fn shape(text: &str) -> Result<Shape, String> {
    parse(text).map_err(|fault| shortened(&one_line(&fault), COMPLAINT_MAX))
}

fn parse(text: &str) -> Result<Shape, String> {
    // What shells leave as they are.
    let text = text.replace("\\t", "\t").replace("\\n", "\n");
    match text.trim() {
        "" | "table" | "pretty" => Ok(Shape::Usual),
        "json" => Ok(Shape::Json),
        trimmed => match trimmed.strip_prefix("table ") {
            Some(columns) => Template::parse(columns.trim_start()).map(Shape::Columns),
            None => Template::parse(&text).map(Shape::Lines),
        },
    }
}

impl Printer {
    /// A table, or what `--format` makes of its rows.
    pub fn listing(&mut self, table: &Table, shape: Option<&Shape>) -> Result<(), Error> {
        match shape {
            None | Some(Shape::Usual) => self.table(table),
            Some(Shape::Json) => {
                table.objects().iter().try_for_each(|row| self.data(&row.to_string()))
            }
            Some(Shape::Lines(template)) => {
                table.objects().iter().try_for_each(|row| self.data(&fill(template, row)?))
            }
            Some(Shape::Columns(template)) => {
                let cells = |row: &Value| -> Result<Vec<String>, Error> {
                    Ok(fill(template, row)?.split('\t').map(str::to_owned).collect())
                };
                let mut chosen = Table::of(cells(&titles(template))?);
                for row in &table.objects() {
                    chosen.push(cells(row)?);
                }
                self.table(&chosen)
            }
        }
    }

    /// An object with Docker's fields.
    pub fn focus(&mut self, object: &Value, shape: &Shape) -> Result<(), Error> {
        match shape {
            Shape::Json | Shape::Usual => self.data(&object.to_string()),
            Shape::Lines(template) | Shape::Columns(template) => {
                self.data(&fill(template, object)?)
            }
        }
    }
}

fn fill(template: &Template, data: &Value) -> Result<String, Error> {
    template.render(data).map_err(|fault| Error::usage(format!("--format: {fault}")))
}

/// The header of each field that the template names: `DesiredState` is `DESIRED STATE`.
fn titles(template: &Template) -> Value {
    let titles = template.fields().into_iter().map(|name| (name.to_owned(), title(name).into()));
    Value::Object(titles.collect::<Map<String, Value>>())
}

fn title(name: &str) -> String {
    let mut title = String::new();
    let mut after_small = false;
    for c in name.chars() {
        if c.is_uppercase() && after_small {
            title.push(' ');
        }
        after_small = c.is_lowercase();
        title.extend(c.to_uppercase());
    }
    title
}

/// The field of a column: `DESIRED STATE` is `DesiredState`, `ERROR/REASON` is `Error`.
pub fn field_of(title: &str) -> String {
    let title = title.split('/').next().unwrap_or_default();
    if title == "ID" {
        return title.to_owned();
    }
    let words = title.split(' ').map(capital);
    words.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Captured;

    fn printed(format: &str) -> Result<String, Error> {
        let mut table = Table::new(["ID", "NAME", "DESIRED STATE", "ERROR/REASON"]);
        for name in ["web", "database"] {
            table.row(["a1".into(), name.into(), "running".into(), String::new()]);
            table.field("Hostname", format!("{name}-host"));
        }
        let (mut printer, out, _) = Captured::printer(false);
        printer.listing(&table, Some(&shape(format).unwrap())).map(|()| out.text())
    }

    #[test]
    fn a_list_takes_the_forms_that_docker_has() {
        for (format, expected) in [
            ("{{.Name}}: {{.DesiredState}}", "web: running\ndatabase: running\n"),
            ("{{.ID}}\\t{{.Hostname}}", "a1\tweb-host\na1\tdatabase-host\n"),
            (
                "table {{.Name}}\\t{{.DesiredState}}",
                "NAME       DESIRED STATE\nweb        running\ndatabase   running\n",
            ),
        ] {
            assert_eq!(printed(format).unwrap(), expected, "{format}");
        }
        let first =
            r#"{"DesiredState":"running","Error":"","Hostname":"web-host","ID":"a1","Name":"web"}"#;
        for format in ["json", "{{json .}}"] {
            assert_eq!(printed(format).unwrap().lines().next(), Some(first), "{format}");
        }
        assert!(printed("table").unwrap().starts_with("ID   NAME"));
    }

    #[test]
    fn an_unknown_field_names_those_there_are() {
        let error = printed("{{.Nmae}}").unwrap_err();
        assert!(error.message.contains(".Hostname, .ID, .Name"), "{error}");
        assert_eq!(error.exit.code(), 2);
    }
}
