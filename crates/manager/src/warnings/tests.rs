//! Tests of the path from a problem to the messages about it.

mod fixture;
mod table;

use cluster_model::alerts::Phase::{self, Began, Ended};
use cluster_model::alerts::{AlertChange, Kind, Message, Record, Trouble, WarningKind as W};
use cluster_model::ingress::Route;
use cluster_model::spec::Overlap;
use cluster_model::{Observed, ServiceId, StatusReport, Task, testing};
use cluster_pb::control::v1 as pb;
use cluster_planner::alerts::Lookout;

use self::fixture::{DAY_MS, Fixture, HOST};
use self::table::warning_row;

fn disk(percent: u64) -> Option<pb::DiskSpace> {
    100u64.checked_sub(percent).map(|free_bytes| pb::DiskSpace { free_bytes, size_bytes: 100 })
}

fn failure(on: bool) -> Option<pb::WorkOutcome> {
    on.then(|| pb::WorkOutcome { error: "no space".into(), ..Default::default() })
}

fn hang(_: &Task, report: &mut StatusReport) {
    report.state = Observed::Running;
}

fn kinds(messages: &[Message]) -> Vec<(Phase, Option<W>)> {
    messages.iter().map(|it| (it.phase, W::split(&it.objects[0]).1)).collect()
}

fn switch(fixture: &mut Fixture, kind: W, on: bool) -> Vec<Message> {
    warning_row(kind)(fixture, on);
    fixture.run(90)
}

#[test]
fn open_warning_does_not_hide_another_about_the_same_object() {
    let mut f = Fixture::new(&[]);
    for (on, phase) in [(true, Began), (false, Ended)] {
        for kind in
            [W::SecondCopyMissing, W::BackupFailed, W::ManagerOverloaded, W::ManagerSnapshotFailed]
        {
            assert_eq!(kinds(&switch(&mut f, kind, on)), [(phase, Some(kind))]);
        }
    }
}

#[test]
fn expiry_of_a_certificate_is_sent_and_does_not_resolve_the_earlier_warning() {
    let mut f = Fixture::new(&[]);
    f.upload(HOST, 120_000);
    assert_eq!(
        kinds(&f.run(300)),
        [(Began, Some(W::CertificateExpiring)), (Began, Some(W::CertificateExpired))]
    );
    f.upload(HOST, 90 * DAY_MS);
    assert_eq!(
        kinds(&f.run(60)),
        [(Ended, Some(W::CertificateExpired)), (Ended, Some(W::CertificateExpiring))]
    );
}

#[test]
fn failed_state_backup_does_not_resolve_the_overdue_one() {
    let mut f = Fixture::new(&[]);
    for kind in [W::StateBackupOverdue, W::StateBackupFailed] {
        assert_eq!(kinds(&switch(&mut f, kind, true)), [(Began, Some(kind))]);
    }
    warning_row(W::StateBackupOverdue)(&mut f, false);
    switch(&mut f, W::StateBackupFailed, false);
    assert!(f.state.monitoring().alerts.troubles.is_empty());
}

#[test]
fn unused_published_port_does_not_hide_the_closed_port_of_a_route() {
    const REMARK: &str = "port 9229 is published, but nothing listens on it (its programs listen on 3000); \
         closed ports: 4000, 80 (default), 9229; has 20 zombie processes";
    let mut f = Fixture::new(&[]);
    let route = |(host, port)| Route { port, ..Route::new(host) };
    let routes =
        [("closed.internal", 4000), ("default.internal", 0), ("open.internal", 3000)].map(route);
    f.fault = Some(|_, it| {
        (it.state, it.ready, it.message) = (Observed::Running, true, Some(REMARK.into()));
    });
    f.routed(ServiceId(9), testing::service("api", 1), routes.into());
    f.run(120);
    let alerts = &f.state.monitoring().alerts;
    let is_reported = |host: &str| {
        alerts
            .open_warning(W::RoutePortClosed, &format!("{host}{}", Route::new(host).path))
            .is_some()
    };
    assert_eq!(
        ["closed.internal", "default.internal", "open.internal"].map(is_reported),
        [true, true, false]
    );
}

#[test]
fn outage_does_not_end_while_the_port_of_the_route_is_closed() {
    let mut f = Fixture::new(&[]);
    let is_down = |f: &mut Fixture| {
        f.run(900);
        f.state.monitoring().alerts.troubles.contains_key(&Kind::ServiceDown.key("api"))
    };
    f.fault = Some(|_, it| (it.state, it.ready) = (Observed::Running, false));
    f.routed(ServiceId(9), testing::service("api", 1), vec![Route::new("api.internal")]);
    assert!(is_down(&mut f));
    f.fault = Some(|_, it| {
        (it.state, it.ready) = (Observed::Running, true);
        it.message = Some("port 80 is published, but nothing listens".into());
    });
    assert!(is_down(&mut f));
    f.fault = Some(|_, it| (it.state, it.ready) = (Observed::Running, true));
    assert!(!is_down(&mut f));
}

#[test]
fn outage_of_a_service_without_routes_ends_only_when_it_listens_as_before() {
    let ready: fn(&Task, &mut StatusReport) =
        |_, it| (it.state, it.ready) = (Observed::Running, true);
    let not_ready: fn(&Task, &mut StatusReport) =
        |_, it| (it.state, it.ready) = (Observed::Running, false);
    let closed: fn(&Task, &mut StatusReport) = |_, it| {
        (it.state, it.ready) = (Observed::Running, true);
        it.message = Some("port 80 is published, but nothing listens".into());
    };
    for (before, stays_down) in [(ready, true), (closed, false)] {
        let mut f = Fixture::new(&[]);
        f.routed(ServiceId(9), testing::service("api", 1), Vec::new());
        let is_down = [before, not_ready, closed, ready].map(|fault| {
            f.fault = Some(fault);
            f.run(900);
            f.state.monitoring().alerts.troubles.contains_key(&Kind::ServiceDown.key("api"))
        });
        assert_eq!(is_down, [false, true, stays_down, false]);
    }
}

#[test]
fn missing_certificate_is_not_resolved_while_no_worker_serves_routes() {
    let mut f = Fixture::new(&[]);
    warning_row(W::CertificateUnavailable)(&mut f, true);
    assert_eq!(kinds(&f.run(900)), [(Began, Some(W::CertificateUnavailable))]);
    let messages = switch(&mut f, W::IngressConstraintsUnmet, true);
    assert_eq!(kinds(&messages), [(Began, Some(W::IngressConstraintsUnmet))]);
}

#[test]
fn filtered_target_gets_only_the_warnings_about_its_services() {
    for kind in [
        W::CertificateExpiring,
        W::RoutePortClosed,
        W::IngressConstraintsUnmet,
        W::VolumeAlmostFull,
        W::LogTargetFails,
    ] {
        for (filter, count) in [("service=web", 1), ("service=other", 0)] {
            assert_eq!(
                switch(&mut Fixture::new(&[filter]), kind, true).len(),
                count,
                "{kind:?}, {filter}"
            );
        }
    }
}

#[test]
fn full_disks_and_volumes_do_not_flap_or_resolve_without_a_measurement() {
    let mut f = Fixture::new(&[]);
    for (percent, count) in
        [(Some(89), 0), (Some(90), 3), (Some(85), 0), (None, 0), (Some(91), 0), (Some(84), 3)]
    {
        f.usage().disk = percent.and_then(disk);
        f.manager().disk = percent.and_then(disk);
        f.part().used_bytes = percent;
        assert_eq!(f.run(90).len(), count, "at {percent:?} %");
    }
}

#[test]
fn warning_outlasts_the_loss_of_its_node_and_its_end_says_what_it_was() {
    let mut f = Fixture::new(&[]);
    switch(&mut f, W::NodeUnhealthy, true);
    f.silence(5, true);
    assert_eq!(kinds(&f.run(90)), [(Began, None)]);
    f.silence(5, false);
    let title = f.run(90).pop().unwrap().title;
    assert!(title.starts_with("resolved: \"w5 takes no tasks: the disk is full\""), "{title}");
}

#[test]
fn trouble_recorded_by_0_3_continues_and_no_longer_hides_others() {
    let mut f = Fixture::new(&[]);
    let began = switch(&mut f, W::SecondCopyMissing, true);
    let alerts = &f.state.monitoring().alerts;
    let (key, open) = alerts.troubles.first_key_value().unwrap();
    let troubles = vec![Trouble { object: "volume db".into(), ..(**open).clone() }];
    let record =
        Record { version: alerts.version, ended: vec![key.clone()], troubles, ..Record::default() };
    f.alerts(AlertChange::Record(Box::new(record)));
    f.lookout = Lookout::default();
    assert_eq!(kinds(&switch(&mut f, W::BackupFailed, true)), [(Began, Some(W::BackupFailed))]);
    f.lookout = Lookout::default();
    assert_eq!(f.run(90), []);
    let ended = switch(&mut f, W::SecondCopyMissing, false);
    assert_eq!((kinds(&ended), ended[0].trouble), (vec![(Ended, None)], began[0].trouble));
}

#[test]
fn flood_of_one_kind_leaves_room_for_other_kinds() {
    let mut f = Fixture::new(&[]);
    f.backups().overdue = true;
    let volume = f.observed.volumes[0].clone();
    f.observed
        .volumes
        .extend((0..150).map(|n| pb::Volume { name: format!("v{n}"), ..volume.clone() }));
    f.run(90);
    switch(&mut f, W::VolumeLost, true);
    let alerts = &f.state.monitoring().alerts;
    assert_eq!(alerts.troubles.len(), 101);
    assert!(alerts.open_warning(W::VolumeLost, "db").is_some());
}

#[test]
fn hanging_job_stays_one_trouble_across_leaders_even_if_no_success_is_kept() {
    for overlap in [Overlap::Forbid, Overlap::Replace] {
        let mut f = Fixture::new(&[]);
        f.schedule(overlap, 0);
        assert_eq!(f.run(180), []);
        f.fault = Some(hang);
        assert_eq!(kinds(&f.run(180)), [(Began, None)]);
        f.lookout = Lookout::default();
        assert_eq!(f.run(360), []);
        f.fault = None;
        assert_eq!(kinds(&f.run(120)), [(Ended, None)]);
    }
}

#[test]
fn job_that_always_outlasts_its_period_does_not_flap() {
    let mut f = Fixture::new(&[]);
    f.schedule(Overlap::Forbid, 1);
    f.fault = Some(|task, report| {
        if report.at_ms < task.created_at_ms + 90_000 {
            hang(task, report);
        }
    });
    assert_eq!(kinds(&f.run(480)), [(Began, None)]);
}

#[test]
fn launch_that_misses_its_starting_deadline_is_a_trouble() {
    let mut f = Fixture::new(&[]);
    f.schedule(Overlap::Forbid, 1);
    (f.observed.now, f.lookout) = ((f.now_ms() + 60_000).into(), Lookout::default());
    assert_eq!(kinds(&f.run(120)), [(Began, None), (Ended, None)]);
}

#[test]
fn manual_lists_every_kind_of_warning() {
    let manual = include_str!("../../../../docs/alerts.md");
    for kind in W::ALL {
        assert!(manual.contains(&format!("`{}`", kind.name())), "{kind:?}");
    }
}
