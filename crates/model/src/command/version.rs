//! The cluster version that each command needs.
//!
//! The leader accepts a command that needs a newer version than the cluster's only if every manager supports that
//! version. A manager that finds an unsupported command in its log stops instead of skipping the command.

use super::Command;
use crate::alerts::AlertChange;
use crate::ingress::certificates::CertificateChange;
use crate::ingress::{IngressChange, RoutingSpec};
use crate::legacy::requirements::{alert_target_needs_0_4, spec_needs_0_4};
use crate::monitoring::MonitoringChange;
use crate::user::UserChange;
use crate::version::ClusterVersion;
use crate::volume::change::{DataChange, PartChange};

impl Command {
    /// Returns the oldest version that can apply this command. The result is at least 0.3.0, because older managers
    /// cannot be in the same Raft group.
    pub fn min_version(&self) -> ClusterVersion {
        match self {
            Command::RaiseVersion => ClusterVersion::CURRENT,
            Command::WriteService(write) if spec_needs_0_4(&write.change.spec().task) => {
                write.change.spec().task.min_version.unwrap_or_default().max(ClusterVersion::V0_4)
            }
            Command::WriteService(write)
                if write.routing.as_ref().is_some_and(RoutingSpec::needs_0_4) =>
            {
                ClusterVersion::V0_4
            }
            Command::ChangeMonitoring {
                change: MonitoringChange::Alerts(AlertChange::Create { spec, .. }),
                ..
            } if alert_target_needs_0_4(spec) => ClusterVersion::V0_4,
            Command::ChangeUsers(UserChange::Create { user, .. }) if user.needs_0_4() => {
                ClusterVersion::V0_4
            }
            Command::ChangeIngress(IngressChange::Settings(change)) if change.needs_0_4() => {
                ClusterVersion::V0_4
            }
            Command::SetLease { .. }
            | Command::ChangeProposals { .. }
            | Command::ChangeUsers(
                UserChange::SetRights { .. }
                | UserChange::Invite { .. }
                | UserChange::SignIn { .. }
                | UserChange::SignOut { .. },
            )
            | Command::ChangeCertificates(
                CertificateChange::BeginCaRotation(_)
                | CertificateChange::FinishCaRotation { .. }
                | CertificateChange::RetireUpload { .. }
                | CertificateChange::WithdrawUpload { .. }
                | CertificateChange::ReplaceKey { .. }
                | CertificateChange::RecordRevocation { .. },
            ) => ClusterVersion::V0_4,
            Command::ChangeData { change, .. } => change.min_version(),
            _ => ClusterVersion::V0_3,
        }
    }
}

impl DataChange {
    fn min_version(&self) -> ClusterVersion {
        match self {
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
            } => ClusterVersion::V0_4,
            _ => ClusterVersion::V0_3,
        }
    }
}
