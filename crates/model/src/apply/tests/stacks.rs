use super::fixture::{ApplyFixture, spec};
use crate::ServiceId;
use crate::command::{ApplyError, Command, PlanStep};
use crate::secrets::FileContent;
use crate::service::RolloutState;
use crate::spec::{STACK_NAME_LABEL, ServiceSpec};
use crate::stack::{
    DEPLOYS_MAX, RequiredIsolation, SOURCE_BYTES_MAX, SourceFile, StackChange, StackSource,
};

const WEB: ServiceId = ServiceId(1);

fn shop_service(name: &str) -> ServiceSpec {
    ServiceSpec {
        labels: [(STACK_NAME_LABEL.to_owned(), "shop".to_owned())].into(),
        ..spec(name, &[])
    }
}

fn record(text: &str) -> Command {
    let file =
        SourceFile { name: "c".into(), content: FileContent::new(text.into()), is_included: false };
    let source = StackSource { stack: "shop".into(), files: vec![file], ..Default::default() };
    Command::ChangeStack(Box::new(StackChange::RecordDeploy {
        source,
        proposed_by: String::new(),
        unsent_services: [].into(),
    }))
}

fn require(runtime: Option<&str>) -> Command {
    let isolation =
        RequiredIsolation { runtime: runtime.map(str::to_owned), user_namespace: false };
    Command::ChangeStack(Box::new(StackChange::RequireIsolation {
        stack: "shop".into(),
        isolation,
    }))
}

fn numbers(fixture: &ApplyFixture) -> Vec<u32> {
    let deploys =
        fixture.state.deploy_history("shop").into_iter().flat_map(|history| &history.deploys);
    deploys.map(|deploy| deploy.number).collect()
}

/// An update of a service without tasks is complete at once. Returns the version of the rollout.
fn keep_updating(fixture: &mut ApplyFixture) -> u64 {
    let mut service = fixture.state.service(WEB).expect("the service exists").clone();
    let rollout = service.rollout.as_mut().expect("the service was updated");
    rollout.state = RolloutState::Running;
    let version = rollout.version;
    fixture.state.put_service(service.into());
    version
}

#[test]
fn history_is_bounded_and_ends_with_the_last_service() {
    let mut fixture = ApplyFixture::bootstrapped();
    assert!(matches!(fixture.apply(record("early")), Err(ApplyError::NotFound { .. })));
    fixture.create(WEB, shop_service("shop_web")).unwrap();
    fixture.create(ServiceId(2), shop_service("shop_db")).unwrap();
    for _ in 0..2 {
        fixture.apply(record("same")).unwrap();
        assert_eq!(numbers(&fixture), [1]);
        fixture.update(WEB, |_| {}).unwrap();
    }
    fixture.update(WEB, |spec| spec.task.container.image = "web:2".into()).unwrap();
    fixture.apply(record("same")).unwrap();
    assert_eq!(numbers(&fixture), [1, 2]);
    for number in 0..DEPLOYS_MAX {
        fixture.apply(record(&number.to_string())).unwrap();
    }
    assert_eq!(numbers(&fixture), Vec::from_iter(3..=12));
    for letter in ["a", "b", "c", "d", "e"] {
        fixture.apply(record(&letter.repeat(SOURCE_BYTES_MAX - 1))).unwrap();
    }
    assert_eq!(numbers(&fixture), [14, 15, 16, 17]);
    for (id, remaining) in [(WEB, 4), (ServiceId(2), 0)] {
        fixture.apply(Command::RemoveService { id, at_ms: 9, version: None }).unwrap();
        assert_eq!(numbers(&fixture).len(), remaining);
    }
}

#[test]
fn no_command_gives_a_service_less_than_the_required_isolation() {
    let mut fixture = ApplyFixture::bootstrapped();
    let set_runtime = |name: &'static str| {
        move |spec: &mut ServiceSpec| spec.task.container.options.runtime = Some(name.into())
    };
    fixture.create(WEB, shop_service("shop_web")).unwrap();
    assert!(matches!(fixture.apply(require(Some("crun"))), Err(ApplyError::NotNow(_))));
    fixture.update(WEB, set_runtime("crun")).unwrap();
    // The unfinished update could still roll back by itself.
    keep_updating(&mut fixture);
    assert!(matches!(fixture.apply(require(Some("crun"))), Err(ApplyError::NotNow(_))));
    let finished = crate::Service { rollout: None, ..fixture.state.service(WEB).unwrap().clone() };
    let version = finished.version;
    fixture.state.put_service(finished.into());
    fixture.apply(require(Some("crun"))).unwrap();

    let rollback = Command::RollBackService { id: WEB, version, to: Some(1), at_ms: 9 };
    for refused in [
        fixture.create(ServiceId(2), shop_service("shop_db")),
        fixture.update(WEB, set_runtime("runc")),
        fixture.apply(rollback.clone()),
    ] {
        assert!(refused.unwrap_err().to_string().contains("requires `runtime: crun`"));
    }
    fixture.create(ServiceId(3), spec("other", &[])).unwrap();
    fixture.apply(require(None)).unwrap();
    fixture.apply(rollback).unwrap();
}

#[test]
fn failed_update_that_moved_a_service_into_the_stack_pauses() {
    let mut fixture = ApplyFixture::bootstrapped();
    fixture.apply(require(Some("crun"))).unwrap();
    fixture.create(WEB, spec("web", &[])).unwrap();
    let join = |spec: &mut ServiceSpec| {
        spec.labels = shop_service("web").labels;
        spec.task.container.options.runtime = Some("crun".into());
    };
    fixture.update(WEB, join).unwrap();
    let version = keep_updating(&mut fixture);
    assert!(fixture.apply_step(PlanStep::RollBack {
        service: WEB,
        version,
        message: "failed".into()
    }));
    let service = fixture.state.service(WEB).unwrap();
    assert_eq!(
        (service.revision, service.rollout.as_ref().unwrap().state),
        (2, RolloutState::Paused)
    );
}
