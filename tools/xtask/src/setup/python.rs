//! Installs the PyPI packages that tests need, each in a virtual environment below `tools` in the target directory.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use super::RequiredTool;
use crate::cargo;

const TOOLS: &[RequiredTool] = &[RequiredTool {
    program: "",
    package: "python3-venv",
    purpose: "environments of Python packages",
}];

/// Installs moto, an S3 server. Most of its code serves other AWS APIs and is never loaded, so it is not precompiled.
pub fn moto() -> Result<PathBuf> {
    ensure("moto", include_str!("python/moto.txt"))
}

/// Installs the definitions of the OpenTelemetry protocol.
pub fn otlp() -> Result<PathBuf> {
    ensure("otlp", include_str!("python/otlp.txt"))
}

/// Installs the official client of the Model Context Protocol.
pub fn mcp() -> Result<PathBuf> {
    ensure("mcp", include_str!("python/mcp.txt"))
}

/// Installs Cloudflare's own client.
pub fn cloudflare() -> Result<PathBuf> {
    ensure("cloudflare", include_str!("python/cloudflare.txt"))
}

/// Installs the packages of a requirements file unless they are already installed, and returns the path of the
/// environment's Python interpreter.
pub(super) fn ensure(name: &str, requirements: &str) -> Result<PathBuf> {
    let dir = cargo::metadata()?.target_directory.join("tools").join(name);
    let (python, marker) = (dir.join("bin/python"), dir.join("installed"));
    if python.exists() && fs::read_to_string(&marker).is_ok_and(|content| content == requirements) {
        return Ok(python);
    }
    // Where the package cannot be installed, Python may have the module anyway.
    if super::is_root() && super::has_binary("apt-get") {
        super::ensure_tools(&[TOOLS])?;
    }
    cargo::run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(&dir))?;
    let options = ["--quiet", "--no-compile", "--disable-pip-version-check"];
    let mut pip = Command::new(&python);
    let file = dir.join("requirements.txt");
    fs::write(&file, requirements).with_context(|| format!("writing {}", file.display()))?;
    cargo::run(pip.args(["-m", "pip", "install"]).args(options).arg("-r").arg(&file))?;
    fs::rename(&file, &marker).with_context(|| format!("writing {}", marker.display()))?;
    Ok(python)
}
