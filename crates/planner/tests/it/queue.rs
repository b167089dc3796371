//! Changes that wait for other services.

use std::sync::Arc;

use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::queue::{Condition, Dependency, QUEUED_MAX};
use cluster_model::secrets::{Content, FileKind, FileUse};
use cluster_model::spec::{FailureAction, Mode, PortSpec, RestartCondition};
use cluster_model::{
    Command, NodeId, Observed, Refusal, Reply, RolloutState, ServiceId, ServiceSpec, StatusReport,
};
use cluster_planner::forecast::forecast;
use cluster_planner::{Scope, concerned, queue};
use proptest::prelude::*;

use crate::jobs::job;
use crate::world::{BAD, CRASH, LONG, UNREADY, World, spec};

const APP: ServiceId = ServiceId(9);

fn on(service: &str, condition: Condition) -> Dependency {
    Dependency { service: service.into(), condition, is_required: true, since: 0 }
}

fn with_image(mut spec: ServiceSpec, image: &str) -> ServiceSpec {
    spec.task.container.image = image.into();
    spec
}

/// Queues `spec` as a new service, or as an update of the one that has its name.
fn try_queue(
    world: &mut World,
    id: ServiceId,
    spec: ServiceSpec,
    after: &[Dependency],
) -> Result<Reply, Refusal> {
    let spec = Arc::new(spec);
    let change = match world.state.service(id) {
        Some(known) => ServiceChange::Update { id, version: known.version, spec, give_up: vec![] },
        None => ServiceChange::Create { id, spec },
    };
    let (after, at_ms) = (after.to_vec(), world.now_ms);
    world.apply(Command::from(ServiceWrite {
        after: Some(after),
        ..ServiceWrite::new(change, at_ms)
    }))
}

fn queue_app(world: &mut World, image: &str, after: &[Dependency]) {
    try_queue(world, APP, with_image(spec("app", 1), image), after).expect("queued");
}

fn image_of_app(world: &World) -> Option<&str> {
    Some(&world.state.service(APP)?.spec.task.container.image)
}

fn failure<'a>(world: &'a World, name: &str) -> &'a str {
    world.state.queued(name).and_then(|queued| queued.failure.as_deref()).unwrap_or("none")
}

fn pending(world: &World) -> Vec<&str> {
    let queued = world.state.queued("app").expect("queued");
    queue::pending(&world.state, queued).map(|dependency| dependency.service.as_str()).collect()
}

fn end_job(world: &mut World, id: ServiceId, state: Observed) {
    let task = world.holder(id, 1).id;
    world.ends(task, state);
}

fn once(image: &str) -> ServiceSpec {
    let mut spec = with_image(job(1, 1), image);
    spec.task.restart.condition = RestartCondition::None;
    spec
}

#[test]
fn a_service_is_created_only_when_its_job_has_completed() {
    let mut world = World::with_nodes(2);
    let migrate = world.create(1, once(LONG));
    queue_app(&mut world, "web:1", &[on("job", Condition::Completed)]);
    world.live(5_000);
    assert_eq!((image_of_app(&world), pending(&world)), (None, vec!["job"]));
    world.lead(7);
    end_job(&mut world, migrate, Observed::Complete);
    world.settle();
    assert_eq!((world.running(APP).len(), world.state.queue().count()), (1, 0));
}

#[test]
fn a_failed_job_leaves_all_that_depend_on_it_as_they_were() {
    let mut world = World::with_nodes(2);
    world.create(APP.0, spec("app", 1));
    let migrate = world.create(1, once(LONG));
    queue_app(&mut world, "web:2", &[on("job", Condition::Completed)]);
    let after = [on("app", Condition::Started)];
    try_queue(&mut world, ServiceId(10), spec("proxy", 1), &after).unwrap();
    world.settle();
    end_job(&mut world, migrate, Observed::Failed);
    world.settle();
    assert_eq!((image_of_app(&world), failure(&world, "app")), (Some("web:1"), "job failed"));
    assert_eq!(failure(&world, "proxy"), "app was not changed: job failed");
    // What failed earlier does not count against a later change.
    try_queue(&mut world, ServiceId(10), spec("proxy", 1), &after).unwrap();
    world.settle();
    assert_eq!(world.running(ServiceId(10)).len(), 1);
}

#[test]
fn started_asks_less_than_healthy() {
    for (dependency, condition, is_met) in [
        (with_image(spec("job", 2), UNREADY), Condition::Started, true),
        (with_image(spec("job", 2), UNREADY), Condition::Healthy, false),
        (ServiceSpec { mode: Mode::Global, ..spec("job", 0) }, Condition::Healthy, true),
        (spec("job", 0), Condition::Healthy, true),
        (once(LONG), Condition::Started, true),
        (once(LONG), Condition::Healthy, false),
    ] {
        let mut world = World::with_nodes(2);
        world.create(1, dependency.clone());
        queue_app(&mut world, "web:1", &[on("job", condition)]);
        world.plan();
        assert_eq!(
            image_of_app(&world).is_some(),
            dependency == spec("job", 0),
            "nothing runs yet"
        );
        world.settle();
        assert_eq!(image_of_app(&world).is_some(), is_met, "{condition:?} {dependency:?}");
    }
}

#[test]
fn what_cannot_run_is_a_failure_unless_it_is_optional() {
    for is_required in [true, false] {
        let mut world = World::with_nodes(1);
        world.create(1, with_image(spec("db", 1), BAD));
        queue_app(
            &mut world,
            "web:1",
            &[Dependency { is_required, ..on("db", Condition::Started) }],
        );
        world.live(20_000);
        let expected = if is_required { "db ended 3 times in slot 1" } else { "none" };
        assert_eq!(
            (failure(&world, "app"), image_of_app(&world).is_none()),
            (expected, is_required)
        );
    }
}

#[test]
fn only_what_is_required_is_waited_for_without_a_node() {
    for is_required in [true, false] {
        let mut world = World::with_nodes(1);
        let mut db = spec("db", 1);
        db.task.placement.constraints.push("node.labels.disk==ssd".parse().unwrap());
        world.create(1, db);
        queue_app(
            &mut world,
            "web:1",
            &[Dependency { is_required, ..on("db", Condition::Healthy) }],
        );
        world.settle();
        assert_eq!(image_of_app(&world).is_none(), is_required);
        world.label(NodeId(1), "disk", "ssd");
        world.settle();
        assert_eq!(world.running(APP).len(), 1);
    }
}

#[test]
fn a_task_that_goes_on_unhealthy_is_a_failure() {
    let mut world = World::with_nodes(1);
    let db = world.create(1, with_image(spec("db", 1), UNREADY));
    queue_app(&mut world, "web:1", &[on("db", Condition::Healthy)]);
    world.settle();
    let running = StatusReport::new(world.holder(db, 1).id, Observed::Running, world.now_ms);
    let message = Some("unhealthy: exit code 1".into());
    let reports = vec![(
        NodeId(1),
        cluster_model::testing::with_conditions(StatusReport { message, readiness: 99, ..running }),
    )];
    world.apply(Command::RecordStatus { reports }).unwrap();
    world.settle();
    assert_eq!(failure(&world, "app"), "db is unhealthy in slot 1");
}

#[test]
fn old_tasks_do_not_stand_for_an_update_that_fails() {
    for (action, why) in
        [(FailureAction::Pause, "db is paused"), (FailureAction::Rollback, "db was rolled back")]
    {
        let mut world = World::with_nodes(2);
        let mut db = spec("db", 2);
        db.update.failure_action = action;
        let db = world.create(1, db);
        world.settle();
        world.set_image(db, CRASH);
        queue_app(&mut world, "web:1", &[on("db", Condition::Started)]);
        world.live(30_000);
        assert!(failure(&world, "app").starts_with(why), "{}", failure(&world, "app"));
        assert_eq!(image_of_app(&world), None);
    }
}

#[test]
fn the_same_spec_tries_a_paused_update_again() {
    let mut world = World::with_nodes(1);
    world.create(1, spec("db", 1));
    world.create(APP.0, spec("app", 1));
    world.settle();
    world.set_image(APP, CRASH);
    world.live(10_000);
    assert_eq!(world.rollout(APP).state, RolloutState::Paused);
    world.healed = true;
    queue_app(&mut world, CRASH, &[on("db", Condition::Healthy)]);
    world.live(60_000);
    assert_eq!(world.rollout(APP).state, RolloutState::Completed);
}

#[test]
fn scaling_meanwhile_stays_and_any_other_write_wins() {
    let waiting = || {
        let mut world = World::with_nodes(2);
        world.create(APP.0, spec("app", 1));
        world.create(1, once("web:1"));
        queue_app(&mut world, "web:2", &[on("job", Condition::Completed)]);
        world
    };
    let mut world = waiting();
    world.scale(APP, 3);
    world.settle_through_waits();
    assert_eq!(world.serving(APP, 2), 3);

    let mut world = waiting();
    world.set_image(APP, "web:3");
    world.settle_through_waits();
    assert_eq!(image_of_app(&world), Some("web:3"));
    assert_eq!(failure(&world, "app"), "the service was changed meanwhile");

    let mut world = waiting();
    world.apply(Command::RemoveService { id: APP, at_ms: 1, version: None }).unwrap();
    world.settle();
    assert_eq!(failure(&world, "app"), "the service was removed meanwhile");
}

#[test]
fn a_rollback_by_the_managers_does_not_cancel_the_change_that_mends_it() {
    let mut world = World::with_nodes(2);
    let mut app = spec("app", 1);
    app.update.failure_action = FailureAction::Rollback;
    world.create(APP.0, app.clone());
    let migrate = world.create(1, once(LONG));
    world.settle();
    world.set_image(APP, CRASH);
    try_queue(&mut world, APP, with_image(app, "web:3"), &[on("job", Condition::Completed)])
        .unwrap();
    world.live(30_000);
    assert_eq!(image_of_app(&world), Some("web:1"));
    end_job(&mut world, migrate, Observed::Complete);
    world.settle();
    assert_eq!(image_of_app(&world), Some("web:3"));
}

#[test]
fn a_queued_change_follows_a_secret_like_its_service() {
    for exists in [true, false] {
        let mut world = World::with_nodes(1);
        let (kind, name, at_ms) = (FileKind::Secret, "key".to_owned(), 1);
        let (labels, content) = (Default::default(), Content::new(b"old".to_vec()));
        let create = Command::CreateFile {
            kind,
            name: name.clone(),
            labels,
            template: false,
            content,
            at_ms,
        };
        world.apply(create).unwrap();
        let mut app = spec("app", 1);
        let using = FileUse {
            kind,
            name: name.clone(),
            version: 0,
            file: 0,
            pinned: false,
            target: "/run/key".into(),
            variable: String::new(),
            uid: 0,
            gid: 0,
            mode: 0o444,
            writable: false,
        };
        app.task.container.options.files.push(using);
        if exists {
            world.create(APP.0, app.clone());
        }
        world.create(1, once("web:1"));
        try_queue(&mut world, APP, with_image(app, "web:2"), &[on("job", Condition::Completed)])
            .unwrap();
        let removed = world.apply(Command::RemoveFile { kind, name: name.clone() });
        assert!(matches!(removed, Err(Refusal::FileInUse { by, .. }) if by == "app"));
        let content = Content::new(b"new".to_vec());
        world.apply(Command::UpdateFile { kind, name, content, roll: true, at_ms }).unwrap();
        world.settle_through_waits();
        let container = &world.state.service(APP).unwrap().spec.task.container;
        assert_eq!((container.image.as_str(), container.options.files[0].version), ("web:2", 2));
    }
}

#[test]
fn a_program_that_has_ended_is_not_healthy() {
    let mut world = World::with_nodes(1);
    let mut db = with_image(spec("db", 1), UNREADY);
    db.task.restart.condition = RestartCondition::OnFailure;
    let db = world.create(1, db);
    queue_app(&mut world, "web:1", &[on("db", Condition::Healthy)]);
    world.settle();
    end_job(&mut world, db, Observed::Complete);
    world.settle();
    assert_eq!(failure(&world, "app"), "db has ended in slot 1");
}

#[test]
fn an_earlier_deploy_does_not_replace_the_change_of_a_later_one() {
    let mut world = World::with_nodes(1);
    world.create(1, with_image(spec("db", 1), UNREADY));
    for (since, is_taken) in [(20, true), (10, false), (20, true)] {
        let after = [Dependency { since, ..on("db", Condition::Healthy) }];
        assert_eq!(try_queue(&mut world, APP, spec("app", 1), &after).is_ok(), is_taken);
    }
}

#[test]
fn no_step_relies_on_a_change_that_may_still_be_withdrawn() {
    let mut world = World::with_nodes(1);
    world.create(1, spec("db", 1));
    world.create(APP.0, spec("app", 3));
    world.settle();
    try_queue(&mut world, APP, spec("app", 0), &[on("db", Condition::Healthy)]).unwrap();
    let plan = world.make_plan(Scope::All);
    let changes = vec![("app".into(), world.state.queued("app").unwrap().version)];
    world.apply(Command::WithdrawChanges { changes }).unwrap();
    assert_eq!(world.apply_plan(plan.changes), Reply::Counted { taken: 0, refused: 1 });
}

#[test]
fn a_port_is_taken_over_in_order_or_the_refusal_is_kept() {
    let publishing = |name| ServiceSpec { ports: vec![PortSpec::new(80, 80)], ..spec(name, 1) };
    for gives_it_up in [true, false] {
        let mut world = World::with_nodes(1);
        world.create(1, once("web:1"));
        let old = world.create(2, publishing("old"));
        let next = if gives_it_up { spec("old", 1) } else { publishing("old") };
        try_queue(&mut world, old, next, &[on("job", Condition::Completed)]).unwrap();
        try_queue(&mut world, APP, publishing("app"), &[on("old", Condition::Written)]).unwrap();
        world.settle();
        let taken = "port 80 is already published by service `old`";
        assert_eq!(failure(&world, "app"), if gives_it_up { "none" } else { taken });
        assert_eq!(world.state.port_owner(80), Some(if gives_it_up { APP } else { old }));
    }
}

#[test]
fn a_withdrawn_change_takes_those_along_that_required_it() {
    let mut world = World::with_nodes(1);
    world.create(1, with_image(spec("db", 1), UNREADY));
    let migrate = world.create(2, once("web:1"));
    world.settle();
    try_queue(&mut world, migrate, once("web:2"), &[on("db", Condition::Healthy)]).unwrap();
    queue_app(&mut world, "web:2", &[on("job", Condition::Completed)]);
    let version = world.state.queued("job").unwrap().version;
    for (version, taken) in [(version + 1, 0), (version, 1), (version, 0)] {
        let reply =
            world.apply(Command::WithdrawChanges { changes: vec![("job".into(), version)] });
        assert_eq!(reply, Ok(Reply::Counted { taken, refused: 1 - taken }));
    }
    world.settle();
    assert_eq!(image_of_app(&world), None, "the last run of the job is not the one that was meant");
    assert_eq!(failure(&world, "app"), "the change of job was withdrawn");
}

#[test]
fn what_could_never_be_made_is_refused_at_once() {
    let mut world = World::with_nodes(1);
    let db = world.create(1, with_image(spec("db", 1), UNREADY));
    queue_app(&mut world, "web:1", &[on("db", Condition::Healthy)]);
    for (id, name, other, says) in [
        (db, "db", "app", "`app` and `db` would wait for each other"),
        (db, "db", "db", "would wait for each other"),
        (db, "renamed", "app", "`name` cannot be changed"),
        (ServiceId(2), "db", "app", "already taken"),
        (ServiceId(2), "new", "nobody", "no such service: `nobody`"),
    ] {
        let refusal = try_queue(&mut world, id, spec(name, 1), &[on(other, Condition::Started)]);
        assert!(refusal.as_ref().is_err_and(|it| it.to_string().contains(says)), "{refusal:?}");
    }
    let after = [on("db", Condition::Healthy)];
    let more = |number: u64| {
        try_queue(&mut world, ServiceId(100 + number), spec(&format!("s{number}"), 1), &after)
    };
    assert_eq!((0..2_000).map(more).take_while(Result::is_ok).count() + 1, QUEUED_MAX);
}

#[test]
fn a_forecast_leaves_queued_changes_out() {
    let mut world = World::with_nodes(2);
    world.create(1, once(LONG));
    world.settle();
    queue_app(&mut world, "web:1", &[on("job", Condition::Completed)]);
    let spec = Arc::new(spec("other", 1));
    let create = Command::create_service(ServiceId(2), spec, world.now_ms);
    let forecast = forecast(&world.state, &[create], world.now_ms, 1).unwrap();
    assert_eq!(forecast.started.len(), 1, "{forecast:?}");
}

/// The leader plans only for what changed.
#[test]
fn queueing_alone_wakes_the_planner() {
    let mut world = World::with_nodes(1);
    world.create(1, spec("db", 1));
    world.settle();
    let before = world.state.clone();
    queue_app(&mut world, "web:1", &[on("db", Condition::Healthy)]);
    let services = concerned(&before, &world.state, &world.state.changes(&before));
    assert!(!services.is_empty());
    let plan = world.make_plan(Scope::Services(&services));
    world.apply_plan(plan.changes);
    assert_eq!(image_of_app(&world), Some("web:1"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Each job is a number, whose bit `j` says that it depends on job `j`, and whether it fails.
    #[test]
    fn jobs_of_any_graph_run_exactly_if_all_before_them_succeeded(
        graph in prop::collection::vec((any::<u8>(), prop::bool::weighted(0.2)), 1..8),
    ) {
        let mut world = World::with_nodes(2);
        let before = |job: usize| (0..job).filter(|other| graph[job].0 >> other & 1 == 1).collect::<Vec<_>>();
        let id = |job: usize| ServiceId(job as u64 + 1);
        for (job, (_, fails)) in graph.iter().enumerate() {
            let spec = ServiceSpec { name: format!("j{job}"), ..once(if *fails { CRASH } else { "web:1" }) };
            let after: Vec<_> = before(job).iter().map(|other| on(&format!("j{other}"), Condition::Completed)).collect();
            try_queue(&mut world, id(job), spec, &after).unwrap();
            // Some fail before the next one is queued.
            world.plan();
        }
        world.live(3_000);
        let mut succeeded = Vec::new();
        for (job, (_, fails)) in graph.iter().enumerate() {
            let may_run = before(job).iter().all(|other| succeeded[*other]);
            succeeded.push(may_run && !fails);
            let service = world.state.service(id(job));
            prop_assert_eq!(service.is_some(), may_run);
            for other in service.map(|_| before(job)).unwrap_or_default() {
                let finished_at_ms = world.state.service(id(other)).unwrap().run.finished_at_ms;
                prop_assert!(finished_at_ms <= service.unwrap().created_at_ms);
            }
        }
        prop_assert!(world.state.queue().all(|queued| !queued.is_waiting()));
    }
}
