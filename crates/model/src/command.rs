//! Commands: the entries of the Raft log.
//!
//! Commands are compact: a plan that fills 10,000 slots of one service names the service once and needs a few bytes per
//! task. The proposer chooses all ids and times. Times are cluster time, in milliseconds since 1970.

mod envelope;
mod plan;
mod reply;
pub(crate) mod service;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, MaintenanceSettings, ManagerMember, Secret};
use crate::event::Event;
use crate::follow::FollowCheck;
use crate::format::since;
use crate::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::ingress::IngressChange;
use crate::ingress::certificates::CertificateChange;
use crate::maintenance::MaintenanceChange;
use crate::monitoring::MonitoringChange;
use crate::network::{AddressRange, NetworkSpec};
use crate::node::{HostReport, NodeDescription, NodeSpec};
use crate::node_instance::InstanceChange;
use crate::pause_allowance::{FixedAllowance, NodePause};
use crate::proposal::ProposalChange;
use crate::registry::LoginCredentials;
use crate::secrets::{FileContent, FileKind};
use crate::security::SecurityCommand;
use crate::spec::PlacementStrategy;
use crate::task::{ObservedState, StatusConditions};
use crate::user::UserChange;
use crate::volume::change::DataChange;
use crate::volume::transfer::{ImportLocation, TransferReport};
use crate::volume::{PartCopy, PartName, VolumeSpec};

pub use envelope::Envelope;
pub use plan::{NewTask, PlanStep, WRITTEN_BY_THIS_PLAN};
pub use reply::{ApplyError, ApplyReply};
pub use service::{NewContent, NewVolume, ServiceChange, ServiceWrite};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Command {
    /// Creates the cluster. Refused if a cluster already exists.
    Bootstrap(Box<Cluster>),
    /// Raises the cluster's version to the version in the command's [`Envelope`], and changes nothing else. The leader
    /// proposes this once every manager has reported that it supports this version.
    RaiseVersion,
    WriteService(Box<ServiceWrite>),
    RemoveService {
        id: ServiceId,
        at_ms: u64,
        /// The version that the user read. `None` skips the version check.
        version: Option<u64>,
    },
    /// Rolls a service back to an older revision.
    RollBackService {
        id: ServiceId,
        version: u64,
        /// The target revision. `None` selects the previous revision.
        to: Option<u32>,
        at_ms: u64,
    },
    /// Pauses, resumes or promotes a rollout at a user's request.
    SteerRollout {
        id: ServiceId,
        steer: RolloutAction,
        at_ms: u64,
    },
    /// Sets the placement strategy. `version` is the version of the cluster object that the user read.
    UpdateCluster {
        version: u64,
        strategy: PlacementStrategy,
    },
    /// Registers a worker that was issued a certificate.
    RegisterNode {
        id: NodeId,
        name: String,
        at_ms: u64,
    },
    /// Marks a node as ready after its worker connected and sent its hello message.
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
    /// Removes a node. Refused for a ready node unless forced.
    RemoveNode {
        id: NodeId,
        force: bool,
        at_ms: u64,
    },
    PutManager {
        id: NodeId,
        manager: ManagerMember,
    },
    RemoveManager {
        id: NodeId,
    },
    SetWorkerToken(Secret),
    SetManagerToken(Secret),
    /// Applies a planner's proposal. Each step is checked individually: stale steps are refused and counted, and all
    /// other steps are applied.
    Plan {
        at_ms: u64,
        changes: Vec<PlanStep>,
    },
    /// Records the task statuses that workers reported.
    RecordStatus {
        reports: Vec<(NodeId, StatusReport)>,
    },
    /// Sets the managers' maintenance settings. `version` is the version of the cluster object that the user read.
    UpdateUpkeep {
        version: u64,
        upkeep: MaintenanceSettings,
    },
    /// Restarts the Raft group with a single manager, which recovered the state from a surviving manager or a snapshot.
    /// `version` is the recovered version of the cluster object, so the command applies only once.
    Recover {
        version: u64,
        id: NodeId,
        manager: ManagerMember,
    },
    /// Changes certificate settings, the CA, or the keys that encrypt the managers' data.
    Secure(SecurityCommand),
    /// Stores the credentials for `scope`, which is a registry or a repository path within it. `None` removes them.
    SetLogin {
        scope: String,
        credentials: Option<LoginCredentials>,
        at_ms: u64,
    },
    /// Creates a network. The command for the cluster's first network also sets the address `pool`, from which the
    /// ranges of all networks are allocated.
    CreateNetwork {
        id: NetworkId,
        spec: NetworkSpec,
        pool: AddressRange,
        at_ms: u64,
    },
    /// Removes a network. Refused while a service is attached to it.
    RemoveNetwork {
        id: NetworkId,
    },
    /// Adds subnets to a network with user-defined subnets.
    ExtendNetwork {
        id: NetworkId,
        subnets: Vec<AddressRange>,
    },
    /// Creates a secret or config.
    CreateFile {
        kind: FileKind,
        name: String,
        labels: BTreeMap<String, String>,
        /// Whether the content is a template with placeholders.
        template: bool,
        content: FileContent,
        at_ms: u64,
    },
    /// Stores a new version of a secret or config.
    UpdateFile {
        kind: FileKind,
        name: String,
        content: FileContent,
        /// Whether to roll out the new version at once to the services that have not pinned a version.
        roll: bool,
        at_ms: u64,
    },
    /// Removes a secret or config. Refused while a service uses it.
    RemoveFile {
        kind: FileKind,
        name: String,
    },
    CreateVolume {
        name: String,
        spec: VolumeSpec,
        /// Existing data to import as the first part, and the operation id of that transfer.
        from: Option<(ImportLocation, u64)>,
        at_ms: u64,
    },
    UpdateVolume {
        name: String,
        spec: VolumeSpec,
    },
    /// Removes a volume and all its data. Refused while a service uses it.
    RemoveVolume {
        name: String,
        at_ms: u64,
    },
    /// Deletes a part's data, so that the next task starts with an empty part. Refused while a task uses the part.
    ResetPart {
        volume: String,
        part: PartName,
        at_ms: u64,
    },
    /// Moves a part to the node `to`. `None` cancels the current move.
    MovePart {
        volume: String,
        part: PartName,
        to: Option<NodeId>,
        #[serde(rename = "ticket")]
        operation_id: u64,
        at_ms: u64,
    },
    /// Destroys a version of a secret or config. A rollback cannot restore it.
    RemoveVersion {
        kind: FileKind,
        name: String,
        version: u32,
        force: bool,
    },
    /// Records a worker's reports on volume transfers (`copied`), and the volume copies that it has deleted
    /// (`discarded`).
    RecordVolumes {
        node: NodeId,
        copied: Vec<TransferReport>,
        discarded: Vec<PartCopy>,
        at_ms: u64,
    },
    /// Changes the users, their rights and their sign-ins.
    ChangeUsers(UserChange),
    /// Removes queued changes, each identified by its service name and version. Changes that no longer exist count as
    /// refused.
    WithdrawChanges {
        changes: Vec<(String, u64)>,
    },
    ChangeIngress(IngressChange),
    ChangeCertificates(CertificateChange),
    /// Changes the second copies, snapshots, backups or restores of volumes.
    ChangeData {
        change: DataChange,
        at_ms: u64,
    },
    /// Changes alerts, the metrics token or log targets.
    ChangeMonitoring {
        change: MonitoringChange,
        at_ms: u64,
    },
    /// Records events that no other command implies, such as leader changes, pending tasks and exec sessions.
    RecordEvents {
        events: Vec<Event>,
        at_ms: u64,
    },
    /// Replaces the labels of a secret or config.
    LabelFile {
        kind: FileKind,
        name: String,
        labels: BTreeMap<String, String>,
        at_ms: u64,
    },
    /// Sets how long a worker counts as alive without a heartbeat. `version` is the version of the cluster object that
    /// the user read.
    SetLease {
        version: u64,
        lease_ms: u64,
    },
    ChangeProposals {
        change: ProposalChange,
        at_ms: u64,
    },
    #[serde(with = "since::v0_5::variant")]
    RecordFollowCheck(Box<FollowCheck>),
    #[serde(with = "since::v0_5::variant")]
    RecordPause(NodePause),
    #[serde(with = "since::v0_5::variant")]
    SetPauseAllowance(FixedAllowance),
    #[serde(with = "since::v0_5::variant")]
    ChangeInstance(Box<InstanceChange>),
    #[serde(with = "since::v0_5::variant")]
    RecordHost((NodeId, HostReport)),
    #[serde(with = "since::v0_5::variant")]
    SetRebalancing(bool),
    #[serde(with = "since::v0_5::variant")]
    ChangeMaintenance(Box<MaintenanceChange>),
    #[serde(with = "since::v0_5::variant")]
    ChangeStack(Box<crate::stack::StackChange>),
    #[serde(with = "since::v0_5::variant")]
    ChangeBranch(Box<crate::branch::BranchChange>),
}

/// An action that a user applies to a running rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutAction {
    Pause,
    Resume,
    /// Accepts the canaries and continues the rollout.
    Promote,
}

/// A worker's report of one task's status. Reports are merged monotonically, so duplicates and late reports are
/// harmless.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusReport {
    pub task: TaskId,
    pub state: ObservedState,
    pub at_ms: u64,
    pub message: Option<Arc<str>>,
    pub error: Option<Arc<str>>,
    pub exit_code: Option<i32>,
    pub oom: bool,
    /// Whether a running task is ready for connections.
    pub ready: bool,
    /// A sequence number that orders the changes to `ready` and `message` within one state. It keeps increasing across
    /// worker restarts.
    #[serde(rename = "readiness")]
    pub readiness_seq: u64,
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_4")]
    pub conditions: StatusConditions,
}

impl StatusReport {
    /// Creates a report that contains only a state.
    pub fn new(task: TaskId, state: ObservedState, at_ms: u64) -> Self {
        Self {
            task,
            state,
            at_ms,
            message: None,
            error: None,
            exit_code: None,
            oom: false,
            ready: state == ObservedState::Running,
            readiness_seq: 0,
            conditions: StatusConditions::NONE,
        }
    }
}
