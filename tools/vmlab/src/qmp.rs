//! A minimal client of the QEMU Machine Protocol (QMP), which sends one JSON object per line.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::error::{Result, VmLabError};

/// Longer than QEMU takes to close its disks.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of lines to read while waiting for a response. Events may arrive before the response.
const MAX_LINES: usize = 100;

/// Terminates QEMU immediately without notifying the guest, like a power cut.
pub(crate) fn quit(machine: &str, socket: &Path) -> Result<()> {
    let qmp_error = |reason: String| VmLabError::Qmp { machine: machine.to_owned(), reason };
    let stream = UnixStream::connect(socket)
        .map_err(|error| qmp_error(format!("connecting to {}: {error}", socket.display())))?;
    stream
        .set_read_timeout(Some(RESPONSE_TIMEOUT))
        .map_err(|error| qmp_error(format!("setting a timeout: {error}")))?;
    let mut input = BufReader::new(&stream);
    for command in ["qmp_capabilities", "quit"] {
        let line = format!("{}\n", json!({ "execute": command }));
        (&stream)
            .write_all(line.as_bytes())
            .map_err(|error| qmp_error(format!("sending {command}: {error}")))?;
        read_response(&mut input).map_err(|reason| qmp_error(format!("{command}: {reason}")))?;
    }
    Ok(())
}

/// Reads the response to a command, skipping the greeting and events.
fn read_response(input: &mut impl BufRead) -> Result<(), String> {
    for _ in 0..MAX_LINES {
        let mut line = String::new();
        let read = input.read_line(&mut line).map_err(|error| error.to_string())?;
        if read == 0 {
            return Err("qemu closed the connection".to_owned());
        }
        let value: Value = serde_json::from_str(&line)
            .map_err(|error| format!("{error} in {}", line.trim_end()))?;
        if let Some(error) = value.get("error") {
            return Err(error["desc"].as_str().unwrap_or("refused").to_owned());
        }
        if value.get("return").is_some() {
            return Ok(());
        }
    }
    Err("too many events without a response".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greeting_and_events_are_skipped() {
        let mut text = "{\"QMP\": {}}\n{\"event\": \"RESUME\"}\n{\"return\": {}}\n".as_bytes();
        assert_eq!(read_response(&mut text), Ok(()));
    }

    #[test]
    fn error_response_returns_its_description() {
        let mut text = "{\"error\": {\"class\": \"X\", \"desc\": \"not now\"}}\n".as_bytes();
        assert_eq!(read_response(&mut text), Err("not now".to_owned()));
    }

    #[test]
    fn eof_and_invalid_json_are_errors() {
        assert!(read_response(&mut "".as_bytes()).unwrap_err().contains("closed"));
        assert!(read_response(&mut "hello\n".as_bytes()).unwrap_err().contains("hello"));
    }
}
