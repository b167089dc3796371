//! `--format`: prints lists and objects with Docker-compatible Go templates.

use cluster_client::Error;
use cluster_input::quote::{one_line, truncate_with_ellipsis};
use serde_json::{Map, Value};

use super::{Printer, Table};
use crate::filter::{ListFilter, parse_filter};
use crate::template::Template;
use crate::text::capitalize;

/// The parsed value of `--format`.
#[derive(Clone, Debug)]
pub enum DockerFormat {
    /// One JSON object per line.
    Json,
    /// The same output as without `--format`.
    Standard,
    Columns(Template),
    Lines(Template),
}

/// Docker-compatible flags of list commands.
#[derive(Clone, Debug, clap::Args)]
pub struct DockerListArgs {
    /// Show only matching items, such as name=web; an unknown KEY lists the valid ones
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = parse_filter)]
    pub filter: Vec<ListFilter>,

    /// json (one object per line), or a Go template of the columns, such as '{{.Name}} {{.Image}}';
    /// begin with `table` for a header
    #[arg(long, value_name = "TEMPLATE", value_parser = parse_format, conflicts_with = "output")]
    pub format: Option<DockerFormat>,
}

/// Docker-compatible flags of inspect commands.
#[derive(Clone, Debug, clap::Args)]
pub struct DockerInspectArgs {
    /// json, or a Go template of Docker's fields, such as '{{.Spec.Name}}'
    #[arg(long, short, value_name = "TEMPLATE", value_parser = parse_format, conflicts_with = "output")]
    format: Option<DockerFormat>,
}

impl DockerInspectArgs {
    /// Returns the requested format, unless it is the standard one.
    pub fn custom_format(&self) -> Option<&DockerFormat> {
        self.format.as_ref().filter(|format| !matches!(format, DockerFormat::Standard))
    }
}

/// Maximum length of a template error, which quotes user input.
const ERROR_CHARS_MAX: usize = 300;

pub fn parse_format(text: &str) -> Result<DockerFormat, String> {
    parse(text).map_err(|error| truncate_with_ellipsis(&one_line(&error), ERROR_CHARS_MAX))
}

fn parse(text: &str) -> Result<DockerFormat, String> {
    // Shells pass `\t` and `\n` on literally, so expand them here.
    let text = text.replace("\\t", "\t").replace("\\n", "\n");
    match text.trim() {
        "" | "table" | "pretty" => Ok(DockerFormat::Standard),
        "json" => Ok(DockerFormat::Json),
        trimmed => match trimmed.strip_prefix("table ") {
            Some(columns) => Template::parse(columns.trim_start()).map(DockerFormat::Columns),
            None => Template::parse(&text).map(DockerFormat::Lines),
        },
    }
}

impl Printer {
    /// Prints a table, or its rows in the format that `--format` selects.
    pub fn formatted_table(
        &mut self,
        table: &Table,
        format: Option<&DockerFormat>,
    ) -> Result<(), Error> {
        match format {
            None | Some(DockerFormat::Standard) => self.table(table),
            Some(DockerFormat::Json) => {
                table.to_objects().iter().try_for_each(|row| self.print_line(&row.to_string()))
            }
            Some(DockerFormat::Lines(template)) => table
                .to_objects()
                .iter()
                .try_for_each(|row| self.print_line(&render_template(template, row)?)),
            Some(DockerFormat::Columns(template)) => {
                let cells = |row: &Value| -> Result<Vec<String>, Error> {
                    Ok(render_template(template, row)?.split('\t').map(str::to_owned).collect())
                };
                let mut custom = Table::from_header(cells(&header_row(template))?);
                for row in &table.to_objects() {
                    custom.push(cells(row)?);
                }
                self.table(&custom)
            }
        }
    }

    /// Prints one object that has Docker's field names.
    pub fn formatted_object(&mut self, object: &Value, format: &DockerFormat) -> Result<(), Error> {
        match format {
            DockerFormat::Json | DockerFormat::Standard => self.print_line(&object.to_string()),
            DockerFormat::Lines(template) | DockerFormat::Columns(template) => {
                self.print_line(&render_template(template, object)?)
            }
        }
    }
}

fn render_template(template: &Template, data: &Value) -> Result<String, Error> {
    template.render(data).map_err(|error| Error::usage(format!("--format: {error}")))
}

/// Returns a row object with the column header of each field in the template: `DesiredState` gives `DESIRED STATE`.
fn header_row(template: &Template) -> Value {
    let titles =
        template.fields().into_iter().map(|name| (name.to_owned(), column_title(name).into()));
    Value::Object(titles.collect::<Map<String, Value>>())
}

fn column_title(name: &str) -> String {
    let mut title = String::new();
    let mut after_lowercase = false;
    for c in name.chars() {
        if c.is_uppercase() && after_lowercase {
            title.push(' ');
        }
        after_lowercase = c.is_lowercase();
        title.extend(c.to_uppercase());
    }
    title
}

/// Returns the template field for a column header: `DESIRED STATE` gives `DesiredState`, and `ERROR/REASON` gives
/// `Error`.
pub fn field_name(title: &str) -> String {
    let title = title.split('/').next().unwrap_or_default();
    if title == "ID" {
        return title.to_owned();
    }
    let words = title.split(' ').map(capitalize);
    words.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::CapturedOutput;

    fn printed(format: &str) -> Result<String, Error> {
        let mut table = Table::new(["ID", "NAME", "DESIRED STATE", "ERROR/REASON"]);
        for name in ["web", "database"] {
            table.row(["a1".into(), name.into(), "running".into(), String::new()]);
            table.add_template_field("Hostname", format!("{name}-host"));
        }
        let (mut printer, out, _) = CapturedOutput::printer(false);
        printer.formatted_table(&table, Some(&parse_format(format).unwrap())).map(|()| out.text())
    }

    #[test]
    fn list_supports_docker_formats() {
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
        let first_row =
            r#"{"DesiredState":"running","Error":"","Hostname":"web-host","ID":"a1","Name":"web"}"#;
        for format in ["json", "{{json .}}"] {
            assert_eq!(printed(format).unwrap().lines().next(), Some(first_row), "{format}");
        }
        assert!(printed("table").unwrap().starts_with("ID   NAME"));
    }

    #[test]
    fn unknown_field_lists_valid_fields() {
        let error = printed("{{.Nmae}}").unwrap_err();
        assert!(error.message.contains(".Hostname, .ID, .Name"), "{error}");
        assert_eq!(error.exit.code(), 2);
    }
}
