//! Tests of queued changes, which are applied once the services that they depend on meet a condition.

use std::sync::Arc;

use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::queue::{DependencyCondition, QUEUED_MAX, ServiceDependency};
use cluster_model::secrets::{FileContent, FileKind, FileReference};
use cluster_model::spec::{FailureAction, PortSpec, RestartCondition, ServiceMode};
use cluster_model::{
    ApplyError, ApplyReply, Command, NodeId, ObservedState, RolloutState, ServiceId, ServiceSpec,
    StatusReport,
};
use cluster_planner::forecast::forecast;
use cluster_planner::{PlanScope, affected_services, queue};
use proptest::prelude::*;

use crate::jobs::job_spec;
use crate::world::{BAD_IMAGE, CRASH_IMAGE, LONG_JOB_IMAGE, TestWorld, UNREADY_IMAGE, spec};

const APP: ServiceId = ServiceId(9);

fn depends_on(service: &str, condition: DependencyCondition) -> ServiceDependency {
    ServiceDependency { service: service.into(), condition, is_required: true, since: 0 }
}

fn with_image(mut spec: ServiceSpec, image: &str) -> ServiceSpec {
    spec.task.container.image = image.into();
    spec
}

/// Queues `spec` as a new service, or as an update if the service `id` exists.
fn try_queue(
    world: &mut TestWorld,
    id: ServiceId,
    spec: ServiceSpec,
    after: &[ServiceDependency],
) -> Result<ApplyReply, ApplyError> {
    let spec = Arc::new(spec);
    let change = match world.state.service(id) {
        Some(existing) => {
            ServiceChange::Update { id, version: existing.version, spec, remove_first: vec![] }
        }
        None => ServiceChange::Create { id, spec },
    };
    let (after, at_ms) = (after.to_vec(), world.now_ms);
    world.apply(Command::from(ServiceWrite {
        after: Some(after),
        ..ServiceWrite::new(change, at_ms)
    }))
}

fn queue_app(world: &mut TestWorld, image: &str, after: &[ServiceDependency]) {
    try_queue(world, APP, with_image(spec("app", 1), image), after).expect("queued");
}

fn app_image(world: &TestWorld) -> Option<&str> {
    Some(&world.state.service(APP)?.spec.task.container.image)
}

fn queue_failure<'a>(world: &'a TestWorld, name: &str) -> &'a str {
    world.state.queued_change(name).and_then(|queued| queued.failure.as_deref()).unwrap_or("none")
}

fn pending_dependencies(world: &TestWorld) -> Vec<&str> {
    let queued = world.state.queued_change("app").expect("queued");
    queue::pending_dependencies(&world.state, queued)
        .map(|dependency| dependency.service.as_str())
        .collect()
}

fn exit_first_slot_task(world: &mut TestWorld, id: ServiceId, state: ObservedState) {
    let task = world.slot_task(id, 1).id;
    world.exit_task(task, state);
}

fn one_shot_job(image: &str) -> ServiceSpec {
    let mut spec = with_image(job_spec(1, 1), image);
    spec.task.restart.condition = RestartCondition::None;
    spec
}

#[test]
fn service_is_created_only_after_job_completes() {
    let mut world = TestWorld::with_nodes(2);
    let migrate = world.create(1, one_shot_job(LONG_JOB_IMAGE));
    queue_app(&mut world, "web:1", &[depends_on("job", DependencyCondition::Completed)]);
    world.run_for(5_000);
    assert_eq!((app_image(&world), pending_dependencies(&world)), (None, vec!["job"]));
    world.change_leader(7);
    exit_first_slot_task(&mut world, migrate, ObservedState::Complete);
    world.settle();
    assert_eq!((world.serving_tasks(APP).len(), world.state.queue().count()), (1, 0));
}

#[test]
fn failed_job_leaves_dependents_unchanged() {
    let mut world = TestWorld::with_nodes(2);
    world.create(APP.0, spec("app", 1));
    let migrate = world.create(1, one_shot_job(LONG_JOB_IMAGE));
    queue_app(&mut world, "web:2", &[depends_on("job", DependencyCondition::Completed)]);
    let after = [depends_on("app", DependencyCondition::Started)];
    try_queue(&mut world, ServiceId(10), spec("proxy", 1), &after).unwrap();
    world.settle();
    exit_first_slot_task(&mut world, migrate, ObservedState::Failed);
    world.settle();
    assert_eq!((app_image(&world), queue_failure(&world, "app")), (Some("web:1"), "job failed"));
    assert_eq!(queue_failure(&world, "proxy"), "app was not changed: job failed");
    // The earlier failure does not affect a change that is queued later.
    try_queue(&mut world, ServiceId(10), spec("proxy", 1), &after).unwrap();
    world.settle();
    assert_eq!(world.serving_tasks(ServiceId(10)).len(), 1);
}

#[test]
fn started_condition_is_weaker_than_healthy() {
    for (dependency, condition, is_met) in [
        (with_image(spec("job", 2), UNREADY_IMAGE), DependencyCondition::Started, true),
        (with_image(spec("job", 2), UNREADY_IMAGE), DependencyCondition::Healthy, false),
        (
            ServiceSpec { mode: ServiceMode::Global, ..spec("job", 0) },
            DependencyCondition::Healthy,
            true,
        ),
        (spec("job", 0), DependencyCondition::Healthy, true),
        (one_shot_job(LONG_JOB_IMAGE), DependencyCondition::Started, true),
        (one_shot_job(LONG_JOB_IMAGE), DependencyCondition::Healthy, false),
    ] {
        let mut world = TestWorld::with_nodes(2);
        world.create(1, dependency.clone());
        queue_app(&mut world, "web:1", &[depends_on("job", condition)]);
        world.run_planner();
        assert_eq!(app_image(&world).is_some(), dependency == spec("job", 0), "nothing runs yet");
        world.settle();
        assert_eq!(app_image(&world).is_some(), is_met, "{condition:?} {dependency:?}");
    }
}

#[test]
fn failing_dependency_fails_change_unless_optional() {
    for is_required in [true, false] {
        let mut world = TestWorld::with_nodes(1);
        world.create(1, with_image(spec("db", 1), BAD_IMAGE));
        queue_app(
            &mut world,
            "web:1",
            &[ServiceDependency { is_required, ..depends_on("db", DependencyCondition::Started) }],
        );
        world.run_for(20_000);
        let expected = if is_required { "db ended 3 times in slot 1" } else { "none" };
        assert_eq!(
            (queue_failure(&world, "app"), app_image(&world).is_none()),
            (expected, is_required)
        );
    }
}

#[test]
fn pending_dependency_blocks_change_only_if_required() {
    for is_required in [true, false] {
        let mut world = TestWorld::with_nodes(1);
        let mut db = spec("db", 1);
        db.task.placement.constraints.push("node.labels.disk==ssd".parse().unwrap());
        world.create(1, db);
        queue_app(
            &mut world,
            "web:1",
            &[ServiceDependency { is_required, ..depends_on("db", DependencyCondition::Healthy) }],
        );
        world.settle();
        assert_eq!(app_image(&world).is_none(), is_required);
        world.set_label(NodeId(1), "disk", "ssd");
        world.settle();
        assert_eq!(world.serving_tasks(APP).len(), 1);
    }
}

#[test]
fn unhealthy_dependency_fails_the_change() {
    let mut world = TestWorld::with_nodes(1);
    let db = world.create(1, with_image(spec("db", 1), UNREADY_IMAGE));
    queue_app(&mut world, "web:1", &[depends_on("db", DependencyCondition::Healthy)]);
    world.settle();
    let running =
        StatusReport::new(world.slot_task(db, 1).id, ObservedState::Running, world.now_ms);
    let message = Some("unhealthy: exit code 1".into());
    let reports = vec![(
        NodeId(1),
        cluster_model::testing::with_conditions(StatusReport {
            message,
            readiness_seq: 99,
            ..running
        }),
    )];
    world.apply(Command::RecordStatus { reports }).unwrap();
    world.settle();
    assert_eq!(queue_failure(&world, "app"), "db is unhealthy in slot 1");
}

#[test]
fn old_tasks_do_not_satisfy_failed_dependency_update() {
    for (action, expected) in
        [(FailureAction::Pause, "db is paused"), (FailureAction::Rollback, "db was rolled back")]
    {
        let mut world = TestWorld::with_nodes(2);
        let mut db = spec("db", 2);
        db.update.failure_action = action;
        let db = world.create(1, db);
        world.settle();
        world.set_image(db, CRASH_IMAGE);
        queue_app(&mut world, "web:1", &[depends_on("db", DependencyCondition::Started)]);
        world.run_for(30_000);
        assert!(
            queue_failure(&world, "app").starts_with(expected),
            "{}",
            queue_failure(&world, "app")
        );
        assert_eq!(app_image(&world), None);
    }
}

#[test]
fn queueing_same_spec_retries_paused_update() {
    let mut world = TestWorld::with_nodes(1);
    world.create(1, spec("db", 1));
    world.create(APP.0, spec("app", 1));
    world.settle();
    world.set_image(APP, CRASH_IMAGE);
    world.run_for(10_000);
    assert_eq!(world.rollout(APP).state, RolloutState::Paused);
    world.images_fixed = true;
    queue_app(&mut world, CRASH_IMAGE, &[depends_on("db", DependencyCondition::Healthy)]);
    world.run_for(60_000);
    assert_eq!(world.rollout(APP).state, RolloutState::Completed);
}

#[test]
fn queued_change_survives_scaling_but_not_other_writes() {
    let setup = || {
        let mut world = TestWorld::with_nodes(2);
        world.create(APP.0, spec("app", 1));
        world.create(1, one_shot_job("web:1"));
        queue_app(&mut world, "web:2", &[depends_on("job", DependencyCondition::Completed)]);
        world
    };
    let mut world = setup();
    world.scale(APP, 3);
    world.settle_with_timers();
    assert_eq!(world.serving_count(APP, 2), 3);

    let mut world = setup();
    world.set_image(APP, "web:3");
    world.settle_with_timers();
    assert_eq!(app_image(&world), Some("web:3"));
    assert_eq!(queue_failure(&world, "app"), "the service was changed meanwhile");

    let mut world = setup();
    world.apply(Command::RemoveService { id: APP, at_ms: 1, version: None }).unwrap();
    world.settle();
    assert_eq!(queue_failure(&world, "app"), "the service was removed meanwhile");
}

#[test]
fn automatic_rollback_does_not_cancel_queued_change() {
    let mut world = TestWorld::with_nodes(2);
    let mut app = spec("app", 1);
    app.update.failure_action = FailureAction::Rollback;
    world.create(APP.0, app.clone());
    let migrate = world.create(1, one_shot_job(LONG_JOB_IMAGE));
    world.settle();
    world.set_image(APP, CRASH_IMAGE);
    try_queue(
        &mut world,
        APP,
        with_image(app, "web:3"),
        &[depends_on("job", DependencyCondition::Completed)],
    )
    .unwrap();
    world.run_for(30_000);
    assert_eq!(app_image(&world), Some("web:1"));
    exit_first_slot_task(&mut world, migrate, ObservedState::Complete);
    world.settle();
    assert_eq!(app_image(&world), Some("web:3"));
}

#[test]
fn queued_change_follows_secret_updates() {
    for service_exists in [true, false] {
        let mut world = TestWorld::with_nodes(1);
        let (kind, name, at_ms) = (FileKind::Secret, "key".to_owned(), 1);
        let (labels, content) = (Default::default(), FileContent::new(b"old".to_vec()));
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
        let file_use = FileReference {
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
        app.task.container.options.files.push(file_use);
        if service_exists {
            world.create(APP.0, app.clone());
        }
        world.create(1, one_shot_job("web:1"));
        try_queue(
            &mut world,
            APP,
            with_image(app, "web:2"),
            &[depends_on("job", DependencyCondition::Completed)],
        )
        .unwrap();
        let removed = world.apply(Command::RemoveFile { kind, name: name.clone() });
        assert!(matches!(removed, Err(ApplyError::FileInUse { by, .. }) if by == "app"));
        let content = FileContent::new(b"new".to_vec());
        world.apply(Command::UpdateFile { kind, name, content, roll: true, at_ms }).unwrap();
        world.settle_with_timers();
        let container = &world.state.service(APP).unwrap().spec.task.container;
        assert_eq!((container.image.as_str(), container.options.files[0].version), ("web:2", 2));
    }
}

#[test]
fn exited_dependency_is_not_healthy() {
    let mut world = TestWorld::with_nodes(1);
    let mut db = with_image(spec("db", 1), UNREADY_IMAGE);
    db.task.restart.condition = RestartCondition::OnFailure;
    let db = world.create(1, db);
    queue_app(&mut world, "web:1", &[depends_on("db", DependencyCondition::Healthy)]);
    world.settle();
    exit_first_slot_task(&mut world, db, ObservedState::Complete);
    world.settle();
    assert_eq!(queue_failure(&world, "app"), "db has ended in slot 1");
}

#[test]
fn older_deploy_does_not_replace_newer_change() {
    let mut world = TestWorld::with_nodes(1);
    world.create(1, with_image(spec("db", 1), UNREADY_IMAGE));
    for (since, is_accepted) in [(20, true), (10, false), (20, true)] {
        let after = [ServiceDependency { since, ..depends_on("db", DependencyCondition::Healthy) }];
        assert_eq!(try_queue(&mut world, APP, spec("app", 1), &after).is_ok(), is_accepted);
    }
}

#[test]
fn plan_does_not_depend_on_withdrawable_change() {
    let mut world = TestWorld::with_nodes(1);
    world.create(1, spec("db", 1));
    world.create(APP.0, spec("app", 3));
    world.settle();
    try_queue(&mut world, APP, spec("app", 0), &[depends_on("db", DependencyCondition::Healthy)])
        .unwrap();
    let plan = world.compute_plan(PlanScope::All);
    let changes = vec![("app".into(), world.state.queued_change("app").unwrap().version)];
    world.apply(Command::WithdrawChanges { changes }).unwrap();
    assert_eq!(world.apply_plan(plan.changes), ApplyReply::Counted { taken: 0, refused: 1 });
}

#[test]
fn port_handover_follows_order_or_records_refusal() {
    let spec_with_port = |name| ServiceSpec { ports: vec![PortSpec::new(80, 80)], ..spec(name, 1) };
    for releases_port in [true, false] {
        let mut world = TestWorld::with_nodes(1);
        world.create(1, one_shot_job("web:1"));
        let old = world.create(2, spec_with_port("old"));
        let updated_spec = if releases_port { spec("old", 1) } else { spec_with_port("old") };
        try_queue(
            &mut world,
            old,
            updated_spec,
            &[depends_on("job", DependencyCondition::Completed)],
        )
        .unwrap();
        try_queue(
            &mut world,
            APP,
            spec_with_port("app"),
            &[depends_on("old", DependencyCondition::Written)],
        )
        .unwrap();
        world.settle();
        let port_conflict = "port 80 is already published by service `old`";
        assert_eq!(
            queue_failure(&world, "app"),
            if releases_port { "none" } else { port_conflict }
        );
        assert_eq!(world.state.port_owner(80), Some(if releases_port { APP } else { old }));
    }
}

#[test]
fn withdrawing_a_change_fails_its_dependents() {
    let mut world = TestWorld::with_nodes(1);
    world.create(1, with_image(spec("db", 1), UNREADY_IMAGE));
    let migrate = world.create(2, one_shot_job("web:1"));
    world.settle();
    try_queue(
        &mut world,
        migrate,
        one_shot_job("web:2"),
        &[depends_on("db", DependencyCondition::Healthy)],
    )
    .unwrap();
    queue_app(&mut world, "web:2", &[depends_on("job", DependencyCondition::Completed)]);
    let version = world.state.queued_change("job").unwrap().version;
    for (version, taken) in [(version + 1, 0), (version, 1), (version, 0)] {
        let reply =
            world.apply(Command::WithdrawChanges { changes: vec![("job".into(), version)] });
        assert_eq!(reply, Ok(ApplyReply::Counted { taken, refused: 1 - taken }));
    }
    world.settle();
    assert_eq!(app_image(&world), None, "the job's earlier run does not count");
    assert_eq!(queue_failure(&world, "app"), "the change of job was withdrawn");
}

#[test]
fn impossible_changes_are_rejected_immediately() {
    let mut world = TestWorld::with_nodes(1);
    let db = world.create(1, with_image(spec("db", 1), UNREADY_IMAGE));
    queue_app(&mut world, "web:1", &[depends_on("db", DependencyCondition::Healthy)]);
    for (id, name, other, expected) in [
        (db, "db", "app", "`app` and `db` would wait for each other"),
        (db, "db", "db", "would wait for each other"),
        (db, "renamed", "app", "`name` cannot be changed"),
        (ServiceId(2), "db", "app", "already taken"),
        (ServiceId(2), "new", "nobody", "no such service: `nobody`"),
    ] {
        let refusal = try_queue(
            &mut world,
            id,
            spec(name, 1),
            &[depends_on(other, DependencyCondition::Started)],
        );
        assert!(
            refusal.as_ref().is_err_and(|error| error.to_string().contains(expected)),
            "{refusal:?}"
        );
    }
    let after = [depends_on("db", DependencyCondition::Healthy)];
    let queue_another = |number: u64| {
        try_queue(&mut world, ServiceId(100 + number), spec(&format!("s{number}"), 1), &after)
    };
    assert_eq!((0..2_000).map(queue_another).take_while(Result::is_ok).count() + 1, QUEUED_MAX);
}

#[test]
fn forecast_excludes_queued_changes() {
    let mut world = TestWorld::with_nodes(2);
    world.create(1, one_shot_job(LONG_JOB_IMAGE));
    world.settle();
    queue_app(&mut world, "web:1", &[depends_on("job", DependencyCondition::Completed)]);
    let spec = Arc::new(spec("other", 1));
    let create = Command::create_service(ServiceId(2), spec, world.now_ms);
    let forecast = forecast(&world.state, &[create], world.now_ms, 1).unwrap();
    assert_eq!(forecast.started.len(), 1, "{forecast:?}");
}

/// The leader plans only for changed services, so queueing a change must mark a service as changed.
#[test]
fn queueing_alone_wakes_the_planner() {
    let mut world = TestWorld::with_nodes(1);
    world.create(1, spec("db", 1));
    world.settle();
    let before = world.state.clone();
    queue_app(&mut world, "web:1", &[depends_on("db", DependencyCondition::Healthy)]);
    let services = affected_services(&before, &world.state, &world.state.changes(&before));
    assert!(!services.is_empty());
    let plan = world.compute_plan(PlanScope::Services(&services));
    world.apply_plan(plan.changes);
    assert_eq!(app_image(&world), Some("web:1"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// `graph` has one pair for each job: a bit mask in which bit `j` marks a dependency on job `j`, and whether the
    /// job fails.
    #[test]
    fn job_runs_exactly_if_all_dependencies_succeeded(
        graph in prop::collection::vec((any::<u8>(), prop::bool::weighted(0.2)), 1..8),
    ) {
        let mut world = TestWorld::with_nodes(2);
        let dependencies = |job: usize| (0..job).filter(|other| graph[job].0 >> other & 1 == 1).collect::<Vec<_>>();
        let id = |job: usize| ServiceId(job as u64 + 1);
        for (job, (_, fails)) in graph.iter().enumerate() {
            let spec = ServiceSpec { name: format!("j{job}"), ..one_shot_job(if *fails { CRASH_IMAGE } else { "web:1" }) };
            let after: Vec<_> = dependencies(job).iter().map(|other| depends_on(&format!("j{other}"), DependencyCondition::Completed)).collect();
            try_queue(&mut world, id(job), spec, &after).unwrap();
            // Planning here lets some jobs fail before the next one is queued.
            world.run_planner();
        }
        world.run_for(3_000);
        let mut succeeded = Vec::new();
        for (job, (_, fails)) in graph.iter().enumerate() {
            let may_run = dependencies(job).iter().all(|other| succeeded[*other]);
            succeeded.push(may_run && !fails);
            let service = world.state.service(id(job));
            prop_assert_eq!(service.is_some(), may_run);
            for other in service.map(|_| dependencies(job)).unwrap_or_default() {
                let finished_at_ms = world.state.service(id(other)).unwrap().run.finished_at_ms;
                prop_assert!(finished_at_ms <= service.unwrap().created_at_ms);
            }
        }
        prop_assert!(world.state.queue().all(|queued| !queued.is_waiting()));
    }
}
