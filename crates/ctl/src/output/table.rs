//! Human-readable tables: upper-case headers, three spaces between columns, no borders.
//!
//! If the terminal is too narrow, the gaps shrink, optional columns are dropped (marked by `…` after the header), and a
//! long last column moves below its row. Output to a pipe is always complete.

use std::fmt;

use cluster_input::quote::one_line;
use serde_json::{Map, Value};

use super::docker_format::field_name;

const GAP: usize = 3;
const NARROW_GAP: usize = 2;
const INDENT: &str = "    ";

pub struct Table {
    header: Vec<String>,
    rows: Vec<Vec<String>>,
    optional_columns: &'static [&'static str],
    wrap_last_column: bool,
    /// For each row, the template fields that have no column or that override a column's text.
    template_fields: Vec<Map<String, Value>>,
}

impl Table {
    pub fn new<const N: usize>(header: [&str; N]) -> Self {
        Self::from_header(header.map(str::to_owned).to_vec())
    }

    pub fn from_header(header: Vec<String>) -> Self {
        Self {
            header,
            rows: Vec::new(),
            template_fields: Vec::new(),
            optional_columns: &[],
            wrap_last_column: false,
        }
    }

    /// Sets the columns that may be dropped on a narrow terminal, in the order of dropping.
    #[must_use]
    pub fn optional_columns(mut self, columns: &'static [&'static str]) -> Self {
        self.optional_columns = columns;
        self
    }

    /// Allows the last column to move below its row on a narrow terminal.
    #[must_use]
    pub fn wrap_last_column(mut self) -> Self {
        self.wrap_last_column = true;
        self
    }

    /// Renames a column. Call this only for a terminal, because scripts read the titles of piped tables.
    pub fn rename_column(&mut self, column: usize, title: &str) {
        title.clone_into(&mut self.header[column]);
    }

    pub fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.push(cells.to_vec());
    }

    pub fn push(&mut self, cells: Vec<String>) {
        self.rows.push(cells.iter().map(|cell| one_line(cell)).collect());
        self.template_fields.push(Map::new());
    }

    /// Adds a template field to the last row.
    pub fn add_template_field(&mut self, name: &str, value: impl Into<Value>) {
        if let Some(fields) = self.template_fields.last_mut() {
            fields.insert(name.to_owned(), value.into());
        }
    }

    /// Returns the rows as JSON objects for templates, with a field for each column.
    pub fn to_objects(&self) -> Vec<Value> {
        let names: Vec<String> = self.header.iter().map(|title| field_name(title)).collect();
        let rows = self.rows.iter().zip(&self.template_fields).map(|(cells, extra_fields)| {
            let cells = cells.iter().map(|cell| Value::from(cell.as_str()));
            let named = names.iter().cloned().zip(cells).filter(|(name, _)| !name.is_empty());
            let mut fields: Map<String, Value> = named.collect();
            fields.extend(extra_fields.clone());
            Value::Object(fields)
        });
        rows.collect()
    }

    /// Renders the table for a terminal that is `max_width` characters wide.
    pub fn render_for_width(&self, max_width: usize) -> String {
        let all_columns: Vec<usize> = (0..self.header.len()).collect();
        if self.width(&all_columns, GAP) <= max_width {
            return self.to_string();
        }
        if let Some(kept) = self.drop_until_fit(all_columns.clone(), max_width) {
            return self.render(&kept, NARROW_GAP, None);
        }
        let (last, others) = all_columns.split_last().expect("a table has columns");
        if self.wrap_last_column {
            let kept = self
                .drop_until_fit(others.to_vec(), max_width)
                .unwrap_or_else(|| self.required_columns(others.to_vec()));
            self.render(&kept, NARROW_GAP, Some(*last))
        } else {
            self.render(&self.required_columns(all_columns), NARROW_GAP, None)
        }
    }

    /// Drops as few optional columns as needed. Returns `None` if the remaining columns still do not fit.
    fn drop_until_fit(&self, mut columns: Vec<usize>, max_width: usize) -> Option<Vec<usize>> {
        for name in self.optional_columns {
            if self.width(&columns, NARROW_GAP) <= max_width {
                break;
            }
            columns.retain(|column| self.header[*column] != *name);
        }
        (self.width(&columns, NARROW_GAP) <= max_width).then_some(columns)
    }

    fn required_columns(&self, mut columns: Vec<usize>) -> Vec<usize> {
        columns.retain(|column| !self.optional_columns.contains(&self.header[*column].as_str()));
        columns
    }

    fn header_and_rows(&self) -> impl Iterator<Item = &Vec<String>> {
        std::iter::once(&self.header).chain(&self.rows)
    }

    fn column_width(&self, column: usize) -> usize {
        let cells = self.header_and_rows().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    }

    fn width(&self, columns: &[usize], gap: usize) -> usize {
        let cells_width: usize = columns.iter().map(|column| self.column_width(*column)).sum();
        // The `…` marker for dropped columns takes two more characters.
        let marker_width = if columns.len() < self.header.len() { 2 } else { 0 };
        cells_width + gap * columns.len().saturating_sub(1) + marker_width
    }

    fn render(&self, columns: &[usize], gap: usize, wrapped_column: Option<usize>) -> String {
        let visible_count = columns.len() + usize::from(wrapped_column.is_some());
        let widths: Vec<usize> = columns.iter().map(|column| self.column_width(*column)).collect();
        let mut text = String::new();
        for (index, row) in self.header_and_rows().enumerate() {
            let mut line = String::new();
            for (column, width) in columns.iter().zip(&widths) {
                let cell = row.get(*column).map_or("", String::as_str);
                line.push_str(&format!("{cell:width$}{:gap$}", ""));
            }
            text.push_str(line.trim_end());
            if index == 0 && visible_count < self.header.len() {
                text.push_str(" …");
            }
            text.push('\n');
            let wrapped_cell =
                wrapped_column.and_then(|column| row.get(column)).filter(|cell| !cell.is_empty());
            if let Some(cell) = wrapped_cell.filter(|_| index > 0) {
                text.push_str(&format!("{INDENT}{cell}\n"));
            }
        }
        text
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all_columns: Vec<usize> = (0..self.header.len()).collect();
        f.write_str(&self.render(&all_columns, GAP, None))
    }
}

/// Formats aligned `name: value` lines. Pairs with an empty value are omitted.
pub fn format_pairs(rows: &[(&str, String)]) -> String {
    let visible = || rows.iter().filter(|(_, value)| !value.is_empty());
    let width = visible().map(|(name, _)| name.len() + 1).max().unwrap_or(0);
    visible()
        .map(|(name, value)| format!("{:width$} {}\n", format!("{name}:"), one_line(value)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_without_trailing_spaces() {
        let mut table = Table::new(["ID", "NAME"]);
        table.row(["abc".to_owned(), "ünïcode".to_owned()]);
        table.row(["a".to_owned(), String::new()]);
        assert_eq!(table.to_string(), "ID    NAME\nabc   ünïcode\na\n");
    }

    #[test]
    fn narrow_terminal_drops_optional_columns() {
        let mut table = Table::new(["ID", "NAME", "IMAGE", "WHY"])
            .optional_columns(&["IMAGE"])
            .wrap_last_column();
        table.row(["a", "web", "registry/web:1", "no room anywhere"].map(str::to_owned));
        table.row(["b", "db", "db:1", ""].map(str::to_owned));
        assert_eq!(table.render_for_width(80), table.to_string());
        assert!(
            table.render_for_width(42).starts_with("ID  NAME  IMAGE"),
            "{}",
            table.render_for_width(42)
        );
        assert_eq!(
            table.render_for_width(30),
            "ID  NAME  WHY …\na   web   no room anywhere\nb   db\n"
        );
        assert_eq!(
            table.render_for_width(20),
            "ID  NAME …\na   web\n    no room anywhere\nb   db\n"
        );
    }

    #[test]
    fn pairs_with_empty_values_are_omitted() {
        let text =
            format_pairs(&[("id", "1".into()), ("user", String::new()), ("image", "w\n".into())]);
        assert_eq!(text, "id:    1\nimage: w\n");
    }
}
