//! Adding up what tasks use: workers and managers must do it alike.

use cluster_pb::control::v1::InUse;

/// Amounts add up; of the shares of limits the highest stays.
pub fn add(sum: &mut InUse, more: &InUse) {
    *sum = InUse {
        cpu_microcores: sum.cpu_microcores.saturating_add(more.cpu_microcores),
        memory_bytes: sum.memory_bytes.saturating_add(more.memory_bytes),
        receive_rate: sum.receive_rate.saturating_add(more.receive_rate),
        transmit_rate: sum.transmit_rate.saturating_add(more.transmit_rate),
        read_rate: sum.read_rate.saturating_add(more.read_rate),
        write_rate: sum.write_rate.saturating_add(more.write_rate),
        cpu_permille: sum.cpu_permille.max(more.cpu_permille),
        memory_permille: sum.memory_permille.max(more.memory_permille),
        oom_kills_last_hour: sum.oom_kills_last_hour.saturating_add(more.oom_kills_last_hour),
    };
}

pub fn cores(in_use: &InUse) -> f64 {
    in_use.cpu_microcores as f64 / 1e6
}
