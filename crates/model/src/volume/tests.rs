use std::sync::Arc;

use super::moving::Copied;
use super::{Part, PartName, Per, VolumeSpec};
use crate::ClusterVersion;
use crate::apply::tests::fixture::{Fixture, WEB, new_task, spec};
use crate::command::ServiceWrite;
use crate::command::{Change, Command, NewVolume, Refusal, Reply, ServiceChange};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::spec::{Mode, Mount, MountKind, ServiceSpec};
use crate::task::{Desired, Observed};
use crate::testing::round_trip;

const SLOT_1: PartName = PartName::Slot(1);

fn with_volume(name: &str) -> ServiceSpec {
    let mut spec = spec(name, &[]);
    let kind = MountKind::Volume { name: "data".into() };
    spec.task.container.mounts = vec![Mount { kind, target: "/data".into(), read_only: false }];
    spec
}

fn create(
    fixture: &mut Fixture,
    id: ServiceId,
    name: &str,
    per: Option<Per>,
) -> Result<Reply, Refusal> {
    let spec = VolumeSpec { per, ..VolumeSpec::default() };
    let service = ServiceChange::Create { id, spec: Arc::new(with_volume(name)) };
    let volumes = vec![NewVolume { name: "data".into(), spec }];
    fixture.apply(Command::from(ServiceWrite { volumes, ..ServiceWrite::new(service, 3) }))
}

fn hello(fixture: &mut Fixture, node: u64) {
    let id = NodeId(node);
    let mut description = fixture.state.node(id).expect("known").description.clone();
    description.worker.version = ClusterVersion::CURRENT;
    let description = Box::new(description);
    fixture.apply(Command::NodeReady { id, description, at_ms: 2 }).expect("ready");
}

/// Three nodes, and the service `web` with a volume of its own.
fn fixture() -> Fixture {
    let mut fixture = Fixture::default();
    for node in 1..=3 {
        fixture.join(NodeId(node));
        hello(&mut fixture, node);
    }
    create(&mut fixture, WEB, "web", None).expect("created");
    fixture
}

fn part(fixture: &Fixture, part: PartName) -> Option<&Part> {
    fixture.state.volume("data").expect("known").parts.get(&part)
}

fn move_to(fixture: &mut Fixture, to: Option<u64>) -> Result<Reply, Refusal> {
    let (volume, to) = ("data".to_owned(), to.map(NodeId));
    fixture.apply(Command::MovePart { volume, part: SLOT_1, to, ticket: 77, at_ms: 9 })
}

fn copied(fixture: &mut Fixture, last: bool, error: Option<&str>) {
    let copied = vec![Copied { ticket: 77, last, error: error.map(str::to_owned) }];
    let command =
        Command::RecordVolumes { node: NodeId(1), copied, discarded: Vec::new(), at_ms: 10 };
    fixture.apply(command).expect("taken");
}

fn stop(fixture: &mut Fixture, task: u64) {
    assert!(fixture.desire(task, Desired::Shutdown));
    let node = fixture.task(task).node.expect("placed");
    assert!(fixture.report(node.0, task, Observed::Shutdown));
}

#[test]
fn slots_have_parts_of_their_own_and_stay_with_them() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    fixture.running(11, 2, 1);
    assert!(part(&fixture, SLOT_1).is_some_and(|part| part.home == NodeId(1) && part.written));
    stop(&mut fixture, 10);
    assert!(fixture.add(12, new_task(1, Desired::Running)));
    assert!(!fixture.assign(12, 2), "node 2 has no data of the slot");
    assert!(fixture.assign(12, 1));
    assert_eq!(fixture.state.volume("data").expect("known").parts.len(), 2);
    // The record outlives the service, and the next one of the name finds it.
    for task in [11, 12] {
        stop(&mut fixture, task);
    }
    fixture.apply(Command::RemoveService { id: WEB, at_ms: 9, version: None }).expect("removed");
    create(&mut fixture, WEB, "web", None).expect("created again");
    assert!(fixture.add(20, new_task(1, Desired::Running)));
    assert!(!fixture.assign(20, 3));
    assert!(fixture.assign(20, 1));
}

#[test]
fn what_never_ran_left_nothing_behind() {
    let mut fixture = fixture();
    assert!(fixture.add(10, new_task(1, Desired::Running)));
    assert!(fixture.assign(10, 1));
    assert!(part(&fixture, SLOT_1).is_some_and(|part| !part.written));
    assert!(fixture.report(1, 10, Observed::Rejected));
    assert_eq!(part(&fixture, SLOT_1), None);
    assert!(fixture.add(11, new_task(1, Desired::Running)));
    assert!(fixture.assign(11, 2));
}

/// A database that takes in a dump is not healthy for hours.
#[test]
fn what_a_container_wrote_before_it_was_well_is_kept() {
    for end in [Observed::Shutdown, Observed::Lost] {
        let mut fixture = fixture();
        assert!(fixture.add(10, new_task(1, Desired::Running)));
        assert!(fixture.assign(10, 1));
        assert!(fixture.report(1, 10, Observed::Starting));
        let (node, message) = (NodeId(1), "silent".into());
        let version = fixture.state.node(node).expect("known").version;
        assert!(fixture.change(Change::NodeDown { node, version, message }));
        let leave = Command::RemoveNode { id: node, force: false, at_ms: 9 };
        let refused = fixture.apply(leave).expect_err("refused");
        assert!(refused.to_string().contains("data/1"), "{refused}");
        match end {
            Observed::Lost => assert!(fixture.change(Change::Lose { task: TaskId(10) })),
            end => assert!(fixture.desire(10, Desired::Shutdown) && fixture.report(1, 10, end)),
        }
        hello(&mut fixture, 1);
        assert!(fixture.desire(10, Desired::Shutdown) || end == Observed::Shutdown);
        assert!(fixture.add(11, new_task(1, Desired::Running)));
        assert!(!fixture.assign(11, 2), "{end:?}");
        assert!(fixture.assign(11, 1));
        assert!(fixture.report(1, 11, Observed::Rejected));
        assert!(part(&fixture, SLOT_1).is_some_and(|part| part.written), "{end:?}");
        assert_eq!(fixture.state.discards().count(), 0, "{end:?}");
    }
}

/// A task whose start nobody heard of, and whose end is told when its node comes back.
#[test]
fn late_news_of_a_lost_task_counts() {
    let mut fixture = fixture();
    assert!(fixture.add(10, new_task(1, Desired::Running)));
    assert!(fixture.assign(10, 1));
    assert!(fixture.node_down(1));
    assert!(part(&fixture, SLOT_1).is_some_and(|part| !part.written));
    assert!(fixture.report(1, 10, Observed::Complete));
    assert!(part(&fixture, SLOT_1).is_some_and(|part| part.written));
}

/// The machine lost its power while the volume was filled.
#[test]
fn a_task_that_vanished_before_it_was_ready_wrote_nothing() {
    for is_lost in [true, false] {
        let mut fixture = fixture();
        assert!(fixture.add(10, new_task(1, Desired::Running)));
        assert!(fixture.assign(10, 1));
        assert!(fixture.report(1, 10, Observed::Preparing));
        assert!(!is_lost || fixture.node_down(1));
        assert!(fixture.report(1, 10, Observed::Failed));
        assert!(part(&fixture, SLOT_1).is_some_and(|part| !part.written), "{is_lost}");
    }
}

/// What runs on there would write where nothing is kept.
#[test]
fn whoever_has_data_that_is_given_up_is_given_up_with_it() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    assert!(fixture.node_down(1));
    let reset = Command::ResetPart { volume: "data".into(), part: SLOT_1, at_ms: 9 };
    fixture.apply(reset).expect("an operator's word");
    assert_eq!(fixture.task(10).status.state, Observed::Lost);
    assert_eq!(part(&fixture, SLOT_1), None);
}

#[test]
fn a_size_that_no_disk_has_is_refused_at_once() {
    let mut fixture = fixture();
    let spec = |size_bytes| VolumeSpec { size_bytes, ..VolumeSpec::default() };
    let update = |name: &str, size_bytes| {
        let (name, spec) = (name.to_owned(), spec(size_bytes));
        Command::UpdateVolume { name, spec }
    };
    fixture.apply(update("data", 100 << 20)).expect("it has no data yet");
    fixture.running(10, 1, 1);
    let mut description = fixture.state.node(NodeId(1)).expect("known").description.clone();
    description.worker.volume_capacity_bytes = Some(1 << 30);
    let description = Box::new(description);
    let ready = Command::NodeReady { id: NodeId(1), description, at_ms: 9 };
    fixture.apply(ready).expect("ready");
    let refused = fixture.apply(update("data", 20 << 40)).expect_err("refused");
    assert!(refused.to_string().contains("the disk of"), "{refused}");
    fixture.apply(update("data", 1 << 30)).expect("there is room");
}

#[test]
fn a_job_that_reads_the_data_is_no_heir() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    stop(&mut fixture, 10);
    fixture.apply(Command::RemoveService { id: WEB, at_ms: 9, version: None }).expect("removed");
    let mut backup = with_volume("backup");
    backup.mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 1 };
    let (id, spec) = (ServiceId(2), Arc::new(backup));
    fixture.apply(Command::create_service(id, spec, 9)).expect("created");
    let tasks = vec![new_task(1, Desired::Running)];
    let (service, revision, base) = (id, 1, TaskId(20));
    assert!(fixture.change(Change::CreateTasks { service, revision, base, tasks }));
    assert!(fixture.assign(20, 1));
    assert_eq!(fixture.state.volume("data").expect("known").owner, "web");
    create(&mut fixture, WEB, "web", None).expect("created again");
    assert!(fixture.state.owns("data", WEB));
}

#[test]
fn others_share_unless_it_was_made_for_one() {
    let mut fixture = fixture();
    fixture.running(10, 1, 2);
    create(&mut fixture, ServiceId(2), "backup", None).expect("created");
    let (service, revision, base) = (ServiceId(2), 1, TaskId(20));
    let tasks = vec![new_task(5, Desired::Running)];
    assert!(fixture.change(Change::CreateTasks { service, revision, base, tasks }));
    assert!(!fixture.assign(20, 1), "the data is on node 2");
    assert!(fixture.assign(20, 2));
    assert_eq!(fixture.state.volume("data").expect("known").parts.len(), 1);

    let mut fixture = Fixture::default();
    create(&mut fixture, WEB, "web", Some(Per::Slot)).expect("created");
    let refused = create(&mut fixture, ServiceId(2), "backup", None).expect_err("refused");
    assert!(refused.to_string().contains("per=all"), "{refused}");
}

/// The snapshot is from before a move: its next copy on that node must not take the place of the moved data.
#[test]
fn a_restored_state_never_takes_a_folder_that_it_does_not_know() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    fixture.state.recover_volumes(1000);
    move_to(&mut fixture, Some(2)).expect("begun");
    let moving = part(&fixture, SLOT_1).expect("known");
    assert_eq!((moving.epoch, moving.transfer.as_ref().expect("under way").epoch), (1, 1001));
}

/// The snapshot is from the middle of a move, which has come to its end since: the copy there is the only one now, and
/// there is nothing left to send.
#[test]
fn a_restored_state_ends_no_move_that_it_has_not_seen_the_end_of() {
    for is_closed in [false, true] {
        let mut fixture = fixture();
        fixture.running(10, 1, 1);
        move_to(&mut fixture, Some(2)).expect("begun");
        if is_closed {
            copied(&mut fixture, false, None);
            stop(&mut fixture, 10);
        }
        fixture.state.recover_volumes(1000);
        assert_eq!(fixture.state.transfers().count(), 0, "nothing is sent over what is there");
        copied(&mut fixture, is_closed, Some("no such folder"));
        assert_eq!(fixture.state.discards().count(), 0);
        let kept = part(&fixture, SLOT_1).expect("known");
        assert!(kept.home == NodeId(1) && kept.trouble.is_some() && !kept.is_closed());
    }
}

/// The snapshot is from the moment in which a volume got its first task, which has filled it since.
#[test]
fn a_restored_state_throws_no_data_away() {
    let mut fixture = fixture();
    assert!(fixture.add(10, new_task(1, Desired::Running)));
    assert!(fixture.assign(10, 1));
    fixture.state.recover_volumes(1000);
    assert!(fixture.report(1, 10, Observed::Rejected));
    assert!(part(&fixture, SLOT_1).is_some_and(|part| part.written && part.home == NodeId(1)));

    // Somebody may have put data back where this one gave it up.
    fixture.running(11, 1, 1);
    move_to(&mut fixture, Some(2)).expect("begun");
    move_to(&mut fixture, None).expect("cancelled");
    assert_eq!(fixture.state.discards().count(), 1);
    fixture.state.recover_volumes(2000);
    assert_eq!(fixture.state.discards().count(), 0);
}

#[test]
fn a_part_moves_without_losing_what_is_written_meanwhile() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    move_to(&mut fixture, Some(2)).expect("begun");
    let last = |fixture: &Fixture| -> Vec<bool> {
        fixture.state.sendings(NodeId(1)).map(|sending| sending.last).collect()
    };
    assert_eq!(last(&fixture), [false], "the task goes on");
    copied(&mut fixture, false, None);
    assert_eq!(last(&fixture), [] as [bool; 0], "first the task has to end");
    stop(&mut fixture, 10);
    assert_eq!(last(&fixture), [true]);
    assert!(fixture.add(11, new_task(1, Desired::Running)));
    assert!(!fixture.assign(11, 1) && !fixture.assign(11, 2), "nobody begins meanwhile");
    copied(&mut fixture, true, None);
    let moved = part(&fixture, SLOT_1).expect("known");
    assert_eq!((moved.home, moved.epoch, &moved.transfer), (NodeId(2), 2, &None));
    assert!(!fixture.assign(11, 1) && fixture.assign(11, 2));
    // What is left at the old home goes.
    let discards: Vec<_> =
        fixture.state.discards().map(|(node, copy)| (node, copy.clone())).collect();
    assert_eq!((discards.len(), discards[0].0, discards[0].1.epoch), (1, NodeId(1), 1));
    let discarded = vec![discards[0].1.clone()];
    let command =
        Command::RecordVolumes { node: NodeId(1), copied: Vec::new(), discarded, at_ms: 11 };
    fixture.apply(command).expect("taken");
    assert_eq!(fixture.state.discards().count(), 0);
}

#[test]
fn a_move_that_ends_early_leaves_everything_at_home() {
    for ends_by_error in [true, false] {
        let mut fixture = fixture();
        fixture.running(10, 1, 1);
        move_to(&mut fixture, Some(2)).expect("begun");
        copied(&mut fixture, false, None);
        stop(&mut fixture, 10);
        match ends_by_error {
            true => copied(&mut fixture, true, Some("the disk is full")),
            false => drop(move_to(&mut fixture, None).expect("cancelled")),
        }
        let kept = part(&fixture, SLOT_1).expect("known");
        assert_eq!((kept.home, kept.epoch, kept.trouble.is_some()), (NodeId(1), 1, ends_by_error));
        let discards: Vec<_> =
            fixture.state.discards().map(|(node, copy)| (node, copy.epoch)).collect();
        assert_eq!(discards, [(NodeId(2), 2)]);
        // Late news of it changes nothing.
        copied(&mut fixture, true, None);
        assert!(fixture.add(11, new_task(1, Desired::Running)));
        assert!(!fixture.assign(11, 2) && fixture.assign(11, 1));
        // The next copy is another one.
        move_to(&mut fixture, Some(2)).expect("begun");
        let again = part(&fixture, SLOT_1).and_then(|part| part.transfer.as_ref());
        assert_eq!(again.expect("under way").epoch, 3);
    }
}

#[test]
fn data_ends_by_order_alone() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    let remove = || Command::RemoveVolume { name: "data".into(), at_ms: 9 };
    let reset = || Command::ResetPart { volume: "data".into(), part: SLOT_1, at_ms: 9 };
    for command in [remove(), reset()] {
        let refused = fixture.apply(command).expect_err("refused");
        assert!(refused.to_string().contains("is used by web"), "{refused}");
    }
    assert!(fixture.node_down(1));
    let leave = |force| Command::RemoveNode { id: NodeId(1), force, at_ms: 9 };
    let refused = fixture.apply(leave(false)).expect_err("refused");
    assert!(refused.to_string().contains("data/1"), "{refused}");
    fixture.apply(reset()).expect("an operator's word");
    assert_eq!(part(&fixture, SLOT_1), None);
    assert_eq!(fixture.state.discards().count(), 1);
    fixture.apply(leave(false)).expect("it has nothing any more");
    assert_eq!(fixture.state.discards().count(), 0);
    fixture.apply(Command::RemoveService { id: WEB, at_ms: 9, version: None }).expect("removed");
    fixture.apply(remove()).expect("removed");
    assert_eq!(fixture.state.volumes().count(), 0);
}

#[test]
fn a_removed_volume_leaves_no_trace_of_itself() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    fixture.desire(10, Desired::Shutdown);
    fixture.report(1, 10, Observed::Shutdown);
    fixture.update(WEB, |spec| spec.task.container.mounts.clear()).expect("updated");
    fixture.apply(Command::RemoveVolume { name: "data".into(), at_ms: 9 }).expect("removed");
    assert!(!fixture.state.tasks().any(|task| fixture.state.has_unbound_volume(task)));
    assert!(!fixture.state.is_plain_volume("data"));
}

#[test]
fn data_that_an_update_may_go_back_to_is_kept() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    fixture.update(WEB, |spec| spec.task.container.mounts.clear()).expect("updated");
    stop(&mut fixture, 10);
    let reset = Command::ResetPart { volume: "data".into(), part: SLOT_1, at_ms: 9 };
    assert!(fixture.apply(reset).expect_err("refused").to_string().contains("is used by web"));
}

#[test]
fn a_refused_service_leaves_no_volume() {
    let mut fixture = fixture();
    let mut spec = with_volume("web");
    spec.task.container.mounts[0].kind = MountKind::Volume { name: "other".into() };
    let service = ServiceChange::Create { id: ServiceId(2), spec: Arc::new(spec) };
    let volumes = vec![NewVolume { name: "other".into(), spec: VolumeSpec::default() }];
    // The name is taken.
    fixture
        .apply(Command::from(ServiceWrite { volumes, ..ServiceWrite::new(service, 3) }))
        .expect_err("refused");
    assert_eq!(fixture.state.volume("other"), None);
}

#[test]
fn a_service_is_replaced_as_if_it_was_removed_and_another_created() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    let version = fixture.state.service(WEB).expect("known").version;
    let (id, spec) =
        (ServiceId(2), Arc::new(ServiceSpec { mode: Mode::Global, ..with_volume("web") }));
    let write = |service| {
        let volumes = ["data", "more"]
            .map(|name| NewVolume { name: name.into(), spec: VolumeSpec::default() });
        let (volumes, contents) = (volumes.into(), Vec::new());
        Command::from(ServiceWrite { volumes, contents, ..ServiceWrite::new(service, 9) })
    };
    let after = |commands: &[Command]| {
        let mut state = fixture.state.clone();
        for command in commands {
            crate::apply(&mut state, fixture.index + 1, command).reply.expect("taken");
        }
        state
    };
    let remove = Command::RemoveService { id: WEB, at_ms: 9, version: Some(version) };
    let create = write(ServiceChange::Create { id, spec: spec.clone() });
    let replace = write(ServiceChange::Replace { old: WEB, version, id, spec });
    assert_eq!(after(std::slice::from_ref(&replace)), after(&[remove, create]));
}

#[test]
fn a_volume_is_stored_by_name_and_comes_back() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    move_to(&mut fixture, Some(2)).expect("begun");
    assert_eq!(round_trip(&fixture.state), fixture.state);
    for part in [SLOT_1, PartName::All, PartName::Node(NodeId(u64::MAX)), PartName::Node(NodeId(0))]
    {
        assert_eq!(part.to_string().parse(), Ok(part));
    }
}
