//! Installs qemu and the other tools that the lab needs on the host.

use std::process::Command;

use anyhow::{Context, Result};
use xtask::{cargo, setup};

pub fn ensure() -> Result<()> {
    setup::ensure_root_and_tools(&[setup::LAB])?;
    let only_utils = setup::has_binary("qemu-img") && !setup::has_binary("qemu-system-x86_64");
    if only_utils && setup::has_binary("apt-get") {
        install_matching_versions()?;
    }
    setup::ensure_root_and_tools(&[setup::VM_LAB])
}

/// A `qemu-utils` from backports conflicts with the emulator of the stable release, so both are
/// installed in the version that apt offers for the emulator.
fn install_matching_versions() -> Result<()> {
    cargo::run(Command::new("apt-get").args(["update", "--quiet", "--quiet"]))?;
    let mut show = Command::new("apt-cache");
    let output = show.args(["show", "--no-all-versions", "qemu-system-x86"]).output();
    let output = String::from_utf8(output.context("running apt-cache")?.stdout)?;
    let version = output.lines().find_map(|line| line.strip_prefix("Version: "));
    let version = version.context("apt offers no package qemu-system-x86")?;
    eprintln!("    installing qemu-system-x86 and qemu-utils in version {version}");
    let mut install = Command::new("apt-get");
    install.args(["install", "--yes", "--quiet", "--quiet", "--no-install-recommends"]);
    install.args(["--no-remove", "--allow-downgrades", "qemu-system-x86"]);
    cargo::run(
        install.arg(format!("qemu-utils={version}")).env("DEBIAN_FRONTEND", "noninteractive"),
    )
}
