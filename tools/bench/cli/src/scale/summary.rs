//! `cargo xtask bench scale-summary`: runs shapes of the scale benchmark, and prints their main results as a table.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

// At their full sizes, these two shapes exceed the CPU time of two cores.
const NETWORKS: &str = "networks --nodes 2000";
const MANY_TASKS: &str = "9 --scale 0.4";

/// A shape with its further flags, a title, and a result in which each `{metric}` stands for its value.
const ROWS: [(&str, &str, &str); 21] = [
    (
        NETWORKS,
        "with 2,000 workers: 200 stacks in turn, with 1,000 published ports, 200 networks and 100,000 tasks",
        "{running_s} s; {sessions_lost_during_start} sessions lost, {tasks_touched_during_start} tasks restart",
    ),
    (
        NETWORKS,
        "with these, the endpoints that all workers together receive when a task is replaced",
        "{endpoint_bytes_per_replacement} bytes",
    ),
    (
        NETWORKS,
        "with these, all workers reconnect at once",
        "back after {last_session_change_s} s; {tasks_touched} tasks restart",
    ),
    ("1", "one service of 10,000 replicas", "{running_s} s"),
    ("2", "1,000 services of 100 replicas", "{running_s} s; `service ls` takes {service_ls_ms} ms"),
    ("3", "50,000 services of one replica", "{running_s} s"),
    (
        "4",
        "100 services of 100 replicas with spreading, reservations and host ports",
        "{running_s} s",
    ),
    (
        "5",
        "100 tasks exit each second: from an exit to its replacement",
        "p50 {exit_to_running_p50_s} s, p99 {exit_to_running_p99_s} s",
    ),
    ("6", "5 % of the nodes lose power while another 5 % drain", "{running_s} s"),
    (
        "7",
        "the leader is killed while 10,000 replicas start: until the rest run",
        "{after_kill_s} s",
    ),
    ("8", "a rolling update of 1,000 replicas, a tenth at a time", "{running_s} s"),
    (
        MANY_TASKS,
        "400,000 tasks: until they run, and the memory of a manager",
        "{running_s} s, {manager_rss_held_mib} MiB",
    ),
    (
        MANY_TASKS,
        "with these, a killed follower answers again, and its workers are back",
        "{restart_s} s and {reconnected_s} s; {tasks_touched} tasks restart",
    ),
    ("10", "1,000 tasks of a higher priority start on a full cluster", "{running_s} s"),
    (
        "reconnect",
        "a manager dies: until its workers are connected again",
        "{reconnected_s} s; {tasks_touched} tasks restart",
    ),
    (
        "mass-reconnect --manager-cores 0.5",
        "all workers reconnect at once to managers with half a core each",
        "back after {last_session_change_s} s; {tasks_touched} tasks restart",
    ),
    (
        "stall",
        "all managers are paused for 4 s: until the cluster has recovered",
        "{all_well_s} s; {tasks_touched} tasks restart",
    ),
    (
        "overload",
        "ten times the possible writes for a minute",
        "{acknowledged_per_s} a second accepted; at least {workers_ready_least} workers ready",
    ),
    (
        "idle",
        "the busiest idle manager",
        "{manager_cpu_percent_max} % of a core, {manager_rss_mib} MiB",
    ),
    ("idle", "the idle managers and all workers", "{busy_at_rest_percent} % of the machine"),
    (
        "writes --nodes 10",
        "with ten workers: the writes of 64 clients, and the latency for one client",
        "{writes_per_s} a second, {one_client_ms} ms",
    ),
];

const CONSOLE: &str = "console --nodes 200";
const CONSOLE_ROWS: [(&str, &str, &str); 6] = [
    (CONSOLE, "the first page after the start", "{first_page_s} s"),
    (CONSOLE, "the slowest page, and the largest one", "{slowest_page_s} s, {largest_page_kb} KB"),
    (
        CONSOLE,
        "from a request to scale a service until its page is updated",
        "{change_visible_s} s",
    ),
    (
        CONSOLE,
        "from the death of the leader until pages are live again",
        "{live_after_failover_s} s",
    ),
    (CONSOLE, "the console's CPU with 50 idle tabs", "{idle_tabs_cpu_percent} % of a core"),
    (CONSOLE, "the console's resident memory", "{console_rss_mib} MiB"),
];

#[derive(clap::Args)]
pub struct ScaleSummaryArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Measure the console instead of the managers.
    #[arg(long)]
    console: bool,
}

pub fn run(args: &ScaleSummaryArgs) -> Result<()> {
    let bin_dir = args.bin_dir.clone().map_or_else(super::build, Ok)?;
    let rows = if args.console { &CONSOLE_ROWS[..] } else { &ROWS };
    println!("| What | Result |\n| --- | --- |");
    for rows in rows.chunk_by(|first, second| first.0 == second.0) {
        let metrics = measure(&bin_dir, rows[0].0)?;
        for (_, title, template) in rows {
            // An overloaded cluster is a result too. The benchmark has printed the reason.
            let result = metrics.as_ref().map(|metrics| fill(template, metrics)).transpose()?;
            println!("| {title} | {} |", result.as_deref().unwrap_or("did not finish"));
        }
    }
    Ok(())
}

fn measure(bin_dir: &Path, shape: &str) -> Result<Option<Value>> {
    let mut command = Command::new(bin_dir.join("cluster-scale"));
    command.arg("--bin-dir").arg(bin_dir).args(["--output=json", "--shape"]).args(shape.split(' '));
    let output = command.stderr(Stdio::inherit()).output().context("running cluster-scale")?;
    eprint!("{}", String::from_utf8_lossy(&output.stdout));
    ensure!(matches!(output.status.code(), Some(0 | 1)), "cluster-scale: {}", output.status);
    let metrics = output.status.success().then(|| serde_json::from_slice::<Value>(&output.stdout));
    // After a mass reconnect from which the cluster did not recover, the times are only those of the timeout.
    Ok(metrics.transpose()?.filter(|metrics| metrics["recovered"] != 0.0))
}

/// Replaces each `{metric}` with its value, which has at least two significant digits.
fn fill(template: &str, metrics: &Value) -> Result<String> {
    let mut parts = template.split(['{', '}']);
    let mut text = parts.next().unwrap_or_default().to_owned();
    while let (Some(name), Some(rest)) = (parts.next(), parts.next()) {
        let value = metrics[name].as_f64().with_context(|| format!("{name} was not measured"))?;
        let is_whole = value.fract() == 0.0;
        let decimals = [10.0, 1.0, 0.1].iter().filter(|limit| !is_whole && value < **limit).count();
        text += &format!("{value:.decimals$}{rest}");
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_rounded_and_must_exist() {
        let metrics = serde_json::json!({"a": 0.0391, "b": 7.34, "c": 66.4, "d": 0.0});
        assert_eq!(fill("{a} s, {b}, {c}; {d}", &metrics).unwrap(), "0.039 s, 7.3, 66; 0");
        assert!(fill("{e}", &metrics).is_err());
    }
}
