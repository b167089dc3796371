//! The protobuf messages and enums of `cluster_client::types` in 0.4.0. Messages may gain fields.
//!
//! The enum `Release` is left out. It is the type of an option, no message carries it, and each release extends it.

use std::collections::BTreeMap;

use cluster_client::types::*;

closed_enums! {
    service_spec::Mode { Unspecified, Replicated, Global, ReplicatedJob, GlobalJob }
    update_policy::Order { Unspecified, StopFirst, StartFirst }
    update_policy::FailureAction { Unspecified, Pause, Continue, Rollback }
    disconnect::Policy { Unspecified, Replace, Wait, StopAfter }
    schedule::Overlap { Unspecified, Allow, Forbid, Replace }
    probe::Check { Exec(probe::Exec), Http(probe::Http), Tcp(probe::Tcp) }
    mount::Kind { Unspecified, Bind, Volume, Tmpfs }
    restart_policy::Condition { Unspecified, None, OnFailure, Any }
    port_spec::Protocol { Unspecified, Tcp, Udp }
    port_spec::Source { Unspecified, Visitor, Node, ProxyV1, ProxyV2 }
    route::Tls { Auto, Internal, Off }
    route::Protocol { Http, H2c }
    task_conditions::Reason { Unspecified, PendingBackoff, PendingVolume, PendingResources, PendingPlacement,
        PendingNodes, PendingOther, Pulling, PullFailed, NotListening, NotHealthyYet, ReadinessUnknown, NotReady,
        Unhealthy, FailedGate, FailedWhileReady }
    task_conditions::Failure { Unspecified, Unhealthy, NotListening, PullFailed, ImageMismatch }
    FileKind { Unspecified, Secret, Config }
    EndpointMode { Unspecified, Vip, Dnsrr }
}

open_structs! {
    ServiceSpec { name: String, labels: BTreeMap<String, String>, replicas: u32, task: Option<TaskSpec>,
        ports: Vec<PortSpec>, mode: i32, max_concurrent: u32, update: Option<UpdatePolicy>,
        rollback: Option<UpdatePolicy>, disconnect: Option<Disconnect>, priority: Option<u32>, max_unavailable: String,
        job: Option<JobPolicy> }
    UpdatePolicy { parallelism: String, delay_ms: u64, monitor_ms: Option<u64>, order: i32, failure_action: i32,
        max_failure_ratio_ppm: u32, progress_deadline_ms: Option<u64>, canary: u32, auto_promote: bool }
    Disconnect { policy: i32, after_ms: u64 }
    JobPolicy { ttl_after_finished_ms: Option<u64>, max_run_duration_ms: Option<u64>, schedule: Option<Schedule> }
    Schedule { cron: String, time_zone: String, overlap: i32, starting_deadline_ms: Option<u64>,
        keep_succeeded: Option<u32>, keep_failed: Option<u32> }
    TaskSpec { container: Option<ContainerSpec>, limits: Option<Resources>, reservations: Option<Resources>,
        restart: Option<RestartPolicy>, constraints: Vec<String>, force_update: u64, spread_over: Vec<String>,
        max_per_node: u32, strategy: String, affinities: Vec<Affinity>, generic: BTreeMap<String, u64>,
        health: Option<Health>, drain_timeout_ms: u64, host_ports: Vec<PortSpec> }
    Affinity { service: String, node: String, weight: i32 }
    Health { ignore_image: bool, startup: Option<Probe>, liveness: Option<Probe>, readiness: Option<Probe> }
    Probe { interval_ms: Option<u64>, timeout_ms: Option<u64>, retries: Option<u32>, start_period_ms: u64,
        start_interval_ms: Option<u64>, check: Option<probe::Check> }
    probe::Exec { command: Vec<String> }
    probe::Http { port: u32, path: String }
    probe::Tcp { port: u32 }
    ContainerSpec { image: String, entrypoint: Vec<String>, args: Vec<String>, env: Vec<String>,
        workdir: Option<String>, user: Option<String>, hostname: Option<String>, mounts: Vec<Mount>, read_only: bool,
        stop_signal: Option<String>, stop_grace_period_ms: Option<u64>, labels: BTreeMap<String, String>,
        options: Option<Box<ContainerOptions>> }
    ContainerOptions { image_digest: Option<String>, cap_add: Vec<String>, cap_drop: Vec<String>, ulimits: Vec<Ulimit>,
        sysctls: BTreeMap<String, String>, init: bool, devices: Vec<String>, dns: Vec<String>, dns_search: Vec<String>,
        dns_options: Vec<String>, hosts: Vec<HostEntry>, groups: Vec<String>, tty: bool, pids_limit: Option<u64>,
        oom_score_adj: i32, shm_size_bytes: u64, tmpfs: Vec<TmpfsMount>, security_opts: Vec<String>, privileged: bool,
        log: Option<LogOptions>, image_check: Option<CheckTimes>, networks: Vec<NetworkAttachment>, endpoint_mode: i32,
        files: Vec<FileUse>, keep_unhealthy: bool, docker_socket: Option<DockerSocket>, runtime: String,
        userns: String }
    DockerSocket { target: String, read_only: bool }
    FileUse { kind: i32, name: String, version: u32, pinned: bool, target: String, uid: u32, gid: u32,
        mode: Option<u32>, file: u64, variable: String, writable: bool }
    NetworkAttachment { network: String, aliases: Vec<String> }
    Ulimit { name: String, soft: Option<u64>, hard: Option<u64> }
    HostEntry { name: String, address: String }
    TmpfsMount { target: String, options: Vec<String> }
    LogOptions { max_size_bytes: u64, max_files: u32, keep_off: bool }
    CheckTimes { interval_ms: Option<u64>, timeout_ms: Option<u64>, retries: Option<u32>, start_period_ms: Option<u64>,
        start_interval_ms: Option<u64> }
    Mount { kind: i32, source: String, target: String, read_only: bool, size_bytes: u64, volume: Option<VolumeSpec>,
        subpath: String, no_copy: bool, file_mode: u32, make_source: bool }
    VolumeSpec { labels: BTreeMap<String, String>, per: String, options: BTreeMap<String, String>, size_bytes: u64,
        protection: Option<VolumeProtection> }
    VolumeProtection { copies: u32, max_loss_ms: u64, snapshots: Option<u32>, backup_every_ms: u64, backup_keep: String,
        backup_command: String, restore_command: String, backup_stop: bool }
    Resources { cpu_nanos: u64, memory_bytes: u64 }
    RestartPolicy { condition: i32, delay_ms: Option<u64>, max_attempts: Option<u32>, window_ms: Option<u64>,
        max_delay_ms: Option<u64> }
    PortSpec { published: u32, target: u32, host: bool, protocol: i32, source: i32 }
    Service { id: String, version: u64, created_at_ms: u64, updated_at_ms: u64, spec: Option<ServiceSpec>,
        revision: u32, ports: Vec<PortSpec>, running: u32, desired: u32, outdated: u32, rollout: Option<Rollout>,
        previous: u32, completed: u32, run: Option<JobRun>, parent_id: String, next_launch_ms: u64, last_launch_ms: u64,
        events: Vec<Event>, address: String, routing: Option<Routing>, has_hook: bool, addresses: Vec<NetworkAddress> }
    NetworkAddress { network_id: String, address: String }
    Routing { routes: Vec<Route>, scaling: Option<Scaling>, removes_omitted: bool }
    Route { host: String, path: String, port: u32, strip: bool, redirect: String, tls: i32, protocol: i32,
        timeout_ms: Option<u64>, max_body_bytes: Option<u64>, sticky: bool, auth: Vec<String>, allow: Vec<String>,
        compress: bool, request_headers: BTreeMap<String, String>, response_headers: BTreeMap<String, String>,
        forward_auth: Option<ForwardAuth>, dns_challenge: bool }
    ForwardAuth { service: String, port: u32, path: String, headers: Vec<String> }
    Scaling { min_replicas: u32, max_replicas: u32, requests_per_replica: u32, sleep_after_ms: u64 }
    Rollout { kind: String, state: String, from: u32, to: u32, started_at_ms: u64, since_ms: u64, total: u32,
        failures: u32, done: u32, promoted: bool, message: String }
    JobRun { started_at_ms: u64, finished_at_ms: u64, outcome: String }
    Event { at_ms: u64, text: String }
    Revision { number: u32, created_at_ms: u64, task: Option<TaskSpec>, current: bool, previous: bool, tasks: u32 }
    Task { id: String, service_id: String, service_name: String, slot: u32, revision: u32, version: u64,
        created_at_ms: u64, node_id: String, node_name: String, desired_state: String, observed_state: String,
        observed_at_ms: u64, message: String, error: String, reason: String, exit_code: Option<i32>, oom: bool,
        started_at_ms: u64, restarts: u32, not_before_ms: u64, image: String, ready: bool, beside: String,
        crash_loop: bool, target_node_name: String, address: String, addresses: Vec<NetworkAddress>,
        conditions: Option<TaskConditions>, restarts_exhausted: Option<bool> }
    TaskConditions { reason: i32, failure: i32, oom_kills: u32,
        closed_ports: Option<Box<task_conditions::ClosedPorts>> }
    task_conditions::ClosedPorts { first: u32, is_loopback_only: bool, open: Vec<u32>, targets: Vec<u32>,
        default_target: Option<u32> }
    Node { id: String, version: u64, name: String, created_at_ms: u64, availability: String,
        labels: BTreeMap<String, String>, state: String, message: String, state_since_ms: u64,
        description: Option<NodeDescription>, reserved: Option<Resources>, tasks: u32, role: String,
        manager_status: String, drain_deadline_ms: u64, drain_waits: Vec<String> }
    NodeDescription { address: String, mesh_port: u32, os: String, arch: String, boot: u64, capacity: Option<Resources>,
        labels: BTreeMap<String, String>, agent_version: String, runtime: String, notices: Vec<String>, healthy: bool,
        generic: Vec<GenericResource>, runtimes: Option<NodeRuntimes> }
    NodeRuntimes { oci: BTreeMap<String, RuntimeProbe>, user_namespaces: Option<RuntimeProbe> }
    RuntimeProbe { works: bool, detail: String }
    GenericResource { kind: String, count: u64, names: Vec<String> }
}
