# promtool test rules rules.test.yml
rule_files: [rules.yml]
evaluation_interval: 10s
tests:
- name: no targets
  interval: 1m
  input_series:
  - series: 'up{job="other"}'
    values: 1x6
  alert_rule_test:
  - eval_time: 4m
    alertname: ClusterNotFound
    exp_alerts: []
  - eval_time: 6m
    alertname: ClusterNotFound
    exp_alerts:
    - exp_labels: {severity: critical, job: cluster-managers}
      exp_annotations: {summary: "No manager gives Prometheus its targets. Check the token and TCP port 7105."}

- name: one of two clusters loses its leader
  interval: 1m
  input_series:
  - series: 'up{job="cluster-managers", cluster="a", instance="m1:7105"}'
    values: 1 1 0x5
  - series: 'cluster_leader{cluster="a", instance="m1:7105"}'
    values: 1 1 stale
  - series: 'up{job="cluster-managers", cluster="b", instance="m1:7105"}'
    values: 1x7
  - series: 'cluster_leader{cluster="b", instance="m1:7105"}'
    values: 1x7
  alert_rule_test:
  - eval_time: 1m
    alertname: ClusterHasNoLeader
    exp_alerts: []
  - eval_time: 4m
    alertname: ClusterHasNoLeader
    exp_alerts:
    - exp_labels: {severity: critical, cluster: a}
      exp_annotations: {summary: "No manager leads. Containers keep running, but failed ones are not replaced."}
  - eval_time: 6m
    alertname: ClusterNotFound
    exp_alerts: []
  - eval_time: 5m
    alertname: ClusterTargetDown
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a, job: cluster-managers, instance: "m1:7105"}
      exp_annotations: {summary: "m1:7105 cannot be scraped."}

- name: a rolling restart is no alert, and constant elections are one
  interval: 1m
  input_series:
  - series: 'cluster_term{cluster="a", instance="m1:7105"}'
    values: 1 2 3x10 4+1x6
  alert_rule_test:
  - eval_time: 10m
    alertname: ClusterLeaderUnstable
    exp_alerts: []
  - eval_time: 18m
    alertname: ClusterLeaderUnstable
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a}
      exp_annotations: {summary: "The managers hold frequent elections: clusterctl cluster info"}

- name: a node that is down is one alert, and a closed port another
  interval: 1m
  input_series:
  - series: 'up{job="cluster-workers", cluster="a", node="w1", instance="w1:7104"}'
    values: 0x5
  - series: 'cluster_node_up{cluster="a", node="w1"}'
    values: 0x5
  - series: 'up{job="cluster-workers", cluster="a", node="w2", instance="w2:7104"}'
    values: 0x5
  - series: 'cluster_node_up{cluster="a", node="w2"}'
    values: 1x5
  alert_rule_test:
  - eval_time: 3m
    alertname: ClusterNodeDown
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a, node: w1}
      exp_annotations: {summary: "w1 is down: clusterctl node ls"}
  - eval_time: 3m
    alertname: ClusterTargetDown
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a, job: cluster-workers, node: w2, instance: "w2:7104"}
      exp_annotations: {summary: "w2:7104 cannot be scraped."}

- name: slow managers
  interval: 1m
  input_series:
  - series: 'cluster_lag_entries{cluster="a", manager="m2"}'
    values: 2000x12
  - series: 'cluster_lag_entries{cluster="a", manager="m3"}'
    values: 3x12
  - series: 'cluster_commit_seconds_bucket{cluster="a", le="0.1"}'
    values: 0+5x12
  - series: 'cluster_commit_seconds_bucket{cluster="a", le="2"}'
    values: 0+10x12
  - series: 'cluster_commit_seconds_bucket{cluster="a", le="+Inf"}'
    values: 0+10x12
  - series: 'cluster_commit_seconds_bucket{cluster="b", le="0.1"}'
    values: 0+10x12
  - series: 'cluster_commit_seconds_bucket{cluster="b", le="2"}'
    values: 0+10x12
  - series: 'cluster_commit_seconds_bucket{cluster="b", le="+Inf"}'
    values: 0+10x12
  alert_rule_test:
  - eval_time: 6m
    alertname: ClusterManagerLags
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a, manager: m2}
      exp_annotations: {summary: "m2 is behind the leader: clusterctl manager ls"}
  - eval_time: 12m
    alertname: ClusterCommitsAreSlow
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a}
      exp_annotations: {summary: "Changes take over half a second. Check the managers' disks and network."}

- name: full nodes
  interval: 1m
  input_series:
  - series: 'cluster_node_disk_free_bytes{cluster="a", node="w1"}'
    values: 5x11
  - series: 'cluster_node_disk_size_bytes{cluster="a", node="w1"}'
    values: 100x11
  - series: 'cluster_node_memory_ratio{cluster="a", node="w1"}'
    values: 0.50x11
  - series: 'cluster_node_disk_free_bytes{cluster="a", node="w2"}'
    values: 50x11
  - series: 'cluster_node_disk_size_bytes{cluster="a", node="w2"}'
    values: 100x11
  - series: 'cluster_node_memory_ratio{cluster="a", node="w2"}'
    values: 0.99x11
  alert_rule_test:
  - eval_time: 6m
    alertname: ClusterNodeDiskFills
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a, node: w1}
      exp_annotations: {summary: "The data directory of w1 has 5% of its disk left."}
  - eval_time: 11m
    alertname: ClusterNodeMemoryFills
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a, node: w2}
      exp_annotations: {summary: "w2 is short of memory: clusterctl node top"}

- name: services, with a change of leader in between
  interval: 1m
  input_series:
  - series: 'cluster_service_tasks{cluster="a", service="down", state="ready"}'
    values: 0x16
  - series: 'cluster_service_desired_tasks{cluster="a", service="down"}'
    values: 2x16
  - series: 'cluster_service_tasks{cluster="a", service="stopped", state="ready"}'
    values: 0x16
  - series: 'cluster_service_desired_tasks{cluster="a", service="stopped"}'
    values: 0x16
  - series: 'cluster_service_tasks{cluster="a", service="well", state="ready"}'
    values: 2x16
  - series: 'cluster_service_desired_tasks{cluster="a", service="well"}'
    values: 2x16
  - series: 'cluster_service_tasks{cluster="a", service="job", state="ready"}'
    values: 0x16
  - series: 'cluster_service_tasks{cluster="a", service="short", state="ready", instance="m1:7105"}'
    values: 1x5 stale
  - series: 'cluster_service_tasks{cluster="a", service="short", state="ready", instance="m2:7105"}'
    values: _x5 1x11
  - series: 'cluster_service_desired_tasks{cluster="a", service="short"}'
    values: 2x16
  - series: 'cluster_rollout_paused{cluster="a", service="short"}'
    values: 1x16
  - series: 'cluster_rollout_paused{cluster="a", service="well"}'
    values: 0x16
  alert_rule_test:
  - eval_time: 1m
    alertname: ClusterServiceDown
    exp_alerts:
    - exp_labels: {severity: critical, cluster: a, service: down}
      exp_annotations: {summary: "down has no ready task: clusterctl explain down"}
  - eval_time: 11m
    alertname: ClusterServiceLacksTasks
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a, service: short}
      exp_annotations: {summary: "short has too few ready tasks: clusterctl explain short"}
  - eval_time: 16m
    alertname: ClusterRolloutPaused
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a, service: short}
      exp_annotations: {summary: "The update of short is paused: clusterctl service ps short"}

- name: tasks with and without limits
  interval: 1m
  input_series:
  - series: 'container_memory_working_set_bytes{job="cluster-workers", cluster="a", name="db.1"}'
    values: 95x17
  - series: 'container_spec_memory_limit_bytes{job="cluster-workers", cluster="a", name="db.1"}'
    values: 100x17
  - series: 'container_cpu_cfs_throttled_periods_total{job="cluster-workers", cluster="a", name="db.1"}'
    values: 0+400x17
  - series: 'container_cpu_cfs_periods_total{job="cluster-workers", cluster="a", name="db.1"}'
    values: 0+600x17
  - series: 'container_memory_working_set_bytes{job="cluster-workers", cluster="a", name="web.1"}'
    values: 95x17
  - series: 'container_spec_memory_limit_bytes{job="cluster-workers", cluster="a", name="web.1"}'
    values: 0x17
  - series: 'container_cpu_cfs_throttled_periods_total{job="cluster-workers", cluster="a", name="web.1"}'
    values: 0x17
  - series: 'container_cpu_cfs_periods_total{job="cluster-workers", cluster="a", name="web.1"}'
    values: 0x17
  alert_rule_test:
  - eval_time: 11m
    alertname: ClusterTaskNearMemoryLimit
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a, name: db.1}
      exp_annotations: {summary: "db.1 uses 95% of its memory limit."}
  - eval_time: 17m
    alertname: ClusterTaskThrottled
    exp_alerts:
    - exp_labels: {severity: warning, cluster: a, name: db.1}
      exp_annotations: {summary: "db.1 waits for its CPU limit more than half of the time."}

- name: a manager's disk is over 90 % full
  interval: 1m
  input_series:
  - {series: 'cluster_manager_disk_free_bytes{instance="bad"}', values: 9x40}
  - {series: 'cluster_manager_disk_free_bytes{instance="good"}', values: 11x40}
  - {series: 'cluster_manager_disk_free_bytes{instance="recovered"}', values: 9x10 11x29}
  - {series: 'cluster_manager_disk_size_bytes{instance="bad"}', values: 100x40}
  - {series: 'cluster_manager_disk_size_bytes{instance="good"}', values: 100x40}
  - {series: 'cluster_manager_disk_size_bytes{instance="recovered"}', values: 100x10 100x29}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterManagerDiskFills
    exp_alerts:
    - exp_labels: {severity: warning, instance: "bad"}
      exp_annotations: {summary: "The disk of bad is over 90% full. A manager stops when it cannot write its log."}

- name: a task failed within 15 min, unless its node was lost
  interval: 1m
  input_series:
  - {series: 'cluster_task_failures_total{service="bad", cause="out_of_memory", instance="m1"}', values: 0x30 1 1 stale}
  - {series: 'cluster_task_failures_total{service="bad", cause="out_of_memory", instance="m2"}', values: _x33 0x7}
  - {series: 'cluster_task_failures_total{service="new-leader", cause="exited", instance="m2"}', values: _x33 5x7}
  - {series: 'cluster_task_failures_total{service="restarted-leader", cause="exited"}', values: 5x30 0x9}
  - {series: 'cluster_task_failures_total{service="moved", cause="node_lost"}', values: 0x30 1x9}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterTasksFail
    exp_alerts:
    - exp_labels: {severity: warning, service: "bad", cause: "out_of_memory"}
      exp_annotations: {summary: "Tasks of bad failed (out_of_memory): clusterctl explain bad"}

- name: a running task lost a process to the OOM killer within 15 min
  interval: 1m
  input_series:
  - {series: 'container_oom_events_total{name="bad", job="cluster-workers"}', values: 0+1x40}
  - {series: 'container_oom_events_total{name="good", job="cluster-workers"}', values: 10x40}
  - {series: 'container_oom_events_total{name="recovered", job="cluster-workers"}', values: 0+1x10 10x29}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterProcessesKilledForMemory
    exp_alerts:
    - exp_labels: {severity: warning, name: "bad"}
      exp_annotations: {summary: "The kernel killed processes of bad for lack of memory."}

- name: a job's last run failed
  interval: 1m
  input_series:
  - {series: 'cluster_job_failed{service="bad"}', values: 1x40}
  - {series: 'cluster_job_failed{service="good"}', values: 0x40}
  - {series: 'cluster_job_failed{service="recovered"}', values: 1x10 0x29}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterJobFailed
    exp_alerts:
    - exp_labels: {severity: warning, service: "bad"}
      exp_annotations: {summary: "The last run of bad failed: clusterctl explain bad"}

- name: a job is overdue without having failed, as when it hangs
  interval: 1m
  input_series:
  - {series: 'cluster_job_overdue{service="bad"}', values: 1x40}
  - {series: 'cluster_job_overdue{service="good"}', values: 0x40}
  - {series: 'cluster_job_overdue{service="recovered"}', values: 1x10 0x29}
  - {series: 'cluster_job_overdue{service="failed"}', values: 1x40}
  - {series: 'cluster_job_failed{service="failed"}', values: 1x40}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterJobOverdue
    exp_alerts:
    - exp_labels: {severity: warning, service: "bad"}
      exp_annotations: {summary: "bad has not succeeded on schedule: clusterctl explain bad"}

- name: a volume is over 90 % full
  interval: 1m
  input_series:
  - {series: 'cluster_volume_used_bytes{volume="bad", part="1"}', values: 91x40}
  - {series: 'cluster_volume_used_bytes{volume="good", part="1"}', values: 89x40}
  - {series: 'cluster_volume_used_bytes{volume="recovered", part="1"}', values: 91x10 89x29}
  - {series: 'cluster_volume_size_bytes{volume="bad", part="1"}', values: 100x40}
  - {series: 'cluster_volume_size_bytes{volume="good", part="1"}', values: 100x40}
  - {series: 'cluster_volume_size_bytes{volume="recovered", part="1"}', values: 100x10 100x29}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterVolumeFills
    exp_alerts:
    - exp_labels: {severity: warning, volume: "bad", part: "1"}
      exp_annotations: {summary: "bad/1 is over 90% full: clusterctl volume ls"}

- name: a second copy is missing, incomplete, late or on a node that is down
  interval: 1m
  input_series:
  - {series: 'cluster_volume_replication_up{volume="bad", part="1"}', values: 0x40}
  - {series: 'cluster_volume_replication_up{volume="good", part="1"}', values: 1x40}
  - {series: 'cluster_volume_replication_up{volume="recovered", part="1"}', values: 0x10 1x29}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterVolumeNotReplicated
    exp_alerts:
    - exp_labels: {severity: warning, volume: "bad", part: "1"}
      exp_annotations: {summary: "bad/1 has no current second copy: clusterctl cluster info"}

- name: the last backup failed
  interval: 1m
  input_series:
  - {series: 'cluster_volume_backup_failed{volume="bad", part="1"}', values: 1x40}
  - {series: 'cluster_volume_backup_failed{volume="good", part="1"}', values: 0x40}
  - {series: 'cluster_volume_backup_failed{volume="recovered", part="1"}', values: 1x10 0x29}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterBackupFailed
    exp_alerts:
    - exp_labels: {severity: warning, volume: "bad", part: "1"}
      exp_annotations: {summary: "The last backup of bad/1 failed: clusterctl cluster info"}

- name: a backup is overdue
  interval: 1m
  input_series:
  - {series: 'cluster_volume_backup_overdue{volume="bad", part="1"}', values: 1x40}
  - {series: 'cluster_volume_backup_overdue{volume="good", part="1"}', values: 0x40}
  - {series: 'cluster_volume_backup_overdue{volume="recovered", part="1"}', values: 1x10 0x29}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterBackupOverdue
    exp_alerts:
    - exp_labels: {severity: critical, volume: "bad", part: "1"}
      exp_annotations: {summary: "The backup of bad/1 is overdue: clusterctl cluster info"}

- name: the last check of the backups failed
  interval: 1m
  input_series:
  - {series: 'cluster_volume_backup_check_failed{volume="bad", part="1"}', values: 1x40}
  - {series: 'cluster_volume_backup_check_failed{volume="good", part="1"}', values: 0x40}
  - {series: 'cluster_volume_backup_check_failed{volume="recovered", part="1"}', values: 1x10 0x29}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterBackupCheckFailed
    exp_alerts:
    - exp_labels: {severity: critical, volume: "bad", part: "1"}
      exp_annotations: {summary: "The backups of bad/1 failed their check: clusterctl cluster info"}

- name: the state's backup failed or is over two hours old
  interval: 1m
  input_series:
  - {series: 'cluster_state_backup_failed{cluster="bad"}', values: 1x40}
  - {series: 'cluster_state_backup_failed{cluster="good"}', values: 0x40}
  - {series: 'cluster_state_backup_failed{cluster="recovered"}', values: 1x10 0x29}
  - {series: 'cluster_state_backup_age_seconds{cluster="old"}', values: 7200+60x40}
  - {series: 'cluster_state_backup_age_seconds{cluster="good"}', values: 1800+60x40}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterStateNotBackedUp
    exp_alerts:
    - exp_labels: {severity: warning, cluster: "bad"}
      exp_annotations: {summary: "The backup of the cluster's state failed or is overdue: clusterctl cluster info"}
    - exp_labels: {severity: warning, cluster: "old"}
      exp_annotations: {summary: "The backup of the cluster's state failed or is overdue: clusterctl cluster info"}

- name: an alert stays open while the next leader has not been scraped
  interval: 15s
  input_series:
  - {series: 'cluster_volume_backup_failed{volume="db", part="1", instance="old"}', values: 1x39 stale}
  - {series: 'cluster_volume_backup_failed{volume="db", part="1", instance="new"}', values: _x42 1x20}
  alert_rule_test:
  - eval_time: 12m
    alertname: ClusterBackupFailed
    exp_alerts:
    - exp_labels: {severity: warning, volume: "db", part: "1"}
      exp_annotations: {summary: "The last backup of db/1 failed: clusterctl cluster info"}

- name: a host has no certificate
  interval: 1m
  input_series:
  - {series: 'cluster_route_certificate_missing{host="bad"}', values: 1x40}
  - {series: 'cluster_route_certificate_missing{host="good"}', values: 0x40}
  - {series: 'cluster_route_certificate_missing{host="recovered"}', values: 1x10 0x29}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterRouteHasNoCertificate
    exp_alerts:
    - exp_labels: {severity: warning, host: "bad"}
      exp_annotations: {summary: "bad has no certificate: clusterctl route ls"}

- name: a certificate has less than a quarter of its lifetime and less than 30 days left
  interval: 1m
  input_series:
  - {series: 'cluster_route_certificate_expires_seconds{host="bad"}', values: 864000x40}
  - {series: 'cluster_route_certificate_lifetime_seconds{host="bad"}', values: 7776000x40}
  - {series: 'cluster_route_certificate_expires_seconds{host="renewing"}', values: 2505600x40}
  - {series: 'cluster_route_certificate_lifetime_seconds{host="renewing"}', values: 7776000x40}
  - {series: 'cluster_route_certificate_expires_seconds{host="short"}', values: 259200x40}
  - {series: 'cluster_route_certificate_lifetime_seconds{host="short"}', values: 518400x40}
  - {series: 'cluster_route_certificate_expires_seconds{host="long"}', values: 3456000x40}
  - {series: 'cluster_route_certificate_lifetime_seconds{host="long"}', values: 315360000x40}
  - {series: 'cluster_route_certificate_expires_seconds{host="expired"}', values: -86400x40}
  - {series: 'cluster_route_certificate_lifetime_seconds{host="expired"}', values: 7776000x40}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterRouteCertificateExpires
    exp_alerts:
    - exp_labels: {severity: warning, host: "bad"}
      exp_annotations: {summary: "The certificate of bad expires soon: clusterctl route ls"}

- name: a certificate has expired
  interval: 1m
  input_series:
  - {series: 'cluster_route_certificate_expires_seconds{host="bad"}', values: -1x40}
  - {series: 'cluster_route_certificate_expires_seconds{host="good"}', values: 100x40}
  - {series: 'cluster_route_certificate_expires_seconds{host="recovered"}', values: -1x10 100x29}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterRouteCertificateExpired
    exp_alerts:
    - exp_labels: {severity: critical, host: "bad"}
      exp_annotations: {summary: "The certificate of bad has expired: clusterctl route ls"}

- name: over 5 % of a route's responses are 5xx
  interval: 1m
  input_series:
  - {series: 'cluster_route_requests_total{service="web", route="bad.test/", code="5xx", node="w1"}', values: 0+6x40}
  - {series: 'cluster_route_requests_total{service="web", route="bad.test/", code="2xx", node="w2"}', values: 0+94x40}
  - {series: 'cluster_route_requests_total{service="web", route="good.test/", code="5xx", node="w1"}', values: 0+4x40}
  - {series: 'cluster_route_requests_total{service="web", route="good.test/", code="4xx", node="w2"}', values: 0+96x40}
  - {series: 'cluster_route_requests_total{service="web", route="idle.test/", code="5xx", node="w1"}', values: 0+0x40}
  - {series: 'cluster_route_requests_total{code="5xx"}', values: 0+9x40}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterRouteErrors
    exp_alerts:
    - exp_labels: {severity: critical, service: "web", route: "bad.test/"}
      exp_annotations: {summary: "Over 5% of the requests to bad.test/ fail: clusterctl explain web"}

- name: a worker cannot forward logs
  interval: 1m
  input_series:
  - {series: 'cluster_log_target_up{target="bad", node="w1"}', values: 0x40}
  - {series: 'cluster_log_target_up{target="good", node="w1"}', values: 1x40}
  - {series: 'cluster_log_target_up{target="recovered", node="w1"}', values: 0x10 1x29}
  - {series: 'cluster_log_target_up{target="bad", node="w2"}', values: 1x40}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterLogTargetFails
    exp_alerts:
    - exp_labels: {severity: warning, target: "bad"}
      exp_annotations: {summary: "Workers cannot forward logs to bad: clusterctl log-target ls"}

- name: log lines were lost within 15 min
  interval: 1m
  input_series:
  - {series: 'cluster_log_target_lost_lines_total{target="bad"}', values: 0+1x40}
  - {series: 'cluster_log_target_lost_lines_total{target="good"}', values: 10x40}
  - {series: 'cluster_log_target_lost_lines_total{target="recovered"}', values: 0+1x10 10x29}
  - {series: 'cluster_log_target_gaps_total{target="gap"}', values: 0x30 1x9}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterLogLinesLost
    exp_alerts:
    - exp_labels: {severity: warning, target: "bad"}
      exp_annotations: {summary: "Log lines for bad were lost: clusterctl log-target ls"}
    - exp_labels: {severity: warning, target: "gap"}
      exp_annotations: {summary: "Log lines for gap were lost: clusterctl log-target ls"}

- name: the cluster's own alerts are not delivered
  interval: 1m
  input_series:
  - {series: 'cluster_alert_target_up{target="bad"}', values: 0x40}
  - {series: 'cluster_alert_target_up{target="good"}', values: 1x40}
  - {series: 'cluster_alert_target_up{target="recovered"}', values: 0x10 1x29}
  alert_rule_test:
  - eval_time: 40m
    alertname: ClusterAlertTargetFails
    exp_alerts:
    - exp_labels: {severity: warning, target: "bad"}
      exp_annotations: {summary: "Alerts do not reach bad: clusterctl alert ls"}
