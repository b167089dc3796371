//! Logging to stdout that tolerates a closed pipe. `println!` would panic in that case, but a web server should outlive
//! its log collector.

use std::fmt::Arguments;
use std::io::Write;

/// Writes one line to stdout. Errors are ignored, because there is nowhere to report them.
pub fn log_line(line: Arguments<'_>) {
    let _ = writeln!(std::io::stdout().lock(), "{line}");
}
