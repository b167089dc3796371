//! Tests of the rights check, on a cluster with the stacks `shop` and `blog`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{
    Allowance, Denial, Reach, Rights, UserRole, check_command, check_commands, check_exec,
};
use crate::apply::tests::fixture::ApplyFixture;
use crate::command::{Command, NewTask, NewVolume, PlanStep, ServiceChange, ServiceWrite};
use crate::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::ingress::{IngressChange, Route, RoutingSpec};
use crate::network::NetworkSpec;
use crate::node::{NodeAvailability, NodeSpec};
use crate::secrets::{FileContent, FileKind, FileReference};
use crate::spec::{
    AttachmentSpec, ContainerOptions, DOCKER_API_LABEL, DockerSocket, Mount, MountKind, PortSpec,
    STACK_NAME_LABEL, ServiceMode, ServiceSpec,
};
use crate::task::TaskReason;
use crate::testing;
use crate::user::{User, UserChange};
use crate::volume::VolumeSpec;

const SHOP_WEB: ServiceId = ServiceId(1);
const BLOG_WEB: ServiceId = ServiceId(2);
const NEW: ServiceId = ServiceId(3);

type Edit = fn(&mut ServiceSpec);

fn labels(stack: &str) -> BTreeMap<String, String> {
    [(STACK_NAME_LABEL.to_owned(), stack.to_owned())].into()
}

fn spec(stack: &str, name: &str) -> ServiceSpec {
    let mut spec = ServiceSpec { labels: labels(stack), ..testing::service(name, 2) };
    join(&mut spec, &format!("{stack}_default"));
    spec
}

fn options(spec: &mut ServiceSpec) -> &mut ContainerOptions {
    &mut spec.task.container.options
}

fn join(spec: &mut ServiceSpec, network: &str) {
    options(spec).networks = vec![AttachmentSpec { network: network.into(), aliases: Vec::new() }];
}

fn mount(spec: &mut ServiceSpec, kind: MountKind) {
    spec.task.container.mounts = vec![Mount { kind, target: "/data".into(), read_only: true }];
}

fn bind(spec: &mut ServiceSpec, source: &str) {
    mount(spec, MountKind::Bind { source: source.into() });
}

fn use_file(spec: &mut ServiceSpec, kind: FileKind, name: &str) {
    options(spec).files = vec![FileReference {
        kind,
        name: name.into(),
        version: 0,
        file: 0,
        pinned: false,
        target: "/run/file".into(),
        variable: String::new(),
        uid: 0,
        gid: 0,
        mode: 0o444,
        writable: false,
    }];
}

fn create_network(id: u64, stack: &str, name: &str) -> Command {
    let spec = NetworkSpec { name: name.into(), labels: labels(stack), ..NetworkSpec::default() };
    Command::CreateNetwork {
        id: NetworkId(id),
        spec,
        pool: "10.192.0.0/10".parse().unwrap(),
        at_ms: 1,
    }
}

fn create_file(kind: FileKind, stack: &str, name: &str) -> Command {
    let content = FileContent::new("first".into());
    Command::CreateFile {
        kind,
        name: name.into(),
        labels: labels(stack),
        template: false,
        content,
        at_ms: 1,
    }
}

fn update_secret(name: &str) -> Command {
    let content = FileContent::new("second".into());
    Command::UpdateFile { kind: FileKind::Secret, name: name.into(), content, roll: true, at_ms: 2 }
}

fn volume_spec(stack: &str, options: &[(&str, &str)]) -> VolumeSpec {
    let options =
        options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    VolumeSpec { labels: labels(stack), options, ..VolumeSpec::default() }
}

fn create_volume(name: &str, spec: VolumeSpec) -> Command {
    Command::CreateVolume { name: name.into(), spec, from: None, at_ms: 1 }
}

fn create(spec: ServiceSpec) -> Command {
    Command::create_service(NEW, Arc::new(spec), 3)
}

/// Each stack has a network, a secret, a config, a volume and a service.
fn cluster() -> ApplyFixture {
    let mut fixture = ApplyFixture::bootstrapped();
    fixture.join_node(NodeId(1));
    for (id, stack) in [(SHOP_WEB, "shop"), (BLOG_WEB, "blog")] {
        fixture.apply(create_network(10 + id.0, stack, &format!("{stack}_default"))).unwrap();
        fixture.apply(create_file(FileKind::Secret, stack, &format!("{stack}_key"))).unwrap();
        fixture.apply(create_file(FileKind::Config, stack, &format!("{stack}_conf"))).unwrap();
        fixture.apply(create_volume(&format!("{stack}_data"), volume_spec(stack, &[]))).unwrap();
        fixture.create(id, spec(stack, &format!("{stack}_web"))).unwrap();
    }
    fixture
}

fn shop_rights(role: UserRole, allowed: &[&str]) -> Rights {
    let allowed = allowed.iter().map(|text| text.parse().unwrap()).collect();
    Rights { stacks: ["shop".to_owned()].into(), allowed, ..Rights::unlimited(role) }
}

fn deployer(allowed: &[&str]) -> Rights {
    shop_rights(UserRole::Deployer, allowed)
}

impl ApplyFixture {
    fn edited(&self, id: ServiceId, edit: impl FnOnce(&mut ServiceSpec)) -> Command {
        let service = self.state.service(id).unwrap();
        let mut spec = ServiceSpec::clone(&service.spec);
        edit(&mut spec);
        Command::update_service(id, service.version, Arc::new(spec), 4)
    }

    fn permits(&self, rights: &Rights, command: &Command) -> bool {
        check_command(&self.state, rights, command).is_empty()
    }
}

/// Returns the reaches that the denials name. Any other denial fails the test.
fn missing(denials: BTreeSet<Denial>) -> BTreeSet<Reach> {
    let reach = |denial| match denial {
        Denial::NotAllowed { reach, .. } => reach,
        other => panic!("unexpected {other:?}"),
    };
    denials.into_iter().map(reach).collect()
}

/// Returns each way in which a user can give the edit to a service of `shop`, with the state in which it is tried.
fn attempts(edit: Edit) -> Vec<(&'static str, ApplyFixture, Command)> {
    let mut new = spec("shop", "shop_new");
    edit(&mut new);
    let change = ServiceChange::Create { id: NEW, spec: Arc::new(new.clone()) };
    let queued =
        Command::from(ServiceWrite { after: Some(Vec::new()), ..ServiceWrite::new(change, 3) });
    vec![
        ("create", cluster(), create(new)),
        ("update", cluster(), cluster().edited(SHOP_WEB, edit)),
        ("queue", cluster(), queued),
    ]
}

const ALLOWABLE: [(&str, Edit); 11] = [
    ("port=80", |spec| spec.ports = vec![PortSpec::new(80, 8080)]),
    ("port=81", |spec| spec.task.host_ports = vec![PortSpec::new(81, 8080)]),
    ("network=blog_default", |spec| join(spec, "blog_default")),
    ("network=default", |spec| options(spec).networks.clear()),
    ("secret=blog_key", |spec| use_file(spec, FileKind::Secret, "blog_key")),
    ("config=blog_conf", |spec| use_file(spec, FileKind::Config, "blog_conf")),
    ("volume=blog_data", |spec| mount(spec, MountKind::Volume { name: "blog_data".into() })),
    ("bind=/srv/db", |spec| bind(spec, "/srv/db")),
    ("cap=NET_ADMIN", |spec| options(spec).cap_add = vec!["NET_ADMIN".into()]),
    ("device=/dev/fuse", |spec| options(spec).devices = vec!["/dev/fuse:/dev/null:rw".into()]),
    ("priority=51", |spec| spec.priority = 51),
];

const ADMIN_ONLY: [Edit; 9] = [
    |spec| options(spec).privileged = true,
    |spec| join(spec, "host"),
    |spec| join(spec, "service:blog_web"),
    |spec| {
        options(spec).docker_socket =
            Some(DockerSocket { target: "/docker.sock".into(), read_only: true })
    },
    |spec| drop(spec.labels.insert(DOCKER_API_LABEL.into(), "read".into())),
    |spec| options(spec).security_opts = vec!["seccomp=unconfined".into()],
    |spec| options(spec).oom_score_adj = -1,
    |spec| bind(spec, "/srv/{{.Node.Hostname}}"),
    |spec| drop(spec.task.container.labels.insert("cluster.task".into(), "1".into())),
];

#[test]
fn each_reach_needs_exactly_its_allowance() {
    for (allowance, edit) in ALLOWABLE {
        let expected = BTreeSet::from([Reach::Allowable(allowance.parse().unwrap())]);
        for (way, fixture, command) in attempts(edit) {
            assert_eq!(
                missing(check_command(&fixture.state, &deployer(&[]), &command)),
                expected,
                "{way}"
            );
            assert!(fixture.permits(&deployer(&[allowance]), &command), "{way} with {allowance}");
        }
    }
}

#[test]
fn no_allowance_permits_the_reaches_of_admins() {
    let rights = deployer(&ALLOWABLE.map(|(allowance, _)| allowance));
    for (number, edit) in ADMIN_ONLY.into_iter().enumerate() {
        for (way, fixture, command) in attempts(edit) {
            let missing = Vec::from_iter(missing(check_command(&fixture.state, &rights, &command)));
            assert!(matches!(missing[..], [Reach::AdminOnly(_)]), "{way} {number}: {missing:?}");
            assert!(fixture.permits(&Rights::ADMIN, &command));
        }
    }
}

#[test]
fn deployer_needs_no_allowance_within_the_stack() {
    let edits: [Edit; 6] = [
        |spec| use_file(spec, FileKind::Secret, "shop_key"),
        |spec| mount(spec, MountKind::Volume { name: "shop_data".into() }),
        |spec| join(spec, "service:shop_db"),
        |spec| join(spec, "none"),
        |spec| spec.ports = vec![PortSpec::new(0, 8080)],
        |spec| options(spec).security_opts = vec!["no-new-privileges=true".into()],
    ];
    for (way, fixture, command) in edits.into_iter().flat_map(attempts) {
        assert_eq!(
            check_command(&fixture.state, &deployer(&[]), &command),
            BTreeSet::new(),
            "{way}"
        );
    }
}

#[test]
fn bind_allowance_is_exact_and_route_allowance_includes_lower_paths() {
    let fixture = cluster();
    let rights = deployer(&["bind=/srv/db", "route=Shop.example.com/api/"]);
    for source in ["/srv/db/link", "/srv/db/..", "/srv"] {
        assert!(
            !fixture.permits(&rights, &fixture.edited(SHOP_WEB, |spec| bind(spec, source))),
            "{source}"
        );
    }
    for (path, is_permitted) in [("/api", true), ("/api/v2", true), ("/apix", false), ("", false)] {
        let routes = vec![Route { path: path.into(), ..Route::new("shop.example.com") }];
        let Command::WriteService(mut write) = fixture.edited(SHOP_WEB, |_| ()) else {
            unreachable!()
        };
        write.routing = Some(RoutingSpec { routes, scaling: None });
        assert_eq!(fixture.permits(&rights, &Command::WriteService(write)), is_permitted, "{path}");
    }
}

#[test]
fn dns_challenge_needs_an_allowance_for_the_whole_host() {
    let fixture = cluster();
    let route =
        Route { path: "/team".into(), dns_challenge: true, ..Route::new("shop.example.com") };
    let Command::WriteService(mut write) = fixture.edited(SHOP_WEB, |_| ()) else { unreachable!() };
    write.routing = Some(RoutingSpec { routes: vec![route], scaling: None });
    let command = Command::WriteService(write);
    assert!(!fixture.permits(&deployer(&["route=shop.example.com/team"]), &command));
    assert!(fixture.permits(&deployer(&["route=shop.example.com"]), &command));
}

#[test]
fn authentication_service_of_another_stack_needs_an_allowance() {
    let fixture = cluster();
    for (service, allowance, is_permitted) in
        [("shop_sso", "port=1", true), ("sso", "port=1", false), ("sso", "forward-auth=sso", true)]
    {
        let auth = crate::ingress::ForwardAuth {
            service: service.into(),
            path: "/".into(),
            ..Default::default()
        };
        let routes = vec![Route { forward_auth: Some(auth), ..Route::new("shop.example.com") }];
        let Command::WriteService(mut write) = fixture.edited(SHOP_WEB, |_| ()) else {
            unreachable!()
        };
        write.routing = Some(RoutingSpec { routes, scaling: None });
        let (rights, command) =
            (deployer(&["route=shop.example.com", allowance]), Command::WriteService(write));
        assert_eq!(fixture.permits(&rights, &command), is_permitted, "{service} {allowance}");
    }
}

#[test]
fn reach_of_one_service_blocks_changes_of_the_whole_stack() {
    let mut fixture = cluster();
    let mut database = spec("shop", "shop_db");
    bind(&mut database, "/srv/db");
    fixture.create(NEW, database).unwrap();
    let new_image = fixture.edited(SHOP_WEB, |spec| spec.task.container.image = "web:2".into());
    let remove = Command::RemoveService { id: NEW, at_ms: 5, version: None };
    for command in [new_image, remove, update_secret("shop_key")] {
        assert!(!fixture.permits(&deployer(&[]), &command), "{command:?}");
        assert!(fixture.permits(&deployer(&["bind=/srv/db"]), &command), "{command:?}");
    }
    let web = fixture.state.service(SHOP_WEB).unwrap();
    assert!(!check_exec(&fixture.state, &deployer(&[]), web, false).is_empty());
    assert!(check_exec(&fixture.state, &deployer(&["bind=/srv/db"]), web, false).is_empty());
    assert!(!check_exec(&fixture.state, &deployer(&["bind=/srv/db"]), web, true).is_empty());
}

#[test]
fn rollback_does_not_bring_back_a_reach() {
    let mut fixture = cluster();
    let mut old = spec("shop", "shop_old");
    bind(&mut old, "/etc");
    fixture.create(NEW, old).unwrap();
    fixture.update(NEW, |spec| spec.task.container.mounts.clear()).unwrap();
    let version = fixture.state.service(NEW).unwrap().version;
    let roll_back = Command::RollBackService { id: NEW, version, to: Some(1), at_ms: 5 };
    for role in [UserRole::Operator, UserRole::Deployer] {
        assert!(!fixture.permits(&shop_rights(role, &[]), &roll_back));
        assert!(fixture.permits(&shop_rights(role, &["bind=/etc"]), &roll_back));
    }
}

#[test]
fn objects_of_other_stacks_are_not_found() {
    let fixture = cluster();
    let commands = [
        fixture.edited(BLOG_WEB, |spec| spec.labels = labels("shop")),
        Command::RemoveService { id: BLOG_WEB, at_ms: 5, version: None },
        Command::RollBackService { id: BLOG_WEB, version: 0, to: None, at_ms: 5 },
        Command::RemoveNetwork { id: NetworkId(12) },
        update_secret("blog_key"),
        Command::LabelFile {
            kind: FileKind::Secret,
            name: "blog_key".into(),
            labels: labels("shop"),
            at_ms: 5,
        },
        Command::UpdateVolume { name: "blog_data".into(), spec: volume_spec("shop", &[]) },
    ];
    for command in commands {
        let denials = Vec::from_iter(check_command(
            &fixture.state,
            &deployer(&["secret=blog_key"]),
            &command,
        ));
        assert!(matches!(denials[..], [Denial::NotFound { .. }]), "{command:?}: {denials:?}");
    }
}

#[test]
fn new_object_needs_the_label_and_the_prefix_of_the_stack() {
    let mut fixture = cluster();
    let other = Rights { stacks: ["shop_eu".to_owned()].into(), ..deployer(&[]) };
    let user = User::new(NodeId(9), 1, "admin").with_rights(other);
    fixture.apply(Command::ChangeUsers(UserChange::Create { name: "eu".into(), user })).unwrap();
    let cases = [
        ("shop", "shop_x", true),
        ("shop", "x", false),
        ("shop", "shop_eu_x", false),
        ("blog", "shop_x", false),
    ];
    for (stack, name, is_permitted) in cases {
        let commands = [
            create(ServiceSpec { labels: labels(stack), ..spec("shop", name) }),
            create_network(20, stack, name),
            create_file(FileKind::Secret, stack, name),
            create_volume(name, volume_spec(stack, &[])),
        ];
        for command in commands {
            assert_eq!(fixture.permits(&deployer(&[]), &command), is_permitted, "{command:?}");
        }
    }
    assert!(
        !fixture.permits(
            &deployer(&[]),
            &fixture.edited(SHOP_WEB, |spec| spec.labels = labels("blog"))
        )
    );
}

#[test]
fn only_tmpfs_volumes_may_have_mount_options() {
    let fixture = cluster();
    let cases: [(&[(&str, &str)], bool); 4] = [
        (&[("type", "tmpfs"), ("device", "tmpfs"), ("o", "size=1m,uid=7")], true),
        (&[("type", "tmpfs"), ("device", "/etc"), ("o", "bind")], false),
        (&[("type", "tmpfs"), ("device", "tmpfs"), ("o", "size=1m,rbind")], false),
        (&[("type", "nfs"), ("device", ":/export")], false),
    ];
    for (options, is_permitted) in cases {
        let volume = NewVolume { name: "shop_v".into(), spec: volume_spec("shop", options) };
        let create_with_service = Command::from(ServiceWrite {
            volumes: vec![volume.clone()],
            ..ServiceWrite::new(
                ServiceChange::Create { id: NEW, spec: Arc::new(spec("shop", "shop_new")) },
                3,
            )
        });
        for command in [create_with_service, create_volume(&volume.name, volume.spec)] {
            assert_eq!(
                fixture.permits(&deployer(&["volume=shop_v"]), &command),
                is_permitted,
                "{options:?}"
            );
        }
    }
}

#[test]
fn secret_that_another_stack_uses_cannot_be_changed() {
    let mut fixture = cluster();
    assert!(fixture.permits(&deployer(&[]), &update_secret("shop_key")));
    fixture.update(BLOG_WEB, |spec| use_file(spec, FileKind::Secret, "shop_key")).unwrap();
    assert!(!fixture.permits(&deployer(&[]), &update_secret("shop_key")));
}

#[test]
fn each_change_has_its_lowest_role() {
    let fixture = cluster();
    let drain = NodeSpec { availability: NodeAvailability::Drain, ..NodeSpec::default() };
    let relabel = NodeSpec { labels: labels("shop"), ..NodeSpec::default() };
    let update_node = |spec| Command::UpdateNode { id: NodeId(1), version: 0, spec, at_ms: 5 };
    let pause =
        IngressChange::Pause { host: "shop.example.com".into(), message: Some(String::new()) };
    let cases = [
        (
            fixture.edited(SHOP_WEB, |spec| spec.mode = ServiceMode::Replicated { replicas: 9 }),
            UserRole::Operator,
        ),
        (fixture.edited(SHOP_WEB, |spec| spec.task.force_update += 1), UserRole::Operator),
        (
            Command::RollBackService { id: SHOP_WEB, version: 0, to: None, at_ms: 5 },
            UserRole::Operator,
        ),
        (Command::ChangeIngress(pause), UserRole::Operator),
        (
            fixture.edited(SHOP_WEB, |spec| spec.task.container.image = "web:2".into()),
            UserRole::Deployer,
        ),
        (
            fixture.edited(SHOP_WEB, |spec| drop(spec.labels.insert("a".into(), "b".into()))),
            UserRole::Deployer,
        ),
        (Command::RemoveService { id: SHOP_WEB, at_ms: 5, version: None }, UserRole::Deployer),
        (update_secret("shop_key"), UserRole::Deployer),
        (Command::RemoveVolume { name: "shop_data".into(), at_ms: 5 }, UserRole::Admin),
        (Command::ChangeUsers(UserChange::Revoke { name: "anna".into() }), UserRole::Admin),
        (update_node(drain.clone()), UserRole::Admin),
    ];
    for (command, lowest) in cases {
        for role in UserRole::ALL {
            let rights =
                if role == UserRole::Admin { Rights::ADMIN } else { shop_rights(role, &[]) };
            assert_eq!(fixture.permits(&rights, &command), role >= lowest, "{role}: {command:?}");
        }
    }
    assert!(fixture.permits(&Rights::unlimited(UserRole::Operator), &update_node(drain)));
    assert!(!fixture.permits(&Rights::unlimited(UserRole::Operator), &update_node(relabel)));
}

#[test]
fn series_of_commands_names_everything_that_is_missing() {
    let mut database = spec("shop", "shop_db");
    bind(&mut database, "/srv/db");
    join(&mut database, "shop_back");
    let fixture = cluster();
    let publish = fixture.edited(SHOP_WEB, |spec| spec.ports = vec![PortSpec::new(80, 8080)]);
    let commands = [create_network(20, "shop", "shop_back"), create(database), publish];
    let expected = [Allowance::Port(80), Allowance::Bind("/srv/db".into())].map(Reach::Allowable);
    assert_eq!(missing(check_commands(&fixture.state, &deployer(&[]), &commands)), expected.into());
}

#[test]
fn state_with_a_limited_user_is_never_written_for_older_releases() {
    let mut fixture = ApplyFixture::bootstrapped();
    let user = User::new(NodeId(9), 1, "admin").with_rights(Rights::unlimited(UserRole::Viewer));
    let create = Command::ChangeUsers(UserChange::Create { name: "anna".into(), user });
    fixture.apply(create).unwrap();
    assert_eq!(testing::min_reader_version(&fixture.state), crate::ClusterVersion::V0_4);
    assert_eq!(
        testing::round_trip(&fixture.state).user("anna").unwrap().rights().role,
        UserRole::Viewer
    );
}

#[test]
fn reach_of_an_old_task_counts_until_it_has_ended() {
    let mut fixture = cluster();
    fixture.update(SHOP_WEB, |spec| bind(spec, "/etc")).unwrap();
    let (base, tasks) = (TaskId(1), vec![NewTask::new(1, TaskReason::ScaleUp)]);
    assert!(fixture.apply_step(PlanStep::CreateTasks {
        service: SHOP_WEB,
        revision: 2,
        base,
        tasks
    }));
    fixture.update(SHOP_WEB, |spec| spec.task.container.mounts.clear()).unwrap();
    let web = fixture.state.service(SHOP_WEB).unwrap();
    assert!(!check_exec(&fixture.state, &deployer(&[]), web, false).is_empty());
}
