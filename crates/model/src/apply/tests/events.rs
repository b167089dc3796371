//! Tests of the events that commands record, and of their retention.

use super::fixture::{ApplyFixture, WEB, new_task, spec};
use crate::ClusterVersion;
use crate::Envelope;
use crate::cluster::Secret;
use crate::command::ServiceWrite;
use crate::command::{Command, NewTask, ServiceChange, StatusReport};
use crate::event::{
    EVENT_RETENTION_MS, Event, EventCursor, EventDetail, EventHistory, EventKind, MAX_EVENTS,
    MAX_HISTORY_BYTES,
};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::ingress::{IngressChange, IngressSettingsChange};
use crate::monitoring::MonitoringChange;
use crate::scrape::{MetricsCa, ScrapingChange};
use crate::task::{DesiredState, ObservedState, RescheduleCause, TaskReason};
use crate::testing::min_reader_version;
use crate::testing::round_trip;
use crate::{PlanStep, State};

fn with_events(mut fixture: ApplyFixture) -> ApplyFixture {
    let change = MonitoringChange::BeginEvents;
    fixture.apply(Command::ChangeMonitoring { change, at_ms: 1 }).unwrap();
    fixture
}

fn events(state: &State) -> Vec<(EventCursor, &Event)> {
    state.events().unwrap().after(EventCursor::default()).collect()
}

fn event_texts(fixture: &ApplyFixture) -> Vec<String> {
    events(&fixture.state).iter().map(|(_, event)| event.to_string()).collect()
}

fn as_user_anna(command: Command) -> Envelope {
    Envelope { user: "anna".into(), at_ms: Some(9), ..command.into() }
}

fn report_exit(
    fixture: &mut ApplyFixture,
    task: u64,
    at_ms: u64,
    edit: impl FnOnce(&mut StatusReport),
) {
    let mut report = StatusReport::new(TaskId(task), ObservedState::Failed, at_ms);
    (report.exit_code, report.error) = (Some(1), Some("exited with code 1".into()));
    edit(&mut report);
    fixture
        .apply(Command::RecordStatus {
            reports: vec![(NodeId(1), crate::testing::with_conditions(report))],
        })
        .unwrap();
}

#[test]
fn cluster_with_older_managers_records_no_events() {
    let fixture = ApplyFixture::with_web_service();
    assert!(fixture.state.events().is_none());
    assert_eq!(min_reader_version(&fixture.state), ClusterVersion::V0_2);
    assert_eq!(min_reader_version(&with_events(fixture).state), ClusterVersion::V0_3);
}

/// `for_older_clients` reduces the state to the format of release 0.2 only if nothing but events is lost.
#[test]
fn older_clients_lose_only_events() {
    assert_eq!(
        with_events(ApplyFixture::with_web_service()).state.for_older_clients(),
        ApplyFixture::with_web_service().state
    );

    let ca = MetricsCa { certificate: "root".into(), key: Secret::new("key".into()) };
    let token = ScrapingChange::FirstToken { sha256: "0".repeat(64), ca };
    let acme =
        IngressSettingsChange { acme_directory: Some("staging".into()), ..Default::default() };
    for command in [
        Command::ChangeMonitoring { change: MonitoringChange::Scraping(token), at_ms: 2 },
        Command::ChangeIngress(IngressChange::Settings(Box::new(acme))),
    ] {
        let mut fixture = with_events(ApplyFixture::with_web_service());
        fixture.apply(command).unwrap();
        assert_eq!(fixture.state.for_older_clients(), fixture.state);
    }
    let mut fixture = with_events(ApplyFixture::with_web_service());
    fixture.update(WEB, |spec| spec.task.container.options.log.keep_off = true).unwrap();
    assert_eq!(fixture.state.for_older_clients(), fixture.state);
}

#[test]
fn events_name_the_user_and_refusals_record_none() {
    let mut fixture = with_events(ApplyFixture::default());
    fixture.join_node(NodeId(1));
    let create = |id| Command::create_service(id, spec("web", &[]).into(), 3);
    fixture.apply(as_user_anna(create(WEB))).unwrap();
    fixture.apply(as_user_anna(create(ServiceId(2)))).unwrap_err();
    fixture.update(WEB, |spec| spec.task.container.image = "web:2".into()).unwrap();
    fixture
        .update(WEB, |spec| spec.mode = crate::spec::ServiceMode::Replicated { replicas: 5 })
        .unwrap();
    let version = fixture.state.service(WEB).unwrap().version;
    fixture
        .apply(as_user_anna(Command::RollBackService { id: WEB, version, to: None, at_ms: 5 }))
        .unwrap();
    fixture
        .apply(as_user_anna(Command::RemoveService { id: WEB, version: None, at_ms: 6 }))
        .unwrap();
    let expected = [
        "node node-1 joined",
        "anna created service web",
        "service web was updated to revision 2",
        "service web was scaled from 2 to 5",
        "anna rolled back service web to revision 1",
        "anna removed service web",
    ];
    assert_eq!(event_texts(&fixture), expected);
}

#[test]
fn lost_and_moved_tasks_are_aggregated_under_their_cause() {
    let mut fixture = with_events(ApplyFixture::with_web_service());
    fixture.start_task(10, 1, 1);
    fixture.start_task(11, 2, 1);
    let version = fixture.state.node(NodeId(1)).unwrap().version;
    let reschedule = |slot| NewTask::new(slot, TaskReason::Reschedule(RescheduleCause::NodeDown));
    let changes = vec![
        PlanStep::NodeDown { node: NodeId(1), version, message: "silent for 3 s".into() },
        PlanStep::Lose { task: TaskId(10) },
        PlanStep::Lose { task: TaskId(11) },
        PlanStep::CreateTasks {
            service: WEB,
            revision: 1,
            base: TaskId(20),
            tasks: vec![reschedule(1), reschedule(2)],
        },
        PlanStep::Assign { task: TaskId(20), node: NodeId(2) },
        PlanStep::Assign { task: TaskId(21), node: NodeId(2) },
    ];
    fixture.apply(Command::Plan { at_ms: 50, changes }).unwrap();
    fixture.report_node_ready(NodeId(1), 1).unwrap();
    report_exit(&mut fixture, 10, 60, |_| {});
    let expected = [
        "node-1 is down: silent for 3 s",
        "web: 2 tasks lost with node-1",
        "web: 2 tasks moved from node-1 to node-2 (node down)",
        "node-1 is back",
    ];
    assert_eq!(event_texts(&fixture), expected);
    let all = events(&fixture.state);
    let causes: Vec<_> = all.iter().map(|(_, event)| event.caused_by).collect();
    assert_eq!(causes, [None, Some(all[0].0), Some(all[0].0), None]);
}

#[test]
fn crash_loop_collapses_into_four_events_with_advancing_cursor() {
    let mut fixture = with_events(ApplyFixture::with_web_service());
    let mut cursors = Vec::new();
    for task in 10..110 {
        fixture.start_task(task, 1, 1);
        report_exit(&mut fixture, task, task * 3000, |_| {});
        cursors.push(fixture.state.events().unwrap().end_cursor());
    }
    assert!(cursors.is_sorted_by(|earlier, later| earlier < later));
    let since: Vec<_> =
        events(&fixture.state).iter().map(|(_, event)| event.covers_since_ms()).collect();
    assert_eq!(since, [30_000, 33_000, 36_000, 30_000]);
    let texts = event_texts(&fixture);
    assert_eq!(texts.len(), 4);
    assert_eq!(texts[0], "web.1 failed on node-1: exited with code 1");
    assert_eq!(texts[3], format!("{} (100 times in 5 min for web)", texts[0]));
    fixture.start_task(200, 1, 1);
    report_exit(&mut fixture, 200, 3_600_000, |_| {});
    assert_eq!(event_texts(&fixture)[4], texts[0], "the count restarts after a long gap");
}

#[test]
fn failures_are_classified_and_normal_stop_has_no_event() {
    let mut fixture = with_events(ApplyFixture::with_web_service());
    let cases = [
        (ObservedState::Shutdown, 143, false, None),
        (ObservedState::Failed, 137, true, Some("out of memory: the kernel killed it")),
        (
            ObservedState::Shutdown,
            137,
            false,
            Some("did not end within 10s of SIGTERM, so it was killed"),
        ),
        (ObservedState::Failed, 143, false, Some("unhealthy: status 500")),
        (ObservedState::Complete, 0, false, None),
    ];
    for (task, (state, code, oom, error)) in (10..).zip(cases) {
        assert!(
            fixture.add_task(task, new_task(1, DesiredState::Running)) && fixture.assign(task, 1)
        );
        report_exit(&mut fixture, task, 7, |report| {
            (report.state, report.exit_code, report.oom) = (state, Some(code), oom);
            report.error = error.map(Into::into);
        });
    }
    let expected = [
        "web.1 ran out of memory on node-1 and was killed",
        "web.1 on node-1 did not end within 10s of SIGTERM, so it was killed",
        "web.1 is unhealthy on node-1: status 500",
        "web.1 ended on node-1 with exit code 0",
    ];
    assert_eq!(event_texts(&fixture), expected);
    assert_eq!(events(&fixture.state)[3].1.detail.action(), "ended");
}

#[test]
fn command_applied_twice_records_its_events_once() {
    let mut fixture = with_events(ApplyFixture::default());
    let login = as_user_anna(Command::SetLogin {
        scope: "registry.example".into(),
        credentials: Some(crate::registry::LoginCredentials::Password {
            username: "anna".into(),
            password: crate::cluster::Secret::new("p".to_owned()),
        }),
        at_ms: 9,
    });
    let exec = Event {
        user: "ben".into(),
        ..Event::new(9, EventKind::Access, "web.1", EventDetail::Exec)
    };
    let observed = Envelope::from(Command::RecordEvents { events: vec![exec], at_ms: 9 });
    for command in [&login, &observed, &login, &observed] {
        fixture.apply(command.clone()).unwrap();
    }
    assert_eq!(
        event_texts(&fixture),
        ["anna changed the login for registry.example", "ben ran a program in web.1"]
    );
}

#[test]
fn queueing_and_withdrawal_events_name_the_user() {
    let mut fixture = with_events(ApplyFixture::default());
    let change = ServiceChange::Create { id: WEB, spec: spec("web", &[]).into() };
    let queue = as_user_anna(Command::from(ServiceWrite {
        after: Some(vec![]),
        ..ServiceWrite::new(change, 9)
    }));
    fixture.apply(queue.clone()).unwrap();
    fixture.apply(queue).unwrap();
    let changes = vec![("web".into(), fixture.index)];
    fixture.apply(as_user_anna(Command::WithdrawChanges { changes })).unwrap();
    let expected =
        ["web: a change was queued (by anna)", "web: the queued change was withdrawn (by anna)"];
    assert_eq!(event_texts(&fixture), expected);
}

#[test]
fn deposed_leader_event_is_ignored() {
    let mut history = EventHistory::starting_at(0);
    for (index, term) in [(1, 6), (2, 5), (3, 6)] {
        history.add(index, Event::new(index, EventKind::Manager, "m", EventDetail::Leads { term }));
    }
    assert_eq!((history.leader_term(), history.end_cursor()), (6, EventCursor(1, 0)));
}

#[test]
fn events_are_limited_by_age_count_and_size() {
    let note = |at_ms, text: &str| {
        Event::new(at_ms, EventKind::Cluster, "", EventDetail::Noted { text: text.into() })
    };
    let count = |history: &EventHistory| history.after(EventCursor::default()).count();
    let mut history = EventHistory::starting_at(0);
    (1..=MAX_EVENTS as u64 + 10).for_each(|index| history.add(index, note(index, "")));
    assert_eq!(
        (count(&history), history.last_evicted(), history.since_ms()),
        (MAX_EVENTS, EventCursor(10, 0), 10)
    );
    history.evict_expired(EVENT_RETENTION_MS + 101);
    assert_eq!((history.last_evicted(), history.since_ms()), (EventCursor(100, 0), 100));
    let long = "é".repeat(5000);
    (0..MAX_EVENTS).for_each(|_| history.add(50_000, note(EVENT_RETENTION_MS, &long)));
    assert!(
        (MAX_HISTORY_BYTES / 700..MAX_HISTORY_BYTES / 500).contains(&count(&history)),
        "{}",
        count(&history)
    );
    history.evict_expired(u64::MAX);
    assert_eq!(
        (count(&history), history.end_cursor()),
        (0, EventCursor(50_000, MAX_EVENTS as u32 - 1))
    );
}

#[test]
fn event_history_survives_a_round_trip() {
    let mut fixture = with_events(ApplyFixture::with_web_service());
    for task in 10..16 {
        fixture.start_task(task, 1, 1);
        report_exit(&mut fixture, task, task, |_| {});
    }
    let decoded: State = round_trip(&fixture.state);
    assert_eq!(decoded, fixture.state);
    assert!(!decoded.has_had_protection());
}
