//! Lists the warnings for `cluster info`. `GetCluster` has only those that need no answer from a worker.

use cluster_model::alerts::WarningKind as Kind;
use cluster_pb::control::v1 as pb;
use cluster_wire::Failure;
use cluster_wire::warnings::to_pb;

use crate::context::Context;
use crate::warnings::{Measurements, gather};

/// Maximum number of warnings of one kind, and of services in one warning.
const LISTED_MAX: usize = 100;
/// Maximum number of lines about one kind.
const TEXTS_MAX: usize = 20;

pub async fn list_warnings(
    context: &Context,
    request: pb::ListWarningsRequest,
) -> Result<pb::ListWarningsResponse, Failure> {
    context.read(request.stale).await?;
    let mut all = gather(context, &Measurements::take(context).await, request.stale).await?;
    all.sort_by_key(|it| it.kind);
    all.iter_mut().for_each(|it| it.services.truncate(LISTED_MAX));
    let (mut warnings, mut additional_texts) = (Vec::new(), Vec::new());
    for group in all.chunk_by(|a, b| a.kind == b.kind) {
        warnings.extend(group.iter().take(LISTED_MAX).cloned().map(to_pb));
        let kind = group[0].kind;
        if is_additional(kind) {
            additional_texts.extend(group.iter().take(TEXTS_MAX).map(|it| it.text.clone()));
            if let more @ 1.. = group.len().saturating_sub(TEXTS_MAX) {
                additional_texts.push(format!("{more} more of the kind {}", kind.name()));
            }
        }
    }
    Ok(pb::ListWarningsResponse { warnings, additional_texts })
}

/// Whether clients learn of this kind only here. They get the others from calls that 0.3.0 has too.
fn is_additional(kind: Kind) -> bool {
    match kind {
        Kind::ManagerDiskAlmostFull
        | Kind::ManagerCertificateNotRenewed
        | Kind::ManagerPanicked
        | Kind::NodeUnhealthy
        | Kind::NodeDiskAlmostFull
        | Kind::NodeCertificateNotRenewed
        | Kind::NodePanicked
        | Kind::RoutePortClosed
        | Kind::RouteRedirectLoop
        | Kind::CertificateUnavailable
        | Kind::CertificateNotRevoked
        | Kind::VolumeAlmostFull
        | Kind::VolumeNotResized
        | Kind::VolumeMoveFailed
        | Kind::LogTargetFails
        | Kind::LogLinesLost
        | Kind::LogForwardingOutdated => true,
        Kind::ManagerSilent
        | Kind::ManagerLeaving
        | Kind::ManagerOverloaded
        | Kind::ManagerSnapshotFailed
        | Kind::ManagerNotReplaced
        | Kind::IngressFailed
        | Kind::IngressOutdated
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
