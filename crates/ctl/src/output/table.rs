//! Columns for people: headers in capitals, three spaces between columns, no lines.
//!
//! In a window that is too narrow, columns stand closer, those that matter least are left out, which
//! `…` behind the header says, and a long last column goes below its row. Pipes get everything.

use std::fmt;

use cluster_input::quote::one_line;
use serde_json::{Map, Value};

use super::shape::field_of;

const GAP: usize = 3;
const NARROW_GAP: usize = 2;
const INDENT: &str = "    ";

pub struct Table {
    header: Vec<String>,
    rows: Vec<Vec<String>>,
    spare: &'static [&'static str],
    last_below: bool,
    /// Of each row what only templates show, or show in another way.
    fields: Vec<Map<String, Value>>,
}

impl Table {
    pub fn new<const N: usize>(header: [&str; N]) -> Self {
        Self::of(header.map(str::to_owned).to_vec())
    }

    pub fn of(header: Vec<String>) -> Self {
        Self { header, rows: Vec::new(), fields: Vec::new(), spare: &[], last_below: false }
    }

    /// Columns that a narrow window does without, the first of them first.
    #[must_use]
    pub fn spare(mut self, columns: &'static [&'static str]) -> Self {
        self.spare = columns;
        self
    }

    /// In a narrow window the last column goes below its row.
    #[must_use]
    pub fn last_below(mut self) -> Self {
        self.last_below = true;
        self
    }

    pub fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.push(cells.to_vec());
    }

    pub fn push(&mut self, cells: Vec<String>) {
        self.rows.push(cells.iter().map(|cell| one_line(cell)).collect());
        self.fields.push(Map::new());
    }

    /// A field of the last row for templates.
    pub fn field(&mut self, name: &str, value: impl Into<Value>) {
        if let Some(fields) = self.fields.last_mut() {
            fields.insert(name.to_owned(), value.into());
        }
    }

    /// The rows with a field for each column.
    pub fn objects(&self) -> Vec<Value> {
        let names: Vec<String> = self.header.iter().map(|title| field_of(title)).collect();
        let rows = self.rows.iter().zip(&self.fields).map(|(cells, further)| {
            let cells = cells.iter().map(|cell| Value::from(cell.as_str()));
            let named = names.iter().cloned().zip(cells).filter(|(name, _)| !name.is_empty());
            let mut fields: Map<String, Value> = named.collect();
            fields.extend(further.clone());
            Value::Object(fields)
        });
        rows.collect()
    }

    /// As it suits a window of so many columns.
    pub fn fitting(&self, window: usize) -> String {
        let all: Vec<usize> = (0..self.header.len()).collect();
        if self.width(&all, GAP) <= window {
            return self.to_string();
        }
        if let Some(kept) = self.without_spare(all.clone(), window) {
            return self.text(&kept, NARROW_GAP, None);
        }
        let (last, others) = all.split_last().expect("a table has columns");
        match self.last_below {
            false => self.text(&self.least(all), NARROW_GAP, None),
            true => {
                let kept = self
                    .without_spare(others.to_vec(), window)
                    .unwrap_or_else(|| self.least(others.to_vec()));
                self.text(&kept, NARROW_GAP, Some(*last))
            }
        }
    }

    /// Leaves out as few columns as will do.
    fn without_spare(&self, mut columns: Vec<usize>, window: usize) -> Option<Vec<usize>> {
        for name in self.spare {
            if self.width(&columns, NARROW_GAP) <= window {
                break;
            }
            columns.retain(|column| self.header[*column] != *name);
        }
        (self.width(&columns, NARROW_GAP) <= window).then_some(columns)
    }

    fn least(&self, mut columns: Vec<usize>) -> Vec<usize> {
        columns.retain(|column| !self.spare.contains(&self.header[*column].as_str()));
        columns
    }

    fn all(&self) -> impl Iterator<Item = &Vec<String>> {
        std::iter::once(&self.header).chain(&self.rows)
    }

    fn column_width(&self, column: usize) -> usize {
        let cells = self.all().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    }

    fn width(&self, columns: &[usize], gap: usize) -> usize {
        let cells: usize = columns.iter().map(|column| self.column_width(*column)).sum();
        // Two more for the sign of what is left out.
        let sign = if columns.len() < self.header.len() { 2 } else { 0 };
        cells + gap * columns.len().saturating_sub(1) + sign
    }

    fn text(&self, columns: &[usize], gap: usize, below: Option<usize>) -> String {
        let shown = columns.len() + usize::from(below.is_some());
        let widths: Vec<usize> = columns.iter().map(|column| self.column_width(*column)).collect();
        let mut text = String::new();
        for (place, row) in self.all().enumerate() {
            let mut line = String::new();
            for (column, width) in columns.iter().zip(&widths) {
                let cell = row.get(*column).map_or("", String::as_str);
                line.push_str(&format!("{cell:width$}{:gap$}", ""));
            }
            text.push_str(line.trim_end());
            if place == 0 && shown < self.header.len() {
                text.push_str(" …");
            }
            text.push('\n');
            let below = below.and_then(|column| row.get(column)).filter(|cell| !cell.is_empty());
            if let Some(cell) = below.filter(|_| place > 0) {
                text.push_str(&format!("{INDENT}{cell}\n"));
            }
        }
        text
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<usize> = (0..self.header.len()).collect();
        f.write_str(&self.text(&all, GAP, None))
    }
}

/// Names and values, one pair a line; pairs without a value are left out.
pub fn pairs(rows: &[(&str, String)]) -> String {
    let shown = || rows.iter().filter(|(_, value)| !value.is_empty());
    let width = shown().map(|(name, _)| name.len() + 1).max().unwrap_or(0);
    shown()
        .map(|(name, value)| format!("{:width$} {}\n", format!("{name}:"), one_line(value)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_and_nothing_trails() {
        let mut table = Table::new(["ID", "NAME"]);
        table.row(["abc".to_owned(), "ünïcode".to_owned()]);
        table.row(["a".to_owned(), String::new()]);
        assert_eq!(table.to_string(), "ID    NAME\nabc   ünïcode\na\n");
    }

    #[test]
    fn a_narrow_window_gets_what_matters() {
        let mut table = Table::new(["ID", "NAME", "IMAGE", "WHY"]).spare(&["IMAGE"]).last_below();
        table.row(["a", "web", "registry/web:1", "no room anywhere"].map(str::to_owned));
        table.row(["b", "db", "db:1", ""].map(str::to_owned));
        assert_eq!(table.fitting(80), table.to_string());
        assert!(table.fitting(42).starts_with("ID  NAME  IMAGE"), "{}", table.fitting(42));
        assert_eq!(table.fitting(30), "ID  NAME  WHY …\na   web   no room anywhere\nb   db\n");
        assert_eq!(table.fitting(20), "ID  NAME …\na   web\n    no room anywhere\nb   db\n");
    }

    #[test]
    fn pairs_leave_out_what_is_empty() {
        let text = pairs(&[("id", "1".into()), ("user", String::new()), ("image", "w\n".into())]);
        assert_eq!(text, "id:    1\nimage: w\n");
    }
}
