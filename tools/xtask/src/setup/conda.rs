//! Programs that Debian lacks, from conda-forge, each below `tools` of the target folder.
//!
//! The client is `micromamba`. Debian has none, so a machine without it gets another from PyPI.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use super::{installed, python};
use crate::cargo;

const INSTALL: &str = "
import asyncio, sys, rattler
async def main(package, folder):
    machine = rattler.VirtualPackage.detect()
    records = await rattler.solve(['conda-forge'], [package], virtual_packages=machine)
    await rattler.install(records, folder, show_progress=False)
asyncio.run(main(*sys.argv[1:]))
";

/// The proxy that finds services through a task's Docker socket.
pub fn traefik() -> Result<PathBuf> {
    ensure("traefik", "traefik ==3.7.1")
}

/// The version that `deny.toml` is written for.
pub fn cargo_deny() -> Result<PathBuf> {
    ensure("cargo-deny", "cargo-deny ==0.19.0")
}

/// Returns the path of the package's program.
fn ensure(name: &str, package: &str) -> Result<PathBuf> {
    let folder = cargo::metadata()?.target_directory.join("tools").join(name);
    let program = folder.join("bin").join(name);
    let note = folder.join("installed");
    if fs::read_to_string(&note).is_ok_and(|had| had == package) {
        return Ok(program);
    }
    // It may be half of an installation, which micromamba would refuse.
    let _ = fs::remove_dir_all(&folder);
    if installed("micromamba") {
        let create = ["create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge"];
        cargo::run(
            Command::new("micromamba").args(create).arg("--prefix").arg(&folder).arg(package),
        )?;
    } else {
        let client = python::ensure("rattler", "py-rattler==0.28.0")?;
        cargo::run(Command::new(client).args(["-c", INSTALL, package]).arg(&folder))?;
    }
    fs::write(&note, package).with_context(|| format!("writing {}", note.display()))?;
    Ok(program)
}
