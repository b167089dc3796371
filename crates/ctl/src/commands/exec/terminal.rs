//! Size and raw mode of the local terminal.

use std::io::{self, IsTerminal as _};

use cluster_client::Error;
use cluster_pb::control::v1::TerminalSize;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// The size to use without a terminal, or if the terminal reports no size.
const DEFAULT_SIZE: TerminalSize = TerminalSize { rows: 24, columns: 80 };

/// Returns the size of the local terminal.
pub fn size() -> TerminalSize {
    let winsize = tcgetwinsize(io::stdin()).or_else(|_| tcgetwinsize(io::stdout()));
    let winsize = winsize.ok().filter(|size| size.ws_row > 0 && size.ws_col > 0);
    winsize.map_or(DEFAULT_SIZE, |size| TerminalSize {
        rows: size.ws_row.into(),
        columns: size.ws_col.into(),
    })
}

/// Keeps the terminal in raw mode until dropped: all keys, including Ctrl-C, are passed through, and are not echoed.
pub struct RawModeGuard(Termios);

impl RawModeGuard {
    /// Enables raw mode. Returns `None` if standard input is not a terminal.
    pub fn enable() -> Result<Option<Self>, Error> {
        if !io::stdin().is_terminal() {
            return Ok(None);
        }
        let terminal_error = |error: rustix::io::Errno| {
            Error::refused("setting up the terminal").cause(error.to_string())
        };
        let original = tcgetattr(io::stdin()).map_err(terminal_error)?;
        let mut raw = original.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).map_err(terminal_error)?;
        Ok(Some(Self(original)))
    }
}

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to restore.
        let _ = tcsetattr(io::stdin(), OptionalActions::Drain, &self.0);
    }
}
