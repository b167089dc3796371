//! What the tests need from PyPI, each in a virtual environment below `tools` of the target folder.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use super::Tool;
use crate::cargo;

pub const TOOLS: &[Tool] =
    &[Tool { program: "", package: "python3-venv", purpose: "environments of Python packages" }];

/// The S3 server. Most of it serves other parts of AWS and is never loaded, so nothing is compiled ahead.
pub fn moto() -> Result<PathBuf> {
    ensure("moto", include_str!("python/moto.txt"))
}

/// The definitions of the OpenTelemetry protocol.
pub fn otlp() -> Result<PathBuf> {
    ensure("otlp", include_str!("python/otlp.txt"))
}

/// Installs the packages of a requirements file unless they are there, and returns the Python that has them.
pub(super) fn ensure(name: &str, requirements: &str) -> Result<PathBuf> {
    let folder = cargo::metadata()?.target_directory.join("tools").join(name);
    let (python, note) = (folder.join("bin/python"), folder.join("installed"));
    if python.exists() && fs::read_to_string(&note).is_ok_and(|had| had == requirements) {
        return Ok(python);
    }
    cargo::run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(&folder))?;
    let options = ["--quiet", "--no-compile", "--disable-pip-version-check"];
    let mut pip = Command::new(&python);
    let file = folder.join("requirements.txt");
    fs::write(&file, requirements).with_context(|| format!("writing {}", file.display()))?;
    cargo::run(pip.args(["-m", "pip", "install"]).args(options).arg("-r").arg(&file))?;
    fs::rename(&file, &note).with_context(|| format!("writing {}", note.display()))?;
    Ok(python)
}
