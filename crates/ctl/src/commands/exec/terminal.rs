//! The user's own terminal.

use std::io::{self, IsTerminal as _};

use cluster_client::Error;
use cluster_pb::control::v1::TerminalSize;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// The size to use without a terminal, or with one that reports none.
const USUAL: TerminalSize = TerminalSize { rows: 24, columns: 80 };

/// Size of the terminal we are in.
pub fn size() -> TerminalSize {
    let known = tcgetwinsize(io::stdin()).or_else(|_| tcgetwinsize(io::stdout()));
    let known = known.ok().filter(|size| size.ws_row > 0 && size.ws_col > 0);
    known.map_or(USUAL, |size| TerminalSize {
        rows: size.ws_row.into(),
        columns: size.ws_col.into(),
    })
}

/// While this lives every key goes to the program, Ctrl-C too, and nothing is shown but what it writes.
pub struct Raw(Termios);

impl Raw {
    /// None when standard input is not a terminal.
    pub fn begin() -> Result<Option<Self>, Error> {
        if !io::stdin().is_terminal() {
            return Ok(None);
        }
        let failed = |error: rustix::io::Errno| {
            Error::refused("setting up the terminal").cause(error.to_string())
        };
        let before = tcgetattr(io::stdin()).map_err(failed)?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).map_err(failed)?;
        Ok(Some(Self(before)))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        // A terminal that is gone needs no repair.
        let _ = tcsetattr(io::stdin(), OptionalActions::Drain, &self.0);
    }
}
