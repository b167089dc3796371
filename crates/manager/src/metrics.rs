//! Renders a manager's `/metrics` page.
//!
//! Every manager exports its own metrics. Only the leader exports the metrics of services and nodes, so that sums over
//! all managers count nothing twice. Labels never contain task IDs or free text.

mod certificates;
pub(crate) mod cluster;
pub(crate) mod failures;
mod jobs;
pub(crate) mod requests;
mod targets;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_daemon::metrics::Exposition;
use cluster_daemon::unix_time_ms;
use cluster_pb::peer::v1::CollectUsageRequest;
use tokio::time::timeout;

use crate::api::control::log_targets;
use crate::context::ManagerContext;
use crate::dispatch::volumes::measure_size_limited_parts;
use crate::managers::member_status;
use crate::usage;

/// Limits the wait for measurements of volumes to well below the 10 s after which Prometheus abandons a scrape.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

cluster_daemon::metrics! {
    /// 1 while this manager is the leader.
    LEADER: Gauge "cluster_leader" [];
    /// The Raft term, which increases with each election.
    TERM: Gauge "cluster_term" [];
    /// Index of the last log entry that this manager has applied.
    LOG_INDEX: Gauge "cluster_log_index" [];
    /// Number of log entries by which a manager lags behind the leader.
    LAG: Gauge "cluster_lag_entries" ["manager"];
    /// Duration of planner passes while this manager was the leader.
    PLAN: Histogram "cluster_plan_seconds" [];
    /// User requests that this manager handled, by error code or "ok".
    REQUESTS: Counter "cluster_requests_total" ["rpc", "code"];
    /// Time left until this manager's certificate expires.
    CERTIFICATE_EXPIRES: Gauge "cluster_certificate_expires_seconds" [];
    /// Panics in this manager's panic record, which persists across restarts.
    PANICS: Counter "cluster_panics_total" [];
    /// The slowest fsync of this manager's log in the last minute.
    FSYNC: Gauge "cluster_fsync_seconds" [];
    /// The longest pause of this manager in the last minute. A single manager does not measure it.
    PAUSE: Gauge "cluster_pause_seconds" [];
    /// The extra time after which a manager or worker counts as failed. Absent while it is zero.
    PAUSE_ALLOWANCE: Gauge "cluster_pause_allowance_seconds" ["node", "role"];
    /// Time since this manager wrote its last scheduled snapshot.
    SNAPSHOT_AGE: Gauge "cluster_snapshot_age_seconds" [];
    /// Free space of the file system that holds this manager's data directory.
    DISK_FREE: Gauge "cluster_manager_disk_free_bytes" [];
    /// Size of the file system that holds this manager's data directory, without its reserved blocks.
    DISK_SIZE: Gauge "cluster_manager_disk_size_bytes" [];

    /// Tasks that are waiting for a node, starting, ready or stopping.
    SERVICE_TASKS: Gauge "cluster_service_tasks" ["service", "state"];
    /// Tasks that should be ready. Absent for jobs.
    SERVICE_DESIRED: Gauge "cluster_service_desired_tasks" ["service"];
    /// Unscheduled tasks, by the reason why they are pending.
    WAITING: Gauge "cluster_waiting_tasks" ["reason"];
    /// 1 while an update or rollback is paused, by a failure or by a user.
    ROLLOUT_PAUSED: Gauge "cluster_rollout_paused" ["service"];
    /// CPU that the tasks of a service use.
    SERVICE_CPU: Gauge "cluster_service_cpu_cores" ["service"];
    /// Memory that the tasks of a service use, excluding reclaimable cache.
    SERVICE_MEMORY: Gauge "cluster_service_memory_bytes" ["service"];
    /// Network receive rate of the tasks of a service.
    SERVICE_RECEIVE: Gauge "cluster_service_receive_bytes_per_second" ["service"];
    /// Network transmit rate of the tasks of a service.
    SERVICE_TRANSMIT: Gauge "cluster_service_transmit_bytes_per_second" ["service"];
    /// Disk read rate of the tasks of a service.
    SERVICE_READ: Gauge "cluster_service_read_bytes_per_second" ["service"];
    /// Disk write rate of the tasks of a service.
    SERVICE_WRITE: Gauge "cluster_service_write_bytes_per_second" ["service"];

    /// 1 while a worker is ready.
    NODE_UP: Gauge "cluster_node_up" ["node"];
    /// Tasks on a worker that have not terminated.
    NODE_TASKS: Gauge "cluster_node_tasks" ["node"];
    /// CPU that a worker offers to tasks.
    NODE_CPU_CAPACITY: Gauge "cluster_node_cpu_capacity_cores" ["node"];
    /// Memory that a worker offers to tasks.
    NODE_MEMORY_CAPACITY: Gauge "cluster_node_memory_capacity_bytes" ["node"];
    /// CPU in use on a worker's whole host.
    NODE_CPU: Gauge "cluster_node_cpu_cores" ["node"];
    /// Memory in use on a worker's whole host, excluding reclaimable cache.
    NODE_MEMORY: Gauge "cluster_node_memory_bytes" ["node"];
    /// Fraction of the CPUs of a worker's host that is in use.
    NODE_CPU_RATIO: Gauge "cluster_node_cpu_ratio" ["node"];
    /// Fraction of the memory of a worker's host that is in use.
    NODE_MEMORY_RATIO: Gauge "cluster_node_memory_ratio" ["node"];
    /// Free space of the file system that holds a worker's data directory.
    NODE_DISK_FREE: Gauge "cluster_node_disk_free_bytes" ["node"];
    /// Size of the file system that holds a worker's data directory, without its reserved blocks.
    NODE_DISK_SIZE: Gauge "cluster_node_disk_size_bytes" ["node"];

    /// Tasks that failed while this manager was the leader.
    TASK_FAILURES: Counter "cluster_task_failures_total" ["service", "cause"];
    /// Unix time at which the last successful run ended.
    JOB_LAST_SUCCESS: Gauge "cluster_job_last_success_timestamp_seconds" ["service"];
    /// 1 if the last finished run failed or timed out.
    JOB_FAILED: Gauge "cluster_job_failed" ["service"];
    /// 1 if two scheduled times have passed since the last success, or since the creation if there is none.
    JOB_OVERDUE: Gauge "cluster_job_overdue" ["service"];

    /// Space in use in a volume with a size limit.
    VOLUME_USED: Gauge "cluster_volume_used_bytes" ["volume", "part"];
    /// Capacity of a volume with a size limit.
    VOLUME_SIZE: Gauge "cluster_volume_size_bytes" ["volume", "part"];
    /// 1 if the second copy is current and its node is up.
    REPLICATION_UP: Gauge "cluster_volume_replication_up" ["volume", "part"];
    /// Age of the data in the second copy.
    REPLICATION_LAG: Gauge "cluster_volume_replication_lag_seconds" ["volume", "part"];
    /// Age of the newest successful backup.
    BACKUP_AGE: Gauge "cluster_volume_backup_age_seconds" ["volume", "part"];
    /// 1 if two backup periods have passed without a successful backup.
    BACKUP_OVERDUE: Gauge "cluster_volume_backup_overdue" ["volume", "part"];
    /// 1 if the last backup failed.
    BACKUP_FAILED: Gauge "cluster_volume_backup_failed" ["volume", "part"];
    /// 1 if the last check of the backups failed.
    BACKUP_CHECK_FAILED: Gauge "cluster_volume_backup_check_failed" ["volume", "part"];
    /// Age of the newest backup of the cluster's state.
    STATE_BACKUP_AGE: Gauge "cluster_state_backup_age_seconds" [];
    /// 1 if the last backup of the cluster's state failed.
    STATE_BACKUP_FAILED: Gauge "cluster_state_backup_failed" [];

    /// 1 if a host with an HTTPS route has no certificate.
    ROUTE_CERTIFICATE_MISSING: Gauge "cluster_route_certificate_missing" ["host"];
    /// Time until a host's certificate expires; negative afterwards.
    ROUTE_CERTIFICATE_EXPIRES: Gauge "cluster_route_certificate_expires_seconds" ["host"];
    /// Length of the validity period of a host's certificate.
    ROUTE_CERTIFICATE_LIFETIME: Gauge "cluster_route_certificate_lifetime_seconds" ["host"];

    /// 0 if a worker's last attempt to forward logs failed.
    LOG_TARGET_UP: Gauge "cluster_log_target_up" ["target", "node"];
    /// Lines that a log target accepted.
    LOG_LINES_SENT: Counter "cluster_log_target_sent_lines_total" ["target", "node"];
    /// Lines that were lost and will never reach a log target.
    LOG_LINES_LOST: Counter "cluster_log_target_lost_lines_total" ["target", "node"];
    /// Gaps in which an unknown number of lines was lost.
    LOG_GAPS: Counter "cluster_log_target_gaps_total" ["target", "node"];
    /// 0 if the last attempt to deliver an alert failed.
    ALERT_TARGET_UP: Gauge "cluster_alert_target_up" ["target"];
}

/// Renders all metrics in the Prometheus text format 0.0.4. An unresponsive node delays this by at most five seconds.
pub async fn render(context: &ManagerContext) -> String {
    let leadership = context.raft.leadership().borrow().clone();
    let is_leader = leadership.this_node_leads_and_caught_up;
    let mut own_metrics = Exposition::default();
    own_metrics.add(LEADER, &[], f64::from(is_leader));
    own_metrics.add(TERM, &[], leadership.term as f64);
    own_metrics.add(LOG_INDEX, &[], context.raft.view().applied_index as f64);
    own_metrics.add(PANICS, &[], cluster_daemon::panics::read_own_record().len() as f64);
    let remaining_s = context.identity.leaf().not_after as f64 - ms_to_seconds(unix_time_ms());
    own_metrics.add(CERTIFICATE_EXPIRES, &[], remaining_s.floor());
    if let at_ms @ 1.. = context.health.own_report().snapshot_at_ms {
        own_metrics.add(SNAPSHOT_AGE, &[], ms_to_seconds(unix_time_ms().saturating_sub(at_ms)));
    }
    if let Some(disk) = context.health.own_report().disk {
        own_metrics.add(DISK_FREE, &[], disk.free_bytes as f64);
        own_metrics.add(DISK_SIZE, &[], disk.size_bytes as f64);
    }
    let mut peers = member_status::peer_statuses(context).unwrap_or_default();
    // Duplicate series from two managers with the same name would invalidate the whole scrape.
    peers.sort_by(|a, b| a.name.cmp(&b.name));
    peers.dedup_by(|a, b| a.name == b.name);
    peers.iter().for_each(|peer| own_metrics.add(LAG, &[&peer.name], peer.lag as f64));
    let delays = context.raft.delays();
    own_metrics.add(FSYNC, &[], delays.recent_sync.as_secs_f64());
    own_metrics.add(PAUSE, &[], delays.recent_pause.as_secs_f64());
    let (state, now_ms) = (context.raft.view().state, context.clock.now_ms());
    let of_managers = peers
        .iter()
        .map(|peer| (&peer.name, "manager", context.raft.peer_timing(peer.id).allowance));
    let of_workers = state.cluster().filter(|_| is_leader).into_iter().flat_map(|cluster| {
        state.nodes().map(move |node| {
            (&node.name, "worker", Duration::from_millis(cluster.node_allowance_ms(node, now_ms)))
        })
    });
    for (name, role, allowance) in
        of_managers.chain(of_workers).filter(|(.., allowance)| !allowance.is_zero())
    {
        own_metrics.add(PAUSE_ALLOWANCE, &[name, role], allowance.as_secs_f64());
    }
    let cluster_metrics =
        if is_leader { render_cluster_metrics(context).await } else { String::new() };
    [
        own_metrics.to_string(),
        context.raft.metrics().render(),
        context.metrics.render(),
        cluster_metrics,
    ]
    .concat()
}

async fn render_cluster_metrics(context: &ManagerContext) -> String {
    let state = context.raft.view().state;
    let node_ids =
        state.nodes().filter(|node| usage::reports_usage(node)).map(|worker| worker.id.0).collect();
    let request = CollectUsageRequest { node_ids, services: true, ..Default::default() };
    let log_reports = async {
        if state.monitoring().log_targets.is_empty() {
            return BTreeMap::new();
        }
        let reports = log_targets::gather_reports(context, &state).await;
        reports.into_iter().map(|(node, report)| (node.to_owned(), report)).collect()
    };
    let (cluster_usage, part_usage, log_reports) = tokio::join!(
        usage::gather(context, &state, &request),
        timeout(MEASURE_TIMEOUT, measure_size_limited_parts(&context.dispatch.images, &state)),
        log_reports,
    );
    let (dispatch, clock) = (context.dispatch.clone(), context.clock.clone());
    let rendering = context.computations.scrapes.run(move || {
        let mut page = Exposition::default();
        dispatch.failure_counters.write(&mut page, &state);
        jobs::write(&mut page, &state, clock.now_ms());
        volumes::write(&mut page, &state, &part_usage.unwrap_or_default(), clock.now_ms());
        certificates::write(&mut page, &state, clock.wall_clock_ms());
        targets::write(&mut page, &state, &log_reports);
        cluster::render(&state, &cluster_usage) + &page.to_string()
    });
    rendering.await.unwrap_or_else(|failure| {
        tracing::warn!(reason = %failure, "omitting service and node metrics from a scrape");
        String::new()
    })
}

fn ms_to_seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}
