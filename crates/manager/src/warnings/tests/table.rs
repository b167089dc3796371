//! Checks that every kind of alert and warning sends exactly one notification when it fires and one when it resolves.
//! The matches are exhaustive, so a new kind does not compile without a row.

use cluster_model::ClusterVersion;
use cluster_model::alerts::{
    AlertChange, AlertKind, AlertMessage, AlertPhase, ClusterWarning, WarningKind as W,
};
use cluster_model::cluster::Secret;
use cluster_model::follow::{FAILURE_LABEL, FOLLOW_LABEL};
use cluster_model::ingress::ForwardAuth;
use cluster_model::ingress::certificates::{
    AcmeAccount, AcmeOrder, CertificateChange, CertificateSource, InternalCa, IssuanceStep,
    IssuanceUpdate, RevocationOutcome,
};
use cluster_model::ingress::dns::{DnsChange, DnsProvider, DnsSettingsChange, DnsSync};
use cluster_model::ingress::{IngressChange, IngressSettingsChange, Route};
use cluster_model::legacy::messages::NoticeKind;
use cluster_model::maintenance::{MaintenanceChange, MaintenanceStep, MaintenanceTarget};
use cluster_model::node_instance::{InstanceChange, InstanceStep};
use cluster_model::proposal::{Proposal, ProposalChange};
use cluster_model::spec::{OverlapPolicy, ServiceMode};
use cluster_model::{
    Command, NodeAvailability, NodeId, NodeSpec, ObservedState, ServiceId, StatusReport, Task,
    testing,
};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::HostDelays;

use super::fixture::{AlertFixture, DAY_MS, HOST, WEB};
use super::{disk_with_usage, failed_outcome, hang};

/// Causes a problem if its argument (`on`) is true, and repairs it otherwise.
type ProblemToggle = fn(&mut AlertFixture, bool);

#[test]
fn every_kind_notifies_once_on_firing_and_on_resolution() {
    let mut failures = Vec::new();
    for kind in AlertKind::ALL {
        for (row, (warning, toggle)) in cases_for_kind(kind).into_iter().enumerate() {
            let mut fixture = AlertFixture::new(&[]);
            let [began, ended] = [true, false].map(|on| {
                toggle(&mut fixture, on);
                next_messages(&mut fixture)
            });
            let is_expected = |message: &AlertMessage, phase| {
                // `trouble` identifies the alert, and its second element is the alert's kind.
                let kinds = (message.trouble.unwrap().1, W::split_qualified(&message.objects[0]).1);
                message.phase == phase && kinds == (kind, warning)
            };
            match (&began[..], &ended[..]) {
                ([a], [b])
                    if is_expected(a, AlertPhase::Began)
                        && is_expected(b, AlertPhase::Ended)
                        && a.trouble == b.trouble => {}
                _ => failures
                    .push(format!("{kind:?}, row {row}, {warning:?}: {began:?}, then {ended:?}")),
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Waits for the first notification, and then for any that follow it.
fn next_messages(fixture: &mut AlertFixture) -> Vec<AlertMessage> {
    let first = (0..65).map(|_| fixture.run_for_seconds(60)).find(|messages| !messages.is_empty());
    [first.unwrap_or_default(), fixture.run_for_seconds(120)].concat()
}

/// Returns the ways to raise an alert of this kind, each with the warning that it produces, if any.
fn cases_for_kind(kind: AlertKind) -> Vec<(Option<W>, ProblemToggle)> {
    let toggles: &[ProblemToggle] = match kind {
        AlertKind::Storm => &[|f, on| (3..=5).for_each(|node| f.set_unreachable(node, on))],
        AlertKind::NodeDown => &[|f, on| f.set_unreachable(1, on)],
        AlertKind::ManagerSilent => &[warning_toggle(W::ManagerSilent)],
        AlertKind::UpdateFailed => &[|f, on| {
            f.fault = Some(|task, report| fail_if(task.revision == 2, report));
            f.update_web(|spec| spec.task.container.image = format!("web:{on}"));
        }],
        AlertKind::JobFailed => &[
            |f, on| {
                set_job_fault(f, on, OverlapPolicy::Forbid, |task, report| {
                    fail_if(task.service != WEB, report)
                })
            },
            |f, on| set_job_fault(f, on, OverlapPolicy::Forbid, hang),
            |f, on| set_job_fault(f, on, OverlapPolicy::Replace, hang),
            |f, on| set_job_fault(f, on, OverlapPolicy::Allow, hang),
        ],
        AlertKind::ServiceFails => &[
            |f, on| set_fault(f, on, |task, report| fail_if(task.slot == 1, report)),
            |f, on| set_fault(f, on, |task, report| report.ready = task.slot != 1),
            |f, on| {
                f.update_web(|spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
                set_fault(f, on, |task, report| report.ready = task.slot != 3);
            },
            |f, on| {
                set_fault(f, on, |_, report| report.message = Some("unhealthy: exit code 1".into()))
            },
            // The status message remains after the OOM kills have stopped.
            |f, _| {
                const STATUS_MESSAGE: &str = "out of memory: the kernel killed 18 of its processes";
                f.fault = Some(|_, report| report.message = Some(STATUS_MESSAGE.into()));
            },
        ],
        AlertKind::ServiceWaits => &[|f, on| {
            (1..=5).for_each(|node| set_paused(f, NodeId(node), on));
            f.update_web(|spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
        }],
        AlertKind::ServiceDown => &[|f, on| set_fault(f, on, |_, report| report.ready = false)],
        AlertKind::TargetFails => &[|f, on| {
            let target = "other".to_owned();
            if on {
                f.create_alert_target(&target, &[]);
                f.change_alerts(AlertChange::Failed { target, reason: "refused".into() });
            } else {
                f.change_alerts(AlertChange::Delivered { target, message: None });
            }
        }],
        AlertKind::Warning => {
            let kinds = W::ALL.iter().filter(|warning| **warning != W::ManagerSilent);
            return kinds.map(|warning| (Some(*warning), warning_toggle(*warning))).collect();
        }
    };
    toggles.iter().map(|toggle| (None, *toggle)).collect()
}

#[expect(clippy::too_many_lines, reason = "it is a table with a row for each kind")]
pub fn warning_toggle(kind: W) -> ProblemToggle {
    match kind {
        W::ManagerSilent => |f, on| (f.manager().heard, f.manager().silent_ms) = (!on, 5000),
        W::ProposalWaits => |f, on| {
            let at_ms = f.now_ms();
            let proposal = Proposal {
                author: "assistant".into(),
                created_at_ms: at_ms,
                ..Proposal::default()
            };
            let change = if on {
                ProposalChange::Create(Box::new(proposal))
            } else {
                ProposalChange::Close { number: 1 }
            };
            f.apply(Command::ChangeProposals { change, at_ms });
        },
        W::LeaderUnstable => |f, on| {
            f.manager().delays =
                Some(HostDelays { elections: if on { 9 } else { 0 }, ..Default::default() })
        },
        W::DiskSlow => |f, on| {
            f.usage().delays =
                Some(HostDelays { slow_fsync_ms: if on { 2100 } else { 0 }, ..Default::default() })
        },
        W::NodePathBroken => |f, on| {
            let node_id = NodeId(2).to_string();
            let path = cluster_pb::dispatcher::v1::BrokenPath { node_id, ..Default::default() };
            f.usage().broken_paths = Vec::from_iter(on.then_some(path));
        },
        W::NodeDuplicated => |f, on| {
            let address = if on { "10.0.0.9" } else { "10.0.0.2" }.to_owned();
            let (id, at_ms) = (1 + u64::from(on), f.now_ms());
            for step in [InstanceStep::Claim { id, address }, InstanceStep::Refuse { id }] {
                let change = InstanceChange { node: NodeId(1), admitted: 0, step, at_ms };
                f.apply(Command::ChangeInstance(Box::new(change)));
            }
        },
        W::TwoManagers => |f, on| {
            let voter = pb::ManagerStatus { voter: true, ..f.manager().clone() };
            f.inputs.managers.managers = vec![voter; if on { 2 } else { 3 }];
        },
        W::ServerPauses => |f, on| {
            f.usage().delays =
                Some(HostDelays { pauses: if on { 2 } else { 1 }, ..Default::default() })
        },
        W::ManagerLeaving => |f, on| f.manager().role = text_if(on, "leaving"),
        W::ManagerOverloaded => |f, on| f.manager().busy = on,
        W::ManagerSnapshotFailed => |f, on| f.manager().snapshot_failure = text_if(on, "read-only"),
        W::ManagerDiskAlmostFull => {
            |f, on| f.manager().disk = disk_with_usage(if on { 90 } else { 84 })
        }
        W::ManagerCertificateNotRenewed => {
            |f, on| f.manager().overdue_certificate_not_after = on.then_some(1)
        }
        W::ManagerPanicked => |f, on| f.manager().panic = text_if(on, "main.rs:1"),
        W::ManagerNotReplaced => |f, on| set_leader_warning(f, on, W::ManagerNotReplaced),
        W::StateRolledBack => |f, on| set_leader_warning(f, on, W::StateRolledBack),
        W::NodeUnhealthy => |f, on| {
            f.report_node(5, |description| {
                description.healthy = !on;
                description.notices.push(NoticeKind::Unhealthy.notice("the disk is full"));
            })
        },
        W::ReplicasShareNode => |f, on| {
            (2..=5).for_each(|node| set_paused(f, NodeId(node), on));
            f.update_web(|spec| spec.task.container.image = format!("web:{on}"));
            if on {
                f.run_for_seconds(120);
                (2..=5).for_each(|node| set_paused(f, NodeId(node), false));
            }
        },
        W::ImageBackupFailed => |f, on| set_leader_warning(f, on, W::ImageBackupFailed),
        W::ImageCopyMissing => |f, on| set_leader_warning(f, on, W::ImageCopyMissing),
        W::NodeDiskAlmostFull => |f, on| f.usage().disk = disk_with_usage(if on { 90 } else { 84 }),
        W::NodeCertificateNotRenewed => {
            |f, on| f.usage().overdue_certificate_not_after = on.then_some(1)
        }
        W::NodePanicked => |f, on| {
            f.report_node(5, |description| {
                description.notices.push(text_if(on, &NoticeKind::Panic.notice("")))
            })
        },
        W::DnsUpdateFailed => |f, on| {
            set_dns_sync(f, DnsSync { error: on.then(|| "refused".into()), ..DnsSync::default() })
        },
        W::DnsConflict => |f, on| {
            let conflicts = on
                .then(|| ("shop.example.com".into(), "A 198.51.100.1".into()))
                .into_iter()
                .collect();
            set_dns_sync(f, DnsSync { conflicts, ..DnsSync::default() });
        },
        W::ReleasesDiffer => |f, on| set_leader_warning(f, on, W::ReleasesDiffer),
        W::MaintenanceInterrupted => set_interrupted_maintenance,
        W::NodeOutdated => set_outdated,
        W::IngressFailed => |f, on| {
            let (node, trouble) = (NodeId(5), on.then(|| "port 80 is in use".into()));
            f.apply(Command::ChangeIngress(IngressChange::WorkerError { node, error: trouble }));
        },
        W::IngressConstraintsUnmet => |f, on| {
            let nodes = Vec::from_iter(on.then(|| "node.labels.edge==1".parse().unwrap()));
            f.change_ingress(IngressSettingsChange { nodes: Some(nodes), ..Default::default() });
        },
        W::RoutePortClosed => |f, on| {
            const STATUS_MESSAGE: &str =
                "port 80 is published, but nothing listens on it in the container";
            set_fault(f, on, |_, report| report.message = Some(STATUS_MESSAGE.into()));
        },
        W::RouteRedirectLoop => |f, on| {
            let redirect = |from, to: &str| Route { redirect: Some(to.into()), ..Route::new(from) };
            toggle_routed_service(
                f,
                on,
                vec![redirect("a.internal", "b.internal"), redirect("b.internal", "a.internal")],
            );
        },
        W::RouteFails => |f, on| {
            toggle_routed_service(f, on, vec![Route::new("a.internal")]);
            let errors = cluster_pb::dispatcher::v1::ServerErrors {
                id: "a.internal/".into(),
                errors: 9,
                responses: 10,
            };
            f.usage().failing_routes = Vec::from_iter(on.then_some(errors));
        },
        W::RouteAuthMissing => |f, on| {
            let auth =
                ForwardAuth { service: "sso".into(), path: "/".into(), ..Default::default() };
            toggle_routed_service(
                f,
                on,
                vec![Route { forward_auth: Some(auth), ..Route::new("a.internal") }],
            );
        },
        W::FollowFailed => |f, on| {
            f.update_web(|spec| {
                spec.labels.insert(FOLLOW_LABEL.into(), "tag".into());
                spec.labels.insert(FAILURE_LABEL.into(), text_if(on, "0 the registry is down"));
            });
        },
        W::CertificateUnavailable => {
            |f, on| toggle_routed_service(f, on, vec![Route::new("shop.example.com")])
        }
        W::CertificateExpiring => {
            |f, on| f.upload_certificate(HOST, if on { DAY_MS } else { 90 * DAY_MS })
        }
        W::CertificateExpired => {
            |f, on| f.upload_certificate(HOST, if on { 0 } else { 90 * DAY_MS })
        }
        W::CertificateNotRevoked => postpone_revocation,
        W::AcmeStaging => |f, on| {
            let acme_directory = Some(text_if(on, "staging"));
            f.change_ingress(IngressSettingsChange { acme_directory, ..Default::default() });
        },
        W::RouteCaRotating => rotate_ca,
        W::BackupTargetMissing => |f, on| {
            f.backups();
            f.inputs.settings.settings.get_or_insert_default().backup_to = text_if(!on, "/backups");
        },
        W::BackupPasswords => |f, on| set_leader_warning(f, on, W::BackupPasswords),
        W::BackupStateKey => |f, on| set_leader_warning(f, on, W::BackupStateKey),
        W::BackupSecondWriter => |f, on| set_leader_warning(f, on, W::BackupSecondWriter),
        W::BackupTargetLocal => |f, on| set_leader_warning(f, on, W::BackupTargetLocal),
        W::BackupTargetNotShared => |f, on| set_leader_warning(f, on, W::BackupTargetNotShared),
        W::StateBackupFailed => |f, on| f.inputs.settings.state_backup_error = text_if(on, "full"),
        W::StateBackupOverdue => {
            |f, on| f.inputs.settings.state_backup_at_ms = if on { 1 } else { f.now_ms() }
        }
        W::VolumeLost => |f, on| f.part().lost = on,
        W::VolumeAlmostFull => |f, on| f.part().used_bytes = Some(if on { 90 } else { 84 }),
        W::VolumeNotResized => |f, on| f.part().lacks_room = text_if(on, "no space"),
        W::VolumeNotConverted => {
            |f, on| (f.part().converting, f.part().trouble) = (on, text_if(on, "no space"))
        }
        W::VolumeMoveFailed => |f, on| f.part().trouble = text_if(on, "no space"),
        W::SecondCopyMissing => |f, on| f.part().lacks_second = text_if(on, "no other node"),
        W::SecondCopyStalled => {
            |f, on| f.part().second.get_or_insert_default().state = text_if(on, "late")
        }
        W::ReplacementCopyStalled => {
            |f, on| f.part().replacement.get_or_insert_default().node_down = on
        }
        W::TakeoverBlocked => |f, on| {
            f.part().second = Some(pb::SecondCopy::default());
            f.part().uncopied_companions = Vec::from_iter(on.then(|| "log/1".into()));
        },
        W::BackupImpossible => |f, on| {
            f.backups();
            f.part().of_node = on;
        },
        W::BackupOverdue => |f, on| f.backups().overdue = on,
        W::BackupFailed => |f, on| f.backups().backed_up = failed_outcome(on),
        W::BackupCheckFailed => |f, on| f.backups().checked = failed_outcome(on),
        W::RestoreFailed => {
            |f, on| (f.part().restoring, f.part().restored) = (on, failed_outcome(on))
        }
        W::RollbackFailed => |f, on| {
            (f.part().rollback_remedy, f.part().restored) =
                (text_if(on, "retry"), failed_outcome(on))
        },
        W::LogTargetFails => |f, on| f.log_progress().error = text_if(on, "connection refused"),
        W::LogLinesLost => |f, on| f.log_progress().lost_lines += u64::from(on),
    }
}

/// Returns `text` if `on` is set, and an empty string otherwise.
fn text_if(on: bool, text: &str) -> String {
    if on { text.to_owned() } else { String::new() }
}

fn fail_if(condition: bool, report: &mut StatusReport) {
    if condition {
        report.state = ObservedState::Failed;
    }
}

/// Injects `fault` into task reports if `on` is set, and clears it otherwise.
fn set_fault(f: &mut AlertFixture, on: bool, fault: fn(&Task, &mut StatusReport)) {
    f.fault = on.then_some(fault);
}

fn set_job_fault(
    f: &mut AlertFixture,
    on: bool,
    overlap: OverlapPolicy,
    fault: fn(&Task, &mut StatusReport),
) {
    if on {
        f.create_cron_job(overlap, 1);
    }
    f.fault = on.then_some(fault);
}

fn set_paused(f: &mut AlertFixture, id: NodeId, on: bool) {
    let availability = if on { NodeAvailability::Pause } else { NodeAvailability::Active };
    let spec = NodeSpec { availability, ..Default::default() };
    let version = f.state.node(id).unwrap().version;
    f.apply(Command::UpdateNode { id, version, spec, at_ms: f.now_ms() });
}

/// The node is drained, so that its absence raises no second alert.
fn set_outdated(f: &mut AlertFixture, on: bool) {
    let id = NodeId(5);
    let spec = NodeSpec { availability: NodeAvailability::Drain, ..Default::default() };
    let version = f.state.node(id).unwrap().version;
    f.apply(Command::UpdateNode { id, version, spec, at_ms: f.now_ms() });
    f.report_node(5, |description| {
        description.boot = 1;
        description.worker.version = if on { ClusterVersion::V0_3 } else { ClusterVersion::CURRENT }
    });
    f.unreachable_nodes = on.then_some(id).into_iter().collect();
}

fn set_dns_sync(f: &mut AlertFixture, sync: DnsSync) {
    let dns = DnsSettingsChange { provider: Some(DnsProvider::Hook), ..Default::default() };
    let acme_dns_url = Some("https://hook.example.com".into());
    f.change_ingress(IngressSettingsChange { dns, acme_dns_url, ..Default::default() });
    f.apply(crate::leader::dns::dns_command(DnsChange::Synced { sync, corrected: Vec::new() }));
}

fn set_interrupted_maintenance(f: &mut AlertFixture, on: bool) {
    let (command, server) = ("node reboot --all".to_owned(), "w1".to_owned());
    let target =
        MaintenanceTarget { command, server, worker: None, manager: None, extends_lease: false };
    let step = if on { MaintenanceStep::Hold(target) } else { MaintenanceStep::End };
    f.apply(Command::ChangeMaintenance(Box::new(MaintenanceChange { holder: 1, step, at_ms: 0 })));
}

fn set_leader_warning(f: &mut AlertFixture, on: bool, kind: W) {
    let warning =
        cluster_wire::warnings::to_pb(ClusterWarning::new(kind, "", "a loop of the leader warns"));
    f.inputs.managers.leader_warnings = Vec::from_iter(on.then_some(warning));
}

/// Creates a second service with `routes` if `on` is set, and removes it otherwise.
fn toggle_routed_service(f: &mut AlertFixture, on: bool, routes: Vec<Route>) {
    if on {
        f.create_routed_service(ServiceId(2), testing::service("other", 0), routes)
    } else {
        f.remove_service(ServiceId(2))
    }
}

fn postpone_revocation(f: &mut AlertFixture, on: bool) {
    let mut outcome = RevocationOutcome::Revoked;
    if on {
        let (host, directory) = ("shop.example.com".to_owned(), "https://ca.test/acme".to_owned());
        f.change_ingress(IngressSettingsChange {
            acme_directory: Some(directory.clone()),
            ..Default::default()
        });
        toggle_routed_service(f, true, vec![Route::new(&host)]);
        issue_certificate(f, &host, directory);
        f.apply(Command::ChangeCertificates(CertificateChange::ReplaceKey { host }));
        outcome = RevocationOutcome::Postponed("timeout".into());
    }
    let id = f.state.certificates().revocations()[0].id;
    f.apply(Command::ChangeCertificates(CertificateChange::RecordRevocation { id, outcome }));
}

fn issue_certificate(f: &mut AlertFixture, host: &str, directory: String) {
    let (url, key, empty) = (directory.clone(), Secret::new(String::new()), String::new);
    let certificate =
        f.certificate(CertificateSource::Acme { directory: url.clone() }, 90 * DAY_MS).into();
    let order = AcmeOrder {
        url: empty(),
        account_url: url.clone(),
        profile: empty(),
        key_pem: key.clone(),
        txt_value: None,
        txt_alias: None,
    };
    let account = Some(AcmeAccount {
        directory: url.clone(),
        url,
        key,
        email: empty(),
        binding_key_id: None,
    });
    let change = CertificateChange::SetAccount { directory, before: None, account };
    f.apply(Command::ChangeCertificates(change));
    let issued = IssuanceStep::Issued { certificate, at_ms: f.now_ms() };
    for step in [IssuanceStep::Ordered(order), issued] {
        let version = f.state.certificates().issuance(host).map_or(0, |issuance| issuance.version);
        let steps = vec![IssuanceUpdate { host: host.into(), version, step }];
        f.apply(Command::ChangeCertificates(CertificateChange::Advance(steps)));
    }
}

fn rotate_ca(f: &mut AlertFixture, on: bool) {
    let new_ca =
        |pem: &str| InternalCa { certificate_pem: pem.into(), key_pem: Secret::new(String::new()) };
    let mut apply_change = |apply_change| f.apply(Command::ChangeCertificates(apply_change));
    if on {
        apply_change(CertificateChange::CreateCa(new_ca("old")));
        apply_change(CertificateChange::BeginCaRotation(new_ca("new")));
    } else {
        apply_change(CertificateChange::FinishCaRotation { certificate_pem: "new".into() });
    }
}
