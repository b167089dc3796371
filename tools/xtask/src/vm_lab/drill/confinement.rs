//! The confinement of the ingress process and of tasks, as the kernel reports it.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::super::client::{Client, Entry, HOST};
use super::{Drill, report};

const SERVICE: &str = "confined";

/// Prints the status of the newest ingress process and the limits of its cgroup.
const INGRESS: &str = "pid=$(pgrep --newest --exact cluster-ingress); cat /proc/$pid/status; \
    cd /sys/fs/cgroup$(cut -d : -f 3 /proc/$pid/cgroup); grep . memory.max memory.swap.max pids.max";
const EXPECTED: [&str; 9] = [
    "Uid:\t65521\t65521\t65521\t65521",
    "Gid:\t65521\t65521\t65521\t65521",
    "CapPrm:\t0000000000000000",
    "CapEff:\t0000000000000000",
    "CapBnd:\t0000000000000000",
    "NoNewPrivs:\t1",
    "memory.max:134217728",
    "memory.swap.max:0",
    "pids.max:256",
];

pub(super) fn run(drill: &Drill<'_>) -> Result<()> {
    let begin = Instant::now();
    drill.create(SERVICE, &format!("--mode global --route {HOST}"))?;
    for worker in drill.workers() {
        let name = worker.name();
        drill.retry("the route", || Client::new(drill.lab, &worker, Entry::Route)?.get("/"))?;
        let found = drill.shell(&name, INGRESS)?;
        for line in EXPECTED {
            ensure!(
                found.lines().any(|it| it == line),
                "ingress on {name} lacks {line:?}:\n{found}"
            );
        }
        let profile = drill.shell(&name, "cat /proc/$(pgrep --newest --exact web)/attr/current")?;
        ensure!(profile == "cluster-container (enforce)", "a task on {name} has profile {profile}");
        report(begin, &format!("on {name}, ingress is confined and the task is in {profile}"));
    }
    Ok(())
}
