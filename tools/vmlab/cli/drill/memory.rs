//! Tests memory limits on cgroup v2.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask::cluster::http_get_with_timeout;

use super::super::provision;
use super::cluster::{HOST_TOOLS_OPTIONS, ensure_same_tasks};
use super::{DrillContext, print_progress};

const SERVICE: &str = "greedy";
const PORT: u16 = 8081;
const LIMIT_MB: u64 = 64;
const OVERLOAD_TIME: Duration = Duration::from_secs(90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn oom_kill(drill: &DrillContext<'_>) -> Result<()> {
    let lab = drill.lab;
    let started = Instant::now();
    drill.create_service(SERVICE, &format!("--limit-memory {LIMIT_MB}M --publish {PORT}:80"))?;
    let worker = drill.workers().first().context("the lab has no workers")?.address();
    let address = SocketAddr::from((worker, PORT));
    let get = |path: &'static str| {
        lab.in_namespace(move || http_get_with_timeout(address, path, REQUEST_TIMEOUT))
    };
    drill.retry("a response from the service", || Ok(get("/")??))?;
    let node = drill.task_field(SERVICE, "node")?;
    let fs_type = lab.script(&node, "stat --file-system --format %T /sys/fs/cgroup")?;
    ensure!(fs_type.trim() == "cgroup2fs", "{node} has {} and not cgroup v2", fs_type.trim());
    let limited_cgroups = lab.script(
        &node,
        &format!("find /sys/fs/cgroup -name memory.max -exec grep -lx {} {{}} +", LIMIT_MB << 20),
    )?;
    ensure!(!limited_cgroups.trim().is_empty(), "no cgroup on {node} has a limit of {LIMIT_MB} MB");
    print_progress(started, &format!("it runs on {node}, limited in {}", limited_cgroups.trim()));

    let started = Instant::now();
    // No response is expected, because the allocation gets the process killed.
    let response = get("/eat?mb=128")?;
    ensure!(response.is_err(), "the task survived allocating twice its limit: {response:?}");
    drill.retry("an out-of-memory task", || {
        let tasks = provision::ctl_json(lab, &["service", "ps", SERVICE])?;
        let tasks = tasks.as_array().context("service ps printed no list")?;
        ensure!(
            tasks.iter().any(|task| task["oom"] == true),
            "no task ran out of memory: {tasks:?}"
        );
        Ok(())
    })?;
    let table = provision::ctl_output(lab, &["service", "ps", "--no-trunc", SERVICE])?;
    ensure!(table.contains("out of memory"), "`service ps` does not show the OOM kill:\n{table}");
    print_progress(started, "service ps says that it ran out of memory");
    drill.retry("the replacement task", || Ok(get("/")??))?;
    print_progress(started, "its successor answers");
    Ok(())
}

/// On a server that is manager and worker, one task without a limit takes all memory, and another writes as fast as it can.
pub(super) fn overload(drill: &DrillContext<'_>, server: &str) -> Result<()> {
    let started = Instant::now();
    provision::ctl_output(
        drill.lab,
        &["image", "load", &xtask::image::build()?.to_string_lossy()],
    )?;
    let daemons =
        || drill.shell(server, "systemctl show --property MainPID cluster-manager cluster-worker");
    let downs = || {
        drill.ctl(&format!("events --kind node --node {server}")).map(|text| text.lines().count())
    };
    let before = (daemons()?, downs()?);
    let options = format!("--constraint node.hostname=={server} --stop-signal SIGKILL");
    drill.create_with_script(
        "writer",
        &options,
        "while :; do dd if=/dev/zero of=/file bs=1M count=300 status=none; done",
    )?;
    drill.create_with_script(SERVICE, &options, "while sleep 5; do tail /dev/zero; done")?;
    std::thread::sleep(OVERLOAD_TIME);
    drill.retry("a report of the kill", || {
        let tasks = drill.ctl(&format!("service ps --no-trunc {SERVICE}"))?;
        ensure!(tasks.contains("out of memory"), "`service ps` shows no kill:\n{tasks}");
        Ok(())
    })?;
    drill.ctl(&format!("service rm writer {SERVICE}"))?;
    let after = (daemons()?, downs()?);
    ensure!(
        after == before,
        "a daemon restarted or the node went down: {before:?} became {after:?}"
    );
    print_progress(started, "the daemons ran on, and the node stayed ready");
    Ok(())
}

/// The page cache of a volume counts against the limit, so the kernel must be able to reclaim it.
pub(super) fn btrfs_page_cache(drill: &DrillContext<'_>) -> Result<()> {
    let started = Instant::now();
    let mount = "--mount source=large,target=/data,size=400M,snapshots=1";
    drill.create_service(SERVICE, &format!("{HOST_TOOLS_OPTIONS} --limit-memory 32M {mount}"))?;
    let tasks = drill.running_task_ids(SERVICE)?;
    apply_reclaim_workaround(drill, &drill.task_field(SERVICE, "node")?)?;
    let write = "dd if=/dev/zero of=/data/file bs=1M count=150 conv=fsync status=none; \
        stat --file-system --format %T /data";
    let fs_type = drill.exec(SERVICE, write)?;
    ensure!(fs_type == "btrfs", "the volume has {fs_type} and not btrfs");
    ensure_same_tasks(&tasks, &drill.running_task_ids(SERVICE)?, "writing")?;
    print_progress(started, "150 MiB are written under a limit of 32 MiB");
    Ok(())
}

/// Some kernels OOM-kill a task that writes to btrfs under a memory limit. `doctor` must then warn, and the command
/// that it suggests must fix the problem.
fn apply_reclaim_workaround(drill: &DrillContext<'_>, node: &str) -> Result<()> {
    let findings = drill.shell(node, "clusterctl doctor")?;
    let Some(start) = findings.find("`echo 'w /sys/kernel/mm/lru_gen") else { return Ok(()) };
    let command = findings[start..].split('`').nth(1).unwrap_or_default();
    drill.shell(node, &command.split_whitespace().collect::<Vec<_>>().join(" "))?;
    println!("    on {node}, the multi-generational LRU is disabled as `doctor` advises");
    Ok(())
}
