//! Helpers for the drill's steps: running commands, creating services, inspecting tasks, and waiting.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_vmlab::{GuestArchitecture, VirtualMachine};
use serde_json::Value;

use super::super::provision;
use super::DrillContext;

/// The timeout with KVM. Under emulation it is multiplied.
const BASE_TIMEOUT: Duration = Duration::from_secs(60);
/// Retries are infrequent, because each attempt takes CPU time from the emulated VMs.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Options of `service create` that mount the VM's binaries into a task. The image contains only the web app.
pub(super) const HOST_TOOLS_OPTIONS: &str = "--env PATH=/usr/bin \
    --mount type=bind,source=/usr,target=/usr,readonly \
    --mount type=bind,source=/usr/lib,target=/lib,readonly \
    --mount type=bind,source=/usr/lib64,target=/lib64,readonly";

impl DrillContext<'_> {
    /// Runs clusterctl with these space-separated arguments.
    pub(super) fn ctl(&self, command: &str) -> Result<String> {
        provision::ctl_output(self.lab, &command.split_whitespace().collect::<Vec<_>>())
    }

    pub(super) fn ctl_json(&self, command: &str) -> Result<Value> {
        provision::ctl_json(self.lab, &command.split_whitespace().collect::<Vec<_>>())
    }

    pub(super) fn ctl_list(&self, command: &str) -> Result<Vec<Value>> {
        serde_json::from_value(self.ctl_json(command)?)
            .with_context(|| format!("clusterctl {command} printed no list"))
    }

    /// Options that make a command wait until its tasks run, and no longer.
    pub(super) fn wait_options(&self) -> String {
        format!("--quiet --settle 0s --wait-timeout {}s", self.timeout().as_secs())
    }

    /// Creates a service of the web app, and waits until it runs.
    pub(super) fn create_service(&self, name: &str, options: &str) -> Result<()> {
        let wait = self.wait_options();
        self.ctl(&format!("service create {wait} --name {name} {options} web:1")).map(drop)
    }

    /// Waits for the end of a worker's shutdown. Until then, powering it on does nothing.
    pub(super) fn wait_until_off(&self, name: &str) -> Result<()> {
        self.retry("the shutdown", || {
            ensure!(
                self.powered_workers().iter().all(|worker| worker.name() != name),
                "{name} is still on"
            );
            Ok(())
        })
    }

    /// Like `create_service`, but the task also runs a shell script next to the web app.
    pub(super) fn create_with_script(&self, name: &str, options: &str, script: &str) -> Result<()> {
        let wait = self.wait_options();
        let command = format!(
            "service create {wait} --name {name} {HOST_TOOLS_OPTIONS} {options} --entrypoint /usr/bin/sh web:1 -c"
        );
        let script = format!("{script} & exec /web");
        let args: Vec<&str> = command.split_whitespace().chain([script.as_str()]).collect();
        provision::ctl_output(self.lab, &args).map(drop)
    }

    /// Runs a shell script in the task of a service that was created with [`HOST_TOOLS_OPTIONS`].
    pub(super) fn exec(&self, service: &str, script: &str) -> Result<String> {
        let output =
            provision::ctl_output(self.lab, &["exec", service, "/usr/bin/sh", "-ec", script])?;
        Ok(output.trim().to_owned())
    }

    /// Runs a shell script on a machine.
    pub(super) fn shell(&self, machine: &str, script: &str) -> Result<String> {
        Ok(self.lab.script(machine, &format!("set -e; {script}"))?.trim().to_owned())
    }

    /// Returns the tasks of a service whose desired and observed states are both `running`.
    pub(super) fn running_task_rows(&self, service: &str) -> Result<Vec<Value>> {
        let mut tasks = self.ctl_list(&format!("service ps {service}"))?;
        tasks.retain(|task| {
            task["desired_state"] == "running" && task["observed_state"] == "running"
        });
        Ok(tasks)
    }

    /// Returns the sorted IDs of a service's running tasks.
    pub(super) fn running_task_ids(&self, service: &str) -> Result<Vec<String>> {
        let tasks = self.running_task_rows(service)?;
        let mut ids =
            tasks.iter().map(|task| json_string(&task["id"])).collect::<Result<Vec<_>>>()?;
        ids.sort();
        Ok(ids)
    }

    /// Returns a field of the service's first running task.
    pub(super) fn task_field(&self, service: &str, field: &str) -> Result<String> {
        let tasks = self.running_task_rows(service)?;
        json_string(&tasks.first().with_context(|| format!("no task of {service} runs"))?[field])
    }

    pub(super) fn workers(&self) -> Vec<VirtualMachine> {
        provision::workers(self.lab).cloned().collect()
    }

    pub(super) fn arm_worker(&self) -> Option<VirtualMachine> {
        self.workers().into_iter().find(|worker| worker.architecture == GuestArchitecture::Arm64)
    }

    /// Returns the workers whose VMs are powered on.
    pub(super) fn powered_workers(&self) -> Vec<VirtualMachine> {
        let workers = self.workers();
        let powered = self.lab.status().into_iter().filter(|status| status.pid.is_some());
        powered.map(|status| status.machine).filter(|machine| workers.contains(machine)).collect()
    }

    /// Returns the first part (node-local instance) of a volume, as `volume inspect` shows it.
    pub(super) fn part(&self, volume: &str) -> Result<Value> {
        Ok(self.ctl_json(&format!("volume inspect {volume}"))?["parts"][0].take())
    }

    /// Returns the volume's home: the name of the worker that has its first part.
    pub(super) fn home(&self, volume: &str) -> Result<String> {
        json_string(&self.part(volume)?["node"])
    }

    /// Returns the first worker that does not have this name.
    pub(super) fn other_worker(&self, name: &str) -> Result<String> {
        let mut names = provision::workers(self.lab).map(VirtualMachine::name);
        names.find(|other| other != name).context("the lab has only one worker")
    }

    /// Powers a VM on, and waits until it accepts ssh and all nodes are ready.
    pub(super) fn power_on(&self, name: &str) -> Result<()> {
        self.lab.power_on(name)?;
        self.lab.wait_for_ssh(name)?;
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
        provision::wait_ready(self.lab, self.timeout())
    }

    pub(super) fn timeout(&self) -> Duration {
        BASE_TIMEOUT * self.lab.accelerator().timeout_factor().min(4) * self.timeout_factor
    }

    /// Repeats `action` until it succeeds, or returns its last error after the timeout.
    pub(super) fn retry<T>(
        &self,
        description: &str,
        mut action: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let started = Instant::now();
        loop {
            match action() {
                Ok(value) => return Ok(value),
                Err(error) if started.elapsed() > self.timeout() => {
                    return Err(
                        error.context(format!("waited {:?} for {description}", self.timeout()))
                    );
                }
                Err(_) => thread::sleep(RETRY_INTERVAL),
            }
        }
    }
}

pub(super) fn json_string(value: &Value) -> Result<String> {
    value.as_str().map(str::to_owned).with_context(|| format!("expected a string, found {value}"))
}

/// Fails unless the same tasks run after `operation` as before.
pub(super) fn ensure_same_tasks(
    before: &[String],
    after: &[String],
    operation: &str,
) -> Result<()> {
    ensure!(!before.is_empty(), "no task ran before {operation}");
    ensure!(before == after, "{operation} replaced tasks: {before:?} became {after:?}");
    Ok(())
}
