//! Which set of commands each command belongs to.
//!
//! A release that adds a command, a step of a plan, or a field to what a command carries, opens a
//! new set. An encoded command says its set in its first byte. Managers report to the leader the newest
//! set that they understand, and the leader takes a command into the log only when all of them
//! understand it; a manager that meets a newer one in its log stops rather than guess.

use super::{Change, Command, ServiceChange};
use crate::alerts::AlertChange;
use crate::ingress::certificates::CertificateChange;
use crate::monitoring::MonitoringChange;
use crate::spec::ServiceSpec;
use crate::task::{Moved, Reason};
use crate::volume::VolumeSpec;
use crate::volume::change::{DataChange, PartChange};

/// The set of 0.1.0: what every manager understands.
pub const OLDEST_COMMANDS: u8 = 1;
/// The set of 0.2.0. It also wrote commands as sets 2 and 3, at which no release stopped.
const OF_0_2: u8 = 4;
/// Queued changes and the roles of machines.
const OF_QUEUES: u8 = 7;
const OF_ROUTES: u8 = 8;
const OF_PROTECTION: u8 = 9;
const OF_MONITORING: u8 = 10;
/// The set of 0.3.0, which also brought sets 5 to 10. Later releases open one set each.
const OF_0_3: u8 = 11;
/// The set of 0.4.0.
pub const OF_0_4: u8 = 12;
/// The newest set that this program understands.
pub const COMMANDS: u8 = OF_0_4;

/// Managers of 0.1.0 refuse more, and their states would differ from ours.
const PORTS_OF_0_1: usize = 256;

fn set_of(spec: &ServiceSpec) -> u8 {
    let container = &spec.task.container;
    let needs_0_2 = !container.options.is_empty()
        || spec.has_newer_ports()
        || spec.ports.len() + spec.task.host_ports.len() > PORTS_OF_0_1
        || container.hostname.as_ref().is_some_and(|name| name.contains("{{"));
    match needs_0_2 {
        _ if spec.task.placement.asks_for_machine_role() => OF_QUEUES,
        true => OF_0_2,
        false => OLDEST_COMMANDS,
    }
}

fn set_of_data_change(change: &DataChange) -> u8 {
    match change {
        DataChange::BeginBackups { .. }
        | DataChange::CancelRestores { .. }
        | DataChange::PromoteReplacements { .. }
        | DataChange::RememberBackupTarget
        | DataChange::RestoreSet { .. }
        | DataChange::RollBackSets { .. }
        | DataChange::SeparatePasswords
        | DataChange::Part {
            change:
                PartChange::PlaceReplacement { .. }
                | PartChange::RemoveAside { .. }
                | PartChange::RepositoryOpened { .. },
            ..
        } => OF_0_4,
        _ => OF_PROTECTION,
    }
}

impl Command {
    /// The oldest set that a manager must understand to apply this command with all that it carries.
    pub fn set(&self) -> u8 {
        let options = self.service_spec().map(|spec| &spec.task.container.options);
        if options.is_some_and(|options| options.has_writable_secret()) {
            return OF_0_4;
        }
        if options.is_some_and(|options| options.docker_socket.is_some()) {
            return OF_0_3;
        }
        if options.is_some_and(|options| options.log.keep_off) {
            return OF_MONITORING;
        }
        if self.volume_specs().any(|spec| !spec.protection.is_none()) {
            return OF_PROTECTION;
        }
        match self {
            Command::CreateService { spec, .. } | Command::UpdateService { spec, .. } => {
                set_of(spec)
            }
            Command::WriteService { service, .. } => match service {
                ServiceChange::Replace { spec, .. } => set_of(spec).max(6),
                _ => set_of(service.spec()).max(OF_0_2),
            },
            Command::SetLogin { .. }
            | Command::CreateNetwork { .. }
            | Command::RemoveNetwork { .. }
            | Command::ExtendNetwork { .. }
            | Command::CreateFile { .. }
            | Command::UpdateFile { .. }
            | Command::RemoveFile { .. }
            | Command::CreateVolume { .. }
            | Command::RemoveVersion { .. }
            | Command::UpdateVolume { .. }
            | Command::RemoveVolume { .. }
            | Command::ResetPart { .. }
            | Command::MovePart { .. }
            | Command::RecordVolumes { .. } => OF_0_2,
            Command::ChangeUsers(_) => 5,
            Command::QueueChange { .. } | Command::WithdrawChanges { .. } => OF_QUEUES,
            Command::ChangeCertificates(
                CertificateChange::BeginCaRotation(_)
                | CertificateChange::FinishCaRotation { .. }
                | CertificateChange::RetireUpload { .. }
                | CertificateChange::WithdrawUpload { .. }
                | CertificateChange::ReplaceKey { .. }
                | CertificateChange::RecordRevocation { .. },
            ) => OF_0_4,
            Command::WriteRoutedService { .. }
            | Command::ChangeIngress(_)
            | Command::ChangeCertificates(_) => OF_ROUTES,
            Command::ChangeData { change, .. } => set_of_data_change(change),
            Command::ChangeMonitoring {
                change: MonitoringChange::Alerts(AlertChange::Create { spec, .. }),
                ..
            } if spec.needs_0_4() => OF_0_4,
            Command::ChangeMonitoring { .. } | Command::RecordEvents { .. } => OF_MONITORING,
            Command::By { command, .. } => command.set().max(OF_MONITORING),
            Command::LabelFile { .. } => OF_0_3,
            Command::SetLease { .. } => OF_0_4,
            Command::Bootstrap(_)
            | Command::RemoveService { .. }
            | Command::RollBackService { .. }
            | Command::SteerRollout { .. }
            | Command::UpdateCluster { .. }
            | Command::RegisterNode { .. }
            | Command::NodeReady { .. }
            | Command::UpdateNode { .. }
            | Command::RemoveNode { .. }
            | Command::PutManager { .. }
            | Command::RemoveManager { .. }
            | Command::SetWorkerToken(_)
            | Command::SetManagerToken(_)
            | Command::RecordStatus { .. }
            | Command::UpdateUpkeep { .. }
            | Command::Recover { .. }
            | Command::Secure(_) => OLDEST_COMMANDS,
            Command::Plan { changes, .. } => {
                changes.iter().map(Change::set).max().unwrap_or(OLDEST_COMMANDS)
            }
        }
    }

    fn service_spec(&self) -> Option<&ServiceSpec> {
        match self {
            Command::CreateService { spec, .. } | Command::UpdateService { spec, .. } => Some(spec),
            Command::WriteService { service, .. }
            | Command::WriteRoutedService { service, .. }
            | Command::QueueChange { change: service, .. } => Some(service.spec()),
            _ => None,
        }
    }

    fn volume_specs(&self) -> impl Iterator<Item = &VolumeSpec> {
        let (own, needed) = match self {
            Command::CreateVolume { spec, .. } | Command::UpdateVolume { spec, .. } => {
                (Some(spec), &[][..])
            }
            Command::WriteService { volumes, .. }
            | Command::QueueChange { volumes, .. }
            | Command::WriteRoutedService { volumes, .. } => (None, &volumes[..]),
            _ => (None, &[][..]),
        };
        own.into_iter().chain(needed.iter().map(|new| &new.spec))
    }
}

impl Change {
    /// As [`Command::set`].
    pub fn set(&self) -> u8 {
        let is_newer = |reason: &Reason| *reason == Reason::Reschedule(Moved::Volume);
        match self {
            Change::CreateTasks { tasks, .. }
                if tasks.iter().any(|task| is_newer(&task.reason)) =>
            {
                OF_0_2
            }
            Change::SetDesired { reason, .. } if is_newer(reason) => OF_0_2,
            Change::CreateTasks { .. }
            | Change::Assign { .. }
            | Change::SetDesired { .. }
            | Change::Explain { .. }
            | Change::Delete { .. }
            | Change::NodeDown { .. }
            | Change::Lose { .. }
            | Change::SetRollout { .. }
            | Change::RollBack { .. }
            | Change::FinishJob { .. }
            | Change::Launch { .. }
            | Change::SkipLaunch { .. }
            | Change::RemoveJob { .. } => OLDEST_COMMANDS,
            Change::BindVolumes { .. }
            | Change::SetBackLaunches { .. }
            | Change::MovePart { .. } => OF_0_2,
            Change::MakeQueued { .. } | Change::GiveUpQueued { .. } => OF_QUEUES,
        }
    }
}
