//! Tests of the events that the leader derives from the state.

use cluster_model::event::EventCursor;
use cluster_model::monitoring::MonitoringChange;
use cluster_model::spec::{JobSchedule, OverlapPolicy, RestartCondition, ServiceMode};
use cluster_model::{Command, NodeAvailability, NodeId};
use cluster_planner::events::unrecorded_events;

use crate::world::{BAD_IMAGE, LEASE_MS, TestWorld, spec};

fn world_with_events(nodes: u64) -> TestWorld {
    let mut world = TestWorld::with_nodes(nodes);
    let (change, at_ms) = (MonitoringChange::BeginEvents, world.now_ms);
    world.apply(Command::ChangeMonitoring { change, at_ms }).expect("accepted");
    world
}

/// Records and returns the new events. Asserts that a second check, as another leader might run it, finds none.
fn record_events(world: &mut TestWorld) -> Vec<String> {
    let events = unrecorded_events(&world.state, NodeId(0), 1, world.now_ms);
    let texts = events.iter().map(ToString::to_string).collect();
    world.apply(Command::RecordEvents { events, at_ms: world.now_ms }).expect("accepted");
    assert_eq!(unrecorded_events(&world.state, NodeId(0), 1, world.now_ms), []);
    texts
}

#[test]
fn pending_tasks_emit_one_event_at_start_and_end() {
    let mut world = world_with_events(1);
    world.set_availability(NodeId(1), NodeAvailability::Pause);
    world.create(1, spec("web", 3));
    world.settle();
    world.advance_time(4_000);
    assert_eq!(record_events(&mut world), [""; 0]);
    world.advance_time(1_000);
    let texts = record_events(&mut world);
    assert!(texts.len() == 1 && texts[0].starts_with("web: 3 tasks wait: "), "{texts:?}");
    assert!(texts[0].contains("pause"), "{texts:?}");
    world.set_availability(NodeId(1), NodeAvailability::Active);
    world.settle();
    assert_eq!(record_events(&mut world), ["web waits no longer"]);
}

#[test]
fn storm_emits_start_and_end_events() {
    let mut world = world_with_events(4);
    (1..=3).for_each(|node| world.disconnect(NodeId(node)));
    world.advance_time(LEASE_MS + 1);
    world.settle();
    assert!(record_events(&mut world)[0].starts_with("storm: 3 of 4 nodes"));
    world.disconnected.clear();
    world.settle();
    assert_eq!(record_events(&mut world), ["the storm is over"]);
}

#[test]
fn drain_and_update_emit_events() {
    let mut world = world_with_events(2);
    let id = world.create(1, spec("web", 2));
    world.settle();
    world.set_availability(NodeId(1), NodeAvailability::Drain);
    world.settle_with_timers();
    world.set_image(id, "web:2");
    world.settle_with_timers();
    let history = world.state.events().unwrap();
    let texts: Vec<_> =
        history.after(EventCursor::default()).map(|(_, event)| event.to_string()).collect();
    let expected_start = [
        "service web was created",
        "node node-1 was drained",
        "web: 1 task moved from node-1 to node-2 (node drained)",
        "service web was updated to revision 2",
    ];
    assert_eq!(texts[..4], expected_start);
    assert!(
        texts.len() == 5 && texts[4].starts_with("web: the update to revision 2 is done"),
        "{texts:?}"
    );
}

#[test]
fn restart_backoff_emits_no_pending_event() {
    let mut world = world_with_events(1);
    let mut web = spec("web", 1);
    web.task.container.image = BAD_IMAGE.into();
    world.create(1, web);
    for _ in 0..180 {
        world.run_for(1_000);
        assert_eq!(record_events(&mut world), [""; 0]);
    }
}

#[test]
fn frequent_launch_events_are_aggregated() {
    let mut world = world_with_events(1);
    let mut job = spec("report", 1);
    job.mode = ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    job.task.restart.condition = RestartCondition::OnFailure;
    job.job.schedule = Some(JobSchedule {
        cron: "* * * * *".into(),
        time_zone: String::new(),
        overlap: OverlapPolicy::Forbid,
        starting_deadline_ms: None,
        keep_succeeded: 1,
        keep_failed: 1,
    });
    world.create(1, job);
    for _ in 0..30 {
        world.advance_time(60_000);
        world.settle();
    }
    let events = world.state.events().unwrap().after(EventCursor::default());
    let texts: Vec<_> = events.map(|(_, event)| event.to_string()).collect();
    assert_eq!(texts.len(), 9, "{texts:#?}");
    assert!(texts[8].ends_with("succeeded (30 times in 29 min for report)"), "{texts:#?}");
}
