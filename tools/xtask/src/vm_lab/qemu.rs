//! Installs qemu and the other programs that the lab needs on this computer.

use std::process::Command;

use anyhow::{Context, Result};

use crate::{cargo, setup};

pub fn ensure() -> Result<()> {
    setup::ensure(&[setup::LAB])?;
    let only_utils = setup::installed("qemu-img") && !setup::installed("qemu-system-x86_64");
    if only_utils && setup::installed("apt-get") {
        install_matching_versions()?;
    }
    setup::ensure(&[setup::MACHINES])
}

/// A `qemu-utils` from backports conflicts with the emulator of the stable release, so both are
/// installed in the version that apt offers for the emulator.
fn install_matching_versions() -> Result<()> {
    cargo::run(Command::new("apt-get").args(["update", "--quiet", "--quiet"]))?;
    let mut show = Command::new("apt-cache");
    let shown = show.args(["show", "--no-all-versions", "qemu-system-x86"]).output();
    let shown = String::from_utf8(shown.context("running apt-cache")?.stdout)?;
    let version = shown.lines().find_map(|line| line.strip_prefix("Version: "));
    let version = version.context("apt offers no package qemu-system-x86")?;
    eprintln!("    installing qemu-system-x86 and qemu-utils in version {version}");
    let mut install = Command::new("apt-get");
    install.args(["install", "--yes", "--quiet", "--quiet", "--no-install-recommends"]);
    install.args(["--no-remove", "--allow-downgrades", "qemu-system-x86"]);
    cargo::run(
        install.arg(format!("qemu-utils={version}")).env("DEBIAN_FRONTEND", "noninteractive"),
    )
}
