//! Sums the resource usage of tasks. Workers and managers share this code, so that they aggregate in the same way.

use cluster_pb::control::v1::InUse;

/// Adds `usage` to `sum`. Absolute amounts are added. The `permille` fields are the utilization of a limit, which
/// cannot be summed, so their maximum is kept.
pub fn add(sum: &mut InUse, usage: &InUse) {
    *sum = InUse {
        cpu_microcores: sum.cpu_microcores.saturating_add(usage.cpu_microcores),
        memory_bytes: sum.memory_bytes.saturating_add(usage.memory_bytes),
        receive_rate: sum.receive_rate.saturating_add(usage.receive_rate),
        transmit_rate: sum.transmit_rate.saturating_add(usage.transmit_rate),
        read_rate: sum.read_rate.saturating_add(usage.read_rate),
        write_rate: sum.write_rate.saturating_add(usage.write_rate),
        disk_bytes: sum.disk_bytes.saturating_add(usage.disk_bytes),
        cpu_permille: sum.cpu_permille.max(usage.cpu_permille),
        memory_permille: sum.memory_permille.max(usage.memory_permille),
        oom_kills_last_hour: sum.oom_kills_last_hour.saturating_add(usage.oom_kills_last_hour),
    };
}

pub fn cpu_cores(in_use: &InUse) -> f64 {
    in_use.cpu_microcores as f64 / 1e6
}
