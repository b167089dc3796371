//! The live display of a deploy on a terminal: one coloured line for each service, below all other messages.

use std::io::Write;

use cluster_input::quote::{one_line, truncate_with_ellipsis};

use super::WindowSize;

/// The stage of a service in a deploy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceStage {
    Failed,
    Changing,
    #[default]
    Waiting,
    Done,
    Unchanged,
}

impl ServiceStage {
    /// Returns the symbol and the ANSI colour.
    fn style(self) -> (char, &'static str) {
        match self {
            Self::Failed => ('✗', "31"),
            Self::Changing => ('▸', "33"),
            Self::Waiting => ('·', "2"),
            Self::Done => ('✓', "32"),
            Self::Unchanged => ('✓', "2"),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BoardRow {
    pub name: String,
    pub stage: ServiceStage,
    /// The numbers of running and desired tasks.
    pub counts: String,
    pub status: String,
    /// Whether a wait for the service sets `status`, which is then more exact than a poll.
    pub is_watched: bool,
}

pub struct ServiceBoard {
    rows: Vec<BoardRow>,
    writer: Box<dyn Write>,
    window_size: fn() -> Option<WindowSize>,
    color: bool,
    /// The number of lines that are on the terminal.
    drawn_lines: usize,
    is_finished: bool,
}

impl ServiceBoard {
    pub(super) fn new(
        names: impl Iterator<Item = String>,
        writer: Box<dyn Write>,
        window_size: fn() -> Option<WindowSize>,
        color: bool,
    ) -> Self {
        let rows = names
            .map(|name| BoardRow { name, status: "waiting".into(), ..BoardRow::default() })
            .collect();
        Self { rows, writer, window_size, color, drawn_lines: 0, is_finished: false }
    }

    /// Edits every row, and redraws the board if one has changed.
    pub fn update(&mut self, edit: impl FnMut(&mut BoardRow)) {
        let before = self.rows.clone();
        self.rows.iter_mut().for_each(edit);
        if self.rows != before {
            self.draw();
        }
    }

    /// Leaves the board on the terminal as it is. Later messages appear below it.
    pub(super) fn finish(&mut self) {
        self.is_finished = true;
    }

    pub(super) fn erase(&mut self) {
        self.replace_lines(&[]);
    }

    pub(super) fn draw(&mut self) {
        let lines = self.render((self.window_size)().unwrap_or((usize::MAX, usize::MAX)));
        self.replace_lines(&lines);
    }

    fn replace_lines(&mut self, lines: &[String]) {
        if !self.is_finished {
            let text = super::redraw_sequence(
                std::mem::replace(&mut self.drawn_lines, lines.len()),
                lines,
            );
            let _ = self.writer.write_all(text.as_bytes()).and_then(|()| self.writer.flush());
        }
    }

    /// If the rows do not fit, failed and changing services are shown first.
    fn render(&self, (columns, height): WindowSize) -> Vec<String> {
        let mut rows: Vec<&BoardRow> = self.rows.iter().collect();
        let max_lines = height.saturating_sub(1).max(2);
        let mut omitted = 0;
        if rows.len() > max_lines {
            rows.sort_by_key(|row| row.stage);
            omitted = rows.split_off(max_lines - 1).len();
        }
        let width =
            |text: fn(&BoardRow) -> &String| rows.iter().map(|row| text(row).chars().count()).max();
        let (name_width, counts_width) =
            (width(|row| &row.name).unwrap_or(0), width(|row| &row.counts).unwrap_or(0));
        let format_row = |BoardRow { name, stage, counts, status, .. }: &BoardRow| {
            let (symbol, color) = stage.style();
            let text = format!(
                "{symbol} {name:name_width$}  {counts:>counts_width$}  {}",
                one_line(status)
            );
            let text = truncate_with_ellipsis(&text, columns);
            if self.color { format!("\x1b[{color}m{text}\x1b[0m") } else { text }
        };
        let footer = (omitted > 0).then(|| format!("… and {omitted} more services"));
        rows.iter().map(|row| format_row(row)).chain(footer).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_terminal_shows_failures_first() {
        let names =
            ["shop_db", "shop_cache", "shop_web", "shop_mail"].into_iter().map(String::from);
        let mut board = ServiceBoard::new(names, Box::new(std::io::sink()), || None, false);
        board.update(|row| {
            (row.stage, row.status, row.counts) = match row.name.as_str() {
                "shop_web" => (ServiceStage::Failed, "exited with code 1".into(), "1/2".into()),
                _ => (ServiceStage::Done, "running".into(), "1/1".into()),
            }
        });
        assert_eq!(
            board.render((80, 24))[1..3],
            ["✓ shop_cache  1/1  running", "✗ shop_web    1/2  exited with code 1"]
        );
        assert_eq!(
            board.render((24, 4)),
            ["✗ shop_web  1/2  exited…", "✓ shop_db   1/1  running", "… and 2 more services"]
        );
        board.color = true;
        assert!(board.render((80, 24))[2].starts_with("\x1b[31m✗"));
    }
}
