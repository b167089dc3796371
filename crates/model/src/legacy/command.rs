//! The layout of command sets 1 to 12. A *command set* is a version of the command format, and its number is the first
//! byte of a log entry. Set 12 was written only by development builds of 0.4.0.
//!
//! Postcard identifies a variant by its position, so the order of the variants must not change. Five variants create or
//! update a service, and all convert to `Command::WriteService`. The variant `By` is not a command: it is a prefix that
//! adds a user and a time to the command that follows it.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::Error as _;

use super::{messages, node};
use crate::cluster::{Cluster, MaintenanceSettings, ManagerMember, Secret};
use crate::command::{
    Command, Envelope, NewContent, NewVolume, PlanStep, RolloutAction, ServiceChange, ServiceWrite,
    StatusReport,
};
use crate::event::Event;
use crate::format::PositionalDecodeError;
use crate::format::embedded_json as json;
use crate::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::ingress::certificates::CertificateChange;
use crate::ingress::{IngressChange, RoutingSpec};
use crate::monitoring::MonitoringChange;
use crate::network::{AddressRange, NetworkSpec};
use crate::node::{NodeDescription, NodeSpec};
use crate::queue::ServiceDependency;
use crate::registry::LoginCredentials;
use crate::secrets::{FileContent, FileKind};
use crate::security::SecurityCommand;
use crate::spec::{PlacementStrategy, ServiceSpec};
use crate::user::UserChange;
use crate::version::ClusterVersion;
use crate::volume::change::DataChange;
use crate::volume::transfer::{ImportLocation, TransferReport};
use crate::volume::{PartCopy, PartName, VolumeSpec};

/// The newest set that 0.3.0 reads.
const SET_OF_0_3: u8 = 11;
pub(crate) const LAST_COMMAND_SET: u8 = 12;

#[rustfmt::skip]
#[derive(Deserialize)]
enum OldCommand {
    Bootstrap(Box<Cluster>),
    CreateService { id: ServiceId, spec: Arc<ServiceSpec>, at_ms: u64 },
    UpdateService { id: ServiceId, version: u64, spec: Arc<ServiceSpec>, at_ms: u64, give_up: Vec<TaskId> },
    RemoveService { id: ServiceId, at_ms: u64, version: Option<u64> },
    RollBackService { id: ServiceId, version: u64, to: Option<u32>, at_ms: u64 },
    SteerRollout { id: ServiceId, steer: RolloutAction, at_ms: u64 },
    UpdateCluster { version: u64, strategy: PlacementStrategy },
    RegisterNode { id: NodeId, name: String, at_ms: u64 },
    NodeReady { id: NodeId, #[serde(with = "node")] description: Box<NodeDescription>, at_ms: u64 },
    UpdateNode { id: NodeId, version: u64, spec: NodeSpec, at_ms: u64 },
    RemoveNode { id: NodeId, force: bool, at_ms: u64 },
    PutManager { id: NodeId, manager: ManagerMember },
    RemoveManager { id: NodeId },
    SetWorkerToken(Secret),
    SetManagerToken(Secret),
    Plan { at_ms: u64, changes: Vec<PlanStep> },
    RecordStatus { reports: Vec<(NodeId, StatusReport)> },
    UpdateUpkeep { version: u64, upkeep: MaintenanceSettings },
    Recover { version: u64, id: NodeId, manager: ManagerMember },
    Secure(SecurityCommand),
    SetLogin { scope: String, credentials: Option<LoginCredentials>, at_ms: u64 },
    CreateNetwork { id: NetworkId, spec: NetworkSpec, pool: AddressRange, at_ms: u64 },
    RemoveNetwork { id: NetworkId },
    ExtendNetwork { id: NetworkId, subnets: Vec<AddressRange> },
    CreateFile { kind: FileKind, name: String, labels: Labels, template: bool, content: FileContent, at_ms: u64 },
    UpdateFile { kind: FileKind, name: String, content: FileContent, roll: bool, at_ms: u64 },
    RemoveFile { kind: FileKind, name: String },
    CreateVolume { name: String, #[serde(with = "json")] spec: VolumeSpec, from: Option<(ImportLocation, u64)>, at_ms: u64 },
    WriteService { volumes: Vec<NewVolume>, contents: Vec<NewContent>, change: ServiceChange, at_ms: u64 },
    UpdateVolume { name: String, #[serde(with = "json")] spec: VolumeSpec },
    RemoveVolume { name: String, at_ms: u64 },
    ResetPart { volume: String, part: PartName, at_ms: u64 },
    MovePart { volume: String, part: PartName, to: Option<NodeId>, operation_id: u64, at_ms: u64 },
    RemoveVersion { kind: FileKind, name: String, version: u32, force: bool },
    RecordVolumes { node: NodeId, copied: Vec<TransferReport>, discarded: Vec<PartCopy>, at_ms: u64 },
    ChangeUsers(UserChange),
    QueueChange { change: ServiceChange, volumes: Vec<NewVolume>, after: Vec<ServiceDependency>, at_ms: u64 },
    WithdrawChanges { changes: Vec<(String, u64)> },
    WriteRoutedService {
        volumes: Vec<NewVolume>, contents: Vec<NewContent>, change: ServiceChange, after: Vec<ServiceDependency>,
        #[serde(with = "json")] routing: RoutingSpec, at_ms: u64,
    },
    ChangeIngress(#[serde(with = "json")] IngressChange),
    ChangeCertificates(#[serde(with = "json")] CertificateChange),
    ChangeData { #[serde(with = "json")] change: DataChange, at_ms: u64 },
    ChangeMonitoring { #[serde(with = "json")] change: MonitoringChange, at_ms: u64 },
    RecordEvents { #[serde(with = "json")] events: Vec<Event>, at_ms: u64 },
    /// Another command follows in the bytes.
    By { user: String, at_ms: u64 },
    LabelFile { kind: FileKind, name: String, labels: Labels, at_ms: u64 },
    SetLease { version: u64, lease_ms: u64 },
}

type Labels = BTreeMap<String, String>;

/// Generates the conversion for the variants that have the same fields in the old and the present enum.
macro_rules! unchanged {
    ($($variant:ident $fields:tt)*) => {
        fn upgrade_unchanged(old: OldCommand) -> Option<Command> {
            match old {
                $(OldCommand::$variant $fields => Some(Command::$variant $fields),)*
                _ => None,
            }
        }
    };
}

unchanged! {
    Bootstrap(cluster) RemoveService { id, at_ms, version } RollBackService { id, version, to, at_ms }
    SteerRollout { id, steer, at_ms } UpdateCluster { version, strategy } RegisterNode { id, name, at_ms }
    NodeReady { id, description, at_ms } UpdateNode { id, version, spec, at_ms } RemoveNode { id, force, at_ms }
    PutManager { id, manager } RemoveManager { id } SetWorkerToken(token) SetManagerToken(token)
    Plan { at_ms, changes } RecordStatus { reports } UpdateUpkeep { version, upkeep } Recover { version, id, manager }
    Secure(change) SetLogin { scope, credentials, at_ms } CreateNetwork { id, spec, pool, at_ms } RemoveNetwork { id }
    ExtendNetwork { id, subnets } CreateFile { kind, name, labels, template, content, at_ms }
    UpdateFile { kind, name, content, roll, at_ms } RemoveFile { kind, name } CreateVolume { name, spec, from, at_ms }
    UpdateVolume { name, spec } RemoveVolume { name, at_ms } ResetPart { volume, part, at_ms }
    MovePart { volume, part, to, operation_id, at_ms } RemoveVersion { kind, name, version, force }
    RecordVolumes { node, copied, discarded, at_ms } ChangeUsers(change) WithdrawChanges { changes }
    ChangeIngress(change) ChangeCertificates(change) ChangeData { change, at_ms } ChangeMonitoring { change, at_ms }
    RecordEvents { events, at_ms } LabelFile { kind, name, labels, at_ms } SetLease { version, lease_ms }
}

/// Decodes the bytes after the number of the set.
pub(crate) fn decode(set: u8, bytes: &[u8]) -> Result<Envelope, PositionalDecodeError> {
    let (user, at_ms, old) = match postcard::take_from_bytes(bytes)? {
        (OldCommand::By { user, at_ms }, rest) => (user, Some(at_ms), postcard::from_bytes(rest)?),
        (old, _) => (String::new(), None, old),
    };
    let mut body =
        upgrade(old).ok_or_else(|| PositionalDecodeError::custom("the command is not known"))?;
    match &mut body {
        Command::RecordStatus { reports } => {
            for (_, report) in reports {
                report.conditions =
                    messages::conditions(report.message.as_deref(), report.error.as_deref());
            }
        }
        Command::Plan { changes, .. } => {
            for change in changes {
                if let PlanStep::Explain { message, reason, .. } = change {
                    *reason = messages::pending_reason(message);
                }
            }
        }
        _ => {}
    }
    let version = if set > SET_OF_0_3 { ClusterVersion::V0_4 } else { ClusterVersion::V0_3 };
    Ok(Envelope { version, user, at_ms, body })
}

fn upgrade(old: OldCommand) -> Option<Command> {
    let write = match old {
        OldCommand::CreateService { id, spec, at_ms } => {
            ServiceWrite::new(ServiceChange::Create { id, spec }, at_ms)
        }
        OldCommand::UpdateService { id, version, spec, at_ms, give_up } => ServiceWrite::new(
            ServiceChange::Update { id, version, spec, remove_first: give_up },
            at_ms,
        ),
        OldCommand::WriteService { volumes, contents, change, at_ms } => {
            ServiceWrite { volumes, contents, ..ServiceWrite::new(change, at_ms) }
        }
        OldCommand::QueueChange { change, volumes, after, at_ms } => {
            ServiceWrite { volumes, after: Some(after), ..ServiceWrite::new(change, at_ms) }
        }
        OldCommand::WriteRoutedService { volumes, contents, change, after, routing, at_ms } => {
            let (after, routing) = ((!after.is_empty()).then_some(after), Some(routing));
            ServiceWrite { volumes, contents, after, routing, ..ServiceWrite::new(change, at_ms) }
        }
        old => return upgrade_unchanged(old),
    };
    Some(write.into())
}
