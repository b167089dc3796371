# Alert rules for the jobs that `clusterctl metrics config` writes; name this file in `rule_files`.
# Only the leader reports services and nodes. `max by` keeps an alert the same one when another manager takes over,
# and `keep_firing_for`, which needs Prometheus 2.42, keeps it open until that manager has been scraped.
groups:
- name: cluster
  interval: 10s
  rules:
  - alert: ClusterNotFound
    expr: absent(up{job="cluster-managers"})
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: No manager gives Prometheus its targets. Check the token and TCP port 7105.
  - alert: ClusterHasNoLeader
    expr: count by (cluster) (up{job="cluster-managers"}) unless on (cluster) cluster_leader == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: No manager leads. Containers keep running, but failed ones are not replaced.
  - alert: ClusterLeaderUnstable
    expr: max by (cluster) (delta(cluster_term[10m])) > 3
    labels: {severity: warning}
    annotations:
      summary: "The managers hold frequent elections: clusterctl cluster info"
  - alert: ClusterTargetDown
    expr: up{job=~"cluster-(managers|workers)"} == 0 unless on (cluster, node) cluster_node_up == 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot be scraped."
  - alert: ClusterManagerLags
    expr: max by (cluster, manager) (cluster_lag_entries) > 1000
    for: 5m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.manager }} is behind the leader: clusterctl manager ls"
  - alert: ClusterCommitsAreSlow
    expr: histogram_quantile(0.9, sum by (cluster, le) (rate(cluster_commit_seconds_bucket[5m]))) > 0.5
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Changes take over half a second. Check the managers' disks and network.
  - alert: ClusterNodeDown
    expr: max by (cluster, node) (cluster_node_up) == 0
    for: 1m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.node }} is down: clusterctl node ls"
  - alert: ClusterNodeDiskFills
    expr: min by (cluster, node) (cluster_node_disk_free_bytes / cluster_node_disk_size_bytes) < 0.1
    for: 5m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The data directory of {{ $labels.node }} has {{ $value | humanizePercentage }} of its disk left."
  - alert: ClusterNodeMemoryFills
    expr: max by (cluster, node) (cluster_node_memory_ratio) > 0.95
    for: 10m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.node }} is short of memory: clusterctl node top"
  - alert: ClusterServiceDown
    expr: |
      max by (cluster, service) (cluster_service_tasks{state="ready"}) == 0
      and max by (cluster, service) (cluster_service_desired_tasks) > 0
    for: 20s
    keep_firing_for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.service }} has no ready task: clusterctl explain {{ $labels.service }}"
  - alert: ClusterServiceLacksTasks
    expr: |
      0 < max by (cluster, service) (cluster_service_tasks{state="ready"})
        < max by (cluster, service) (cluster_service_desired_tasks)
    for: 10m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.service }} has too few ready tasks: clusterctl explain {{ $labels.service }}"
  - alert: ClusterRolloutPaused
    expr: max by (cluster, service) (cluster_rollout_paused) == 1
    for: 15m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The update of {{ $labels.service }} is paused: clusterctl service ps {{ $labels.service }}"
  - alert: ClusterTaskNearMemoryLimit
    expr: |
      max by (cluster, name) (
        container_memory_working_set_bytes{job="cluster-workers"} / (container_spec_memory_limit_bytes > 0)
      ) > 0.9
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} uses {{ $value | humanizePercentage }} of its memory limit."
  - alert: ClusterTaskThrottled
    expr: |
      max by (cluster, name) (
        rate(container_cpu_cfs_throttled_periods_total{job="cluster-workers"}[5m])
        / rate(container_cpu_cfs_periods_total[5m])
      ) > 0.5
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} waits for its CPU limit more than half of the time."
  - alert: ClusterManagerDiskFills
    expr: min by (cluster, instance) (cluster_manager_disk_free_bytes / cluster_manager_disk_size_bytes) < 0.1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The disk of {{ $labels.instance }} is over 90% full. A manager stops when it cannot write its log."
  - alert: ClusterTasksFail
    expr: sum by (cluster, service, cause) (increase(cluster_task_failures_total{cause!="node_lost"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "Tasks of {{ $labels.service }} failed ({{ $labels.cause }}): clusterctl explain {{ $labels.service }}"
  - alert: ClusterProcessesKilledForMemory
    expr: sum by (cluster, name) (increase(container_oom_events_total{job="cluster-workers"}[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "The kernel killed processes of {{ $labels.name }} for lack of memory."
  - alert: ClusterJobFailed
    expr: max by (cluster, service) (cluster_job_failed) == 1
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The last run of {{ $labels.service }} failed: clusterctl explain {{ $labels.service }}"
  - alert: ClusterJobOverdue
    expr: max by (cluster, service) (cluster_job_overdue unless cluster_job_failed == 1) == 1
    for: 5m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.service }} has not succeeded on schedule: clusterctl explain {{ $labels.service }}"
  - alert: ClusterVolumeFills
    expr: max by (cluster, volume, part) (cluster_volume_used_bytes / cluster_volume_size_bytes) > 0.9
    for: 5m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.volume }}/{{ $labels.part }} is over 90% full: clusterctl volume ls"
  - alert: ClusterVolumeNotReplicated
    expr: max by (cluster, volume, part) (cluster_volume_replication_up) == 0
    for: 15m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.volume }}/{{ $labels.part }} has no current second copy: clusterctl cluster info"
  - alert: ClusterBackupFailed
    expr: max by (cluster, volume, part) (cluster_volume_backup_failed) == 1
    for: 5m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The last backup of {{ $labels.volume }}/{{ $labels.part }} failed: clusterctl cluster info"
  - alert: ClusterBackupOverdue
    expr: max by (cluster, volume, part) (cluster_volume_backup_overdue) == 1
    for: 5m
    keep_firing_for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The backup of {{ $labels.volume }}/{{ $labels.part }} is overdue: clusterctl cluster info"
  - alert: ClusterBackupCheckFailed
    expr: max by (cluster, volume, part) (cluster_volume_backup_check_failed) == 1
    for: 5m
    keep_firing_for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The backups of {{ $labels.volume }}/{{ $labels.part }} failed their check: clusterctl cluster info"
  - alert: ClusterStateNotBackedUp
    expr: max by (cluster) (cluster_state_backup_failed == 1 or cluster_state_backup_age_seconds > 2 * 3600)
    for: 15m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The backup of the cluster's state failed or is overdue: clusterctl cluster info"
  - alert: ClusterRouteHasNoCertificate
    expr: max by (cluster, host) (cluster_route_certificate_missing) == 1
    for: 15m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.host }} has no certificate: clusterctl route ls"
  - alert: ClusterRouteCertificateExpires
    expr: |
      min by (cluster, host) (
        0 < cluster_route_certificate_expires_seconds
          < clamp_max(cluster_route_certificate_lifetime_seconds / 4, 30 * 86400)
      )
    for: 15m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The certificate of {{ $labels.host }} expires soon: clusterctl route ls"
  - alert: ClusterRouteCertificateExpired
    expr: min by (cluster, host) (cluster_route_certificate_expires_seconds) <= 0
    keep_firing_for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The certificate of {{ $labels.host }} has expired: clusterctl route ls"
  - alert: ClusterRouteErrors
    expr: |
      sum by (cluster, service, route) (rate(cluster_route_requests_total{route!="", code="5xx"}[5m]))
      / sum by (cluster, service, route) (rate(cluster_route_requests_total[5m])) > 0.05
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: "Over 5% of the requests to {{ $labels.route }} fail: clusterctl explain {{ $labels.service }}"
  - alert: ClusterLogTargetFails
    expr: min by (cluster, target) (cluster_log_target_up) == 0
    for: 10m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "Workers cannot forward logs to {{ $labels.target }}: clusterctl log-target ls"
  - alert: ClusterLogLinesLost
    expr: |
      max by (cluster, target) (
        increase(cluster_log_target_lost_lines_total[15m]) > 0 or increase(cluster_log_target_gaps_total[15m]) > 0
      )
    labels: {severity: warning}
    annotations:
      summary: "Log lines for {{ $labels.target }} were lost: clusterctl log-target ls"
  - alert: ClusterAlertTargetFails
    expr: max by (cluster, target) (cluster_alert_target_up) == 0
    for: 15m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: "Alerts do not reach {{ $labels.target }}: clusterctl alert ls"
