//! Handles keyboard input on the `top` screen.

use std::ops::ControlFlow;

use clap::ValueEnum as _;
use cluster_client::Error;
use tokio::signal::unix::SignalKind;

use super::rows::SortColumn;

const CTRL_C: u8 = 0x03;
const CTRL_D: u8 = 0x04;
const ESCAPE: u8 = 0x1b;
const MAX_FILTER_LEN: usize = 64;

/// The sort order and filter that the user has selected.
pub struct ViewOptions {
    pub sort_column: SortColumn,
    pub filter: String,
    /// Whether key presses edit the filter.
    is_editing_filter: bool,
}

impl ViewOptions {
    pub fn new(sort_column: SortColumn) -> Self {
        Self { sort_column, filter: String::new(), is_editing_filter: false }
    }

    /// Handles the bytes of one read from the terminal. Returns `Break` with the command's result if the user quits.
    pub fn handle_keys(&mut self, keys: &[u8]) -> ControlFlow<Result<(), Error>> {
        let mut keys = keys.iter().copied();
        while let Some(key) = keys.next() {
            match key {
                CTRL_C => {
                    let signal = SignalKind::interrupt().as_raw_value();
                    return ControlFlow::Break(Err(Error::interrupted(signal)));
                }
                CTRL_D => return ControlFlow::Break(Ok(())),
                ESCAPE => match keys.next() {
                    // The escape sequences of arrow and function keys end with a letter, which must not be read as a
                    // command.
                    Some(b'[' | b'O') => drop(keys.find(|key| (0x40..=0x7e).contains(key))),
                    _ => (self.filter, self.is_editing_filter) = (String::new(), false),
                },
                _ if self.is_editing_filter => self.edit_filter(key),
                b'q' => return ControlFlow::Break(Ok(())),
                b'/' => self.is_editing_filter = true,
                b'c' => self.sort_column = SortColumn::Cpu,
                b'm' => self.sort_column = SortColumn::Memory,
                b'n' => self.sort_column = SortColumn::Network,
                b'd' => self.sort_column = SortColumn::Disk,
                b'a' => self.sort_column = SortColumn::Name,
                _ => {}
            }
        }
        ControlFlow::Continue(())
    }

    fn edit_filter(&mut self, key: u8) {
        match key {
            b'\r' | b'\n' => self.is_editing_filter = false,
            0x08 | 0x7f => drop(self.filter.pop()),
            b'!'..=b'~' if self.filter.len() < MAX_FILTER_LEN => self.filter.push(key.into()),
            _ => {}
        }
    }

    /// Returns the status line at the bottom of the screen.
    pub fn status_line(&self) -> String {
        if self.is_editing_filter {
            return format!("filter: {}_   Enter keeps it, Esc drops it", self.filter);
        }
        let column_name =
            self.sort_column.to_possible_value().map(|value| value.get_name().to_owned());
        let filter = if self.filter.is_empty() { "filter" } else { &self.filter };
        let key_help = "c cpu  m memory  n network  d disk  a name";
        format!("by {}   {key_help}  / {filter}  q quit", column_name.unwrap_or_default())
    }
}
