//! Commands: the entries of the Raft log.
//!
//! Commands are compact: a plan that fills 10,000 slots of one service names the service once and
//! spends a few bytes a task. Times are cluster time in milliseconds since 1970, chosen by the
//! proposer; ids are minted by the proposer.

mod envelope;
mod plan;
mod reply;
pub(crate) mod service;
mod version;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, Manager, Secret, Upkeep};
use crate::event::Event;
use crate::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::ingress::IngressChange;
use crate::ingress::certificates::CertificateChange;
use crate::monitoring::MonitoringChange;
use crate::network::{NetworkSpec, Range};
use crate::node::{NodeDescription, NodeSpec};
use crate::registry::Credentials;
use crate::secrets::{Content, FileKind};
use crate::security::Secure;
use crate::spec::Strategy;
use crate::task::{Conditions, Observed};
use crate::user::UserChange;
use crate::volume::change::DataChange;
use crate::volume::moving::{Copied, Source};
use crate::volume::{PartCopy, PartName, VolumeSpec};

pub use envelope::Envelope;
pub use plan::{Change, NewTask, WRITTEN_BY_THIS_PLAN};
pub use reply::{Refusal, Reply};
pub use service::{NewContent, NewVolume, ServiceChange, ServiceWrite};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Command {
    /// First entry of a cluster's life; refused when a cluster exists.
    Bootstrap(Box<Cluster>),
    /// Does nothing else than raise the cluster's version to that of its envelope. The leader proposes it once every manager
    /// has reported that version.
    RaiseVersion,
    WriteService(Box<ServiceWrite>),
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
        spec: VolumeSpec,
        /// Brought in as its first part.
        from: Option<(Source, u64)>,
        at_ms: u64,
    },
    UpdateVolume {
        name: String,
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
    /// Takes changes out of the queue, each by its service's name and its version. Those that are gone count as refused.
    WithdrawChanges {
        changes: Vec<(String, u64)>,
    },
    ChangeIngress(IngressChange),
    ChangeCertificates(CertificateChange),
    /// Second copies, snapshots, backups and restores of volumes.
    ChangeData {
        change: DataChange,
        at_ms: u64,
    },
    /// Alerts, the token for metrics, log targets.
    ChangeMonitoring {
        change: MonitoringChange,
        at_ms: u64,
    },
    /// What managers saw and no command tells: who leads, what waits, who opened a shell.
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
    /// Sets how long a silent worker counts as alive. `version` is that of the cluster object as the user read it.
    SetLease {
        version: u64,
        lease_ms: u64,
    },
}

/// What users say to a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Steer {
    Pause,
    Resume,
    /// The canaries are good.
    Promote,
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
    #[serde(default, skip_serializing_if = "crate::is_default", with = "crate::legacy::added")]
    pub conditions: Conditions,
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
            conditions: Conditions::NONE,
        }
    }
}
