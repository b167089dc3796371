//! Samples of services, from a minimal spec to a spec with every field set.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_model::ServiceId;
use cluster_model::command::Command;
use cluster_model::follow::{FollowCheck, FollowFailure, FollowStatus, ImageRelease, PinnedImage};
use cluster_model::network::DEFAULT_NETWORK;
use cluster_model::secrets::{FileKind, FileReference};
use cluster_model::spec::{
    Affinity, AffinityTarget, AttachmentSpec, ContainerOptions, ContainerSpec, CountOrPercent,
    DisconnectPolicy, EndpointMode, ExtraHost, FailureAction, HealthCheckOverrides, HealthSpec,
    JobPolicy, JobSchedule, LogOptions, Mount, MountKind, OverlapPolicy, Placement,
    PlacementStrategy, PortSpec, Probe, ProbeAction, Resources, RestartCondition, RestartPolicy,
    ServiceMode, ServiceSpec, TaskSpec, TmpfsSpec, Ulimit, UpdateOrder, UpdatePolicy,
};

use super::{AT_MS, SERVICE, string_map};

/// Returns a spec with every field set, and with every kind of mount and constraint.
pub(super) fn full_spec() -> ServiceSpec {
    let mount = |kind, target: &str| Mount { kind, target: target.into(), read_only: true };
    let text = |text: &str| Some(text.to_owned());
    let constraints = [
        "node.id==a",
        "node.hostname!=worker-1",
        "node.ip==10.0.0.0/8",
        "node.role==worker",
        "node.platform.os==linux",
        "node.platform.arch==amd64",
        "node.labels.rack==a",
        "engine.labels.disk==ssd",
    ];
    let container = ContainerSpec {
        image: "web:1".into(),
        entrypoint: vec!["/web".into()],
        args: vec!["--slow".into()],
        env: vec![("GREETING".into(), "hello".into()), ("EMPTY".into(), String::new())],
        workdir: text("/srv"),
        user: text("1000:1000"),
        hostname: text("web"),
        mounts: vec![
            mount(MountKind::Bind { source: "/data".into() }, "/a"),
            mount(MountKind::Volume { name: "cache".into() }, "/b"),
            mount(MountKind::Tmpfs { size_bytes: 1 << 20 }, "/c"),
        ],
        read_only: true,
        stop_signal: text("SIGINT"),
        stop_grace_period_ms: 10_000,
        labels: string_map(&[("tier", "front")]),
        options: ContainerOptions::default(),
    };
    ServiceSpec {
        name: "web".into(),
        labels: string_map(&[("team", "one")]),
        mode: ServiceMode::Replicated { replicas: 2 },
        task: TaskSpec {
            min_version: None,
            container,
            limits: Resources { cpu_nanos: 500_000_000, memory_bytes: 64 << 20 },
            reservations: Resources { cpu_nanos: 250_000_000, memory_bytes: 32 << 20 },
            restart: RestartPolicy {
                condition: RestartCondition::OnFailure,
                delay_ms: Some(500),
                max_attempts: Some(3),
                window_ms: Some(60_000),
                max_delay_ms: Some(30_000),
            },
            placement: Placement {
                constraints: constraints.map(|text| text.parse().unwrap()).into(),
                spread_over: vec!["node.labels.rack".parse().unwrap()],
                max_per_node: 2,
                strategy: Some(PlacementStrategy::BinPack),
                affinities: vec![
                    Affinity { target: AffinityTarget::Service("db".into()), weight: 50 },
                    Affinity {
                        target: AffinityTarget::Node("node.labels.disk==ssd".parse().unwrap()),
                        weight: -50,
                    },
                ],
            },
            force_update: 1,
            generic: [("gpu".into(), 1)].into(),
            host_ports: vec![PortSpec::new(8080, 80)],
            health: HealthSpec {
                ignore_image: true,
                startup: Some(Probe::new(ProbeAction::Tcp { port: 80 })),
                liveness: Some(Probe::new(ProbeAction::Exec(vec!["/ok".into()]))),
                readiness: Some(Probe::new(ProbeAction::Http { port: 80, path: "/".into() })),
            },
            drain_timeout_ms: 5_000,
        },
        ports: vec![PortSpec::new(80, 8080)],
        update: UpdatePolicy {
            parallelism: CountOrPercent::Percent(25),
            order: UpdateOrder::StartFirst,
            failure_action: FailureAction::Rollback,
            canary: 1,
            auto_promote: true,
            ..UpdatePolicy::default()
        },
        rollback: UpdatePolicy::default(),
        disconnect: DisconnectPolicy::StopAfter { after_ms: 30_000 },
        priority: 70,
        max_unavailable: CountOrPercent::Count(1),
        job: JobPolicy::default(),
    }
}

pub(super) fn create_job() -> Command {
    let mut spec = ServiceSpec {
        name: "backup".into(),
        mode: ServiceMode::ReplicatedJob { completions: 5, max_concurrent: 2 },
        ..ServiceSpec::default()
    };
    spec.task.container.image = "backup:1".into();
    spec.job = JobPolicy {
        ttl_after_finished_ms: Some(60_000),
        max_run_duration_ms: Some(3_600_000),
        schedule: Some(JobSchedule {
            cron: "*/5 * * * *".into(),
            time_zone: "Europe/Vienna".into(),
            overlap: OverlapPolicy::Replace,
            starting_deadline_ms: Some(60_000),
            keep_succeeded: 3,
            keep_failed: 1,
        }),
    };
    Command::create_service(ServiceId(101), Arc::new(spec), AT_MS)
}

pub(super) fn create_minimal_service() -> Command {
    let mut spec = full_spec();
    spec.name = "bare".into();
    spec.labels.clear();
    spec.task.placement.constraints.clear();
    spec.task.restart = RestartPolicy::default();
    spec.task.limits = Resources::default();
    spec.task.reservations = Resources::default();
    let container = &mut spec.task.container;
    *container = ContainerSpec {
        image: container.image.clone(),
        entrypoint: Vec::new(),
        args: Vec::new(),
        env: Vec::new(),
        workdir: None,
        user: None,
        hostname: None,
        mounts: Vec::new(),
        read_only: false,
        stop_signal: None,
        stop_grace_period_ms: 10_000,
        labels: BTreeMap::new(),
        options: ContainerOptions::default(),
    };
    Command::create_service(SERVICE, Arc::new(spec), AT_MS)
}

/// Returns a command that creates a service with every container option set.
pub(super) fn create_with_options() -> Command {
    let Command::WriteService(write) = create_minimal_service() else { unreachable!() };
    let mut spec = (**write.change.spec()).clone();
    spec.name = "options".into();
    spec.ports.clear();
    spec.task.host_ports.clear();
    spec.task.container.stop_signal = Some("SIGINT".into());
    let list = |text: &str| vec![text.to_owned()];
    spec.task.container.options = ContainerOptions {
        image_digest: Some(format!("sha256:{}", "5f70bf18".repeat(8))),
        volume_mounts: BTreeMap::new(),
        cap_add: list("NET_ADMIN"),
        cap_drop: list("CHOWN"),
        ulimits: vec![Ulimit { name: "nofile".into(), soft: Some(1024), hard: None }],
        sysctls: string_map(&[("net.core.somaxconn", "1024")]),
        init: true,
        devices: list("/dev/fuse"),
        dns: list("10.0.0.53"),
        dns_search: list("example.com"),
        dns_options: list("ndots:1"),
        files: Vec::new(),
        networks: Vec::new(),
        endpoint_mode: EndpointMode::Vip,
        hosts: vec![ExtraHost { name: "db".into(), address: "10.0.0.5".into() }],
        groups: list("video"),
        tty: true,
        pids_limit: Some(0),
        oom_score_adj: -500,
        shm_size_bytes: 1 << 30,
        tmpfs: vec![TmpfsSpec { target: "/run".into(), options: list("size=64m") }],
        security_opts: list("no-new-privileges"),
        privileged: true,
        log: LogOptions { max_size_bytes: 10 << 20, max_files: 3, keep_off: false },
        image_check: HealthCheckOverrides {
            interval_ms: Some(5_000),
            timeout_ms: Some(1_000),
            retries: Some(2),
            start_period_ms: Some(0),
            start_interval_ms: Some(500),
        },
        // Later versions of the command format added these options, so this sample leaves them unset.
        runtime: None,
        user_namespace: false,
        keep_unhealthy: false,
        docker_socket: None,
    };
    Command::create_service(ServiceId(103), Arc::new(spec), AT_MS)
}

pub(super) fn create_with_file() -> Command {
    let mut spec = ServiceSpec { name: "trusted".into(), ..ServiceSpec::default() };
    spec.task.container.image = "web:1".into();
    spec.task.container.options.files = vec![FileReference {
        kind: FileKind::Secret,
        name: "password".into(),
        version: 0,
        file: 0,
        pinned: false,
        target: "/run/secrets/password".into(),
        variable: String::new(),
        uid: 33,
        gid: 0,
        mode: 0o400,
        writable: false,
    }];
    Command::create_service(ServiceId(105), Arc::new(spec), AT_MS)
}

pub(super) fn create_in_network() -> Command {
    let mut spec = ServiceSpec { name: "networked".into(), ..ServiceSpec::default() };
    spec.task.container.image = "web:1".into();
    let attachment =
        AttachmentSpec { network: DEFAULT_NETWORK.into(), aliases: vec!["www".into()] };
    spec.task.container.options.networks = vec![attachment];
    Command::create_service(ServiceId(104), Arc::new(spec), AT_MS)
}

pub(super) fn record_follow_check() -> Command {
    let (tag, digest) = ("1.1".to_owned(), format!("sha256:{}", "b".repeat(64)));
    let new_image = Some(PinnedImage { name: "web:1.1".into(), digest: digest.clone() });
    let status = FollowStatus {
        seen: Some(ImageRelease { tag, digest }),
        failure: Some(FollowFailure { since_ms: AT_MS, reason: "the registry is down".into() }),
        rejected_tag: Some("1.0".into()),
        checked_at_ms: AT_MS,
    };
    let check = FollowCheck { service: SERVICE, version: 2, status, new_image, at_ms: AT_MS };
    Command::RecordFollowCheck(Box::new(check))
}

pub(super) fn record_deploy() -> Command {
    use cluster_model::stack::{SourceFile, StackChange, StackSource};
    let content = cluster_model::secrets::FileContent::new(b"services: {}".to_vec());
    let source = StackSource {
        stack: "shop".into(),
        files: vec![SourceFile { name: "compose.yaml".into(), content, is_included: false }],
        profiles: vec!["debug".into()],
        git_commit: "3cae885".into(),
        has_uncommitted_changes: true,
    };
    Command::ChangeStack(Box::new(StackChange::RecordDeploy {
        source,
        proposed_by: "ci".into(),
        unsent_services: ["shop_web".to_owned()].into(),
    }))
}

pub(super) fn require_isolation() -> Command {
    use cluster_model::stack::{RequiredIsolation, StackChange};
    let isolation = RequiredIsolation { runtime: Some("crun".into()), user_namespace: true };
    Command::ChangeStack(Box::new(StackChange::RequireIsolation { stack: "ci".into(), isolation }))
}

pub(super) fn branch_changes() -> [(&'static str, Command); 3] {
    use cluster_model::branch::{
        self, BranchChange, BranchDeploy, BranchPolicy, BranchRestore, DataCopy, DataRule,
        NewBranchVolume,
    };
    use cluster_model::volume::backups::{BackupMethod, BackupRecord};
    use cluster_model::volume::{PartName, VolumeSpec};
    let rule = DataRule { volume: "ci_db".into(), mask: Some("./mask".into()) };
    let policy = BranchPolicy {
        data: [("db".into(), rule.clone())].into(),
        shared_files: [(cluster_model::secrets::FileKind::Secret, "ci_key".into())].into(),
        outgoing: ["web".into()].into(),
        ..BranchPolicy::new("preview.test")
    };
    let backup =
        BackupRecord { id: "ab".into(), at_ms: AT_MS, bytes: 5, method: BackupMethod::Dump };
    let restore = BranchRestore {
        copy: DataCopy { rule, backup, granted_bytes: 1 << 30 },
        part: PartName::Slot(1),
        restore_command: "psql".into(),
        node: cluster_model::NodeId(1),
        operation_id: 7,
    };
    let spec = VolumeSpec {
        labels: branch::labels("ci", "pr-1"),
        size_bytes: 1 << 30,
        ..VolumeSpec::default()
    };
    let volumes = vec![NewBranchVolume { name: "ci-pr-1_db".into(), spec, restore: Some(restore) }];
    let deploy = BranchDeploy {
        origin: "ci".into(),
        name: "pr-1".into(),
        lifetime_ms: 1000,
        volumes,
        at_ms: AT_MS,
    };
    [
        ("set-branch-policy", BranchChange::SetPolicy { stack: "ci".into(), policy: Some(policy) }),
        ("deploy-branch", BranchChange::Deploy(deploy)),
        ("remove-branch", BranchChange::Remove { stack: "ci-pr-1".into(), version: Some(3) }),
    ]
    .map(|(name, change)| (name, Command::ChangeBranch(Box::new(change))))
}
