//! The warnings of `cluster info`. A kind and an object identify a warning, while its text may change.

macro_rules! warning_kinds {
    ($($kind:ident: $name:literal, $prefix:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum WarningKind {
            $($kind,)*
        }

        impl WarningKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// The stable name for webhooks and scripts.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }

            /// Returns the *object* of a warning, the text that names its subject. `name` is empty if the kind concerns
            /// the whole cluster.
            pub fn object(self, name: &str) -> String {
                let prefix = match self {
                    $(Self::$kind => $prefix,)*
                };
                format!("{prefix}{name}")
            }
        }
    };
}

// The columns are the kind, its name and the prefix of its *object*, the text that names the subject of a warning
// ("node " + "worker-1"). Some objects are whole clauses, because release 0.3.0 sent them in that form and webhook
// receivers may match on them.
warning_kinds! {
    ManagerSilent: "manager_silent", "";
    ManagerLeaving: "manager_leaving", "manager ";
    ManagerOverloaded: "manager_overloaded", "manager ";
    ManagerSnapshotFailed: "manager_snapshot_failed", "manager ";
    ManagerDiskAlmostFull: "manager_disk_almost_full", "manager ";
    ManagerCertificateNotRenewed: "manager_certificate_not_renewed", "manager ";
    ManagerPanicked: "manager_panicked", "manager ";
    ManagerNotReplaced: "manager_not_replaced", "spare managers";
    StateRolledBack: "state_rolled_back", "the cluster's state";
    TwoManagers: "two_managers", "the managers";
    LeaderUnstable: "leader_unstable", "the leader";
    DiskSlow: "disk_slow", "server ";
    ServerPauses: "server_pauses", "server ";
    NodeUnhealthy: "node_unhealthy", "node ";
    NodeDiskAlmostFull: "node_disk_almost_full", "node ";
    NodeCertificateNotRenewed: "node_certificate_not_renewed", "node ";
    NodePanicked: "node_panicked", "node ";
    NodePathBroken: "node_path_broken", "node ";
    NodeDuplicated: "node_duplicated", "node ";
    NodeOutdated: "node_outdated", "node ";
    MaintenanceInterrupted: "maintenance_interrupted", "the maintenance of servers";
    ReleasesDiffer: "releases_differ", "the releases of the servers";
    ReplicasShareNode: "replicas_share_node", "service ";
    ImageCopyMissing: "image_copy_missing", "the images of services";
    ImageBackupFailed: "image_backup_failed", "the images of services";
    FollowFailed: "follow_failed", "service ";
    IngressFailed: "ingress_failed", "worker ";
    IngressConstraintsUnmet: "ingress_constraints_unmet", "no ready worker meets the constraints for serving routes";
    RoutePortClosed: "route_port_closed", "route ";
    RouteFails: "route_fails", "route ";
    RouteRedirectLoop: "route_redirect_loop", "route ";
    RouteAuthMissing: "route_auth_missing", "route ";
    DnsUpdateFailed: "dns_update_failed", "the DNS records";
    DnsConflict: "dns_conflict", "the DNS records of ";
    CertificateUnavailable: "certificate_unavailable", "the certificate of ";
    CertificateExpiring: "certificate_expiring", "the certificate of ";
    CertificateExpired: "certificate_expired", "the certificate of ";
    CertificateNotRevoked: "certificate_not_revoked", "the certificate of ";
    AcmeStaging: "acme_staging", "new certificates come from the staging server of Let's Encrypt";
    RouteCaRotating: "route_ca_rotating", "the CA for routes";
    BackupTargetMissing: "backup_target_missing", "volumes ask for backups";
    BackupPasswords: "backup_passwords", "the backup target";
    BackupStateKey: "backup_state_key", "the backup target";
    BackupSecondWriter: "backup_second_writer", "the backup target";
    BackupTargetLocal: "backup_target_local", "the backup target";
    BackupTargetNotShared: "backup_target_not_shared", "the backup target";
    StateBackupFailed: "state_backup_failed", "the last backup of the cluster's state failed";
    StateBackupOverdue: "state_backup_overdue", "the backup of the cluster's state is overdue";
    VolumeLost: "volume_lost", "volume ";
    VolumeAlmostFull: "volume_almost_full", "volume ";
    VolumeNotResized: "volume_not_resized", "volume ";
    VolumeNotConverted: "volume_not_converted", "volume ";
    VolumeMoveFailed: "volume_move_failed", "volume ";
    SecondCopyMissing: "second_copy_missing", "volume ";
    SecondCopyStalled: "second_copy_stalled", "volume ";
    ReplacementCopyStalled: "replacement_copy_stalled", "volume ";
    TakeoverBlocked: "takeover_blocked", "volume ";
    BackupImpossible: "backup_impossible", "volume ";
    BackupOverdue: "backup_overdue", "volume ";
    BackupFailed: "backup_failed", "volume ";
    BackupCheckFailed: "backup_check_failed", "volume ";
    RestoreFailed: "restore_failed", "volume ";
    RollbackFailed: "rollback_failed", "volume ";
    LogTargetFails: "log_target_fails", "log target ";
    LogLinesLost: "log_lines_lost", "log target ";
    ProposalWaits: "proposal_waits", "proposal ";
}

impl WarningKind {
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// Returns `OBJECT#KIND`, the form that alerts and messages store. `apply` identifies an alert by
    /// [`super::AlertKind::key`], which must be the same in every release and has no field for the warning's kind.
    /// Appending the kind keeps different warnings about one object apart.
    pub fn qualify_object(self, object: &str) -> String {
        format!("{object}#{}", self.name())
    }

    /// Reverses [`Self::qualify_object`]. The kind is `None` for other alerts, and for warnings that 0.3.0 recorded.
    pub fn split_qualified(stored: &str) -> (&str, Option<Self>) {
        match stored.rsplit_once('#') {
            Some((object, name)) => (object, Self::from_name(name)),
            None => (stored, None),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterWarning {
    pub kind: WarningKind,
    pub object: String,
    pub text: String,
    /// Names of the nodes whose loss would explain the warning.
    pub nodes: Vec<String>,
    /// Names of the affected services, for the filters of alert targets.
    pub services: Vec<String>,
}

impl ClusterWarning {
    /// Creates a warning about the node, volume or other object called `name`: see [`WarningKind::object`].
    pub fn new(kind: WarningKind, name: &str, text: impl Into<String>) -> Self {
        let (nodes, services) = (Vec::new(), Vec::new());
        Self { kind, object: kind.object(name), text: text.into(), nodes, services }
    }
}
