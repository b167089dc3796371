//! Helpers that run external commands to completion.

use std::process::{Command, Output, Stdio};

use crate::error::{Result, VmLabError};

/// Runs a command without stdin. Returns its stdout, or an error with the end of its output.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    let output = output(command)?;
    if !output.status.success() {
        return Err(VmLabError::Command {
            command: command_line(command),
            status: output.status,
            output: error_output(&output),
        });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub(crate) fn output(command: &mut Command) -> Result<Output> {
    command.stdin(Stdio::null()).output().map_err(|source| VmLabError::Spawn {
        program: command.get_program().to_string_lossy().into_owned(),
        source,
    })
}

/// Returns the last lines of a failed command's stderr, or of its stdout if stderr is empty.
pub(crate) fn error_output(output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let text =
        if stderr.trim().is_empty() { String::from_utf8_lossy(&output.stdout) } else { stderr };
    tail(&text)
}

/// Returns the last non-empty lines of a text, for use in error messages.
pub(crate) fn tail(text: &str) -> String {
    const LINES: usize = 12;
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    lines[lines.len().saturating_sub(LINES)..].join("\n")
}

/// Formats a command as a command line.
pub(crate) fn command_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy().into_owned()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_command_error_includes_its_output() {
        let error = run(Command::new("sh").args(["-c", "echo no disk >&2; exit 3"])).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("no disk") && text.contains("exit status: 3"), "{text}");
    }

    #[test]
    fn tail_returns_last_non_empty_lines() {
        let long: String = (0..40).map(|n| format!("line {n}\n\n")).collect();
        let tail = tail(&long);
        assert!(tail.starts_with("line 28") && tail.ends_with("line 39"), "{tail}");
    }
}
