//! Memory limits on cgroup v2.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::cluster::ask_within;

use super::super::form;
use super::cluster::{TOOLS, ensure_untouched};
use super::{Drill, report};

const SERVICE: &str = "greedy";
const PORT: u16 = 8081;
const LIMIT_MB: u64 = 64;
const WITHIN: Duration = Duration::from_secs(20);

pub(super) fn limit(drill: &Drill<'_>) -> Result<()> {
    let lab = drill.lab;
    let begin = Instant::now();
    drill.create(SERVICE, &format!("--limit-memory {LIMIT_MB}M --publish {PORT}:80"))?;
    let worker = drill.workers().first().context("a lab has workers")?.address();
    let address = SocketAddr::from((worker, PORT));
    let ask = |path: &'static str| lab.inside(move || ask_within(address, path, WITHIN));
    drill.retry("an answer of the greedy one", || Ok(ask("/")??))?;
    let node = drill.task_field(SERVICE, "node")?;
    let kind = lab.script(&node, "stat --file-system --format %T /sys/fs/cgroup")?;
    ensure!(kind.trim() == "cgroup2fs", "{node} has {} and not cgroup v2", kind.trim());
    let limited = lab.script(
        &node,
        &format!("find /sys/fs/cgroup -name memory.max -exec grep -lx {} {{}} +", LIMIT_MB << 20),
    )?;
    ensure!(!limited.trim().is_empty(), "no cgroup on {node} has a limit of {LIMIT_MB} MB");
    report(begin, &format!("it runs on {node}, limited in {}", limited.trim()));

    let begin = Instant::now();
    // The answer does not come: whoever eats is killed.
    let answer = ask("/eat?mb=128")?;
    ensure!(answer.is_err(), "it took twice its limit and lives: {answer:?}");
    drill.retry("an out-of-memory task", || {
        let tasks = form::ctl_json(lab, &["service", "ps", SERVICE])?;
        let tasks = tasks.as_array().context("service ps printed no list")?;
        ensure!(
            tasks.iter().any(|task| task["oom"] == true),
            "no task ran out of memory: {tasks:?}"
        );
        Ok(())
    })?;
    let table = form::ctl_output(lab, &["service", "ps", "--no-trunc", SERVICE])?;
    ensure!(table.contains("out of memory"), "people are not told:\n{table}");
    report(begin, "service ps says that it ran out of memory");
    drill.retry("its successor", || Ok(ask("/")??))?;
    report(begin, "its successor answers");
    Ok(())
}

/// The page cache of a volume counts against the limit, so the kernel must be able to reclaim it.
pub(super) fn btrfs(drill: &Drill<'_>) -> Result<()> {
    let begin = Instant::now();
    let mount = "--mount source=large,target=/data,size=400M,snapshots=1";
    drill.create(SERVICE, &format!("{TOOLS} --limit-memory 32M {mount}"))?;
    let tasks = drill.running_tasks(SERVICE)?;
    follow_advice_on_reclaim(drill, &drill.task_field(SERVICE, "node")?)?;
    let write = "dd if=/dev/zero of=/data/file bs=1M count=150 conv=fsync status=none; \
        stat --file-system --format %T /data";
    let kind = drill.exec(SERVICE, write)?;
    ensure!(kind == "btrfs", "the volume has {kind} and not btrfs");
    ensure_untouched(&tasks, &drill.running_tasks(SERVICE)?, "writing")?;
    report(begin, "150 MiB are written under a limit of 32 MiB");
    Ok(())
}

/// Some kernels kill such a task. `doctor` must then warn, and the command that it suggests must help.
fn follow_advice_on_reclaim(drill: &Drill<'_>, node: &str) -> Result<()> {
    let findings = drill.shell(node, "clusterctl doctor")?;
    let Some(start) = findings.find("`echo 'w /sys/kernel/mm/lru_gen") else { return Ok(()) };
    let command = findings[start..].split('`').nth(1).unwrap_or_default();
    drill.shell(node, &command.split_whitespace().collect::<Vec<_>>().join(" "))?;
    println!("    on {node}, the multi-generational LRU is disabled as `doctor` advises");
    Ok(())
}
