//! Installs tools that Debian lacks from conda-forge, each below `tools` in the target directory.
//!
//! The preferred client is `micromamba`. Debian does not package it, so a host without it uses py-rattler from PyPI.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use super::{has_binary, python};
use crate::cargo;

/// The script skips Python's finalization, in which a thread of py-rattler can abort the process.
const RATTLER_INSTALL_SCRIPT: &str = "
import asyncio, os, sys, rattler
async def main(folder, *packages):
    machine = rattler.VirtualPackage.detect()
    records = await rattler.solve(['conda-forge'], packages, virtual_packages=machine)
    await rattler.install(records, folder, show_progress=False)
asyncio.run(main(*sys.argv[1:]))
os._exit(0)
";

/// Installs Traefik, a proxy that discovers services through a task's Docker socket.
pub fn traefik() -> Result<PathBuf> {
    ensure("traefik", &["traefik ==3.7.1"])
}

/// Installs oauth2-proxy, a server for forward authentication.
pub fn oauth2_proxy() -> Result<PathBuf> {
    ensure("oauth2-proxy", &["oauth2-proxy ==7.15.1"])
}

/// Installs the version of cargo-deny that `deny.toml` is written for.
pub fn cargo_deny() -> Result<PathBuf> {
    ensure("cargo-deny", &["cargo-deny ==0.19.0"])
}

/// Installs the linter for the workflows in `.github`.
pub fn actionlint() -> Result<PathBuf> {
    ensure("actionlint", &["actionlint 1.7.*"])
}

/// Installs a Rust compiler with the standard library for `target`.
pub fn rustc(target: &str) -> Result<PathBuf> {
    let version = concat!(env!("CARGO_PKG_RUST_VERSION"), ".*");
    ensure("rustc", &[&format!("rust {version}"), &format!("rust-std-{target} {version}")])
}

/// Installs packages unless they are already installed, and returns the path of the binary `name`.
pub fn ensure(name: &str, packages: &[&str]) -> Result<PathBuf> {
    let dir = cargo::metadata()?.target_directory.join("tools").join(name);
    let binary = dir.join("bin").join(name);
    let marker = dir.join("installed");
    if fs::read_to_string(&marker).is_ok_and(|content| content == packages.join(",")) {
        return Ok(binary);
    }
    // The directory may hold a partial installation, which micromamba would refuse.
    let _ = fs::remove_dir_all(&dir);
    if has_binary("micromamba") {
        let create = ["create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge"];
        cargo::run(
            Command::new("micromamba").args(create).arg("--prefix").arg(&dir).args(packages),
        )?;
    } else {
        let client = python::ensure("rattler", "py-rattler==0.28.0")?;
        cargo::run(
            Command::new(client).args(["-c", RATTLER_INSTALL_SCRIPT]).arg(&dir).args(packages),
        )?;
    }
    fs::write(&marker, packages.join(","))
        .with_context(|| format!("writing {}", marker.display()))?;
    Ok(binary)
}
