//! Tests upgrades of our packages and of the system under load. The daemons are replaced, while the containers and
//! their shims keep running.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cluster_vmlab::{GuestRelease, VirtualMachine, VmRole};
use xtask::cargo;

use super::super::client::{EntryPoint, HttpClient, ROUTE_HOST};
use super::super::probe::{self, RequestStats};
use super::super::{apt, provision};
use super::cluster::ensure_same_tasks;
use super::counter::CounterService;
use super::{DrillContext, print_progress};

const SERVICE: &str = "loaded";
const PORT: u16 = 85;

/// A command that prints the PIDs of the tasks' processes and of their parents, the shims.
const TASK_PIDS: &str = "ps -C web -o ppid=,pid=";
const SHIM_PIDS: &str = "pgrep -x cluster-shim";

pub(super) fn package_upgrade(drill: &DrillContext<'_>) -> Result<()> {
    let packages = newer_packages(drill)?;
    let containers = |machine: &VirtualMachine| list_processes(drill, machine, TASK_PIDS);
    under_load(drill, "the upgrade", || {
        let shims = provision::workers(drill.lab)
            .map(|worker| Ok((worker, list_processes(drill, worker, SHIM_PIDS)?)))
            .collect::<Result<Vec<_>>>()?;
        roll_out(drill, |machine| {
            let (name, before) = (machine.name(), containers(machine)?);
            ensure!(
                machine.role == VmRole::Manager || before.contains("cluster-shim"),
                "{name}: no task with a shim was found before the upgrade:\n{before}"
            );
            install(drill, machine, &packages)?;
            let after = containers(machine)?;
            ensure!(
                before == after,
                "{name}: the upgrade touched containers:\n{before}became\n{after}"
            );
            Ok(())
        })?;
        shims
            .iter()
            .try_for_each(|(worker, before)| wait_for_new_shims_to_exit(drill, worker, before))
    })
}

/// Returns a line for each process whose PID the command prints. PID, start time in ticks since boot, and name together
/// identify a process uniquely.
fn list_processes(
    drill: &DrillContext<'_>,
    machine: &VirtualMachine,
    pids: &str,
) -> Result<String> {
    let script = format!(
        "for pid in $({pids}); do \
         echo \"$pid $(cut -d ' ' -f 22 /proc/$pid/stat) $(cat /proc/$pid/comm)\"; done"
    );
    Ok(drill.lab.script(&machine.name(), &script)?)
}

/// A restarted worker probes its runtimes with short-lived containers, so a new shim is a leak only if it stays.
fn wait_for_new_shims_to_exit(
    drill: &DrillContext<'_>,
    worker: &VirtualMachine,
    before: &str,
) -> Result<()> {
    drill.retry("the exit of all shims without a task", || {
        let after = list_processes(drill, worker, SHIM_PIDS)?;
        let leaked: Vec<&str> =
            after.lines().filter(|shim| !before.lines().any(|old| old == *shim)).collect();
        ensure!(leaked.is_empty(), "{}: the upgrade leaked shims: {leaked:?}", worker.name());
        Ok(())
    })
}

/// Returns the packages of `--upgrade`, or else the installed packages repacked with a higher version.
pub(super) fn newer_packages(drill: &DrillContext<'_>) -> Result<provision::PackageSet> {
    match drill.upgrade_dir {
        Some(dir) => provision::PackageSet::find(dir),
        None => repack_installed(drill),
    }
}

/// Calls `upgrade` for each machine as docs/guides/upgrade.md describes: managers first.
pub(super) fn roll_out(
    drill: &DrillContext<'_>,
    upgrade: impl Fn(&VirtualMachine) -> Result<()>,
) -> Result<()> {
    provision::managers(drill.lab).chain(provision::workers(drill.lab)).try_for_each(upgrade)
}

/// Restarts system services as a system update does. Debian's nftables service flushes all rules when it starts.
pub(super) fn system_update(drill: &DrillContext<'_>) -> Result<()> {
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

/// Upgrades the home of a volume as Debian's release notes describe, and boots its new kernel. The machine stays upgraded.
pub(super) fn debian_upgrade(drill: &DrillContext<'_>) -> Result<()> {
    if drill.lab.system().release != GuestRelease::Debian12 {
        println!("    left out: it needs a lab with --system debian-12");
        return Ok(());
    }
    let counter = CounterService::create(drill, ",size=128M,snapshots=1")?;
    let (started, home) = (Instant::now(), counter.home()?);
    counter.write()?;
    under_load(drill, "the upgrade to Debian 13", || {
        apt::run(drill.lab, drill.lab.machine(&home)?, GuestRelease::Debian13, "full-upgrade")
    })?;
    print_progress(started, &format!("{home} has the packages of Debian 13"));
    drill.lab.select_installed_kernel(&home)?;
    counter.ensure_no_loss_during(|| {
        drill.lab.shut_down(&home)?;
        drill.wait_until_off(&home)?;
        drill.power_on(&home)
    })?;
    let kernel = drill.shell(&home, "uname -r")?;
    ensure!(kernel.contains("deb13"), "{home} has booted Linux {kernel}");
    drill.retry("the network", || drill.ctl(&format!("network check {SERVICE} {SERVICE}:80")))?;
    print_progress(
        started,
        &format!("{home} runs Linux {kernel}, and has its volume and its network"),
    );
    Ok(())
}

/// Sends requests to a published port and to a route during `action`. No request may be lost and no task replaced, and
/// afterwards every worker must respond.
fn under_load(
    drill: &DrillContext<'_>,
    operation: &str,
    action: impl FnOnce() -> Result<()>,
) -> Result<()> {
    drill.create_service(
        SERVICE,
        &format!("--mode global --publish {PORT}:80 --route {ROUTE_HOST}"),
    )?;
    let tasks = drill.running_task_ids(SERVICE)?;
    let clients = |entry| -> Result<Vec<HttpClient<'_>>> {
        drill.workers().iter().map(|worker| HttpClient::new(drill.lab, worker, entry)).collect()
    };
    let (by_port, by_route) =
        (clients(EntryPoint::Port(PORT))?, drill.retry("a CA", || clients(EntryPoint::Route))?);
    let request_all =
        || by_port.iter().chain(&by_route).try_for_each(|client| client.get("/").map(drop));
    drill.retry("responses through every worker", request_all)?;
    let mut stats =
        [("published port", RequestStats::default()), ("route", RequestStats::default())];
    let request = || {
        stats[0].1.send_request(&by_port);
        stats[1].1.send_request(&by_route);
    };
    probe::repeat_during(request, action)?;
    for (entry, RequestStats { sent: made, failed_over: elsewhere, lost }) in stats {
        ensure!(lost.is_empty(), "requests to the {entry} were lost: {}", lost.join("; "));
        println!(
            "    {made} requests to the {entry}: none lost, {elsewhere} retried at another worker"
        );
    }
    request_all()?;
    ensure_same_tasks(&tasks, &drill.running_task_ids(SERVICE)?, operation)
}

/// Installs the packages on one machine, and checks that its daemon was restarted.
pub(super) fn install(
    drill: &DrillContext<'_>,
    machine: &VirtualMachine,
    packages: &provision::PackageSet,
) -> Result<()> {
    let (lab, name, unit) = (drill.lab, machine.name(), provision::package_name(machine.role));
    let files = packages.for_machine(machine)?;
    let paths: Vec<&Path> = files.iter().map(|file| file.as_path()).collect();
    lab.script(&name, "rm -rf /root/upgrade && mkdir /root/upgrade")?;
    lab.copy(&name, &paths, "/root/upgrade")?;
    let pid_command = format!("systemctl show --property MainPID --value {unit}");
    let old_pid = lab.script(&name, &pid_command)?;
    let started = Instant::now();
    let dpkg_output = lab.script(&name, "dpkg --install /root/upgrade/*.deb 2>&1")?;
    let elapsed = started.elapsed();
    drill.wait_ready()?;

    let active = lab.script(&name, &format!("systemctl is-active {unit} || true"))?;
    ensure!(
        active.trim() == "active",
        "{name}: {unit} is {}; dpkg printed:\n{dpkg_output}",
        active.trim()
    );
    let new_pid = lab.script(&name, &pid_command)?;
    ensure!(
        old_pid != new_pid,
        "{name}: the upgrade did not restart {unit}; dpkg printed:\n{dpkg_output}"
    );
    let version =
        lab.script(&name, &format!("dpkg-query --show --showformat '${{Version}}' {unit}"))?;
    let expected = control_field(files[0], "Version")?;
    ensure!(version == expected, "{name} has {unit} {version} and not {expected}");
    print_progress(
        started,
        &format!("{name} has {unit} {version} (dpkg took {:.1} s)", elapsed.as_secs_f64()),
    );
    Ok(())
}

/// Repacks the packages that were installed on the VMs with a higher version.
fn repack_installed(drill: &DrillContext<'_>) -> Result<provision::PackageSet> {
    let work_dir = drill.lab.run_dir().join("upgrade.d");
    if work_dir.exists() {
        fs::remove_dir_all(&work_dir)
            .with_context(|| format!("removing {}", work_dir.display()))?;
    }
    fs::create_dir(&work_dir).with_context(|| format!("creating {}", work_dir.display()))?;
    let out = work_dir.join("packages");
    fs::create_dir(&out).with_context(|| format!("creating {}", out.display()))?;
    for package in provision::saved_packages(drill.lab)?.files {
        repack(&package, &work_dir.join("tree"), &out)?;
    }
    provision::PackageSet::find(&out)
}

fn repack(package: &Path, tree: &Path, out: &Path) -> Result<()> {
    cargo::run(Command::new("dpkg-deb").arg("--raw-extract").arg(package).arg(tree))?;
    let control = tree.join("DEBIAN/control");
    let text =
        fs::read_to_string(&control).with_context(|| format!("reading {}", control.display()))?;
    fs::write(&control, with_newer_version(&text)?)
        .with_context(|| format!("writing {}", control.display()))?;
    // Of the formats that dpkg supports, gzip is the fastest to unpack on emulated VMs.
    let mut build = Command::new("dpkg-deb");
    build.args(["-Zgzip", "-z1", "--root-owner-group", "--build"]).arg(tree).arg(out);
    cargo::run(build.stdout(std::process::Stdio::null()))?;
    fs::remove_dir_all(tree).with_context(|| format!("removing {}", tree.display()))
}

/// Appends `+drill` to the version in a control file. Debian sorts a version with such a suffix above the original.
fn with_newer_version(control: &str) -> Result<String> {
    ensure!(control.lines().any(|line| line.starts_with("Version: ")), "no version in {control:?}");
    let bump = |line: &str| match line.strip_prefix("Version: ") {
        Some(version) => format!("Version: {version}+drill\n"),
        None => format!("{line}\n"),
    };
    Ok(control.lines().map(bump).collect())
}

fn control_field(package: &PathBuf, name: &str) -> Result<String> {
    let output = Command::new("dpkg-deb").arg("--field").arg(package).arg(name).output();
    let output = output.context("running dpkg-deb")?;
    ensure!(output.status.success(), "{} is not a package", package.display());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_bump_changes_only_the_version_field() {
        let text = "Package: a\nVersion: 0.1.0-1\nDescription: x\n Version: no\n";
        let expected = "Package: a\nVersion: 0.1.0-1+drill\nDescription: x\n Version: no\n";
        assert_eq!(with_newer_version(text).unwrap(), expected);
        assert!(with_newer_version("Package: a\n").is_err());
    }
}
