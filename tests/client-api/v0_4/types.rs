//! The hand-written structs and enums of 0.4.0, and their traits.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::path::PathBuf;

use cluster_client::contexts::{Selection, Store};
use cluster_client::ssh::SshAccess;
use cluster_client::view::*;
use cluster_client::{Client, Clock, Code, Context, Error, Exit, control, types};
use cluster_identity::{ContextError, Identity, Role, SecretPem};
use serde::Serialize;

closed_enums! {
    Exit { Refused, Usage, Unreachable, TimedOut, ReaderLeft, Interrupted(i32) }
    Code { Internal, InvalidField, NotFound, NameTaken, PortTaken, VersionMoved, Immutable, NoFreePort, NodeReady,
        Bootstrapped, Ambiguous, TooLarge, NotNow, QuorumAtRisk, NetworkInUse, FileInUse, VolumeInUse, HasData,
        NoCertificate, WrongRole, WrongToken, ClockOff, Removed, CaNotNow, NotLocked, TooLate, Revoked, NotPermitted,
        NoLeader, UnknownOutcome, Stopping, Busy, NotUnderstood, OlderWorker, OlderManager }
    ContextError { NotFound, Read, Truncated, Damaged, UnknownVersion, Write, Encode, BadName, NoManagers,
        TooManyManagers, BadManager, OtherCluster, Identity }
    Role { Manager, Worker, Admin }
}

closed_structs! {
    Error { exit: Exit, code: Option<Code>, message: String, causes: Vec<String>, hint: Option<String> }
    Selection { file: Option<PathBuf>, name: Option<String> }
    Context { name: String, cluster_id: String, managers: Vec<String>, learned: Vec<String>, ca_pem: String,
        chain_pem: String, key_pem: SecretPem }
    AlertsView { targets: Vec<AlertTargetView>, troubles: Vec<TroubleView>, mail: MailView }
    AlertTargetView { name: String, kind: String, url: String, format: String, recipients: Vec<String>,
        only: Vec<String>, only_when_down: bool, lines: u32, created_at_ms: u64, delivered_at_ms: Option<u64>,
        waiting: u32, lost: u64, failure: String, failing_since_ms: Option<u64> }
    TroubleView { kind: String, object: String, since_ms: Option<u64>, text: String, more: String, cause: String }
    MailView { server: String, from: String, login: String, has_ca: bool }
    DataView { backup_to: String, backup_credentials: String, volume_copies: u32, state_backup_at_ms: Option<u64>,
        state_backup_error: String }
    ClusterEventView { cursor: String, at_ms: u64, kind: String, action: String, name: String, text: String,
        service: Option<String>, stack: Option<String>, node: Option<String>, task_id: Option<String>,
        user: Option<String>, follows: Option<String>, count: u32, first_at_ms: u64, exit_code: Option<i32> }
    RevisionView { revision: u32, created_at_ms: u64, current: bool, previous: bool, tasks: u32, spec: TaskSpecView }
    RolloutView { kind: String, state: String, from: u32, to: u32, started_at_ms: u64, since_ms: u64, total: u32,
        done: u32, failures: u32, promoted: bool, message: String }
    RunView { started_at_ms: u64, finished_at_ms: Option<u64>, outcome: String }
    EventView { at_ms: u64, text: String }
    ExplainView { service: String, service_id: String, remarks: Vec<String>, slots: Vec<SlotView>,
        events: Vec<EventView> }
    SlotView { slot: u32, task: Option<TaskView>, verdict: String, obstacles: Vec<_>, remedies: Vec<String>,
        history: Vec<TaskView> }
    NodeView { id: String, name: String, role: String, state: String, availability: String, manager_status: String,
        address: String, message: String, state_since_ms: u64, created_at_ms: u64, tasks: u32,
        labels: BTreeMap<String, String>, engine_labels: BTreeMap<String, String>, os: String, arch: String,
        agent_version: String, runtime: String, healthy: bool, notices: Vec<String>, mesh_port: u32,
        capacity: ResourcesView, reserved: ResourcesView, generic: Vec<GenericView>, drain_deadline_ms: Option<u64>,
        drain_waits: Vec<String>, version: u64 }
    GenericView { kind: String, count: u64, names: Vec<String> }
    ClusterView { id: String, name: String, version: String, created_at_ms: u64, term: u64, index: u64,
        heartbeat_period_ms: u64, lease_ms: u64, services: u32, tasks: u32, workers: u32, workers_ready: u32,
        strategy: String, storm: String, managers: Vec<ManagerView>, state_hash: String,
        replace_dead_managers_after_ms: u64, snapshot_every_ms: u64, snapshot_keep: u32, ingress: IngressView,
        data: DataView, warnings: Vec<String> }
    ManagerView { id: String, name: String, address: String, leader: bool, voter: bool, matched: u64, answering: bool,
        role: String, heard: bool, silent_ms: u64, lag: Option<u64>, version: String, snapshot_at_ms: u64,
        snapshot_failure: String, busy: bool }
    UpdateView { parallelism: String, delay_ms: u64, monitor_ms: u64, order: &'static str, failure_action: &'static str,
        max_failure_ratio: f64, progress_deadline_ms: Option<u64>, canary: u32, auto_promote: bool }
    DisconnectView { policy: &'static str, after_ms: Option<u64> }
    ScheduleView { cron: String, time_zone: String, overlap: &'static str, starting_deadline_ms: Option<u64>,
        keep_succeeded: u32, keep_failed: u32 }
    HealthView { ignore_image: bool, liveness: Option<ProbeView>, readiness: Option<ProbeView>,
        startup: Option<ProbeView> }
    ProbeView { kind: &'static str, command: Vec<String>, port: Option<u32>, path: String, interval_ms: u64,
        timeout_ms: u64, retries: u32, start_period_ms: u64, start_interval_ms: u64 }
    AffinityView { service: String, node: String, weight: i32 }
    RouteView { host: String, path: String, port: Option<u32>, strip: bool, redirect: String, tls: &'static str,
        protocol: &'static str, timeout_ms: Option<u64>, max_body_bytes: Option<u64>, sticky: bool, auth: Vec<String>,
        allow: Vec<String>, compress: bool, request_headers: BTreeMap<String, String>,
        response_headers: BTreeMap<String, String> }
    ScalingView { min_replicas: u32, max_replicas: u32, requests_per_replica: u32 }
    RouteStatusView { route: RouteView, url: String, service: String, ready: u32, desired: u32, https: bool,
        certificate: Option<CertificateView>, awaits_certificate: bool, paused: bool, problem: String }
    CertificateView { source: String, issuer: String, not_before_ms: u64, not_after_ms: u64 }
    IngressView { trusted_proxies: Vec<String>, proxy_protocol: bool, nodes: Vec<String>, acme_directory: String,
        acme_email: String, acme_profile: String, has_acme_ca: bool, acme_eab_key_id: String }
    ServiceView { id: String, name: String, mode: &'static str, replicas: u32, desired: u32, running: u32,
        completed: u32, outdated: u32, image: String, ports: Vec<PortView>, routes: Vec<RouteView>,
        scaling: Option<ScalingView>, has_hook: bool, address: String, revision: u32, previous_revision: Option<u32>,
        version: u64, created_at_ms: u64, updated_at_ms: u64, rollout: Option<RolloutView>, run: Option<RunView>,
        parent_id: String, next_launch_ms: Option<u64>, last_launch_ms: Option<u64>, events: Vec<EventView>, spec: _ }
    TaskSpecView { container: _, limits: ResourcesView, reservations: ResourcesView, restart: RestartView,
        constraints: Vec<String>, spread_over: Vec<String>, max_per_node: u32, strategy: String,
        affinities: Vec<AffinityView>, generic: BTreeMap<String, u64>, host_ports: Vec<PortView>, health: HealthView,
        drain_timeout_ms: u64, force_update: u64 }
    MountView { kind: &'static str, source: String, target: String, read_only: bool, size_bytes: u64, subpath: String,
        no_copy: bool }
    RestartView { condition: &'static str, delay_ms: Option<u64>, max_attempts: Option<u32>, window_ms: Option<u64>,
        max_delay_ms: u64 }
    ResourcesView { cpu_nanos: u64, memory_bytes: u64 }
    PortView { published: u32, target: u32, protocol: &'static str, mode: &'static str, source: &'static str }
    TaskView { id: String, name: String, service: String, service_id: String, slot: u32, revision: u32, image: String,
        node: String, node_id: String, desired_state: String, observed_state: String, observed_at_ms: u64,
        error: String, reason: String, message: String, exit_code: Option<i32>, oom: bool, restarts: u32,
        created_at_ms: u64, started_at_ms: Option<u64>, not_before_ms: Option<u64>, ready: bool, beside: String,
        crash_loop: bool, address: String, version: u64 }
    ServiceUsageView { id: String, name: String, running: u32, desired: u32, unmeasured: u32, in_use: InUseView,
        last_hour: FailuresView }
    TaskUsageView { id: String, name: String, node: String, in_use: InUseView, last_hour: FailuresView }
    NodeUsageView { id: String, name: String, state: String, tasks: u32, in_use: InUseView,
        disk_free_bytes: Option<u64>, disk_size_bytes: Option<u64> }
    InUseView { cpu_cores: Option<f64>, cpu_ratio: Option<f64>, memory_bytes: Option<u64>, memory_ratio: Option<f64>,
        receive_bytes_per_second: Option<u64>, transmit_bytes_per_second: Option<u64>,
        read_bytes_per_second: Option<u64>, write_bytes_per_second: Option<u64> }
    FailuresView { failures: u32, more: bool, cause: String }
}

open_structs! {
    SshAccess { hosts: Vec<String>, tries_direct_first: bool }
    Identity { cluster_id: String, node_id: String, role: Role, chain_pem: String, key_pem: SecretPem, ca_pem: String }
    SlotView [.obstacles[0]] { nodes: u32, why: String, examples: Vec<String> }
    ServiceView [.spec] { labels: BTreeMap<String, String>, max_concurrent: u32, update: UpdateView,
        rollback: UpdateView, disconnect: DisconnectView, priority: u32, max_unavailable: String,
        schedule: Option<ScheduleView>, ttl_after_finished_ms: Option<u64>, max_run_duration_ms: Option<u64>,
        task: TaskSpecView }
    TaskSpecView [.container] { image: String, entrypoint: Vec<String>, args: Vec<String>, env: Vec<String>,
        workdir: Option<String>, user: Option<String>, hostname: Option<String>, mounts: Vec<MountView>,
        read_only: bool, stop_signal: Option<String>, stop_grace_period_ms: u64, labels: BTreeMap<String, String>,
        options: _ }
}

implement! { [Send + Sync + 'static] Client, Clock, Code, Context, ContextError, Error, Exit, Selection, SshAccess, Store }
implement! { [Clone] Client }
implement! { [Clone + Debug] Context }
implement! { [Clone + Debug + Default] Clock, Selection }
implement! { [Clone + Debug + Default + Eq] SshAccess }
implement! { [Clone + Debug + Display + Eq + std::error::Error] Error }
implement! { [std::error::Error] ContextError }
implement! { [Copy + Debug + Eq] Exit }
implement! { [Copy + Debug + Eq + Hash] Code }
implement! { [Default] DataView }
implement! {
    [Debug + Serialize + Send + Sync]
    AlertsView, AlertTargetView, TroubleView, MailView, DataView, ClusterEventView, RevisionView, RolloutView, RunView,
    EventView, ExplainView, SlotView, NodeView, GenericView, ClusterView, ManagerView, UpdateView, DisconnectView,
    ScheduleView, HealthView, ProbeView, AffinityView, RouteView, ScalingView, RouteStatusView, CertificateView,
    ServiceView, TaskSpecView, MountView, RestartView, TaskView, ServiceUsageView, TaskUsageView, NodeUsageView,
    FailuresView
}
implement! {
    [Clone + Copy + Debug + PartialEq + Eq + Serialize + Send + Sync]
    LossView
}
implement! {
    [Debug + Default + Serialize + Send + Sync]
    IngressView, InUseView
}
implement! {
    [Debug + Default + PartialEq + Eq + Serialize + Send + Sync]
    ResourcesView
}
implement! {
    [Debug + PartialEq + Eq + Serialize + Send + Sync]
    PortView
}
implement! { [From<control::ListAlertsResponse>] AlertsView }
implement! { [From<control::AlertTargetStatus>] AlertTargetView }
implement! { [From<control::Trouble>] TroubleView }
implement! { [From<control::GetDataSettingsResponse>] DataView }
implement! { [From<control::ClusterEvent>] ClusterEventView }
implement! { [From<types::Revision>] RevisionView }
implement! { [From<types::Rollout>] RolloutView }
implement! { [From<types::JobRun>] RunView }
implement! { [From<types::Event>] EventView }
implement! { [From<control::ExplainResponse>] ExplainView }
implement! { [From<control::SlotExplanation>] SlotView }
implement! { [From<types::GenericResource>] GenericView }
implement! { [From<types::Node>] NodeView }
implement! { [From<control::ManagerStatus>] ManagerView }
implement! { [From<control::GetClusterResponse>] ClusterView }
implement! { [From<types::UpdatePolicy>] UpdateView }
implement! { [From<types::Disconnect>] DisconnectView }
implement! { [From<types::Schedule>] ScheduleView }
implement! { [From<types::Health>] HealthView }
implement! { [From<types::Probe>] ProbeView }
implement! { [From<types::Affinity>] AffinityView }
implement! { [From<types::Route>] RouteView }
implement! { [From<types::Scaling>] ScalingView }
implement! { [From<control::RouteStatus>] RouteStatusView }
implement! { [From<control::RouteCertificate>] CertificateView }
implement! { [From<control::GetIngressSettingsResponse>] IngressView }
implement! { [From<&'static types::PortSpec>] PortView }
implement! { [From<types::Service>] ServiceView }
implement! { [From<types::TaskSpec>] TaskSpecView }
implement! { [From<types::Mount>] MountView }
implement! { [From<types::RestartPolicy>] RestartView }
implement! { [From<types::Resources>] ResourcesView }
implement! { [From<types::Task>] TaskView }
implement! { [From<control::ServiceUsage>] ServiceUsageView }
implement! { [From<control::TaskUsage>] TaskUsageView }
implement! { [From<control::NodeUsage>] NodeUsageView }
implement! { [From<Option<control::InUse>>] InUseView }
implement! { [From<Option<control::Failures>>] FailuresView }
