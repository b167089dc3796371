//! What a container uses. Managers know rates, and Docker's clients take differences of counters: so the rates are
//! added up here, from the first request for a container on. Differences are right; totals begin late.

use std::time::Duration;

use cluster_pb::control::v1::InUse;
use futures::{StreamExt, stream};
use http::StatusCode;
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval};

use super::Container;
use super::meters::{Meter, PERIOD_MS};
use crate::call::Call;
use crate::error::Error;
use crate::reply::{self, Reply};
use crate::time::{NANOS_PER_MS, moment, now_ms};

/// Periods without figures before a single answer is refused, and before a stream breaks.
const SINGLE_MISSES_MAX: u32 = 5;
const STREAM_MISSES_MAX: u32 = 60;
const NANOS_PER_CORE: u64 = 1_000_000_000;

enum Sample {
    Measured(Value),
    /// Of a container that does not run: no figures, and none follow.
    Last(Value),
}

pub async fn stats(call: Call) -> Result<Reply, Error> {
    let id = super::find(&*call.objects().await?, &call.rights, &call.name)?.id();
    if call.switch("stream") == Some(false) {
        let (Sample::Measured(sample) | Sample::Last(sample)) =
            next(&call, &id, SINGLE_MISSES_MAX).await?;
        return Ok(reply::ok(sample));
    }
    let mut ticks = interval(Duration::from_millis(PERIOD_MS));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let samples = stream::unfold(Some((call, id, ticks)), |going| async {
        let (call, id, mut ticks) = going?;
        ticks.tick().await;
        Some(match next(&call, &id, STREAM_MISSES_MAX).await {
            Ok(Sample::Measured(sample)) => (Ok(sample), Some((call, id, ticks))),
            Ok(Sample::Last(sample)) => (Ok(sample), None),
            Err(error) => (Err(error), None),
        })
    });
    Ok(reply::stream(reply::JSON, samples.map(|sample| sample.map(reply::line))))
}

async fn next(call: &Call, id: &str, misses_max: u32) -> Result<Sample, Error> {
    for _ in 1..misses_max {
        match sample(call, id).await {
            Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {}
            done => return done,
        }
        tokio::time::sleep(Duration::from_millis(PERIOD_MS)).await;
    }
    sample(call, id).await
}

async fn sample(call: &Call, id: &str) -> Result<Sample, Error> {
    let objects = call.objects().await?;
    let container = super::find(&objects, &call.rights, id).ok();
    let last = || Sample::Last(without_figures(id, container.as_ref()));
    let Some(container) = container.filter(Container::is_running) else { return Ok(last()) };
    let task = container.task;
    let usage = match call.engine.lists.usage(&task.service_id).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => return Ok(last()),
        usage => usage?,
    };
    let Some(in_use) = usage.tasks.iter().find(|it| it.id == task.id).and_then(|it| it.in_use)
    else {
        let why = usage.notices.first().map_or("nothing was measured yet", String::as_str);
        let message = format!("no figures of container {}: {why}", container.name());
        return Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, message));
    };
    let meter = call.engine.meters.read(&task.id, &in_use, now_ms());
    Ok(Sample::Measured(figures(&container, &in_use, &meter)))
}

fn without_figures(id: &str, container: Option<&Container>) -> Value {
    let cpu = json!({ "cpu_usage": { "total_usage": 0 } });
    json!({
        "id": id,
        "name": container.map(|container| format!("/{}", container.name())),
        "read": moment(0),
        "preread": moment(0),
        "cpu_stats": cpu,
        "precpu_stats": cpu,
        "memory_stats": {},
        "pids_stats": {},
        "blkio_stats": {},
    })
}

fn figures(container: &Container, in_use: &InUse, meter: &Meter) -> Value {
    let node = container.node().and_then(|node| node.description.as_ref()?.capacity);
    let node = node.unwrap_or_default();
    let cores = node.cpu_nanos.div_ceil(NANOS_PER_CORE).max(1);
    let cpu = |ago_ms: u64| {
        let used = meter.cpu_nanos.saturating_sub(in_use.cpu_microcores.saturating_mul(ago_ms));
        let machine = meter.counted_ms.saturating_sub(ago_ms).saturating_mul(NANOS_PER_MS * cores);
        json!({ "cpu_usage": { "total_usage": used }, "system_cpu_usage": machine, "online_cpus": cores })
    };
    let limit = container.task_spec.limits.map(|it| it.memory_bytes).filter(|bytes| *bytes > 0);
    let [received, transmitted, read, written] = meter.traffic.map(|sum| sum / 1000);
    let disk = |op: &str, bytes: u64| json!({ "major": 0, "minor": 0, "op": op, "value": bytes });
    json!({
        "id": container.id(),
        "name": format!("/{}", container.name()),
        "read": moment(meter.at_ms),
        "preread": moment(meter.at_ms.saturating_sub(PERIOD_MS)),
        "cpu_stats": cpu(0),
        "precpu_stats": cpu(PERIOD_MS),
        "memory_stats": {
            "usage": in_use.memory_bytes,
            "limit": limit.unwrap_or(node.memory_bytes),
            // Clients subtract the cache, which is not in our figure.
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
    use crate::containers::meters::Meters;
    use crate::containers::samples::{cluster, task};

    /// As Docker's clients compute it.
    fn percent(before: &Value, now: &Value) -> u64 {
        let grown = |path| {
            now.pointer(path).unwrap().as_u64().unwrap()
                - before.pointer(path).unwrap().as_u64().unwrap()
        };
        100 * grown("/cpu_usage/total_usage") * now["online_cpus"].as_u64().unwrap()
            / grown("/system_cpu_usage")
    }

    #[test]
    fn differences_give_the_rates_within_an_answer_and_between_two() {
        let (objects, task, meters) = (cluster(Vec::new()), task(1, "running"), Meters::default());
        let sample = |cpu_microcores, now_ms| {
            let in_use = InUse { cpu_microcores, receive_rate: 7, ..Default::default() };
            figures(
                &Container::of(&objects, &task),
                &in_use,
                &meters.read(&task.id, &in_use, now_ms),
            )
        };
        let (first, later) = (sample(250_000, 5_000), sample(1_500_000, 15_000));
        assert_eq!(percent(&first["precpu_stats"], &first["cpu_stats"]), 25);
        assert_eq!(percent(&later["precpu_stats"], &later["cpu_stats"]), 150);
        assert_eq!(percent(&first["cpu_stats"], &later["cpu_stats"]), 150);
        assert_eq!([&first, &later].map(|it| &it["networks"]["eth0"]["rx_bytes"]), [7, 77]);
    }
}
