//! Tests of secrets and configs: versions, automatic updates of services, and rollbacks.

use super::fixture::{ApplyFixture, WEB, new_task, spec};
use crate::ClusterVersion;
use crate::command::{ApplyError, ApplyReply, Command, PlanStep};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::secrets::template::{TemplateContext, render};
use crate::secrets::{FileContent, FileKind, FileReference};
use crate::spec::{ServiceMode, ServiceSpec};
use crate::task::DesiredState;
use crate::testing::min_reader_version;

const SECRET_NAME: &str = "password";

fn create_secret(fixture: &mut ApplyFixture, text: &str) -> Result<ApplyReply, ApplyError> {
    create_file(fixture, FileKind::Secret, SECRET_NAME, text)
}

fn create_file(
    fixture: &mut ApplyFixture,
    kind: FileKind,
    name: &str,
    text: &str,
) -> Result<ApplyReply, ApplyError> {
    fixture.apply(Command::CreateFile {
        kind,
        name: name.into(),
        labels: [].into(),
        template: kind == FileKind::Config,
        content: FileContent::new(text.into()),
        at_ms: 1,
    })
}

fn update_secret(
    fixture: &mut ApplyFixture,
    text: &str,
    roll: bool,
) -> Result<ApplyReply, ApplyError> {
    let content = FileContent::new(text.into());
    let (kind, name) = (FileKind::Secret, SECRET_NAME.into());
    fixture.apply(Command::UpdateFile { kind, name, content, roll, at_ms: 2 })
}

fn remove_secret(fixture: &mut ApplyFixture) -> Result<ApplyReply, ApplyError> {
    fixture.apply(Command::RemoveFile { kind: FileKind::Secret, name: SECRET_NAME.into() })
}

/// Returns an edit that mounts the secret pinned to `version`. With 0, the service follows the newest version.
fn use_version(version: u32) -> impl Fn(&mut ServiceSpec) {
    move |spec| {
        spec.task.container.options.files = vec![FileReference {
            kind: FileKind::Secret,
            name: SECRET_NAME.into(),
            version,
            file: 0,
            pinned: version > 0,
            target: "/run/secrets/password".into(),
            variable: String::new(),
            uid: 0,
            gid: 0,
            mode: 0o444,
            writable: false,
        }];
    }
}

/// Returns the content that new tasks of a service receive.
fn content(fixture: &ApplyFixture, service: ServiceId) -> String {
    let service = fixture.state.service(service).expect("known");
    let reference = &service.spec.task.container.options.files[0];
    let file = fixture.state.file(reference.kind, &reference.name).expect("known");
    assert_eq!(reference.file, file.id);
    String::from_utf8_lossy(file.contents[&reference.version].expose()).into_owned()
}

fn roll_back(fixture: &mut ApplyFixture, id: ServiceId) -> Result<ApplyReply, ApplyError> {
    let version = fixture.state.service(id).expect("known").version;
    fixture.apply(Command::RollBackService { id, version, to: None, at_ms: 9 })
}

#[test]
fn new_version_creates_revision_and_rollback_restores_content() {
    let mut fixture = ApplyFixture::with_web_service();
    let refusal = fixture.update(WEB, use_version(0)).expect_err("the secret does not exist yet");
    assert!(matches!(refusal, ApplyError::NotFound { .. }));
    create_secret(&mut fixture, "one").expect("created");
    assert!(matches!(create_secret(&mut fixture, "x"), Err(ApplyError::NameTaken { .. })));
    fixture.update(WEB, use_version(0)).expect("updated");
    let revision = |fixture: &ApplyFixture| fixture.state.service(WEB).expect("known").revision;
    let before = revision(&fixture);
    update_secret(&mut fixture, "two", true).expect("updated");
    assert_eq!((content(&fixture, WEB).as_str(), revision(&fixture)), ("two", before + 1));
    update_secret(&mut fixture, "two", true).expect("the same bytes");
    assert_eq!(revision(&fixture), before + 1, "identical content creates no revision");
    roll_back(&mut fixture, WEB).expect("rolled back");
    assert_eq!(content(&fixture, WEB), "one");
    fixture.update(WEB, |spec| spec.task.container.image = "b".into()).expect("updated");
    assert_eq!(content(&fixture, WEB), "one", "an unrelated update keeps the version");
    update_secret(&mut fixture, "three", false).expect("updated");
    assert_eq!(content(&fixture, WEB), "one", "services are not updated without `roll`");
    fixture.update(WEB, use_version(0)).expect("updated");
    assert_eq!(content(&fixture, WEB), "three");
}

#[test]
fn writable_secret_requires_version_0_4() {
    let mut fixture = ApplyFixture::with_web_service();
    create_secret(&mut fixture, "one").expect("created");
    let mut service_spec = spec("keys", &[]);
    use_version(0)(&mut service_spec);
    service_spec.task.container.options.files[0].writable = true;
    let command = Command::create_service(ServiceId(201), service_spec.into(), 3);
    fixture.apply(command).expect("created");
    assert_eq!(min_reader_version(&fixture.state), ClusterVersion::V0_4);
}

#[test]
fn pinned_services_and_jobs_keep_their_version() {
    let mut fixture = ApplyFixture::with_web_service();
    create_secret(&mut fixture, "one").expect("created");
    let (pinned, job) = (ServiceId(201), ServiceId(202));
    let mut service_spec = spec("pinned", &[]);
    use_version(1)(&mut service_spec);
    fixture.create(pinned, service_spec).expect("created");
    let mut service_spec = spec("job", &[]);
    use_version(0)(&mut service_spec);
    service_spec.mode = ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    fixture.create(job, service_spec).expect("created");
    update_secret(&mut fixture, "two", true).expect("updated");
    for service in [pinned, job] {
        assert_eq!(content(&fixture, service), "one");
    }
    fixture.update(WEB, use_version(7)).expect_err("there is no such version");
}

#[test]
fn used_secret_is_protected_and_recreated_secret_is_distinct() {
    let mut fixture = ApplyFixture::with_web_service();
    create_secret(&mut fixture, "one").expect("created");
    fixture.update(WEB, use_version(0)).expect("updated");
    let refusal = remove_secret(&mut fixture).expect_err("the secret is in use").to_string();
    assert!(refusal.contains("secret `password` is used by web"), "{refusal}");
    fixture.update(WEB, |spec| spec.task.container.options.files.clear()).expect("updated");
    remove_secret(&mut fixture).expect("the secret is unused");
    assert!(remove_secret(&mut fixture).is_err());
    create_secret(&mut fixture, "other").expect("created");
    let refusal = roll_back(&mut fixture, WEB).expect_err("the secret was removed").to_string();
    assert!(refusal.contains("used secret `password@1`, which was removed"), "{refusal}");
}

#[test]
fn template_may_reference_only_its_services_inputs() {
    let mut fixture = ApplyFixture::with_web_service();
    let refusal =
        create_file(&mut fixture, FileKind::Config, "conf", "{{if}}").expect_err("no conditionals");
    assert!(refusal.to_string().contains("line 1"), "{refusal}");
    let text =
        "slot={{.Task.Slot}} zone={{.Node.Labels.zone}} pw={{secret \"password\"}} {{env \"A\"}}";
    create_file(&mut fixture, FileKind::Config, "conf", text).expect("created");
    create_secret(&mut fixture, "one").expect("created");
    let configure = |with_secret: bool, with_env: bool| {
        move |spec: &mut ServiceSpec| {
            use_version(0)(spec);
            let container = &mut spec.task.container;
            let secret_reference = container.options.files[0].clone();
            container.options.files[0].kind = FileKind::Config;
            container.options.files[0].name = "conf".into();
            container.options.files[0].target = "/conf".into();
            container.options.files.extend(with_secret.then_some(secret_reference));
            container.env =
                with_env.then(|| ("A".to_owned(), "1".to_owned())).into_iter().collect();
        }
    };
    for (with_secret, with_env, missing) in
        [(false, true, "--secret password"), (true, false, "--env A=")]
    {
        let refusal =
            fixture.update(WEB, configure(with_secret, with_env)).expect_err(missing).to_string();
        assert!(refusal.contains(missing), "{refusal}");
    }
    fixture.update(WEB, configure(true, true)).expect("all references exist");
    let revision = fixture.state.service(WEB).expect("known").revision;
    let tasks = vec![new_task(7, DesiredState::Running)];
    let create = PlanStep::CreateTasks { service: WEB, revision, base: TaskId(1), tasks };
    assert!(fixture.apply_step(create));
    let state = &fixture.state;
    let (service, task) = (state.service(WEB).expect("known"), fixture.task(1));
    let node = state.node(NodeId(1)).expect("known");
    let content = &state.file(FileKind::Config, "conf").expect("known").contents[&1];
    let rendered =
        render(content.expose(), TemplateContext { state, service, task, node }).expect("rendered");
    assert_eq!(String::from_utf8_lossy(&rendered), "slot=7 zone= pw=one 1");
}

#[test]
fn unreferenced_versions_are_pruned() {
    let mut fixture = ApplyFixture::with_web_service();
    create_secret(&mut fixture, "0").expect("created");
    for number in 1..9 {
        update_secret(&mut fixture, &number.to_string(), true).expect("updated");
    }
    let versions = fixture.state.file(FileKind::Secret, SECRET_NAME).expect("known").contents.len();
    assert_eq!(versions, 1, "only the newest version is kept");
    let long = "x".repeat(FileKind::Secret.bytes_max() + 1);
    for text in ["", &long] {
        assert!(matches!(update_secret(&mut fixture, text, true), Err(ApplyError::Invalid(_))));
    }
}

#[test]
fn label_change_creates_no_version() {
    let mut fixture = ApplyFixture::with_web_service();
    let label = |fixture: &mut ApplyFixture, key: &str| {
        let (kind, name, labels) =
            (FileKind::Secret, SECRET_NAME.into(), [(key.into(), "a".into())].into());
        fixture.apply(Command::LabelFile { kind, name, labels, at_ms: 2 })
    };
    assert!(matches!(label(&mut fixture, "team"), Err(ApplyError::NotFound { .. })));
    create_secret(&mut fixture, "one").unwrap();
    label(&mut fixture, "team").unwrap();
    assert!(matches!(label(&mut fixture, "a b"), Err(ApplyError::Invalid(_))));
    let file = fixture.state.file(FileKind::Secret, SECRET_NAME).unwrap();
    assert_eq!(
        (file.labels["team"].as_str(), file.newest_version(), file.updated_at_ms),
        ("a", 1, 2)
    );
}

/// Compares the state's indexes of secret versions with a scan of all services, after each step of every sequence of
/// four commands.
#[test]
fn version_indexes_match_a_full_scan() {
    for sequence in 0..4_u32.pow(4) {
        let mut fixture = ApplyFixture::with_web_service();
        create_secret(&mut fixture, "first").expect("created");
        for step in 0..4 {
            match sequence / 4_u32.pow(step) % 4 {
                0 => drop(update_secret(&mut fixture, &format!("rolled {step}"), true)),
                1 => drop(update_secret(&mut fixture, &format!("stored {step}"), false)),
                2 if fixture.state.service(WEB).is_some() => {
                    drop(fixture.update(WEB, use_version(0)))
                }
                _ => {
                    drop(fixture.apply(Command::RemoveService { id: WEB, at_ms: 3, version: None }))
                }
            }
            let state = &fixture.state;
            let file = state.file(FileKind::Secret, SECRET_NAME).expect("known");
            let revisions = state.services().flat_map(|service| service.revisions.values());
            let used = revisions.flat_map(|revision| &revision.task.container.options.files);
            let used: Vec<u32> = used.map(|reference| reference.version).collect();
            assert!(used.iter().all(|version| file.contents.contains_key(version)));
            let unused = file
                .contents
                .keys()
                .filter(|number| **number != file.newest_version() && !used.contains(number));
            assert!(unused.eq(state.unreferenced_versions().map(|((_, version), ..)| version)));
            let bytes: usize = file.contents.values().map(|content| content.expose().len()).sum();
            assert_eq!(state.file_bytes(), bytes);
            assert_eq!(crate::State::from(state.tables.clone()), *state);
        }
    }
}
