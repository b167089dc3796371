//! What the steps do with the cluster: commands, services, tasks, and waiting.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_vmlab::Machine;
use serde_json::Value;

use super::super::form;
use super::Drill;

/// With KVM. Emulation gets a multiple of it.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Each attempt takes processor time from the emulated machines.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Options of `service create` that give a task the programs of its machine. The image contains
/// only the web app.
pub(super) const TOOLS: &str = "--env PATH=/usr/bin \
    --mount type=bind,source=/usr,target=/usr,readonly \
    --mount type=bind,source=/usr/lib,target=/lib,readonly \
    --mount type=bind,source=/usr/lib64,target=/lib64,readonly";

impl Drill<'_> {
    /// Runs clusterctl with these words.
    pub(super) fn ctl(&self, words: &str) -> Result<String> {
        form::ctl_output(self.lab, &words.split_whitespace().collect::<Vec<_>>())
    }

    pub(super) fn json(&self, words: &str) -> Result<Value> {
        form::ctl_json(self.lab, &words.split_whitespace().collect::<Vec<_>>())
    }

    pub(super) fn list(&self, words: &str) -> Result<Vec<Value>> {
        serde_json::from_value(self.json(words)?)
            .with_context(|| format!("clusterctl {words} printed no list"))
    }

    /// Options that make a command wait until its tasks run, and no longer.
    pub(super) fn wait_options(&self) -> String {
        format!("--quiet --settle 0s --wait-timeout {}s", self.timeout().as_secs())
    }

    /// Creates a service of the web app, and waits until it runs.
    pub(super) fn create(&self, name: &str, options: &str) -> Result<()> {
        let wait = self.wait_options();
        self.ctl(&format!("service create {wait} --name {name} {options} web:1")).map(drop)
    }

    /// Like `create`, but the task also runs a shell script beside the web app.
    pub(super) fn create_with_script(&self, name: &str, options: &str, script: &str) -> Result<()> {
        let wait = self.wait_options();
        let words = format!(
            "service create {wait} --name {name} {TOOLS} {options} --entrypoint /usr/bin/sh web:1 -c"
        );
        let script = format!("{script} & exec /web");
        let args: Vec<&str> = words.split_whitespace().chain([script.as_str()]).collect();
        form::ctl_output(self.lab, &args).map(drop)
    }

    /// Runs a shell script in the task of a service that has [`TOOLS`].
    pub(super) fn exec(&self, service: &str, script: &str) -> Result<String> {
        let output = form::ctl_output(self.lab, &["exec", service, "/usr/bin/sh", "-ec", script])?;
        Ok(output.trim().to_owned())
    }

    /// Runs a shell script on a machine.
    pub(super) fn shell(&self, machine: &str, script: &str) -> Result<String> {
        Ok(self.lab.script(machine, &format!("set -e; {script}"))?.trim().to_owned())
    }

    /// The tasks of a service that should run and do.
    fn running(&self, service: &str) -> Result<Vec<Value>> {
        let mut tasks = self.list(&format!("service ps {service}"))?;
        tasks.retain(|task| {
            task["desired_state"] == "running" && task["observed_state"] == "running"
        });
        Ok(tasks)
    }

    /// Their ids, sorted.
    pub(super) fn running_tasks(&self, service: &str) -> Result<Vec<String>> {
        let tasks = self.running(service)?;
        let mut ids = tasks.iter().map(|task| text(&task["id"])).collect::<Result<Vec<_>>>()?;
        ids.sort();
        Ok(ids)
    }

    /// A field of the service's first running task.
    pub(super) fn task_field(&self, service: &str, field: &str) -> Result<String> {
        let tasks = self.running(service)?;
        text(&tasks.first().with_context(|| format!("no task of {service} runs"))?[field])
    }

    pub(super) fn workers(&self) -> Vec<Machine> {
        form::workers(self.lab).cloned().collect()
    }

    /// The workers whose machines have power.
    pub(super) fn powered_workers(&self) -> Vec<Machine> {
        let workers = self.workers();
        let powered = self.lab.status().into_iter().filter(|status| status.pid.is_some());
        powered.map(|status| status.machine).filter(|machine| workers.contains(machine)).collect()
    }

    /// The first part of a volume, as `volume inspect` shows it.
    pub(super) fn part(&self, volume: &str) -> Result<Value> {
        Ok(self.json(&format!("volume inspect {volume}"))?["parts"][0].take())
    }

    /// The name of the worker that has the first part of a volume.
    pub(super) fn home(&self, volume: &str) -> Result<String> {
        text(&self.part(volume)?["node"])
    }

    /// The first worker that does not have this name.
    pub(super) fn other_worker(&self, name: &str) -> Result<String> {
        let mut names = form::workers(self.lab).map(Machine::name);
        names.find(|other| other != name).context("the lab has only one worker")
    }

    /// Switches a machine on, and waits until it accepts ssh and all nodes are ready.
    pub(super) fn power_on(&self, name: &str) -> Result<()> {
        self.lab.power_on(name)?;
        self.lab.wait(name)?;
        self.wait_ready()
    }

    /// Reboots a machine, and waits until it is back and all nodes are ready.
    pub(super) fn reboot(&self, name: &str) -> Result<()> {
        let boot_id = || self.shell(name, "cat /proc/sys/kernel/random/boot_id");
        let old_boot = boot_id()?;
        self.lab.reboot(name)?;
        self.retry("the next boot", || {
            ensure!(boot_id()? != old_boot, "{name} has not shut down");
            Ok(())
        })?;
        self.wait_ready()
    }

    pub(super) fn wait_ready(&self) -> Result<()> {
        form::wait_ready(self.lab, self.timeout())
    }

    pub(super) fn timeout(&self) -> Duration {
        TIMEOUT * self.lab.accelerator().patience().min(4) * self.timeout_factor
    }

    /// Repeats `act` until it succeeds, or returns its last error after the timeout.
    pub(super) fn retry<T>(&self, what: &str, mut act: impl FnMut() -> Result<T>) -> Result<T> {
        let begin = Instant::now();
        loop {
            match act() {
                Ok(done) => return Ok(done),
                Err(error) if begin.elapsed() > self.timeout() => {
                    return Err(error.context(format!("waited {:?} for {what}", self.timeout())));
                }
                Err(_) => thread::sleep(RETRY_INTERVAL),
            }
        }
    }
}

pub(super) fn text(value: &Value) -> Result<String> {
    value.as_str().map(str::to_owned).with_context(|| format!("expected a string, found {value}"))
}

/// Fails unless the same tasks run after `what` as before.
pub(super) fn ensure_untouched(before: &[String], after: &[String], what: &str) -> Result<()> {
    ensure!(!before.is_empty(), "no task ran before {what}");
    ensure!(before == after, "{what} replaced tasks: {before:?} became {after:?}");
    Ok(())
}
