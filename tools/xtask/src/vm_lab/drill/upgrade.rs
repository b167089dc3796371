//! Upgrades of our packages and of the system, under load. The daemons are replaced, while the
//! containers and their shims remain the same processes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cluster_vmlab::{Accelerator, Machine};

use crate::cargo;

use super::super::client::{Client, Entry, HOST};
use super::super::form;
use super::super::visit::{self, Visits};
use super::cluster::ensure_untouched;
use super::{Drill, report};

const SERVICE: &str = "loaded";
const PORT: u16 = 85;
/// An emulated worker can take half a minute to restart.
const LEASE_DURING_UPGRADE: &str = "2m";

/// Process id, start time in ticks since boot, and name: together nobody else's.
const CONTAINERS: &str = "for pid in $(pgrep -x 'web|cluster-shim'); do \
     echo \"$pid $(cut -d ' ' -f 22 /proc/$pid/stat) $(cat /proc/$pid/comm)\"; done";

pub(super) fn packages(drill: &Drill<'_>) -> Result<()> {
    let packages = newer_packages(drill)?;
    let containers = |machine: &Machine| drill.lab.script(&machine.name(), CONTAINERS);
    under_load(drill, "the upgrade", || {
        roll_out(drill, |machine| {
            let before = containers(machine)?;
            install(drill, machine, &packages)?;
            let (name, after) = (machine.name(), containers(machine)?);
            ensure!(
                before == after,
                "{name}: the upgrade touched containers:\n{before}became\n{after}"
            );
            Ok(())
        })
    })
}

/// The packages of `--upgrade`, or else the installed ones with a higher version.
pub(super) fn newer_packages(drill: &Drill<'_>) -> Result<form::Packages> {
    match drill.upgrade {
        Some(folder) => form::Packages::find(folder),
        None => newer(drill),
    }
}

/// Calls `upgrade` for each machine as docs/upgrades.md says: managers first, and with a longer lease
/// while slow workers restart.
pub(super) fn roll_out(drill: &Drill<'_>, upgrade: impl Fn(&Machine) -> Result<()>) -> Result<()> {
    form::managers(drill.lab).try_for_each(&upgrade)?;
    let lease_ms = drill.json("cluster info")?["lease_ms"].clone();
    if drill.lab.accelerator() == Accelerator::Emulation {
        drill.ctl(&format!("cluster update --lease {LEASE_DURING_UPGRADE}"))?;
    }
    let upgraded = form::workers(drill.lab).try_for_each(upgrade);
    drill.ctl(&format!("cluster update --lease {lease_ms}ms"))?;
    upgraded
}

/// Debian's nftables service flushes all rules when it starts.
pub(super) fn system(drill: &Drill<'_>) -> Result<()> {
    let restart = "systemctl restart nftables systemd-networkd; systemctl daemon-reexec";
    under_load(drill, "the restarts", || {
        for machine in drill.lab.machines() {
            drill.shell(&machine.name(), restart)?;
            drill.wait_ready()?;
        }
        Ok(())
    })?;
    drill.ctl(&format!("network check {SERVICE} {SERVICE}:80")).map(drop)
}

/// Sends requests to a published port and to a route during `act`. No request may be lost and no
/// task replaced, and afterwards every worker must answer.
fn under_load(drill: &Drill<'_>, what: &str, act: impl FnOnce() -> Result<()>) -> Result<()> {
    drill.create(SERVICE, &format!("--mode global --publish {PORT}:80 --route {HOST}"))?;
    let tasks = drill.running_tasks(SERVICE)?;
    let clients = |entry| -> Result<Vec<Client<'_>>> {
        drill.workers().iter().map(|worker| Client::new(drill.lab, worker, entry)).collect()
    };
    let (by_port, by_route) =
        (clients(Entry::Port(PORT))?, drill.retry("a CA", || clients(Entry::Route))?);
    let ask_all =
        || by_port.iter().chain(&by_route).try_for_each(|client| client.get("/").map(drop));
    drill.retry("answers through every worker", ask_all)?;
    let mut all = [("published port", Visits::default()), ("route", Visits::default())];
    let request = || {
        all[0].1.add(&by_port);
        all[1].1.add(&by_route);
    };
    visit::repeat_during(request, act)?;
    for (entry, Visits { made, elsewhere, lost }) in all {
        ensure!(lost.is_empty(), "requests to the {entry} were lost: {}", lost.join("; "));
        println!(
            "    {made} requests to the {entry}: none lost, {elsewhere} retried at another worker"
        );
    }
    ask_all()?;
    ensure_untouched(&tasks, &drill.running_tasks(SERVICE)?, what)
}

/// Installs the packages on one machine, and checks that its daemon was restarted.
pub(super) fn install(
    drill: &Drill<'_>,
    machine: &Machine,
    packages: &form::Packages,
) -> Result<()> {
    let (lab, name, unit) = (drill.lab, machine.name(), form::package(machine.role));
    let files = packages.of(machine.role)?;
    let paths: Vec<&Path> = files.iter().map(|file| file.as_path()).collect();
    lab.script(&name, "rm -rf /root/upgrade && mkdir /root/upgrade")?;
    lab.copy(&name, &paths, "/root/upgrade")?;
    let pid = format!("systemctl show --property MainPID --value {unit}");
    let daemon = lab.script(&name, &pid)?;
    let begin = Instant::now();
    let said = lab.script(&name, "dpkg --install /root/upgrade/*.deb 2>&1")?;
    let took = begin.elapsed();
    drill.wait_ready()?;

    let active = lab.script(&name, &format!("systemctl is-active {unit} || true"))?;
    ensure!(active.trim() == "active", "{name}: {unit} is {}; dpkg said:\n{said}", active.trim());
    let daemon_now = lab.script(&name, &pid)?;
    ensure!(daemon != daemon_now, "{name}: the upgrade did not restart {unit}; dpkg said:\n{said}");
    let version =
        lab.script(&name, &format!("dpkg-query --show --showformat '${{Version}}' {unit}"))?;
    let wanted = field(files[0], "Version")?;
    ensure!(version == wanted, "{name} has {unit} {version} and not {wanted}");
    report(begin, &format!("{name} has {unit} {version} (dpkg took {:.1} s)", took.as_secs_f64()));
    Ok(())
}

/// The packages that were copied to the machines, with a version above theirs.
fn newer(drill: &Drill<'_>) -> Result<form::Packages> {
    let work = drill.lab.run_folder().join("upgrade.d");
    if work.exists() {
        fs::remove_dir_all(&work).with_context(|| format!("removing {}", work.display()))?;
    }
    fs::create_dir(&work).with_context(|| format!("creating {}", work.display()))?;
    let out = work.join("packages");
    fs::create_dir(&out).with_context(|| format!("creating {}", out.display()))?;
    for package in form::kept_packages(drill.lab)?.files {
        repack(&package, &work.join("tree"), &out)?;
    }
    form::Packages::find(&out)
}

fn repack(package: &Path, tree: &Path, out: &Path) -> Result<()> {
    cargo::run(Command::new("dpkg-deb").arg("--raw-extract").arg(package).arg(tree))?;
    let control = tree.join("DEBIAN/control");
    let text =
        fs::read_to_string(&control).with_context(|| format!("reading {}", control.display()))?;
    fs::write(&control, with_newer_version(&text)?)
        .with_context(|| format!("writing {}", control.display()))?;
    // Emulated machines unpack gzip fastest of what dpkg knows.
    let mut build = Command::new("dpkg-deb");
    build.args(["-Zgzip", "-z1", "--root-owner-group", "--build"]).arg(tree).arg(out);
    cargo::run(build.stdout(std::process::Stdio::null()))?;
    fs::remove_dir_all(tree).with_context(|| format!("removing {}", tree.display()))
}

/// Debian sorts a version with something after a plus above the one without.
fn with_newer_version(control: &str) -> Result<String> {
    ensure!(control.lines().any(|line| line.starts_with("Version: ")), "no version in {control:?}");
    let newer = |line: &str| match line.strip_prefix("Version: ") {
        Some(version) => format!("Version: {version}+drill\n"),
        None => format!("{line}\n"),
    };
    Ok(control.lines().map(newer).collect())
}

fn field(package: &PathBuf, name: &str) -> Result<String> {
    let output = Command::new("dpkg-deb").arg("--field").arg(package).arg(name).output();
    let output = output.context("running dpkg-deb")?;
    ensure!(output.status.success(), "{} is no package", package.display());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_version_changes() {
        let text = "Package: a\nVersion: 0.1.0-1\nDescription: x\n Version: no\n";
        let newer = "Package: a\nVersion: 0.1.0-1+drill\nDescription: x\n Version: no\n";
        assert_eq!(with_newer_version(text).unwrap(), newer);
        assert!(with_newer_version("Package: a\n").is_err());
    }
}
