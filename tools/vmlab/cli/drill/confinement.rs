//! Checks the confinement of the ingress process and of tasks, as the kernel reports it.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::super::client::{EntryPoint, HttpClient, ROUTE_HOST};
use super::{DrillContext, print_progress};

const SERVICE: &str = "confined";

/// A script that prints the status of the newest ingress process and the limits of its cgroup.
const INGRESS_STATUS_SCRIPT: &str = "pid=$(pgrep --newest --exact cluster-ingress); cat /proc/$pid/status; \
    cd /sys/fs/cgroup$(cut -d : -f 3 /proc/$pid/cgroup); grep . memory.max memory.swap.max pids.max";
const EXPECTED_STATUS_LINES: [&str; 9] = [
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

pub(super) fn run(drill: &DrillContext<'_>) -> Result<()> {
    let started = Instant::now();
    drill.create_service(SERVICE, &format!("--mode global --route {ROUTE_HOST}"))?;
    for worker in drill.workers() {
        let name = worker.name();
        drill.retry("the route", || {
            HttpClient::new(drill.lab, &worker, EntryPoint::Route)?.get("/")
        })?;
        let status = drill.shell(&name, INGRESS_STATUS_SCRIPT)?;
        for line in EXPECTED_STATUS_LINES {
            ensure!(
                status.lines().any(|actual| actual == line),
                "ingress on {name} lacks {line:?}:\n{status}"
            );
        }
        let profile = drill.shell(&name, "cat /proc/$(pgrep --newest --exact web)/attr/current")?;
        ensure!(profile == "cluster-container (enforce)", "a task on {name} has profile {profile}");
        print_progress(
            started,
            &format!("on {name}, ingress is confined and the task is in {profile}"),
        );
    }
    Ok(())
}
