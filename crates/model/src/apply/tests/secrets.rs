//! Secrets and configs: versions, those who follow them, and those who went back.

use super::fixture::{Fixture, WEB, new_task, spec};
use crate::ClusterVersion;
use crate::command::{Change, Command, Refusal, Reply};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::secrets::template::{TemplateReader, fill};
use crate::secrets::{Content, FileKind, FileUse};
use crate::spec::{Mode, ServiceSpec};
use crate::task::Desired;
use crate::testing::oldest_reader;

const NAME: &str = "password";

fn create(fixture: &mut Fixture, text: &str) -> Result<Reply, Refusal> {
    create_as(fixture, FileKind::Secret, NAME, text)
}

fn create_as(
    fixture: &mut Fixture,
    kind: FileKind,
    name: &str,
    text: &str,
) -> Result<Reply, Refusal> {
    fixture.apply(Command::CreateFile {
        kind,
        name: name.into(),
        labels: [].into(),
        template: kind == FileKind::Config,
        content: Content::new(text.into()),
        at_ms: 1,
    })
}

fn update(fixture: &mut Fixture, text: &str, roll: bool) -> Result<Reply, Refusal> {
    let content = Content::new(text.into());
    let (kind, name) = (FileKind::Secret, NAME.into());
    fixture.apply(Command::UpdateFile { kind, name, content, roll, at_ms: 2 })
}

fn remove(fixture: &mut Fixture) -> Result<Reply, Refusal> {
    fixture.apply(Command::RemoveFile { kind: FileKind::Secret, name: NAME.into() })
}

fn uses(version: u32) -> impl Fn(&mut ServiceSpec) {
    move |spec| {
        spec.task.container.options.files = vec![FileUse {
            kind: FileKind::Secret,
            name: NAME.into(),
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

/// The bytes that new tasks of a service get.
fn content(fixture: &Fixture, service: ServiceId) -> String {
    let service = fixture.state.service(service).expect("known");
    let using = &service.spec.task.container.options.files[0];
    let file = fixture.state.file(using.kind, &using.name).expect("known");
    assert_eq!(using.file, file.id);
    String::from_utf8_lossy(file.contents[&using.version].expose()).into_owned()
}

fn roll_back(fixture: &mut Fixture, id: ServiceId) -> Result<Reply, Refusal> {
    let version = fixture.state.service(id).expect("known").version;
    fixture.apply(Command::RollBackService { id, version, to: None, at_ms: 9 })
}

#[test]
fn a_new_version_is_a_new_revision_and_a_rollback_brings_the_old_bytes() {
    let mut fixture = Fixture::web();
    let refusal = fixture.update(WEB, uses(0)).expect_err("there is none yet");
    assert!(matches!(refusal, Refusal::NotFound { .. }));
    create(&mut fixture, "one").expect("created");
    assert!(matches!(create(&mut fixture, "x"), Err(Refusal::NameTaken { .. })));
    fixture.update(WEB, uses(0)).expect("updated");
    let revision = |fixture: &Fixture| fixture.state.service(WEB).expect("known").revision;
    let before = revision(&fixture);
    update(&mut fixture, "two", true).expect("updated");
    assert_eq!((content(&fixture, WEB).as_str(), revision(&fixture)), ("two", before + 1));
    update(&mut fixture, "two", true).expect("the same bytes");
    assert_eq!(revision(&fixture), before + 1, "change nothing");
    roll_back(&mut fixture, WEB).expect("rolled back");
    assert_eq!(content(&fixture, WEB), "one");
    fixture.update(WEB, |spec| spec.task.container.image = "b".into()).expect("updated");
    assert_eq!(content(&fixture, WEB), "one", "nobody asked for the other one");
    update(&mut fixture, "three", false).expect("updated");
    assert_eq!(content(&fixture, WEB), "one", "it was told to stay");
    fixture.update(WEB, uses(0)).expect("updated");
    assert_eq!(content(&fixture, WEB), "three");
}

#[test]
fn writable_secret_is_accepted_and_kept_from_older_managers() {
    let mut fixture = Fixture::web();
    create(&mut fixture, "one").expect("created");
    let mut wanted = spec("keys", &[]);
    uses(0)(&mut wanted);
    wanted.task.container.options.files[0].writable = true;
    let command = Command::create_service(ServiceId(201), wanted.into(), 3);
    assert_eq!(command.min_version(), ClusterVersion::V0_4);
    fixture.apply(command).expect("created");
    assert_eq!(oldest_reader(&fixture.state), ClusterVersion::V0_4);
}

#[test]
fn who_names_a_version_keeps_it_and_jobs_do_not_run_again() {
    let mut fixture = Fixture::web();
    create(&mut fixture, "one").expect("created");
    let (pinned, job) = (ServiceId(201), ServiceId(202));
    let mut one = spec("pinned", &[]);
    uses(1)(&mut one);
    fixture.create(pinned, one).expect("created");
    let mut one = spec("job", &[]);
    uses(0)(&mut one);
    one.mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    fixture.create(job, one).expect("created");
    update(&mut fixture, "two", true).expect("updated");
    for service in [pinned, job] {
        assert_eq!(content(&fixture, service), "one");
    }
    fixture.update(WEB, uses(7)).expect_err("there is no such version");
}

#[test]
fn what_a_service_uses_stays_and_another_file_is_never_taken_for_it() {
    let mut fixture = Fixture::web();
    create(&mut fixture, "one").expect("created");
    fixture.update(WEB, uses(0)).expect("updated");
    let refusal = remove(&mut fixture).expect_err("it is used").to_string();
    assert!(refusal.contains("secret `password` is used by web"), "{refusal}");
    fixture.update(WEB, |spec| spec.task.container.options.files.clear()).expect("updated");
    remove(&mut fixture).expect("nobody uses it");
    assert!(remove(&mut fixture).is_err());
    create(&mut fixture, "other").expect("created");
    let refusal = roll_back(&mut fixture, WEB).expect_err("the bytes are gone").to_string();
    assert!(refusal.contains("used secret `password@1`, which was removed"), "{refusal}");
}

#[test]
fn a_template_names_only_what_its_service_has() {
    let mut fixture = Fixture::web();
    let refusal = create_as(&mut fixture, FileKind::Config, "conf", "{{if}}").expect_err("logic");
    assert!(refusal.to_string().contains("line 1"), "{refusal}");
    let text =
        "slot={{.Task.Slot}} zone={{.Node.Labels.zone}} pw={{secret \"password\"}} {{env \"A\"}}";
    create_as(&mut fixture, FileKind::Config, "conf", text).expect("created");
    create(&mut fixture, "one").expect("created");
    let with = |secret: bool, env: bool| {
        move |spec: &mut ServiceSpec| {
            uses(0)(spec);
            let container = &mut spec.task.container;
            let secret_use = container.options.files[0].clone();
            container.options.files[0].kind = FileKind::Config;
            container.options.files[0].name = "conf".into();
            container.options.files[0].target = "/conf".into();
            container.options.files.extend(secret.then_some(secret_use));
            container.env = env.then(|| ("A".to_owned(), "1".to_owned())).into_iter().collect();
        }
    };
    for (secret, env, missing) in [(false, true, "--secret password"), (true, false, "--env A=")] {
        let refusal = fixture.update(WEB, with(secret, env)).expect_err(missing).to_string();
        assert!(refusal.contains(missing), "{refusal}");
    }
    fixture.update(WEB, with(true, true)).expect("it has all");
    let revision = fixture.state.service(WEB).expect("known").revision;
    let tasks = vec![new_task(7, Desired::Running)];
    let create = Change::CreateTasks { service: WEB, revision, base: TaskId(1), tasks };
    assert!(fixture.change(create));
    let state = &fixture.state;
    let (service, task) = (state.service(WEB).expect("known"), fixture.task(1));
    let node = state.node(NodeId(1)).expect("known");
    let content = &state.file(FileKind::Config, "conf").expect("known").contents[&1];
    let filled =
        fill(content.expose(), TemplateReader { state, service, task, node }).expect("all there");
    assert_eq!(String::from_utf8_lossy(&filled), "slot=7 zone= pw=one 1");
}

#[test]
fn versions_that_no_revision_names_are_forgotten() {
    let mut fixture = Fixture::web();
    create(&mut fixture, "0").expect("created");
    for number in 1..9 {
        update(&mut fixture, &number.to_string(), true).expect("updated");
    }
    let kept = fixture.state.file(FileKind::Secret, NAME).expect("known").contents.len();
    assert_eq!(kept, 1, "the newest");
    let long = "x".repeat(FileKind::Secret.bytes_max() + 1);
    for text in ["", &long] {
        assert!(matches!(update(&mut fixture, text, true), Err(Refusal::Invalid(_))));
    }
}

#[test]
fn new_labels_make_no_new_version() {
    let mut fixture = Fixture::web();
    let label = |fixture: &mut Fixture, key: &str| {
        let (kind, name, labels) =
            (FileKind::Secret, NAME.into(), [(key.into(), "a".into())].into());
        fixture.apply(Command::LabelFile { kind, name, labels, at_ms: 2 })
    };
    assert!(matches!(label(&mut fixture, "team"), Err(Refusal::NotFound { .. })));
    create(&mut fixture, "one").unwrap();
    label(&mut fixture, "team").unwrap();
    assert!(matches!(label(&mut fixture, "a b"), Err(Refusal::Invalid(_))));
    let file = fixture.state.file(FileKind::Secret, NAME).unwrap();
    assert_eq!((file.labels["team"].as_str(), file.newest(), file.updated_at_ms), ("a", 1, 2));
}

/// Compares the indexes with a scan of all services after each step of every short sequence of commands.
#[test]
fn indexes_of_versions_agree_with_a_full_scan() {
    for sequence in 0..4_u32.pow(4) {
        let mut fixture = Fixture::web();
        create(&mut fixture, "first").expect("created");
        for step in 0..4 {
            match sequence / 4_u32.pow(step) % 4 {
                0 => drop(update(&mut fixture, &format!("rolled {step}"), true)),
                1 => drop(update(&mut fixture, &format!("stored {step}"), false)),
                2 if fixture.state.service(WEB).is_some() => drop(fixture.update(WEB, uses(0))),
                _ => {
                    drop(fixture.apply(Command::RemoveService { id: WEB, at_ms: 3, version: None }))
                }
            }
            let state = &fixture.state;
            let file = state.file(FileKind::Secret, NAME).expect("known");
            let revisions = state.services().flat_map(|service| service.revisions.values());
            let used = revisions.flat_map(|revision| &revision.task.container.options.files);
            let used: Vec<u32> = used.map(|using| using.version).collect();
            assert!(used.iter().all(|version| file.contents.contains_key(version)));
            let unused =
                file.contents.keys().filter(|it| **it != file.newest() && !used.contains(it));
            assert!(unused.eq(state.unreferenced_versions().map(|((_, version), ..)| version)));
            let bytes: usize = file.contents.values().map(|content| content.expose().len()).sum();
            assert_eq!(state.file_bytes(), bytes);
            assert_eq!(crate::State::from(state.tables.clone()), *state);
        }
    }
}
