//! Commands: the entries of the Raft log, and what `apply` returns.
//!
//! Commands are compact: a plan that fills 10,000 slots of one service names the service once and
//! spends a few bytes a task. Times are cluster time in milliseconds since 1970, chosen by the
//! proposer; ids are minted by the proposer.

mod sets;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, Manager, Secret, Upkeep};
use crate::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::network::{NetworkSpec, Range};
use crate::node::{NodeDescription, NodeSpec};
use crate::queue::Dependency;
use crate::registry::Credentials;
use crate::secrets::{Content, FileKind};
use crate::security::Secure;
use crate::service::{JobOutcome, Rollout};
use crate::spec::{ServiceSpec, Strategy};
use crate::task::{Desired, Observed, Reason};
use crate::user::UserChange;
use crate::validate::Invalid;
use crate::volume::moving::{Copied, Source};
use crate::volume::{PartCopy, PartName, VolumeSpec};

pub use sets::{COMMANDS, OLDEST_COMMANDS};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// First entry of a cluster's life; refused when a cluster exists.
    Bootstrap(Box<Cluster>),
    CreateService {
        id: ServiceId,
        spec: Arc<ServiceSpec>,
        at_ms: u64,
    },
    /// `version` is the one the user read.
    UpdateService {
        id: ServiceId,
        version: u64,
        spec: Arc<ServiceSpec>,
        at_ms: u64,
        /// Tasks whose slots go first when the service shrinks by this update.
        give_up: Vec<TaskId>,
    },
    RemoveService {
        id: ServiceId,
        at_ms: u64,
        /// The one the user read, if it is to be compared.
        version: Option<u64>,
    },
    /// Makes an older revision the service's again.
    RollBackService {
        id: ServiceId,
        version: u64,
        /// None: the one before.
        to: Option<u32>,
        at_ms: u64,
    },
    /// A user's word on a rollout.
    SteerRollout {
        id: ServiceId,
        steer: Steer,
        at_ms: u64,
    },
    /// `version` is the one the user read.
    UpdateCluster {
        version: u64,
        strategy: Strategy,
    },
    /// A worker was given a certificate.
    RegisterNode {
        id: NodeId,
        name: String,
        at_ms: u64,
    },
    /// A worker said hello.
    NodeReady {
        id: NodeId,
        description: Box<NodeDescription>,
        at_ms: u64,
    },
    UpdateNode {
        id: NodeId,
        version: u64,
        spec: NodeSpec,
        at_ms: u64,
    },
    /// Refused for a ready node unless forced.
    RemoveNode {
        id: NodeId,
        force: bool,
        at_ms: u64,
    },
    PutManager {
        id: NodeId,
        manager: Manager,
    },
    RemoveManager {
        id: NodeId,
    },
    SetWorkerToken(Secret),
    SetManagerToken(Secret),
    /// What a planner proposes. Every change is re-checked by itself; stale ones are refused and
    /// counted, the others applied.
    Plan {
        at_ms: u64,
        changes: Vec<Change>,
    },
    /// What agents report.
    RecordStatus {
        reports: Vec<(NodeId, StatusReport)>,
    },
    /// What managers do for their own group. `version` is the one the user read.
    UpdateUpkeep {
        version: u64,
        upkeep: Upkeep,
    },
    /// The group begins anew with one manager, which took the state over from a survivor or a
    /// snapshot. `version` is the cluster object's as it was taken over: applied once.
    Recover {
        version: u64,
        id: NodeId,
        manager: Manager,
    },
    /// Certificates and locks.
    Secure(Secure),
    /// Stores credentials for a registry or a part of it; none removes them.
    SetLogin {
        scope: String,
        credentials: Option<Credentials>,
        at_ms: u64,
    },
    /// The first one also says what the ranges of all networks are cut from.
    CreateNetwork {
        id: NetworkId,
        spec: NetworkSpec,
        pool: Range,
        at_ms: u64,
    },
    /// Refused while a service is in it.
    RemoveNetwork {
        id: NetworkId,
    },
    /// More addresses for a network whose users choose them.
    ExtendNetwork {
        id: NetworkId,
        subnets: Vec<Range>,
    },
    CreateFile {
        kind: FileKind,
        name: String,
        labels: BTreeMap<String, String>,
        /// It has placeholders.
        template: bool,
        content: Content,
        at_ms: u64,
    },
    /// Stores the next version.
    UpdateFile {
        kind: FileKind,
        name: String,
        content: Content,
        /// Services that follow the file get it now.
        roll: bool,
        at_ms: u64,
    },
    /// Refused while a service uses it.
    RemoveFile {
        kind: FileKind,
        name: String,
    },
    CreateVolume {
        name: String,
        #[serde(with = "crate::named")]
        spec: VolumeSpec,
        /// Brought in as its first part.
        from: Option<(Source, u64)>,
        at_ms: u64,
    },
    /// A service, those of these volumes that are not there yet, and new versions of its secrets and configs: all
    /// of it or nothing.
    WriteService {
        volumes: Vec<NewVolume>,
        contents: Vec<NewContent>,
        service: ServiceChange,
        at_ms: u64,
    },
    UpdateVolume {
        name: String,
        #[serde(with = "crate::named")]
        spec: VolumeSpec,
    },
    /// With all data. Refused while a service uses it.
    RemoveVolume {
        name: String,
        at_ms: u64,
    },
    /// The next task begins anew. Refused while a task has the part.
    ResetPart {
        volume: String,
        part: PartName,
        at_ms: u64,
    },
    /// To another node, or no longer.
    MovePart {
        volume: String,
        part: PartName,
        to: Option<NodeId>,
        ticket: u64,
        at_ms: u64,
    },
    /// Destroys a version of a secret or config: no rollback brings it back.
    RemoveVersion {
        kind: FileKind,
        name: String,
        version: u32,
        force: bool,
    },
    /// What a worker did for volumes.
    RecordVolumes {
        node: NodeId,
        copied: Vec<Copied>,
        discarded: Vec<PartCopy>,
        at_ms: u64,
    },
    /// Who administers the cluster with a certificate of their own.
    ChangeUsers(UserChange),
    /// As [`Command::WriteService`], but made later, by the planner: see `queue`. Sent twice, the second takes the place of
    /// the first.
    QueueChange {
        change: ServiceChange,
        volumes: Vec<NewVolume>,
        after: Vec<Dependency>,
        at_ms: u64,
    },
    /// Takes changes out of the queue, each by its service's name and its version. Those that are gone count as refused.
    WithdrawChanges {
        changes: Vec<(String, u64)>,
    },
}

/// A volume that a service needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewVolume {
    pub name: String,
    #[serde(with = "crate::named")]
    pub spec: VolumeSpec,
}

/// The next version of a secret or config.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewContent {
    pub kind: FileKind,
    pub name: String,
    pub content: Content,
}

/// As the commands of these names, and [`ServiceChange::Replace`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceChange {
    Create {
        id: ServiceId,
        spec: Arc<ServiceSpec>,
    },
    Update {
        id: ServiceId,
        version: u64,
        spec: Arc<ServiceSpec>,
        give_up: Vec<TaskId>,
    },
    /// Removes the service `old`, of which a user read `version`, and creates another one, which may have its name.
    Replace {
        old: ServiceId,
        version: u64,
        id: ServiceId,
        spec: Arc<ServiceSpec>,
    },
}

impl ServiceChange {
    /// Of the service as it is afterwards.
    pub fn id(&self) -> ServiceId {
        let (Self::Create { id, .. } | Self::Update { id, .. } | Self::Replace { id, .. }) = self;
        *id
    }

    pub fn spec(&self) -> &Arc<ServiceSpec> {
        let (Self::Create { spec, .. } | Self::Update { spec, .. } | Self::Replace { spec, .. }) =
            self;
        spec
    }

    pub fn spec_mut(&mut self) -> &mut Arc<ServiceSpec> {
        let (Self::Create { spec, .. } | Self::Update { spec, .. } | Self::Replace { spec, .. }) =
            self;
        spec
    }
}

/// As version of a rollout in a step of a plan: the one that an earlier step of this plan wrote.
pub const WRITTEN_BY_THIS_PLAN: u64 = u64::MAX;

/// One step of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// New attempts; the i-th gets id `base + i`. Refused for a slot that is already filled, other
    /// than by the one task the new one starts beside.
    CreateTasks { service: ServiceId, revision: u32, base: TaskId, tasks: Vec<NewTask> },
    /// Refused when the task has a node, or the node cannot take it any more.
    Assign { task: TaskId, node: NodeId },
    /// Refused unless forward. `Running` is refused while another task of the slot may be alive, other
    /// than one that started beside this one or beside which this one started.
    SetDesired { task: TaskId, desired: Desired, reason: Reason },
    /// Why a task has no node, or what is waited for while its node is down.
    Explain { task: TaskId, message: Arc<str> },
    /// Forgets terminal tasks.
    Delete { task: TaskId },
    /// The node's lease ended: the node is down and its tasks are no endpoints. What becomes of
    /// them is another matter, see `Lose`. Refused when the node changed since `version` was
    /// read.
    NodeDown { node: NodeId, version: u64, message: Arc<str> },
    /// What became of a task is unknown and nobody waits for it any more. Refused unless its node is
    /// down.
    Lose { task: TaskId },
    /// Moves a rollout on. Refused when it changed since `version` was read; a plan that writes it
    /// again names [`WRITTEN_BY_THIS_PLAN`].
    SetRollout { service: ServiceId, version: u64, rollout: Box<Rollout> },
    /// A rollout failed and its policy wants the old revision back. Refused when it changed since
    /// `version` was read.
    RollBack { service: ServiceId, version: u64, message: Arc<str> },
    /// Ends the present run of a job. Refused when it ended, or another began.
    FinishJob { service: ServiceId, started_at_ms: u64, outcome: JobOutcome },
    /// Launches a job of a scheduled service. Refused when a launch of that moment or a later one
    /// was made or skipped.
    Launch { parent: ServiceId, child: ServiceId, scheduled_at_ms: u64 },
    /// Passes over a launch.
    SkipLaunch { parent: ServiceId, scheduled_at_ms: u64, message: Arc<str> },
    /// Removes a job that a schedule launched, or whose time to live is over.
    /// Refused when its run is another by now, or ended or went on.
    RemoveJob { service: ServiceId, started_at_ms: u64, finished_at_ms: u64 },
    /// The task's node is the home of its volumes from now on, see `volume`. Refused when it has none
    /// without a home.
    BindVolumes { task: TaskId },
    /// The last launch of a scheduled service was made by a clock that was wrong and far ahead: moments
    /// count from `date_ms` again. Refused when the last launch is another by now.
    SetBackLaunches { parent: ServiceId, last_launch_ms: u64, date_ms: u64 },
    /// The part's data has to leave its home. Refused when it is another copy by now, or on its way.
    MovePart { volume: String, part: PartName, epoch: u64, to: NodeId, ticket: u64 },
    /// The dependencies of a queued change are met. Refused when the service has another one by now, or none.
    MakeQueued { service: String, version: u64 },
    /// A dependency that a queued change requires has failed. Refused in the same cases.
    GiveUpQueued { service: String, version: u64, why: Arc<str> },
}

/// What users say to a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Steer {
    Pause,
    Resume,
    /// The canaries are good.
    Promote,
}

/// A slot's next attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTask {
    pub slot: u32,
    /// `Ready` for a successor that waits, else `Running`.
    pub desired: Desired,
    pub reason: Reason,
    pub not_before_ms: u64,
    pub restarts: u32,
    /// The only node it may run on.
    pub target: Option<NodeId>,
    /// The task that fills the slot and may live on while this one starts.
    pub beside: Option<TaskId>,
}

impl NewTask {
    /// A task for a slot, to run at once.
    pub fn new(slot: u32, reason: Reason) -> Self {
        Self {
            slot,
            desired: Desired::Running,
            reason,
            not_before_ms: 0,
            restarts: 0,
            target: None,
            beside: None,
        }
    }
}

/// What an agent says of one task. Merged monotonically, so it may come twice or late.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusReport {
    pub task: TaskId,
    pub state: Observed,
    pub at_ms: u64,
    pub message: Option<Arc<str>>,
    pub error: Option<Arc<str>>,
    pub exit_code: Option<i32>,
    pub oom: bool,
    /// Of a running task: connections may come.
    pub ready: bool,
    /// Counts changes of `ready` and of the message within a state, over starts of the worker too.
    pub readiness: u64,
}

impl StatusReport {
    /// A state, nothing else said.
    pub fn new(task: TaskId, state: Observed, at_ms: u64) -> Self {
        Self {
            task,
            state,
            at_ms,
            message: None,
            error: None,
            exit_code: None,
            oom: false,
            ready: state == Observed::Running,
            readiness: 0,
        }
    }
}

/// What `apply` returns for an accepted command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Done,
    /// Id and version of the object that was written.
    Service {
        id: ServiceId,
        version: u64,
    },
    Node {
        id: NodeId,
        version: u64,
    },
    /// How many steps of a plan, or reports, were taken and how many refused as stale.
    Counted {
        taken: u32,
        refused: u32,
    },
}

/// Why `apply` refused a command. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("this cluster has no such {kind}: `{id}`")]
    NotFound { kind: String, id: String },
    #[error("{kind} name `{name}` is already taken")]
    NameTaken { kind: String, name: String },
    #[error("id `{0}` is already in use")]
    IdTaken(String),
    #[error("port {port} is already published by service `{service}`")]
    PortTaken { port: u16, service: String },
    #[error("no free port is left in 30000-32767")]
    NoFreePort,
    #[error(
        "the {kind} changed since it was read (version {read}, now {current}); read it again and \
         repeat the change"
    )]
    VersionMoved { kind: String, read: u64, current: u64 },
    #[error("field `{field}` cannot be changed after creation")]
    Immutable { field: String },
    #[error("{0}")]
    Invalid(Invalid),
    #[error("node `{name}` is ready; drain or stop it first, or force its removal")]
    NodeReady { name: String },
    #[error("{0}")]
    NotNow(String),
    #[error("the cluster is already bootstrapped")]
    AlreadyBootstrapped,
    #[error("the cluster is not bootstrapped")]
    NotBootstrapped,
    #[error("{0}")]
    CaNotNow(String),
    #[error("network `{name}` is used by {by}")]
    NetworkInUse { name: String, by: String },
    #[error("{kind} `{name}` is used by {by}")]
    FileInUse { kind: String, name: String, by: String },
    #[error("volume `{name}` is used by {by}")]
    VolumeInUse { name: String, by: String },
    #[error("node `{name}` has the only copy of {parts}")]
    HasData { name: String, parts: String },
}
