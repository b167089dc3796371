//! `ListWarnings`: lists all warnings for `cluster info`. In contrast, `GetCluster` returns only the warnings that need
//! no response from a worker.

use cluster_model::alerts::WarningKind as Kind;
use cluster_pb::control::v1 as pb;
use cluster_wire::ApiError;
use cluster_wire::warnings::to_pb;

use crate::context::ManagerContext;
use crate::warnings::{WorkerMeasurements, gather};

/// Maximum number of warnings of one kind, and of services in one warning.
const LISTED_MAX: usize = 100;
/// Maximum number of text lines for one kind of warning.
const TEXTS_MAX: usize = 20;

pub async fn list_warnings(
    context: &ManagerContext,
    request: pb::ListWarningsRequest,
) -> Result<pb::ListWarningsResponse, ApiError> {
    let state = context.read(request.stale).await?.state;
    let mut all =
        gather(context, &WorkerMeasurements::collect(context).await, request.stale).await?;
    all.retain(|warning| context.sees_warning(&state, warning));
    all.sort_by_key(|warning| warning.kind);
    all.iter_mut().for_each(|warning| warning.services.truncate(LISTED_MAX));
    let (mut warnings, mut additional_texts) = (Vec::new(), Vec::new());
    for group in all.chunk_by(|a, b| a.kind == b.kind) {
        warnings.extend(group.iter().take(LISTED_MAX).cloned().map(to_pb));
        let kind = group[0].kind;
        if is_reported_only_here(kind) {
            additional_texts
                .extend(group.iter().take(TEXTS_MAX).map(|warning| warning.text.clone()));
            if let more @ 1.. = group.len().saturating_sub(TEXTS_MAX) {
                additional_texts.push(format!("{more} more of the kind {}", kind.name()));
            }
        }
    }
    Ok(pb::ListWarningsResponse { warnings, additional_texts })
}

/// Whether only this RPC reports the kind. Clients get the other kinds from RPCs that 0.3.0 also has.
fn is_reported_only_here(kind: Kind) -> bool {
    match kind {
        Kind::ManagerDiskAlmostFull
        | Kind::ManagerCertificateNotRenewed
        | Kind::ManagerPanicked
        | Kind::TwoManagers
        | Kind::LeaderUnstable
        | Kind::DiskSlow
        | Kind::ServerPauses
        | Kind::NodeUnhealthy
        | Kind::NodeDiskAlmostFull
        | Kind::NodeCertificateNotRenewed
        | Kind::NodePanicked
        | Kind::NodeDuplicated
        | Kind::NodePathBroken
        | Kind::NodeOutdated
        | Kind::ReplicasShareNode
        | Kind::FollowFailed
        | Kind::MaintenanceInterrupted
        | Kind::DnsUpdateFailed
        | Kind::DnsConflict
        | Kind::RouteAuthMissing
        | Kind::RouteFails
        | Kind::RoutePortClosed
        | Kind::RouteRedirectLoop
        | Kind::CertificateUnavailable
        | Kind::CertificateNotRevoked
        | Kind::VolumeAlmostFull
        | Kind::VolumeNotResized
        | Kind::VolumeMoveFailed
        | Kind::LogTargetFails
        | Kind::LogLinesLost
        | Kind::ProposalWaits => true,
        Kind::ManagerSilent
        | Kind::ManagerLeaving
        | Kind::ManagerOverloaded
        | Kind::ManagerSnapshotFailed
        | Kind::ManagerNotReplaced
        | Kind::StateRolledBack
        | Kind::ReleasesDiffer
        | Kind::ImageCopyMissing
        | Kind::ImageBackupFailed
        | Kind::IngressFailed
        | Kind::IngressConstraintsUnmet
        | Kind::CertificateExpiring
        | Kind::CertificateExpired
        | Kind::AcmeStaging
        | Kind::RouteCaRotating
        | Kind::BackupTargetMissing
        | Kind::BackupPasswords
        | Kind::BackupStateKey
        | Kind::BackupSecondWriter
        | Kind::BackupTargetLocal
        | Kind::BackupTargetNotShared
        | Kind::StateBackupFailed
        | Kind::StateBackupOverdue
        | Kind::VolumeLost
        | Kind::VolumeNotConverted
        | Kind::SecondCopyMissing
        | Kind::SecondCopyStalled
        | Kind::ReplacementCopyStalled
        | Kind::TakeoverBlocked
        | Kind::BackupImpossible
        | Kind::BackupOverdue
        | Kind::BackupFailed
        | Kind::BackupCheckFailed
        | Kind::RestoreFailed
        | Kind::RollbackFailed => false,
    }
}
