//! Finds the binaries that a lab needs, and suggests how to install missing ones.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::error::{LabError, Result};
use crate::options::LabOptions;

/// Returns `PATH` followed by the `sbin` directories. Debian leaves them out for ordinary users, whose `PATH` root
/// keeps after `su`.
pub fn search_path_with_sbin() -> OsString {
    let path = std::env::var_os("PATH").filter(|path| !path.is_empty());
    let mut path = path.unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/local/sbin:/usr/sbin:/sbin");
    path
}

/// Returns a command for a tool that may be in an `sbin` directory.
pub(crate) fn system_command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", search_path_with_sbin());
    command
}

pub(crate) fn check_binaries(options: &LabOptions) -> Result<()> {
    // Each binary has the same name as its package. The worker finds the shim itself, which is in another directory if
    // `cluster-worker` is a link or a wrapper script.
    for program in ["cluster-manager", "cluster-worker"] {
        let path = options.bin_dir.join(program);
        if !path.is_file() {
            return Err(missing_binary_error(
                &path.display().to_string(),
                &install_hint(&options.bin_dir, program),
            ));
        }
    }
    check_helper_and_tools(options)
}

/// Checks for the helper binary (normally `clusterctl`), `ip` and `nft`.
pub(crate) fn check_helper_and_tools(options: &LabOptions) -> Result<()> {
    if !options.helper_binary.is_file() {
        let dir = options.helper_binary.parent().unwrap_or(&options.bin_dir);
        return Err(missing_binary_error(
            &options.helper_binary.display().to_string(),
            &install_hint(dir, "clusterctl"),
        ));
    }
    for (program, package) in [("ip", "iproute2"), ("nft", "nftables")] {
        let status =
            system_command(program).arg("-V").stdout(Stdio::null()).stderr(Stdio::null()).status();
        if status.is_err() {
            return Err(missing_binary_error(
                program,
                &format!("install it with `apt install {package}`"),
            ));
        }
    }
    Ok(())
}

/// Suggests `cargo build` if `dir` is a cargo output directory, and installing the package otherwise.
fn install_hint(dir: &Path, package: &str) -> String {
    if dir.join(".cargo-lock").is_file() {
        "build it with `cargo build --bins`".to_owned()
    } else {
        format!(
            "install the package {package}, or give the directory of the programs with --bin-dir"
        )
    }
}

pub(crate) fn missing_binary_error(program: &str, fix: &str) -> LabError {
    LabError::MissingBinary { program: program.to_owned(), fix: fix.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cargo_is_suggested_only_in_cargo_output_dir() {
        let dir = tempfile::tempdir().unwrap();
        let message = || {
            let options = LabOptions::new("x", dir.path());
            check_binaries(&options).unwrap_err().to_string()
        };
        assert!(message().contains("the package cluster-manager"), "{}", message());
        std::fs::write(dir.path().join(".cargo-lock"), "").unwrap();
        assert!(message().contains("cargo build"), "{}", message());
    }
}
