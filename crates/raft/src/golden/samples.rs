//! Golden samples: one value of each type whose encoding the golden files pin, covering every variant of its fields.

pub(super) mod certificates;
pub(super) mod data;
mod docker;
pub(super) mod monitoring;
mod plans;
pub(super) mod queue;
pub(super) mod routes;
mod services;
pub(super) mod users;
pub(super) mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_model::ClusterVersion;
use cluster_model::cluster::{Cluster, MaintenanceSettings, ManagerMember, Secret};
use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::command::{Command, PlanStep, RolloutAction, StatusReport};
use cluster_model::network::{DEFAULT_NETWORK, NetworkSpec};
use cluster_model::node::{
    DrainPolicy, GenericCapacity, NodeAvailability, NodeDescription, NodeSpec,
};
use cluster_model::node_instance::{InstanceChange, InstanceStep};
use cluster_model::pause_allowance::{FixedAllowance, NodePause, PauseAllowance};
use cluster_model::registry::LoginCredentials;
use cluster_model::secrets::{FileContent, FileKind};
use cluster_model::security::{CaPhase, NewCa, SecurityCommand};
use cluster_model::spec::{PlacementStrategy, Resources};
use cluster_model::task::{ObservedState, PendingReason, TaskReason};
use cluster_model::{ClusterId, Envelope, NetworkId, NodeId, ServiceId, State, TaskId};

use plans::{create_tasks, new_task, plan_step_name, plan_steps, report, reports};
use services::{
    create_in_network, create_job, create_minimal_service, create_with_file, create_with_options,
    full_spec,
};

const SERVICE: ServiceId = ServiceId(100);
const NODE: NodeId = NodeId(11);
const TASK: TaskId = TaskId(1000);
const AT_MS: u64 = 1_700_000_000_000;

fn record_pause() -> Command {
    Command::RecordPause(NodePause {
        node: NODE,
        allowance: PauseAllowance { ms: 8_000, confirmed_at_ms: AT_MS },
    })
}

fn record_host() -> Command {
    let public_addresses = vec![[203, 0, 113, 1].into()];
    Command::RecordHost((
        NODE,
        cluster_model::node::HostReport { public_addresses, needs_reboot: true },
    ))
}

fn hold_maintenance() -> Command {
    use cluster_model::maintenance::{MaintenanceChange, MaintenanceStep, MaintenanceTarget};
    let (command, server) = ("cluster upgrade".to_owned(), "w1".to_owned());
    let target = MaintenanceTarget {
        command,
        server,
        worker: Some(NODE),
        manager: Some(NodeId(2)),
        extends_lease: true,
    };
    Command::ChangeMaintenance(Box::new(MaintenanceChange {
        holder: 7,
        step: MaintenanceStep::Hold(target),
        at_ms: AT_MS,
    }))
}

fn claim_instance() -> Command {
    let step = InstanceStep::Claim { id: 7, address: "10.0.0.9".into() };
    Command::ChangeInstance(Box::new(InstanceChange {
        node: NODE,
        admitted: 0,
        step,
        at_ms: AT_MS,
    }))
}

pub(super) fn commands() -> Vec<(String, Command)> {
    let mut all: Vec<(String, Command)> = [
        ("bootstrap", Command::Bootstrap(Box::new(cluster()))),
        ("create-service", Command::create_service(SERVICE, Arc::new(full_spec()), AT_MS)),
        ("raise-version", Command::RaiseVersion),
        ("create-service-bare", create_minimal_service()),
        (
            "update-service",
            Command::from(ServiceWrite::new(
                ServiceChange::Update {
                    id: SERVICE,
                    version: 2,
                    spec: Arc::new(full_spec()),
                    remove_first: vec![TASK],
                },
                AT_MS,
            )),
        ),
        ("create-job", create_job()),
        ("create-service-options", create_with_options()),
        ("set-login", set_login()),
        (
            "remove-login",
            Command::SetLogin { scope: "ghcr.io".into(), credentials: None, at_ms: AT_MS },
        ),
        ("create-network", create_network()),
        ("remove-network", Command::RemoveNetwork { id: NetworkId(7) }),
        ("extend-network", extend_network()),
        ("create-service-networks", create_in_network()),
        ("create-file", create_file()),
        ("create-service-files", create_with_file()),
        ("update-file", update_file()),
        ("remove-file", Command::RemoveFile { kind: FileKind::Config, name: "other.conf".into() }),
        ("remove-service", Command::RemoveService { id: SERVICE, at_ms: AT_MS, version: Some(3) }),
        (
            "roll-back-service",
            Command::RollBackService { id: SERVICE, version: 3, to: Some(1), at_ms: AT_MS },
        ),
        (
            "update-cluster",
            Command::UpdateCluster { version: 1, strategy: PlacementStrategy::BinPack },
        ),
        ("register-node", register_node()),
        ("node-ready", node_ready()),
        ("remove-node", Command::RemoveNode { id: NODE, force: true, at_ms: AT_MS }),
        ("put-manager", Command::PutManager { id: NodeId(2), manager: manager("m2") }),
        ("remove-manager", Command::RemoveManager { id: NodeId(2) }),
        ("set-worker-token", Command::SetWorkerToken(Secret::new("worker-two".into()))),
        ("set-manager-token", Command::SetManagerToken(Secret::new("manager-two".into()))),
        ("record-status", Command::RecordStatus { reports: reports() }),
        ("update-upkeep", Command::UpdateUpkeep { version: 1, upkeep: maintenance_settings() }),
        ("set-lease", Command::SetLease { version: 1, lease_ms: 12_000 }),
        ("record-follow-check", services::record_follow_check()),
        ("record-pause", record_pause()),
        ("record-host", record_host()),
        ("dns-settings", routes::dns_settings()),
        ("dns-nodes", routes::dns_nodes()),
        ("dns-synced", routes::dns_synced()),
        ("set-rebalancing", Command::SetRebalancing(true)),
        ("hold-maintenance", hold_maintenance()),
        ("record-deploy", services::record_deploy()),
        ("require-isolation", services::require_isolation()),
        ("change-instance", claim_instance()),
        (
            "set-pause-allowance",
            Command::SetPauseAllowance(FixedAllowance { version: 1, ms: Some(30_000) }),
        ),
        ("recover", Command::Recover { version: 1, id: NodeId(3), manager: manager("m3") }),
    ]
    .map(|(name, command)| (name.to_owned(), command))
    .into();
    for availability in [NodeAvailability::Active, NodeAvailability::Pause, NodeAvailability::Drain]
    {
        let labels = string_map(&[("rack", "a")]);
        let drain = DrainPolicy { deadline_at_ms: Some(AT_MS), force: true, keeps_volumes: false };
        let spec = NodeSpec { availability, labels, drain, ..NodeSpec::default() };
        let command = Command::UpdateNode { id: NODE, version: 9, spec, at_ms: AT_MS };
        all.push((format!("update-node-{availability:?}").to_lowercase(), command));
    }
    for steer in [RolloutAction::Pause, RolloutAction::Resume, RolloutAction::Promote] {
        let command = Command::SteerRollout { id: SERVICE, steer, at_ms: AT_MS };
        all.push((format!("steer-{steer:?}").to_lowercase(), command));
    }
    for (name, security) in security_commands() {
        all.push((format!("secure-{name}"), Command::Secure(security)));
    }
    all.extend(services::branch_changes().map(|(name, command)| (name.to_owned(), command)));
    all.extend(users::job_logins().map(|(name, command)| (name.to_owned(), command)));
    let newer = volumes::commands().into_iter().chain(users::commands()).chain(queue::commands());
    let newer = newer.chain(routes::commands()).chain(certificates::commands());
    let newer = newer.chain(certificates::rotation_commands()).chain(users::team_commands());
    let newer =
        newer.chain(data::commands()).chain(monitoring::commands()).chain(docker::commands());
    all.extend(newer.map(|(name, command)| (name.to_owned(), command)));
    for change in plan_steps() {
        let name = format!("plan-{}", plan_step_name(&change));
        all.push((name, Command::Plan { at_ms: AT_MS, changes: vec![change] }));
    }
    all
}

/// Wraps a sample in its envelope. Only the sample with the name "by" also records the user who sent the command.
pub(super) fn envelope(name: &str, command: Command) -> Envelope {
    let envelope = Envelope::from(command);
    if name == "by" {
        Envelope { user: "anna".into(), at_ms: Some(AT_MS), ..envelope }
    } else {
        envelope
    }
}

/// Returns one security command of each kind.
fn security_commands() -> [(&'static str, SecurityCommand); 7] {
    let secret = |text: &str| Secret::new(text.into());
    let phase = CaPhase::Reissue;
    [
        ("set-cert-validity", SecurityCommand::SetCertValidity { seconds: 86_400 }),
        ("set-unlock-key", SecurityCommand::SetUnlockKey { key: Some(secret("unlock")) }),
        ("rotate-data-keys", SecurityCommand::RotateDataKeys),
        (
            "rotate-ca",
            SecurityCommand::RotateCa(Box::new(NewCa {
                replaces: "certificate".into(),
                certificate: "new certificate".into(),
                key: secret("new key"),
                cross_certificate: "cross certificate".into(),
                worker_token: secret("worker-three"),
                manager_token: secret("manager-three"),
                at_ms: AT_MS,
            })),
        ),
        ("force-ca", SecurityCommand::ForceCa),
        ("confirm-ca", SecurityCommand::ConfirmCa { node: NODE, started_at_ms: AT_MS, phase }),
        (
            "advance-ca",
            SecurityCommand::AdvanceCa {
                started_at_ms: AT_MS,
                phase: CaPhase::Retire,
                at_ms: AT_MS,
            },
        ),
    ]
}

fn security_command(name: &str) -> Command {
    let found = security_commands().into_iter().find(|(sample_name, _)| *sample_name == name);
    Command::Secure(found.unwrap().1)
}

/// Builds a state by applying sample commands to an empty state, in an order in which each is accepted.
pub(super) fn state() -> State {
    let plan = |changes| Command::Plan { at_ms: AT_MS, changes };
    let record_status = |task, state, code| Command::RecordStatus {
        reports: vec![(NODE, StatusReport { task, ..report(state, code) })],
    };
    let script = [
        Command::Bootstrap(Box::new(cluster())),
        Command::PutManager { id: NodeId(2), manager: manager("m2") },
        register_node(),
        node_ready(),
        Command::RegisterNode { id: NodeId(12), name: "worker-2".into(), at_ms: AT_MS },
        create_minimal_service(),
        plan(vec![create_tasks(vec![
            new_task(1, TaskReason::ScaleUp),
            new_task(2, TaskReason::ScaleUp),
        ])]),
        plan(vec![
            PlanStep::Assign { task: TASK, node: NODE },
            PlanStep::Explain {
                task: TaskId(1001),
                reason: PendingReason::Resources,
                message: "no node has room".into(),
            },
        ]),
        record_status(TASK, ObservedState::Accepted, None),
        record_status(TASK, ObservedState::Running, None),
        record_status(TASK, ObservedState::Failed, Some(137)),
        security_command("set-cert-validity"),
        security_command("set-unlock-key"),
        security_command("rotate-data-keys"),
        security_command("rotate-ca"),
        security_command("force-ca"),
        security_command("confirm-ca"),
        Command::RemoveNode { id: NodeId(12), force: true, at_ms: AT_MS },
    ];
    let mut state = State::default();
    for (index, command) in (1..).zip(&script) {
        let outcome = cluster_model::apply(&mut state, index, command);
        match outcome.reply {
            Ok(cluster_model::ApplyReply::Counted { refused, .. }) => {
                assert_eq!(refused, 0, "{command:?}");
            }
            Ok(_) => {}
            Err(refusal) => panic!("{command:?}: {refusal}"),
        }
    }
    state
}

fn string_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn manager(name: &str) -> ManagerMember {
    ManagerMember { name: name.into(), address: "10.0.0.1:7100".into(), joined_at_ms: AT_MS }
}

fn maintenance_settings() -> MaintenanceSettings {
    MaintenanceSettings {
        replace_dead_after_ms: 300_000,
        snapshot_every_ms: 21_600_000,
        snapshot_keep: 10,
    }
}

fn cluster() -> Cluster {
    Cluster {
        id: ClusterId(7),
        name: "golden".into(),
        version: 0,
        created_at_ms: AT_MS,
        ca_certificate: "certificate".into(),
        ca_key: Secret::new("key".into()),
        worker_token: Secret::new("worker-one".into()),
        manager_token: Secret::new("manager-one".into()),
        heartbeat_period_ms: 1000,
        lease_ms: 3000,
        managers: [(NodeId(1), manager("m1"))].into(),
        strategy: Default::default(),
        maintenance: maintenance_settings(),
        pause_allowance_ms: None,
        rebalances: false,
    }
}

fn register_node() -> Command {
    Command::RegisterNode { id: NODE, name: "worker-1".into(), at_ms: AT_MS }
}

fn node_ready() -> Command {
    let description = NodeDescription {
        worker: Default::default(),
        address: "10.0.0.11".into(),
        mesh_port: 7101,
        os: "linux".into(),
        arch: "amd64".into(),
        boot: 3,
        capacity: Resources { cpu_nanos: 4_000_000_000, memory_bytes: 8 << 30 },
        labels: string_map(&[("disk", "ssd")]),
        agent_version: "0.1.0".into(),
        runtime: "embedded".into(),
        notices: vec!["no seccomp".into()],
        healthy: true,
        generic: [
            ("gpu".into(), GenericCapacity::Named(vec!["gpu-0".into(), "gpu-1".into()])),
            ("licence".into(), GenericCapacity::Count(3)),
        ]
        .into(),
    };
    Command::NodeReady { id: NODE, description: Box::new(description), at_ms: AT_MS }
}

fn set_login() -> Command {
    let credentials = LoginCredentials::Password {
        username: "me".into(),
        password: Secret::new("hunter2".into()),
    };
    Command::SetLogin { scope: "ghcr.io".into(), credentials: Some(credentials), at_ms: AT_MS }
}

fn create_network() -> Command {
    let labels = BTreeMap::from([("team".to_owned(), "shop".to_owned())]);
    let spec = NetworkSpec {
        name: DEFAULT_NETWORK.into(),
        labels,
        encrypted: Some(false),
        ..NetworkSpec::default()
    };
    let pool = "10.192.0.0/10".parse().unwrap();
    Command::CreateNetwork { id: NetworkId(7), spec, pool, at_ms: AT_MS }
}

fn extend_network() -> Command {
    let subnets = vec!["172.30.0.0/24".parse().unwrap()];
    Command::ExtendNetwork { id: NetworkId(7), subnets }
}

fn create_file() -> Command {
    Command::CreateFile {
        kind: FileKind::Secret,
        name: "password".into(),
        labels: BTreeMap::from([("team".to_owned(), "shop".to_owned())]),
        template: false,
        content: FileContent::new(b"correct\0horse".to_vec()),
        at_ms: AT_MS,
    }
}

fn update_file() -> Command {
    Command::UpdateFile {
        kind: FileKind::Secret,
        name: "password".into(),
        content: FileContent::new(b"battery staple".to_vec()),
        roll: true,
        at_ms: AT_MS,
    }
}

/// Extends [`state_with_options`] with a network and a task that has an address in it.
pub(super) fn networked_state() -> State {
    let mut state = state_with_options();
    let mut description = state.node(NODE).unwrap().description.clone();
    description.worker.mtu = Some(1500);
    description.worker.version = ClusterVersion(1);
    let node_ready =
        Command::NodeReady { id: NODE, description: Box::new(description), at_ms: AT_MS };
    let task = TaskId(5000);
    let tasks = vec![new_task(900, TaskReason::ScaleUp)];
    let service = ServiceId(104);
    let create = PlanStep::CreateTasks { service, revision: 1, base: task, tasks };
    let steps = vec![create, PlanStep::Assign { task, node: NODE }];
    let plan = Command::Plan { at_ms: AT_MS, changes: steps };
    for (index, command) in (200..).zip([
        create_network(),
        create_in_network(),
        node_ready,
        plan,
        create_file(),
        create_with_file(),
        update_file(),
    ]) {
        let outcome = cluster_model::apply(&mut state, index, &command);
        outcome.reply.unwrap_or_else(|refusal| panic!("{command:?}: {refusal}"));
    }
    let placed = state.task(task).unwrap();
    assert_eq!(state.addresses_of_task(placed).count(), 1, "{placed:?}");
    state
}

/// Extends [`state`] with data that 0.1.0 cannot store.
pub(super) fn state_with_options() -> State {
    let mut state = state();
    for (index, command) in (100..).zip([create_with_options(), set_login()]) {
        let outcome = cluster_model::apply(&mut state, index, &command);
        outcome.reply.unwrap_or_else(|refusal| panic!("{command:?}: {refusal}"));
    }
    state
}
