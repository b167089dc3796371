//! Which events commands write, and how many are kept.

use super::fixture::{Fixture, WEB, new_task, spec};
use crate::ClusterVersion;
use crate::Envelope;
use crate::cluster::Secret;
use crate::command::ServiceWrite;
use crate::command::{Command, NewTask, ServiceChange, StatusReport};
use crate::event::{BYTES_MAX, Cursor, EVENTS_MAX, Event, Happened, History, KEPT_MS, Kind};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::ingress::{IngressChange, SettingsChange};
use crate::monitoring::MonitoringChange;
use crate::scraping::{MetricsCa, ScrapingChange};
use crate::task::{Desired, Moved, Observed, Reason};
use crate::testing::oldest_reader;
use crate::testing::round_trip;
use crate::{Change, State};

fn begun(mut fixture: Fixture) -> Fixture {
    let change = MonitoringChange::BeginEvents;
    fixture.apply(Command::ChangeMonitoring { change, at_ms: 1 }).unwrap();
    fixture
}

fn events(state: &State) -> Vec<(Cursor, &Event)> {
    state.events().unwrap().after(Cursor::default()).collect()
}

fn texts(fixture: &Fixture) -> Vec<String> {
    events(&fixture.state).iter().map(|(_, event)| event.to_string()).collect()
}

fn by_anna(command: Command) -> Envelope {
    Envelope { user: "anna".into(), at_ms: Some(9), ..command.into() }
}

fn end(fixture: &mut Fixture, task: u64, at_ms: u64, edit: impl FnOnce(&mut StatusReport)) {
    let mut report = StatusReport::new(TaskId(task), Observed::Failed, at_ms);
    (report.exit_code, report.error) = (Some(1), Some("exited with code 1".into()));
    edit(&mut report);
    fixture
        .apply(Command::RecordStatus {
            reports: vec![(NodeId(1), crate::testing::with_conditions(report))],
        })
        .unwrap();
}

#[test]
fn a_cluster_with_older_managers_has_none() {
    let fixture = Fixture::web();
    assert!(fixture.state.events().is_none());
    assert_eq!(oldest_reader(&fixture.state), ClusterVersion::V0_2);
    assert_eq!(oldest_reader(&begun(fixture).state), ClusterVersion::V0_3);
}

#[test]
fn a_state_is_reduced_for_0_2_only_if_it_loses_nothing_but_events() {
    assert_eq!(begun(Fixture::web()).state.for_older_clients(), Fixture::web().state);

    let ca = MetricsCa { certificate: "root".into(), key: Secret::new("key".into()) };
    let token = ScrapingChange::FirstToken { sha256: "0".repeat(64), ca };
    let acme = SettingsChange { acme_directory: Some("staging".into()), ..Default::default() };
    for command in [
        Command::ChangeMonitoring { change: MonitoringChange::Scraping(token), at_ms: 2 },
        Command::ChangeIngress(IngressChange::Settings(Box::new(acme))),
    ] {
        let mut fixture = begun(Fixture::web());
        fixture.apply(command).unwrap();
        assert_eq!(fixture.state.for_older_clients(), fixture.state);
    }
    let mut fixture = begun(Fixture::web());
    fixture.update(WEB, |spec| spec.task.container.options.log.keep_off = true).unwrap();
    assert_eq!(fixture.state.for_older_clients(), fixture.state);
}

#[test]
fn changes_name_their_user_and_a_refused_one_leaves_nothing() {
    let mut fixture = begun(Fixture::default());
    fixture.join(NodeId(1));
    let create = |id| Command::create_service(id, spec("web", &[]).into(), 3);
    fixture.apply(by_anna(create(WEB))).unwrap();
    fixture.apply(by_anna(create(ServiceId(2)))).unwrap_err();
    fixture.update(WEB, |spec| spec.task.container.image = "web:2".into()).unwrap();
    fixture.update(WEB, |spec| spec.mode = crate::spec::Mode::Replicated { replicas: 5 }).unwrap();
    let version = fixture.state.service(WEB).unwrap().version;
    fixture
        .apply(by_anna(Command::RollBackService { id: WEB, version, to: None, at_ms: 5 }))
        .unwrap();
    fixture.apply(by_anna(Command::RemoveService { id: WEB, version: None, at_ms: 6 })).unwrap();
    let told = [
        "node node-1 joined",
        "anna created service web",
        "service web was updated to revision 2",
        "service web was scaled from 2 to 5",
        "anna rolled back service web to revision 1",
        "anna removed service web",
    ];
    assert_eq!(texts(&fixture), told);
}

#[test]
fn tasks_that_are_lost_or_move_together_are_one_event_below_their_cause() {
    let mut fixture = begun(Fixture::web());
    fixture.running(10, 1, 1);
    fixture.running(11, 2, 1);
    let version = fixture.state.node(NodeId(1)).unwrap().version;
    let again = |slot| NewTask::new(slot, Reason::Reschedule(Moved::NodeDown));
    let changes = vec![
        Change::NodeDown { node: NodeId(1), version, message: "silent for 3 s".into() },
        Change::Lose { task: TaskId(10) },
        Change::Lose { task: TaskId(11) },
        Change::CreateTasks {
            service: WEB,
            revision: 1,
            base: TaskId(20),
            tasks: vec![again(1), again(2)],
        },
        Change::Assign { task: TaskId(20), node: NodeId(2) },
        Change::Assign { task: TaskId(21), node: NodeId(2) },
    ];
    fixture.apply(Command::Plan { at_ms: 50, changes }).unwrap();
    fixture.hello(NodeId(1), 1).unwrap();
    end(&mut fixture, 10, 60, |_| {});
    let told = [
        "node-1 is down: silent for 3 s",
        "web: 2 tasks lost with node-1",
        "web: 2 tasks moved from node-1 to node-2 (node down)",
        "node-1 is back",
    ];
    assert_eq!(texts(&fixture), told);
    let all = events(&fixture.state);
    let causes: Vec<_> = all.iter().map(|(_, event)| event.follows).collect();
    assert_eq!(causes, [None, Some(all[0].0), Some(all[0].0), None]);
}

#[test]
fn a_crash_loop_has_four_events_and_each_count_a_new_cursor() {
    let mut fixture = begun(Fixture::web());
    let mut ends = Vec::new();
    for task in 10..110 {
        fixture.running(task, 1, 1);
        end(&mut fixture, task, task * 3000, |_| {});
        ends.push(fixture.state.events().unwrap().end());
    }
    assert!(ends.is_sorted_by(|one, next| one < next));
    let since: Vec<_> = events(&fixture.state).iter().map(|(_, it)| it.stands_since_ms()).collect();
    assert_eq!(since, [30_000, 33_000, 36_000, 30_000]);
    let told = texts(&fixture);
    assert_eq!(told.len(), 4);
    assert_eq!(told[0], "web.1 failed on node-1: exited with code 1");
    assert_eq!(told[3], format!("{} (100 times in 5 min for web)", told[0]));
    fixture.running(200, 1, 1);
    end(&mut fixture, 200, 3_600_000, |_| {});
    assert_eq!(texts(&fixture)[4], told[0], "after a pause it is news again");
}

#[test]
fn ends_are_told_apart_and_an_ordinary_stop_is_no_event() {
    let mut fixture = begun(Fixture::web());
    let cases = [
        (Observed::Shutdown, 143, false, None),
        (Observed::Failed, 137, true, Some("out of memory: the kernel killed it")),
        (
            Observed::Shutdown,
            137,
            false,
            Some("did not end within 10s of SIGTERM, so it was killed"),
        ),
        (Observed::Failed, 143, false, Some("unhealthy: status 500")),
        (Observed::Complete, 0, false, None),
    ];
    for (task, (state, code, oom, error)) in (10..).zip(cases) {
        assert!(fixture.add(task, new_task(1, Desired::Running)) && fixture.assign(task, 1));
        end(&mut fixture, task, 7, |report| {
            (report.state, report.exit_code, report.oom) = (state, Some(code), oom);
            report.error = error.map(Into::into);
        });
    }
    let told = [
        "web.1 ran out of memory on node-1 and was killed",
        "web.1 on node-1 did not end within 10s of SIGTERM, so it was killed",
        "web.1 is unhealthy on node-1: status 500",
        "web.1 ended on node-1 with exit code 0",
    ];
    assert_eq!(texts(&fixture), told);
    assert_eq!(events(&fixture.state)[3].1.happened.action(), "ended");
}

#[test]
fn a_command_that_is_applied_twice_has_its_events_once() {
    let mut fixture = begun(Fixture::default());
    let login = by_anna(Command::SetLogin {
        scope: "registry.example".into(),
        credentials: Some(crate::registry::Credentials::Password {
            username: "anna".into(),
            password: crate::cluster::Secret::new("p".to_owned()),
        }),
        at_ms: 9,
    });
    let exec = Event { user: "ben".into(), ..Event::new(9, Kind::Access, "web.1", Happened::Exec) };
    let seen = Envelope::from(Command::RecordEvents { events: vec![exec], at_ms: 9 });
    for command in [&login, &seen, &login, &seen] {
        fixture.apply(command.clone()).unwrap();
    }
    assert_eq!(
        texts(&fixture),
        ["anna changed the login for registry.example", "ben ran a program in web.1"]
    );
}

#[test]
fn a_queued_change_names_its_user_and_its_end() {
    let mut fixture = begun(Fixture::default());
    let change = ServiceChange::Create { id: WEB, spec: spec("web", &[]).into() };
    let queue = by_anna(Command::from(ServiceWrite {
        after: Some(vec![]),
        ..ServiceWrite::new(change, 9)
    }));
    fixture.apply(queue.clone()).unwrap();
    fixture.apply(queue).unwrap();
    let changes = vec![("web".into(), fixture.index)];
    fixture.apply(by_anna(Command::WithdrawChanges { changes })).unwrap();
    let told =
        ["web: a change was queued (by anna)", "web: the queued change was withdrawn (by anna)"];
    assert_eq!(texts(&fixture), told);
}

#[test]
fn a_deposed_leader_does_not_lead_again() {
    let mut history = History::since(0);
    for (index, term) in [(1, 6), (2, 5), (3, 6)] {
        history.add(index, Event::new(index, Kind::Manager, "m", Happened::Leads { term }));
    }
    assert_eq!((history.leader_term(), history.end()), (6, Cursor(1, 0)));
}

#[test]
fn events_are_bounded_by_age_number_and_size() {
    let note = |at_ms, text: &str| {
        Event::new(at_ms, Kind::Cluster, "", Happened::Noted { text: text.into() })
    };
    let count = |history: &History| history.after(Cursor::default()).count();
    let mut history = History::since(0);
    (1..=EVENTS_MAX as u64 + 10).for_each(|index| history.add(index, note(index, "")));
    assert_eq!(
        (count(&history), history.forgotten(), history.since_ms()),
        (EVENTS_MAX, Cursor(10, 0), 10)
    );
    history.forget_old(KEPT_MS + 101);
    assert_eq!((history.forgotten(), history.since_ms()), (Cursor(100, 0), 100));
    let long = "é".repeat(5000);
    (0..EVENTS_MAX).for_each(|_| history.add(50_000, note(KEPT_MS, &long)));
    assert!((BYTES_MAX / 700..BYTES_MAX / 500).contains(&count(&history)), "{}", count(&history));
    history.forget_old(u64::MAX);
    assert_eq!((count(&history), history.end()), (0, Cursor(50_000, EVENTS_MAX as u32 - 1)));
}

#[test]
fn a_state_that_was_stored_is_the_same_and_goes_on_counting() {
    let mut fixture = begun(Fixture::web());
    for task in 10..16 {
        fixture.running(task, 1, 1);
        end(&mut fixture, task, task, |_| {});
    }
    let read: State = round_trip(&fixture.state);
    assert_eq!(read, fixture.state);
    assert!(!read.has_had_protection());
}
