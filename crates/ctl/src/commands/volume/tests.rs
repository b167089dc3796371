//! Whole command lines against a scripted manager.

mod aside_sets;
mod backup_sets;
mod protecting;
mod recovering;
mod story;

use cluster_pb::control::v1::{
    GetServiceResponse, MoveVolumeRequest, RemoveSetAsideRequest, RemoveVolumeRequest,
    ResetVolumeRequest, Volume, VolumePart, WatchServiceResponse,
};
use cluster_pb::types::v1::service_spec::Mode;
use cluster_pb::types::v1::{Service, ServiceSpec, Task, VolumeSpec};

use crate::testing::fake::Script;
use crate::testing::run;

fn volumes(part: VolumePart) -> Script {
    let (name, services) = ("db".to_owned(), vec!["postgres".to_owned()]);
    let volume = Volume { name, services, parts: vec![part], ..Volume::default() };
    Script { volumes: vec![volume], ..Script::default() }
}

fn part() -> VolumePart {
    VolumePart { name: "1".into(), node: "worker-2".into(), tasks: 1, ..VolumePart::default() }
}

#[test]
fn volumes_are_listed_with_where_their_data_is() {
    let (ran, _manager) = run(volumes(part()), &["volume", "ls"]);
    let row: Vec<&str> = ran.out.lines().nth(1).unwrap_or_default().split_whitespace().collect();
    assert_eq!(row, ["db/1", "worker-2", "in", "use", "-", "postgres"], "{} {}", ran.out, ran.err);
    let (ran, _manager) = run(volumes(part()), &["volume", "ls", "--no-usage"]);
    let cells = ran.out.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(cells, "VOLUME NODE STATE SERVICES db/1 worker-2 in use postgres");
    let (ran, _manager) = run(volumes(part()), &["volume", "ls", "--unused", "-q"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, ""));
    let (ran, _manager) = run(volumes(part()), &["volume", "inspect", "web"]);
    assert!(ran.code == 1 && ran.err.contains("no volume `web`"), "{}", ran.err);
}

#[test]
fn more_room_that_does_not_come_at_once_is_told() {
    let why = "it gets its new size when no container has it mounted";
    let (used_bytes, size_bytes) = (Some(30 << 20), 200 << 20);
    let late = VolumePart { used_bytes, size_bytes, lacks_room: why.into(), ..part() };
    let (ran, _manager) = run(volumes(late.clone()), &["volume", "update", "--size", "300M", "db"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "db\n"), "{}", ran.err);
    assert!(ran.err.contains("db/1 on worker-2 has 200MiB for now: it gets"), "{}", ran.err);
    assert!(ran.err.contains("`clusterctl service restart postgres`"), "{}", ran.err);
    // Repeating the command repeats the message.
    let mut script = volumes(late.clone());
    script.volumes[0].spec = Some(VolumeSpec { size_bytes: 300 << 20, ..Default::default() });
    let (ran, _manager) = run(script, &["volume", "update", "--size", "300M", "db"]);
    assert!(ran.err.contains("has 200MiB for now"), "{}", ran.err);
    let (ran, _manager) = run(volumes(late.clone()), &["volume", "ls"]);
    assert!(ran.out.contains("lacks room") && ran.out.contains("30MiB of 200MiB"), "{}", ran.out);
    let (ran, _manager) = run(volumes(late), &["volume", "inspect", "db"]);
    assert!(ran.out.contains(why), "{}", ran.out);
}

#[test]
fn a_move_says_why_the_data_stays() {
    let stays = VolumePart { trouble: "rsync is not installed there".into(), ..part() };
    let (ran, manager) = run(volumes(stays), &["volume", "move", "db/1", "worker-3"]);
    assert!(ran.code == 1 && ran.err.contains("db/1 stays on worker-2"), "{}", ran.err);
    assert!(ran.err.contains("rsync is not installed"), "{}", ran.err);
    let asked = manager.sent::<MoveVolumeRequest>().remove(0);
    assert_eq!((asked.volume.as_str(), asked.part.as_str()), ("db", "1"));
    assert_eq!(asked.node, "worker-3");
}

#[test]
fn a_move_fails_if_another_volume_of_the_task_stays_behind() {
    let mut script = volumes(part());
    let parts = vec![VolumePart { node: "worker-1".into(), ..part() }];
    script.volumes.push(Volume { name: "log".into(), parts, ..Volume::default() });
    let (ran, _manager) = run(script, &["volume", "move", "db/1", "worker-2"]);
    assert!(ran.code == 1 && ran.err.contains("log/1 stays on worker-1"), "{}", ran.err);
}

#[test]
fn a_cancellation_names_the_node_that_has_the_data() {
    let (ran, _manager) = run(volumes(part()), &["volume", "move", "--cancel", "db/1"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "db/1\n"), "{}", ran.err);
    assert!(ran.err.contains("db/1 is on worker-2"), "{}", ran.err);
}

#[test]
fn a_move_is_over_when_the_service_runs_again() {
    let spec = |mode: Mode| {
        Some(ServiceSpec {
            name: "postgres".into(),
            replicas: 1,
            mode: mode.into(),
            ..Default::default()
        })
    };
    let service =
        |mode| Service { id: "s1".into(), desired: 1, spec: spec(mode), ..Default::default() };
    let seen = |state: &str| {
        let task = Task {
            id: "t2".into(),
            slot: 1,
            node_name: "worker-2".into(),
            desired_state: "running".into(),
            observed_state: state.into(),
            ready: state == "running",
            ..Default::default()
        };
        let service = Some(service(Mode::Replicated));
        WatchServiceResponse { service, tasks: vec![task], index: 1 }
    };
    let script = |mode| Script {
        service: GetServiceResponse { service: Some(service(mode)), ..Default::default() },
        watch: vec![seen("preparing"), seen("running")],
        ..volumes(part())
    };
    let words = ["volume", "move", "--settle=0s", "db/1", "worker-2"];
    let (ran, _manager) = run(script(Mode::Replicated), &words);
    assert_eq!((ran.code, ran.out.as_str()), (0, "db/1\n"), "{}", ran.err);
    assert!(ran.err.contains("service postgres converged"), "{}", ran.err);
    // Nobody waits for a job, nor who said so.
    let (ran, _manager) = run(script(Mode::ReplicatedJob), &words);
    assert!(ran.code == 0 && !ran.err.contains("postgres"), "{}", ran.err);
    let (ran, _manager) = run(volumes(part()), &["volume", "move", "--detach", "db/1", "worker-2"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "db/1\n"), "{}", ran.err);
}

#[test]
fn what_is_brought_in_has_a_place() {
    let line = ["volume", "create", "--from", "worker-1", "db"];
    let (ran, _manager) = run(Script::default(), &line);
    assert!(ran.code == 2 && ran.err.contains("NODE:PATH"), "{}", ran.err);
}

#[test]
fn rm_and_reset_of_set_aside_data_leave_the_live_data_alone() {
    for verb in ["rm", "reset"] {
        let (ran, manager) = run(Script::default(), &["volume", verb, "db/1~2"]);
        assert_eq!(ran.code, 0, "{}", ran.err);
        let wanted = RemoveSetAsideRequest { volume: "db".into(), part: "1".into(), number: 2 };
        assert_eq!(manager.sent::<RemoveSetAsideRequest>(), [wanted]);
        assert!(manager.sent::<ResetVolumeRequest>().is_empty());
        assert!(manager.sent::<RemoveVolumeRequest>().is_empty());

        let (ran, _manager) = run(Script::default(), &["volume", verb, "db/1~x"]);
        assert!(ran.code != 0 && ran.err.contains("VOLUME/PART~NUMBER"), "{}", ran.err);
        assert!(!ran.err.contains("volume reset"), "{}", ran.err);
    }
}
