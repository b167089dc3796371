//! Every kind of trouble and of warning sends exactly one message when it begins and one when it ends. The matches are
//! exhaustive, so a new kind does not compile without a row.

use cluster_model::ClusterVersion;
use cluster_model::alerts::{AlertChange, Kind, Message, Phase, Warning, WarningKind as W};
use cluster_model::cluster::Secret;
use cluster_model::ingress::certificates::{
    Account, CertificateChange, HostStep, InternalCa, IssuanceStep, Order, RevocationOutcome,
    Source,
};
use cluster_model::ingress::{IngressChange, Route, SettingsChange};
use cluster_model::legacy::messages::NoticeKind;
use cluster_model::spec::{Mode, Overlap};
use cluster_model::{
    Availability, Command, NodeId, NodeSpec, Observed, ServiceId, StatusReport, Task, testing,
};
use cluster_pb::control::v1 as pb;

use super::fixture::{DAY_MS, Fixture, HOST, WEB};
use super::{disk, failure, hang};

/// Causes a problem if its argument is true, and repairs it otherwise.
type Switch = fn(&mut Fixture, bool);

#[test]
fn every_kind_sends_one_message_when_it_begins_and_one_when_it_ends() {
    let mut wrong = Vec::new();
    for kind in Kind::ALL {
        for (row, (warning, switch)) in rows(kind).into_iter().enumerate() {
            let mut fixture = Fixture::new(&[]);
            let [began, ended] = [true, false].map(|on| {
                switch(&mut fixture, on);
                next_messages(&mut fixture)
            });
            let is = |message: &Message, phase| {
                let kinds = (message.trouble.unwrap().1, W::split(&message.objects[0]).1);
                message.phase == phase && kinds == (kind, warning)
            };
            match (&began[..], &ended[..]) {
                ([a], [b])
                    if is(a, Phase::Began) && is(b, Phase::Ended) && a.trouble == b.trouble => {}
                _ => wrong
                    .push(format!("{kind:?}, row {row}, {warning:?}: {began:?}, then {ended:?}")),
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Waits for a message, and then for any that follow it.
fn next_messages(fixture: &mut Fixture) -> Vec<Message> {
    let first = (0..65).map(|_| fixture.run(60)).find(|it| !it.is_empty());
    [first.unwrap_or_default(), fixture.run(120)].concat()
}

fn rows(kind: Kind) -> Vec<(Option<W>, Switch)> {
    let switches: &[Switch] = match kind {
        Kind::Storm => &[|f, on| (3..=5).for_each(|node| f.silence(node, on))],
        Kind::NodeDown => &[|f, on| f.silence(1, on)],
        Kind::ManagerSilent => &[warning_row(W::ManagerSilent)],
        Kind::UpdateFailed => &[|f, on| {
            f.fault = Some(|task, report| fail_if(task.revision == 2, report));
            f.update(|spec| spec.task.container.image = format!("web:{on}"));
        }],
        Kind::JobFailed => &[
            |f, on| job(f, on, Overlap::Forbid, |task, it| fail_if(task.service != WEB, it)),
            |f, on| job(f, on, Overlap::Forbid, hang),
            |f, on| job(f, on, Overlap::Replace, hang),
            |f, on| job(f, on, Overlap::Allow, hang),
        ],
        Kind::ServiceFails => &[
            |f, on| fault(f, on, |task, it| fail_if(task.slot == 1, it)),
            |f, on| fault(f, on, |task, it| it.ready = task.slot != 1),
            |f, on| {
                f.update(|spec| spec.mode = Mode::Replicated { replicas: 3 });
                fault(f, on, |task, it| it.ready = task.slot != 3);
            },
            |f, on| fault(f, on, |_, it| it.message = Some("unhealthy: exit code 1".into())),
            // The remark stays after the kills have stopped.
            |f, _| {
                const REMARK: &str = "out of memory: the kernel killed 18 of its processes";
                f.fault = Some(|_, it| it.message = Some(REMARK.into()));
            },
        ],
        Kind::ServiceWaits => &[|f, on| {
            (1..=5).for_each(|node| pause(f, NodeId(node), on));
            f.update(|spec| spec.mode = Mode::Replicated { replicas: 3 });
        }],
        Kind::ServiceDown => &[|f, on| fault(f, on, |_, it| it.ready = false)],
        Kind::TargetFails => &[|f, on| {
            let target = "other".to_owned();
            if on {
                f.target(&target, &[]);
                f.alerts(AlertChange::Failed { target, reason: "refused".into() });
            } else {
                f.alerts(AlertChange::Delivered { target, message: None });
            }
        }],
        Kind::Warning => {
            let kinds = W::ALL.iter().filter(|it| **it != W::ManagerSilent);
            return kinds.map(|it| (Some(*it), warning_row(*it))).collect();
        }
    };
    switches.iter().map(|it| (None, *it)).collect()
}

#[expect(clippy::too_many_lines, reason = "it is a table with a row for each kind")]
pub fn warning_row(kind: W) -> Switch {
    match kind {
        W::ManagerSilent => |f, on| (f.manager().heard, f.manager().silent_ms) = (!on, 5000),
        W::ManagerLeaving => |f, on| f.manager().role = text(on, "leaving"),
        W::ManagerOverloaded => |f, on| f.manager().busy = on,
        W::ManagerSnapshotFailed => |f, on| f.manager().snapshot_failure = text(on, "read-only"),
        W::ManagerDiskAlmostFull => |f, on| f.manager().disk = disk(if on { 90 } else { 84 }),
        W::ManagerCertificateNotRenewed => {
            |f, on| f.manager().overdue_certificate_not_after = on.then_some(1)
        }
        W::ManagerPanicked => |f, on| f.manager().panic = text(on, "main.rs:1"),
        W::ManagerNotReplaced => |f, on| from_leader(f, on, W::ManagerNotReplaced),
        W::NodeUnhealthy => |f, on| {
            f.describe(5, |it| {
                it.healthy = !on;
                it.notices.push(NoticeKind::Unhealthy.notice("the disk is full"));
            })
        },
        W::NodeDiskAlmostFull => |f, on| f.usage().disk = disk(if on { 90 } else { 84 }),
        W::NodeCertificateNotRenewed => {
            |f, on| f.usage().overdue_certificate_not_after = on.then_some(1)
        }
        W::NodePanicked => {
            |f, on| f.describe(5, |it| it.notices.push(text(on, &NoticeKind::Panic.notice(""))))
        }
        W::IngressFailed => |f, on| {
            let (node, trouble) = (NodeId(5), on.then(|| "port 80 is in use".into()));
            f.apply(Command::ChangeIngress(IngressChange::Trouble { node, trouble }));
        },
        W::IngressOutdated => |f, on| downgrade(f, on),
        W::IngressConstraintsUnmet => |f, on| {
            let nodes = Vec::from_iter(on.then(|| "node.labels.edge==1".parse().unwrap()));
            f.ingress(SettingsChange { nodes: Some(nodes), ..Default::default() });
        },
        W::RoutePortClosed => |f, on| {
            const REMARK: &str = "port 80 is published, but nothing listens on it in the container";
            fault(f, on, |_, it| it.message = Some(REMARK.into()));
        },
        W::RouteRedirectLoop => |f, on| {
            let redirect = |from, to: &str| Route { redirect: Some(to.into()), ..Route::new(from) };
            routes(
                f,
                on,
                vec![redirect("a.internal", "b.internal"), redirect("b.internal", "a.internal")],
            );
        },
        W::CertificateUnavailable => |f, on| routes(f, on, vec![Route::new("shop.example.com")]),
        W::CertificateExpiring => |f, on| f.upload(HOST, if on { DAY_MS } else { 90 * DAY_MS }),
        W::CertificateExpired => |f, on| f.upload(HOST, if on { 0 } else { 90 * DAY_MS }),
        W::CertificateNotRevoked => postpone_revocation,
        W::AcmeStaging => |f, on| {
            let acme_directory = Some(text(on, "staging"));
            f.ingress(SettingsChange { acme_directory, ..Default::default() });
        },
        W::RouteCaRotating => rotate_ca,
        W::BackupTargetMissing => |f, on| {
            f.backups();
            f.observed.settings.settings.get_or_insert_default().backup_to = text(!on, "/backups");
        },
        W::BackupPasswords => |f, on| from_leader(f, on, W::BackupPasswords),
        W::BackupStateKey => |f, on| from_leader(f, on, W::BackupStateKey),
        W::BackupSecondWriter => |f, on| from_leader(f, on, W::BackupSecondWriter),
        W::BackupTargetLocal => |f, on| from_leader(f, on, W::BackupTargetLocal),
        W::BackupTargetNotShared => |f, on| from_leader(f, on, W::BackupTargetNotShared),
        W::StateBackupFailed => |f, on| f.observed.settings.state_backup_error = text(on, "full"),
        W::StateBackupOverdue => {
            |f, on| f.observed.settings.state_backup_at_ms = if on { 1 } else { f.now_ms() }
        }
        W::VolumeLost => |f, on| f.part().lost = on,
        W::VolumeAlmostFull => |f, on| f.part().used_bytes = Some(if on { 90 } else { 84 }),
        W::VolumeNotResized => |f, on| f.part().lacks_room = text(on, "no space"),
        W::VolumeNotConverted => {
            |f, on| (f.part().converting, f.part().trouble) = (on, text(on, "no space"))
        }
        W::VolumeMoveFailed => |f, on| f.part().trouble = text(on, "no space"),
        W::SecondCopyMissing => |f, on| f.part().lacks_second = text(on, "no other node"),
        W::SecondCopyStalled => {
            |f, on| f.part().second.get_or_insert_default().state = text(on, "late")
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
        W::BackupFailed => |f, on| f.backups().backed_up = failure(on),
        W::BackupCheckFailed => |f, on| f.backups().checked = failure(on),
        W::RestoreFailed => |f, on| (f.part().restoring, f.part().restored) = (on, failure(on)),
        W::RollbackFailed => {
            |f, on| (f.part().rollback_remedy, f.part().restored) = (text(on, "retry"), failure(on))
        }
        W::LogTargetFails => |f, on| f.log_progress().error = text(on, "connection refused"),
        W::LogLinesLost => |f, on| f.log_progress().lost_lines += u64::from(on),
        W::LogForwardingOutdated => |f, on| {
            f.log_progress();
            downgrade(f, on);
        },
    }
}

fn text(on: bool, text: &str) -> String {
    if on { text.to_owned() } else { String::new() }
}

fn fail_if(condition: bool, report: &mut StatusReport) {
    if condition {
        report.state = Observed::Failed;
    }
}

fn fault(f: &mut Fixture, on: bool, fault: fn(&Task, &mut StatusReport)) {
    f.fault = on.then_some(fault);
}

fn job(f: &mut Fixture, on: bool, overlap: Overlap, fault: fn(&Task, &mut StatusReport)) {
    if on {
        f.schedule(overlap, 1);
    }
    f.fault = on.then_some(fault);
}

fn pause(f: &mut Fixture, id: NodeId, on: bool) {
    let availability = if on { Availability::Pause } else { Availability::Active };
    let spec = NodeSpec { availability, ..Default::default() };
    let version = f.state.node(id).unwrap().version;
    f.apply(Command::UpdateNode { id, version, spec, at_ms: f.now_ms() });
}

fn downgrade(f: &mut Fixture, on: bool) {
    f.describe(5, |it| {
        it.worker.version = if on { ClusterVersion::V0_2 } else { ClusterVersion::CURRENT }
    });
}

fn from_leader(f: &mut Fixture, on: bool, kind: W) {
    let warning =
        cluster_wire::warnings::to_pb(Warning::new(kind, "", "a loop of the leader warns"));
    f.observed.managers.leader_warnings = Vec::from_iter(on.then_some(warning));
}

fn routes(f: &mut Fixture, on: bool, routes: Vec<Route>) {
    match on {
        true => f.routed(ServiceId(2), testing::service("other", 0), routes),
        false => f.remove(ServiceId(2)),
    }
}

fn postpone_revocation(f: &mut Fixture, on: bool) {
    let mut outcome = RevocationOutcome::Revoked;
    if on {
        let (host, directory) = ("shop.example.com".to_owned(), "https://ca.test/acme".to_owned());
        f.ingress(SettingsChange { acme_directory: Some(directory.clone()), ..Default::default() });
        routes(f, true, vec![Route::new(&host)]);
        issue(f, &host, directory);
        f.apply(Command::ChangeCertificates(CertificateChange::ReplaceKey { host }));
        outcome = RevocationOutcome::Postponed("timeout".into());
    }
    let id = f.state.certificates().revocations()[0].id;
    f.apply(Command::ChangeCertificates(CertificateChange::RecordRevocation { id, outcome }));
}

fn issue(f: &mut Fixture, host: &str, directory: String) {
    let (url, key, empty) = (directory.clone(), Secret::new(String::new()), String::new);
    let certificate = f.certificate(Source::Acme { directory: url.clone() }, 90 * DAY_MS).into();
    let order =
        Order { url: empty(), account_url: url.clone(), profile: empty(), key_pem: key.clone() };
    let account =
        Some(Account { directory: url.clone(), url, key, email: empty(), binding_key_id: None });
    let change = CertificateChange::SetAccount { directory, before: None, account };
    f.apply(Command::ChangeCertificates(change));
    let issued = IssuanceStep::Issued { certificate, at_ms: f.now_ms() };
    for step in [IssuanceStep::Ordered(order), issued] {
        let version = f.state.certificates().issuance(host).map_or(0, |it| it.version);
        let steps = vec![HostStep { host: host.into(), version, step }];
        f.apply(Command::ChangeCertificates(CertificateChange::Advance(steps)));
    }
}

fn rotate_ca(f: &mut Fixture, on: bool) {
    let ca =
        |pem: &str| InternalCa { certificate_pem: pem.into(), key_pem: Secret::new(String::new()) };
    let mut change = |change| f.apply(Command::ChangeCertificates(change));
    if on {
        change(CertificateChange::CreateCa(ca("old")));
        change(CertificateChange::BeginCaRotation(ca("new")));
    } else {
        change(CertificateChange::FinishCaRotation { certificate_pem: "new".into() });
    }
}
