//! Resource usage of a container. Managers report rates, but Docker's clients compute deltas of counters, so the rates
//! are integrated here. Deltas are accurate, but totals only cover the time since the first request for the container.

use std::time::Duration;

use cluster_pb::control::v1::InUse;
use futures::{StreamExt, stream};
use http::StatusCode;
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval};

use super::TaskContainer;
use super::counters::{SAMPLE_INTERVAL_MS, UsageCounters};
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::reply::{self, Reply};
use crate::time::{NANOS_PER_MS, format_time, now_ms};

/// Number of intervals without usage data after which a one-shot request fails.
const MAX_ONE_SHOT_ATTEMPTS: u32 = 5;
/// Number of intervals without usage data after which a stream fails.
const MAX_STREAM_ATTEMPTS: u32 = 60;
const NANOS_PER_CORE: u64 = 1_000_000_000;

enum StatsSample {
    Running(Value),
    /// The container is not running: this sample is empty and ends the stream.
    Stopped(Value),
}

pub async fn stats(ctx: RequestContext) -> Result<Reply, DockerError> {
    let id = super::find(&*ctx.objects().await?, &ctx.rights, &ctx.name)?.id();
    if ctx.bool_param("stream") == Some(false) {
        let (StatsSample::Running(sample) | StatsSample::Stopped(sample)) =
            sample_with_retries(&ctx, &id, MAX_ONE_SHOT_ATTEMPTS).await?;
        return Ok(reply::ok(sample));
    }
    let mut ticks = interval(Duration::from_millis(SAMPLE_INTERVAL_MS));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let samples = stream::unfold(Some((ctx, id, ticks)), |state| async {
        let (ctx, id, mut ticks) = state?;
        ticks.tick().await;
        Some(match sample_with_retries(&ctx, &id, MAX_STREAM_ATTEMPTS).await {
            Ok(StatsSample::Running(sample)) => (Ok(sample), Some((ctx, id, ticks))),
            Ok(StatsSample::Stopped(sample)) => (Ok(sample), None),
            Err(error) => (Err(error), None),
        })
    });
    Ok(reply::stream(reply::JSON, samples.map(|sample| sample.map(reply::json_line))))
}

async fn sample_with_retries(
    ctx: &RequestContext,
    id: &str,
    max_attempts: u32,
) -> Result<StatsSample, DockerError> {
    for _ in 1..max_attempts {
        match take_sample(ctx, id).await {
            Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {}
            result => return result,
        }
        tokio::time::sleep(Duration::from_millis(SAMPLE_INTERVAL_MS)).await;
    }
    take_sample(ctx, id).await
}

async fn take_sample(ctx: &RequestContext, id: &str) -> Result<StatsSample, DockerError> {
    let objects = ctx.objects().await?;
    let container = super::find(&objects, &ctx.rights, id).ok();
    let final_sample = || StatsSample::Stopped(empty_stats_json(id, container.as_ref()));
    let Some(container) = container.filter(TaskContainer::is_running) else {
        return Ok(final_sample());
    };
    let task = container.task;
    let service_usage = match ctx.engine.list_cache.usage(&task.service_id).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => return Ok(final_sample()),
        usage => usage?,
    };
    let Some(task_usage) =
        service_usage.tasks.iter().find(|entry| entry.id == task.id).and_then(|entry| entry.in_use)
    else {
        let reason =
            service_usage.notices.first().map_or("nothing was measured yet", String::as_str);
        let message = format!("no statistics for container {}: {reason}", container.name());
        return Err(DockerError::new(StatusCode::SERVICE_UNAVAILABLE, message));
    };
    let counters = ctx.engine.usage_counters.update(&task.id, &task_usage, now_ms());
    Ok(StatsSample::Running(stats_json(&container, &task_usage, &counters)))
}

fn empty_stats_json(id: &str, container: Option<&TaskContainer>) -> Value {
    let cpu = json!({ "cpu_usage": { "total_usage": 0 } });
    json!({
        "id": id,
        "name": container.map(|container| format!("/{}", container.name())),
        "read": format_time(0),
        "preread": format_time(0),
        "cpu_stats": cpu,
        "precpu_stats": cpu,
        "memory_stats": {},
        "pids_stats": {},
        "blkio_stats": {},
    })
}

fn stats_json(container: &TaskContainer, task_usage: &InUse, counters: &UsageCounters) -> Value {
    let capacity = container.node().and_then(|capacity| capacity.description.as_ref()?.capacity);
    let capacity = capacity.unwrap_or_default();
    let cores = capacity.cpu_nanos.div_ceil(NANOS_PER_CORE).max(1);
    let cpu_stats = |ago_ms: u64| {
        let used =
            counters.cpu_nanos.saturating_sub(task_usage.cpu_microcores.saturating_mul(ago_ms));
        let system_usage =
            counters.elapsed_ms.saturating_sub(ago_ms).saturating_mul(NANOS_PER_MS * cores);
        json!({ "cpu_usage": { "total_usage": used }, "system_cpu_usage": system_usage, "online_cpus": cores })
    };
    let memory_limit =
        container.task_spec.limits.map(|limits| limits.memory_bytes).filter(|bytes| *bytes > 0);
    let [received, transmitted, read, written] = counters.io_millibytes.map(|sum| sum / 1000);
    let disk = |op: &str, bytes: u64| json!({ "major": 0, "minor": 0, "op": op, "value": bytes });
    json!({
        "id": container.id(),
        "name": format!("/{}", container.name()),
        "read": format_time(counters.updated_at_ms),
        "preread": format_time(counters.updated_at_ms.saturating_sub(SAMPLE_INTERVAL_MS)),
        "cpu_stats": cpu_stats(0),
        "precpu_stats": cpu_stats(SAMPLE_INTERVAL_MS),
        "memory_stats": {
            "usage": task_usage.memory_bytes,
            "limit": memory_limit.unwrap_or(capacity.memory_bytes),
            // Clients subtract the page cache, but our value already excludes it.
            "stats": { "inactive_file": 0 },
        },
        "pids_stats": {},
        "networks": { "eth0": { "rx_bytes": received, "tx_bytes": transmitted } },
        "blkio_stats": { "io_service_bytes_recursive": [disk("read", read), disk("write", written)] },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::containers::counters::UsageCounterStore;
    use crate::containers::fixtures::{cluster, task};

    /// Computes the CPU percentage as Docker's clients do.
    fn cpu_percent(before: &Value, now: &Value) -> u64 {
        let delta = |path| {
            now.pointer(path).unwrap().as_u64().unwrap()
                - before.pointer(path).unwrap().as_u64().unwrap()
        };
        100 * delta("/cpu_usage/total_usage") * now["online_cpus"].as_u64().unwrap()
            / delta("/system_cpu_usage")
    }

    #[test]
    fn counter_deltas_match_rates_within_and_across_responses() {
        let (objects, task, store) =
            (cluster(Vec::new()), task(1, "running"), UsageCounterStore::default());
        let sample = |cpu_microcores, now_ms| {
            let task_usage = InUse { cpu_microcores, receive_rate: 7, ..Default::default() };
            stats_json(
                &TaskContainer::new(&objects, &task),
                &task_usage,
                &store.update(&task.id, &task_usage, now_ms),
            )
        };
        let (first, later) = (sample(250_000, 5_000), sample(1_500_000, 15_000));
        assert_eq!(cpu_percent(&first["precpu_stats"], &first["cpu_stats"]), 25);
        assert_eq!(cpu_percent(&later["precpu_stats"], &later["cpu_stats"]), 150);
        assert_eq!(cpu_percent(&first["cpu_stats"], &later["cpu_stats"]), 150);
        assert_eq!([&first, &later].map(|stats| &stats["networks"]["eth0"]["rx_bytes"]), [7, 77]);
    }
}
