//! Smoke test of the installed packages under systemd. It follows a new user's first steps (bootstrap a cluster, join
//! it, run a web server), and checks the guarantees of the units.
//!
//! The test boots a fresh Debian chroot in its own network, mount and PID namespaces, which are removed afterwards.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::check::DebianChroot;
use crate::image;
use crate::setup;

const BOOT_SCRIPT: &str = include_str!("trial/boot.sh");
const TEST_SCRIPT: &str = include_str!("trial/first-steps.sh");
const TEST_UNIT: &str = include_str!("trial/first-steps.service");
/// The dependencies of our packages.
const DEPENDENCIES: &str = "systemd,nftables";

pub fn run(debs: &[PathBuf]) -> Result<()> {
    setup::ensure_root_and_tools(&[setup::LAB])?;
    let image = image::build()?;
    // Use /var/tmp, because not every file system can hold container layers.
    let dir = tempfile::tempdir_in("/var/tmp").context("creating a directory")?;
    let chroot = DebianChroot::bootstrap(dir.path(), "essential", DEPENDENCIES)?;
    chroot.dpkg("--install", debs)?;
    let test_dir = chroot.path("/trial");
    fs::create_dir(&test_dir).context("creating a directory")?;
    fs::copy(image, test_dir.join("web.tar")).context("copying the image")?;
    let script = test_dir.join("first-steps.sh");
    fs::write(&script, TEST_SCRIPT).context("writing a script")?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))
        .context("making a script executable")?;
    fs::write(chroot.path("/usr/lib/systemd/system/first-steps.service"), TEST_UNIT)
        .context("writing a unit")?;

    let cgroup = format!("cluster-trial-{}", std::process::id());
    let mut boot = Command::new("unshare");
    boot.args(["--net", "--mount", "--propagation", "private", "--uts", "--ipc", "--pid"]);
    boot.args(["--fork", "--kill-child", "sh", "-c", BOOT_SCRIPT, "boot"]).arg(chroot.path("/"));
    boot.args([&cgroup, "first-steps.service"]).stdin(Stdio::null());
    let output = boot.output().context("running unshare")?;
    remove_cgroups(&cgroup)?;
    let log = fs::read_to_string(test_dir.join("said")).unwrap_or_default();
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the smoke test failed ({}):\n{log}{stderr}", output.status);
    // systemd also exits successfully if it is stopped before it has run anything.
    ensure!(log.lines().last() == Some("done"), "the smoke test did not complete:\n{log}{stderr}");
    println!("    systemd of a fresh Debian 12 runs a service with what the packages installed");
    Ok(())
}

/// Removes the cgroup `name` from every hierarchy, children first.
fn remove_cgroups(name: &str) -> Result<()> {
    let mut find = Command::new("find");
    find.args(["/sys/fs/cgroup", "-depth", "-type", "d", "-path", &format!("*/{name}")]);
    find.args(["-o", "-type", "d", "-path", &format!("*/{name}/*")]);
    let output = find.output().context("running find")?;
    for dir in String::from_utf8_lossy(&output.stdout).lines() {
        fs::remove_dir(Path::new(dir)).with_context(|| format!("removing {dir}"))?;
    }
    Ok(())
}
