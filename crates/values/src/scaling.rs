//! Builds and formats the autoscaling policy of `--replicas MIN..MAX` and `x-scaling`.

use cluster_input::duration::format_exact;
use cluster_model::ingress::DEFAULT_SLEEP_AFTER_MS;
use cluster_pb::types::v1 as pb;

use super::duration::milliseconds;

/// Returns the policy, or `None` if the range needs `per_replica` and that is missing.
pub fn policy(
    (min_replicas, max_replicas): (u32, u32),
    per_replica: Option<u32>,
    sleep_after_ms: Option<u64>,
) -> Option<pb::Scaling> {
    let can_sleep = min_replicas == 0;
    Some(pb::Scaling {
        min_replicas,
        max_replicas,
        requests_per_replica: per_replica.or((can_sleep && max_replicas == 1).then_some(1))?,
        sleep_after_ms: sleep_after_ms.unwrap_or(if can_sleep {
            DEFAULT_SLEEP_AFTER_MS
        } else {
            0
        }),
    })
}

/// Parses the idle time after which a service sleeps. 0 is refused here, because the API takes it for the default.
pub fn sleep_after(text: &str) -> Result<u64, String> {
    match milliseconds(text)? {
        0 => Err("must be at least 10s, such as 15m".to_owned()),
        ms => Ok(ms),
    }
}

pub fn can_sleep(service: &pb::Service) -> bool {
    let scaling = service.routing.as_ref().and_then(|routing| routing.scaling);
    scaling.is_some_and(|scaling| scaling.min_replicas == 0)
}

pub fn is_asleep(service: &pb::Service) -> bool {
    service.desired == 0 && can_sleep(service)
}

pub fn format_scaling(scaling: pb::Scaling) -> String {
    let pb::Scaling { min_replicas: min, max_replicas: max, requests_per_replica, sleep_after_ms } =
        scaling;
    let idle_time =
        format_exact(if sleep_after_ms == 0 { DEFAULT_SLEEP_AFTER_MS } else { sleep_after_ms });
    match (min, max) {
        (0, 1) => format!("0..1 replicas, sleeps after {idle_time}"),
        (0, _) => format!(
            "0..{max} replicas, {requests_per_replica} requests each, sleeps after {idle_time}"
        ),
        _ => format!("{min}..{max} replicas, {requests_per_replica} requests each"),
    }
}
