//! The chores of the second month: replacing, upgrading and rebooting servers. `clusterctl` is killed at each kind of step,
//! and the same command is run again.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_vmlab::QemuAccelerator;
use xtask::cargo;

use super::super::cluster::ensure_same_tasks;
use super::visitors::{self, DnsHook};
use super::{
    EntryPoint, FirstDay, HttpClient, MaintenanceOptions, VOLUME, health, previous_release,
    print_progress, provision, wait_for_current_copy,
};
use crate::probe;

const SITE: &str = "site";
/// Number of times that a command may refuse to begin, because the interrupted run has left a server rebooting.
const MAX_REFUSALS: usize = 60;
/// Time for which the previous release must serve the visitors without a failure before it is upgraded.
const WARM_UP: Duration = Duration::from_secs(30);

impl FirstDay<'_> {
    pub(super) fn replace_only_server(&mut self) -> Result<()> {
        let (drill, [old, new]) = (&self.drill, <&[_; 2]>::try_from(self.drill.lab.machines())?);
        drill.ctl(&format!("node update --label-add disk=ssd {}", old.name()))?;
        // The image of this service is in no registry, and no task has it or its volume during the move.
        self.load_web_image()?;
        drill.create_with_script("idle", "--mount source=archive,target=/data", "true")?;
        drill.exec("idle", "echo kept >/data/file")?;
        drill.ctl("service scale idle=0")?;
        let packages = self.package_dir.display();
        self.under_writes(|| {
            self.run_with_kills(&format!(
                "node replace {} root@{} --packages {packages}",
                old.name(),
                new.name()
            ))
        })?;

        drill.lab.shut_down(&old.name())?;
        drill.wait_until_off(&old.name())?;
        let nodes = drill.ctl_list("node ls")?;
        ensure!(
            nodes.len() == 2 && nodes.iter().all(|node| node["name"] == new.name()),
            "the nodes are {nodes:?}"
        );
        ensure!(
            nodes.iter().any(|node| node["labels"]["disk"] == "ssd"),
            "the label is missing: {nodes:?}"
        );
        drill.ctl(&format!("service scale {} idle=1", drill.wait_options()))?;
        ensure!(
            drill.exec("idle", "cat /data/file")?.trim() == "kept",
            "the idle volume has lost its file"
        );
        drill.shell(&new.name(), "test -e /var/lib/cluster-manager/admin.json")?;
        drill.lab.power_on(&old.name())?;
        drill.lab.wait_for_ssh(&old.name())?;
        drill.shell(&old.name(), "! systemctl is-active cluster-manager cluster-worker && test -d /var/lib/cluster-worker/parts")?;
        self.check_no_maintenance()
    }

    pub(super) fn upgrade_and_reboot(&mut self, options: &MaintenanceOptions) -> Result<()> {
        let (drill, lab) = (&self.drill, self.drill.lab);
        let previous_dir = match &options.previous {
            Some(dir) => Some(crate::absolute_path(dir)?),
            None => previous_release::pack(self.package_dir, &lab.run_dir().join("previous"))?,
        };
        // Three emulated machines on two cores cannot serve the full rate and install packages at once.
        let rate = options.rate.unwrap_or(match lab.accelerator() {
            QemuAccelerator::Kvm => 200,
            QemuAccelerator::Emulation => 50,
        });
        // A starting worker tests each installed runtime. Under emulation, the test of gVisor stalls a machine for up to a
        // minute. The image has gVisor only for the drill; a plain server does not.
        for server in lab.machines() {
            drill.shell(&server.name(), "rm /usr/bin/runsc")?;
        }
        let mut init = provision::ctl(lab);
        init.args(["cluster", "init", "--packages"])
            .arg(previous_dir.as_deref().unwrap_or(self.package_dir))
            .arg("--ssh");
        cargo::run(
            init.args(lab.machines().iter().map(|server| format!("root@{}", server.name()))),
        )?;
        let tasks = self.create_site()?;
        let hook = DnsHook::start(lab)?;
        if previous_dir.is_some() {
            // On slow machines, the ingress of 0.4.0 can fail requests while it opens its first connections to other
            // workers. Those failures precede the upgrade, so they must not count against it.
            drill.retry("the previous release to answer every request", || {
                visitors::ensure_no_failure(lab, &hook, rate, || {
                    std::thread::sleep(WARM_UP);
                    Ok(())
                })
            })?;
            let command = format!("cluster upgrade --packages {}", self.package_dir.display());
            visitors::ensure_no_failure(lab, &hook, rate, || self.run_with_kills(&command))?;
            ensure_same_tasks(&tasks, &drill.running_task_ids(SITE)?, "the upgrade")?;
            self.check_no_maintenance()?;
        }

        self.deploy()?;
        for server in lab.machines() {
            drill.ctl(&format!(
                "node update --public-address {} {}",
                server.address(),
                server.name()
            ))?;
        }
        drill.ctl(&format!("cluster update --dns-provider hook --acme-dns-url {}", hook.url))?;
        wait_for_current_copy(drill, VOLUME)?;
        visitors::ensure_no_failure(lab, &hook, rate, || {
            self.under_writes(|| self.run_with_kills("node reboot --all"))
        })?;
        for server in lab.machines() {
            let boots = drill.shell(&server.name(), "journalctl --quiet --list-boots | wc -l")?;
            ensure!(boots.trim() == "2", "{} has booted {boots} times", server.name());
        }
        let nodes: BTreeSet<String> =
            drill.running_task_rows(SITE)?.iter().map(|task| task["node"].to_string()).collect();
        ensure!(nodes.len() == 3, "the replicas run on {nodes:?}");
        self.check_no_maintenance()?;
        health::check(drill)
    }

    /// Creates the site, and returns the IDs of its tasks. The commands are retried, because the managers of the previous
    /// release can lose their leader on slow machines.
    fn create_site(&self) -> Result<Vec<String>> {
        let drill = &self.drill;
        drill.retry("the image", || self.load_web_image())?;
        drill.retry("the site", || {
            if drill.ctl_list("service ls")?.is_empty() {
                let options = format!("--replicas 3 --route {},tls=off", visitors::HOST);
                drill.create_service(SITE, &options)?;
            }
            let tasks = drill.running_task_ids(SITE)?;
            ensure!(tasks.len() == 3, "only the tasks {tasks:?} run");
            Ok(tasks)
        })
    }

    pub(super) fn load_web_image(&self) -> Result<()> {
        provision::ctl_output(
            self.drill.lab,
            &["image", "load", &xtask::image::build()?.to_string_lossy()],
        )
        .map(drop)
    }

    pub(super) fn check_no_maintenance(&self) -> Result<()> {
        let nodes = self.drill.ctl_list("node ls")?;
        ensure!(
            nodes.iter().all(|node| node["availability"] == "active"),
            "a server is still drained: {nodes:?}"
        );
        // The record of a command that did not end it would raise its warning only after this time.
        std::thread::sleep(Duration::from_secs(25));
        let warnings = self.drill.ctl_json("cluster info")?["warning_details"].to_string();
        ensure!(!warnings.contains("maintenance_interrupted"), "{warnings}");
        Ok(())
    }

    /// Signs the guest book during `action`, through any server. No acknowledged entry may be missing afterwards.
    pub(super) fn under_writes(&self, action: impl FnOnce() -> Result<()>) -> Result<()> {
        let (drill, lab) = (&self.drill, self.drill.lab);
        let clients = lab
            .machines()
            .iter()
            .map(|server| HttpClient::new(lab, server, EntryPoint::Route))
            .collect::<Result<Vec<_>>>()?;
        let (mut acknowledged, mut attempts) = (Vec::new(), 0);
        let sign = || {
            attempts += 1;
            std::thread::sleep(Duration::from_secs(1));
            let guest = format!("writer-{attempts}");
            acknowledged.extend(
                clients[attempts % clients.len()]
                    .post("/", &format!("name={guest}"))
                    .ok()
                    .map(|_| guest),
            );
        };
        probe::repeat_during(sign, action)?;
        let rows = drill.retry("the guests", || {
            provision::ctl_output(
                lab,
                &[
                    "exec",
                    "-u",
                    "postgres",
                    "guestbook_db",
                    "psql",
                    "-tAc",
                    "SELECT name FROM guests",
                ],
            )
        })?;
        let stored: BTreeSet<&str> = rows.lines().collect();
        let lost: Vec<&String> =
            acknowledged.iter().filter(|guest| !stored.contains(guest.as_str())).collect();
        ensure!(
            lost.is_empty() && !acknowledged.is_empty(),
            "of {} acknowledged entries, these are lost: {lost:?}",
            acknowledged.len()
        );
        println!(
            "    {} of {attempts} entries were acknowledged, and none of them is lost",
            acknowledged.len()
        );
        Ok(())
    }

    /// Runs a command until it succeeds, and kills it whenever it announces a new kind of step.
    pub(super) fn run_with_kills(&self, line: &str) -> Result<()> {
        let (started, mut seen_steps, mut refusals) = (Instant::now(), BTreeSet::new(), 0);
        loop {
            let mut command = provision::ctl(self.drill.lab);
            let mut child = command
                .args(line.split(' '))
                .arg("--yes")
                .stderr(Stdio::piped())
                .spawn()
                .context("running clusterctl")?;
            let (mut is_killed, mut has_changed_nothing) = (false, false);
            for line in
                BufReader::new(child.stderr.take().context("clusterctl has no output")?).lines()
            {
                let line = line?;
                print_progress(started, &line);
                has_changed_nothing |=
                    line.starts_with("error:") && line.contains("nothing was changed");
                // A step is announced as `SERVER: VERBing …`.
                let step = line
                    .split_once(": ")
                    .filter(|(server, _)| server.contains("worker-") && !server.contains(' '))
                    .map(|(_, step)| step);
                let kind = step.map(|step| {
                    step.split(' ').take_while(|word| !word.contains("worker-")).collect::<Vec<_>>()
                });
                if kind.is_some_and(|words| {
                    words.first().is_some_and(|verb| verb.ends_with("ing"))
                        && seen_steps.insert(words.concat())
                }) {
                    // The step gets time to begin.
                    std::thread::sleep(Duration::from_secs(2));
                    is_killed = child.kill().is_ok();
                    print_progress(started, "clusterctl is killed");
                    break;
                }
            }
            if child.wait()?.success() {
                return Ok(());
            }
            refusals += usize::from(!is_killed);
            ensure!(
                is_killed
                    || has_changed_nothing && !seen_steps.is_empty() && refusals < MAX_REFUSALS,
                "`clusterctl {line}` has failed"
            );
            std::thread::sleep(Duration::from_secs(if is_killed { 0 } else { 10 }));
        }
    }
}
