//! The S3 server of the tests: moto from PyPI, in a virtual environment in `tools/moto` of the target folder.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use super::Tool;
use crate::cargo;

const PACKAGE: &str = "moto[server]==5.2.7";
pub const TOOLS: &[Tool] = &[Tool {
    program: "/var/lib/dpkg/info/python3-venv.list",
    package: "python3-venv",
    purpose: "the S3 server's environment",
}];

/// Installs it unless it is there; answers the Python that has it.
pub fn ensure() -> Result<PathBuf> {
    let folder = cargo::metadata()?.target_directory.join("tools/moto");
    let (python, note) = (folder.join("bin/python"), folder.join("installed"));
    if python.exists() && fs::read_to_string(&note).is_ok_and(|had| had == PACKAGE) {
        return Ok(python);
    }
    cargo::run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(&folder))?;
    // Most of it serves other parts of AWS and is never loaded.
    let options = ["--quiet", "--no-compile", "--disable-pip-version-check"];
    cargo::run(Command::new(&python).args(["-m", "pip", "install"]).args(options).arg(PACKAGE))?;
    fs::write(&note, PACKAGE).with_context(|| format!("writing {}", note.display()))?;
    Ok(python)
}
