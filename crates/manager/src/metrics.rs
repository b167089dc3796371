//! The text of a manager's `/metrics`.
//!
//! Every manager tells of itself. Only the leader tells of services and nodes, so that sums over all managers count
//! nothing twice. No id of a task and no free text is a label.

pub(crate) mod cluster;
pub(crate) mod requests;

use cluster_daemon::date_ms;
use cluster_daemon::metrics::Exposition;
use cluster_pb::peer::v1::CollectUsageRequest;

use crate::context::Context;
use crate::managers::survey;
use crate::usage;

cluster_daemon::metrics! {
    /// 1 while this manager leads.
    LEADER: Gauge "cluster_leader" [];
    /// The term of consensus; it grows with each election.
    TERM: Gauge "cluster_term" [];
    /// The last entry of the log that this manager has applied.
    LOG_INDEX: Gauge "cluster_log_index" [];
    /// Entries of the leader's log that a manager lacks.
    LAG: Gauge "cluster_lag_entries" ["manager"];
    /// How long passes of the planner took while this manager led.
    PLAN: Histogram "cluster_plan_seconds" [];
    /// Calls of users that this manager answered, by error code or "ok".
    REQUESTS: Counter "cluster_requests_total" ["rpc", "code"];
    /// Time left until this manager's certificate expires.
    CERTIFICATE_EXPIRES: Gauge "cluster_certificate_expires_seconds" [];
    /// Panics in this manager's panic record, which outlives restarts.
    PANICS: Counter "cluster_panics_total" [];
    /// Time since this manager wrote its last scheduled snapshot.
    SNAPSHOT_AGE: Gauge "cluster_snapshot_age_seconds" [];

    /// Tasks that are waiting for a node, starting, ready or stopping.
    SERVICE_TASKS: Gauge "cluster_service_tasks" ["service", "state"];
    /// Tasks that should be ready. Absent for jobs.
    SERVICE_DESIRED: Gauge "cluster_service_desired_tasks" ["service"];
    /// Tasks without a node, by what they lack.
    WAITING: Gauge "cluster_waiting_tasks" ["reason"];
    /// 1 while an update or rollback is paused, by a failure or by a user.
    ROLLOUT_PAUSED: Gauge "cluster_rollout_paused" ["service"];
    /// CPU that the tasks of a service use.
    SERVICE_CPU: Gauge "cluster_service_cpu_cores" ["service"];
    /// Memory that the tasks of a service use, without cache that can be dropped.
    SERVICE_MEMORY: Gauge "cluster_service_memory_bytes" ["service"];
    /// What the tasks of a service receive over the network.
    SERVICE_RECEIVE: Gauge "cluster_service_receive_bytes_per_second" ["service"];
    /// What the tasks of a service send over the network.
    SERVICE_TRANSMIT: Gauge "cluster_service_transmit_bytes_per_second" ["service"];
    /// What the tasks of a service read from disks.
    SERVICE_READ: Gauge "cluster_service_read_bytes_per_second" ["service"];
    /// What the tasks of a service write to disks.
    SERVICE_WRITE: Gauge "cluster_service_write_bytes_per_second" ["service"];

    /// 1 while a worker is ready.
    NODE_UP: Gauge "cluster_node_up" ["node"];
    /// Tasks on a worker that have not ended.
    NODE_TASKS: Gauge "cluster_node_tasks" ["node"];
    /// CPU that a worker offers to tasks.
    NODE_CPU_CAPACITY: Gauge "cluster_node_cpu_capacity_cores" ["node"];
    /// Memory that a worker offers to tasks.
    NODE_MEMORY_CAPACITY: Gauge "cluster_node_memory_capacity_bytes" ["node"];
    /// CPU in use on a worker's whole machine.
    NODE_CPU: Gauge "cluster_node_cpu_cores" ["node"];
    /// Memory in use on a worker's whole machine, without cache that can be dropped.
    NODE_MEMORY: Gauge "cluster_node_memory_bytes" ["node"];
    /// The share of all CPUs of a worker's machine that is in use.
    NODE_CPU_RATIO: Gauge "cluster_node_cpu_ratio" ["node"];
    /// The share of all memory of a worker's machine that is in use.
    NODE_MEMORY_RATIO: Gauge "cluster_node_memory_ratio" ["node"];
    /// Free space of the file system with a worker's data folder.
    NODE_DISK_FREE: Gauge "cluster_node_disk_free_bytes" ["node"];
    /// Size of the file system with a worker's data folder.
    NODE_DISK_SIZE: Gauge "cluster_node_disk_size_bytes" ["node"];
}

/// In Prometheus' format 0.0.4. A manager that does not answer delays it by a second at most.
pub async fn render(context: &Context) -> String {
    let leadership = context.raft.leadership().borrow().clone();
    let leads = leadership.this_node_leads_and_caught_up;
    let mut own = Exposition::default();
    own.add(LEADER, &[], f64::from(leads));
    own.add(TERM, &[], leadership.term as f64);
    own.add(LOG_INDEX, &[], context.raft.view().applied_index as f64);
    own.add(PANICS, &[], cluster_daemon::panics::recorded().len() as f64);
    let seconds = |ms: u64| ms as f64 / 1000.0;
    let left = context.identity.leaf().not_after as f64 - seconds(date_ms());
    own.add(CERTIFICATE_EXPIRES, &[], left.floor());
    if let at_ms @ 1.. = context.wellbeing.own().snapshot_at_ms {
        own.add(SNAPSHOT_AGE, &[], seconds(date_ms().saturating_sub(at_ms)));
    }
    let mut seats = survey::seats(context).unwrap_or_default();
    // Two with one name would spoil the whole scrape.
    seats.sort_by(|a, b| a.name.cmp(&b.name));
    seats.dedup_by(|a, b| a.name == b.name);
    seats.iter().for_each(|seat| own.add(LAG, &[&seat.name], seat.lag as f64));
    let of_cluster = if leads { of_cluster(context).await } else { String::new() };
    [own.to_string(), context.raft.metrics().render(), context.metrics.render(), of_cluster]
        .concat()
}

async fn of_cluster(context: &Context) -> String {
    let state = context.raft.view().state;
    let node_ids = state.nodes().filter(|node| usage::reports(node)).map(|it| it.id.0).collect();
    let asked = CollectUsageRequest { node_ids, services: true, ..Default::default() };
    let measured = usage::gather(context, &state, &asked).await;
    let text = context.computations.scrapes.take(move || cluster::render(&state, &measured));
    text.await.unwrap_or_else(|failure| {
        tracing::warn!(reason = %failure, "a scrape lacks services and nodes");
        String::new()
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_are_unique_and_have_prefix_and_unit() {
        let all = [super::ALL, cluster_raft::metrics::ALL].concat();
        assert_eq!(cluster_daemon::metrics::problems("cluster_", &all), Vec::<String>::new());
    }
}
