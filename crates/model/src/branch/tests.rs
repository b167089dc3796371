//! Tests the rules, the quotas and the removal of branches, as a user who has only the branches of `shop`.

use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::command::{Command, NewVolume, ServiceChange, ServiceWrite};
use crate::ingress::RoutingSpec;
use crate::network::NetworkSpec;
use crate::rights::{Rights, UserRole, check_command};
use crate::secrets::FileContent;
use crate::spec::{AttachmentSpec, Mount, MountKind, PortSpec, STACK_NAME_LABEL, ServiceMode};
use crate::{ClusterVersion, NetworkId, ServiceId, apply, testing};

const BRANCH: &str = "shop-pr-1";

struct Fixture {
    state: State,
    index: u64,
}

fn previews() -> Rights {
    Rights { branches_of: ["shop".into()].into(), ..Rights::unlimited(UserRole::Deployer) }
}

fn stack_labels(stack: &str) -> Labels {
    [(STACK_NAME_LABEL.to_owned(), stack.to_owned())].into()
}

fn change(change: BranchChange) -> Command {
    Command::ChangeBranch(Box::new(change))
}

fn deploy(name: &str) -> Command {
    let (origin, name) = ("shop".to_owned(), name.to_owned());
    change(BranchChange::Deploy(BranchDeploy {
        origin,
        name,
        lifetime_ms: 1000,
        volumes: Vec::new(),
        at_ms: 1,
    }))
}

fn remove() -> Command {
    change(BranchChange::Remove { stack: BRANCH.into(), version: None })
}

fn network(id: u64, name: &str, labels: Labels, internal: bool) -> Command {
    let spec = NetworkSpec { name: name.into(), labels, internal, ..NetworkSpec::default() };
    Command::CreateNetwork {
        id: NetworkId(id),
        spec,
        pool: "10.192.0.0/10".parse().unwrap(),
        at_ms: 1,
    }
}

fn secret(name: &str, labels: Labels, text: &str) -> Command {
    let (kind, content) = (FileKind::Secret, FileContent::new(text.into()));
    Command::CreateFile { kind, name: name.into(), labels, template: false, content, at_ms: 1 }
}

fn volume(name: &str, labels: Labels, size_bytes: u64) -> Command {
    let spec = VolumeSpec { labels, size_bytes, ..VolumeSpec::default() };
    Command::CreateVolume { name: name.into(), spec, from: None, at_ms: 1 }
}

fn attach(spec: &mut ServiceSpec, network: &str) {
    let attachment = AttachmentSpec { network: network.into(), aliases: Vec::new() };
    spec.task.container.options.networks.push(attachment);
}

fn mount(spec: &mut ServiceSpec, volume: &str) {
    let kind = MountKind::Volume { name: volume.into() };
    spec.task.container.mounts.push(Mount { kind, target: "/data".into(), read_only: false });
}

fn policy() -> BranchPolicy {
    let mut policy = BranchPolicy::new("preview.test");
    policy.route.allow = vec!["10.0.0.0/8".parse().unwrap()];
    BranchPolicy { outgoing: ["mailer".into()].into(), max_branches: 2, ..policy }
}

type Edit = fn(&mut ServiceSpec, &mut Route, &mut Vec<NewVolume>);

/// Returns the creation of a service that follows the policy, unless `edit` changes that.
fn create_service(id: u64, key: &str, edit: Edit) -> Command {
    let mut spec = testing::service(&format!("{BRANCH}_{key}"), 1);
    (spec.labels, spec.priority, spec.task.limits) = (labels("shop", "pr-1"), 0, policy().limits);
    spec.task.container.options.oom_score_adj = BRANCH_OOM_SCORE;
    spec.task.container.labels.insert(CONTAINER_LABEL.0.into(), CONTAINER_LABEL.1.into());
    attach(&mut spec, "shop-pr-1_default");
    let mut route = policy().restrict(Route::new(&format!("pr-1-{key}.preview.test")));
    let mut volumes = Vec::new();
    edit(&mut spec, &mut route, &mut volumes);
    let write =
        ServiceWrite::new(ServiceChange::Create { id: ServiceId(id), spec: Arc::new(spec) }, 1);
    ServiceWrite {
        routing: Some(RoutingSpec { routes: vec![route], scaling: None }),
        volumes,
        ..write
    }
    .into()
}

/// Each row breaks one rule, and has a part of the refusal.
const BREACHES: [(&str, Edit); 21] = [
    ("volume=shop_db", |spec, _, _| mount(spec, "shop_db")),
    ("network=shop_default", |spec, _, _| attach(spec, "shop_default")),
    ("network=default", |spec, _, _| spec.task.container.options.networks.clear()),
    ("not in `outgoing`", |spec, _, _| attach(spec, "shop-pr-1_branch-outgoing")),
    ("not in `outgoing`", |spec, _, _| {
        spec.task.container.options.networks[0].network = "service:shop-pr-1_mailer".into()
    }),
    ("privileged", |spec, _, _| spec.task.container.options.privileged = true),
    ("publishes a port", |spec, _, _| spec.ports.push(PortSpec::new(0, 80))),
    ("more than one replica", |spec, _, _| spec.mode = ServiceMode::Global),
    ("priority 0", |spec, _, _| spec.priority = 40),
    ("`memory`", |spec, _, _| spec.task.limits.memory_bytes = 0),
    ("reserves resources", |spec, _, _| spec.task.reservations.memory_bytes = 1 << 29),
    ("limit of processes", |spec, _, _| spec.task.container.options.pids_limit = Some(0)),
    ("Traefik", |spec, _, _| drop(spec.labels.insert("Traefik.enable".into(), "true".into()))),
    ("password of shop", |spec, _, _| {
        spec.task.container.env.push(("URL".into(), "pg://a:hunter22@db".into()))
    }),
    ("a host of the form", |_, route, _| route.host = "shop.test".into()),
    ("a host of the form", |_, route, _| route.host = "pr-12-web.preview.test".into()),
    ("lacks the settings", |_, route, _| route.allow.clear()),
    ("lacks the settings", |_, route, _| route.dns_challenge = true),
    ("lacks the labels", |spec, _, volumes| {
        mount(spec, "shop-pr-1_new");
        volumes.push(NewVolume { name: "shop-pr-1_new".into(), spec: VolumeSpec::default() });
    }),
    ("needs a size", |spec, _, volumes| {
        let labels = spec.labels.clone();
        volumes.push(NewVolume {
            name: "shop-pr-1_new".into(),
            spec: VolumeSpec { labels, ..VolumeSpec::default() },
        });
    }),
    ("is a branch", |spec, _, _| drop(spec.labels.remove(ORIGIN_LABEL))),
];

impl Fixture {
    /// Creates the stacks `shop` and `shop-eu`, and the branch `pr-1` with a network.
    fn new() -> Self {
        let mut fixture = Self { state: State::default(), index: 0 };
        fixture.state.tables.version = ClusterVersion::V0_5;
        let mut web =
            ServiceSpec { labels: stack_labels("shop"), ..testing::service("shop_web", 1) };
        web.task.container.env.push(("DB_PASSWORD".into(), "hunter22".into()));
        for command in [
            network(1, "shop_default", stack_labels("shop"), false),
            secret("shop_key", stack_labels("shop"), "production"),
            volume("shop_db", stack_labels("shop"), 0),
            volume("shop-eu_db", stack_labels("shop-eu"), 0),
            ServiceWrite::new(ServiceChange::Create { id: ServiceId(1), spec: Arc::new(web) }, 1)
                .into(),
            change(BranchChange::SetPolicy { stack: "shop".into(), policy: Some(policy()) }),
        ] {
            fixture.run(&Rights::ADMIN, &command).unwrap();
        }
        for command in
            [deploy("pr-1"), network(2, "shop-pr-1_default", labels("shop", "pr-1"), true)]
        {
            fixture.run(&previews(), &command).unwrap();
        }
        fixture
    }

    /// Checks and applies a command as the managers do.
    fn run(&mut self, rights: &Rights, command: &Command) -> Result<(), String> {
        let denials = check_command(&self.state, rights, command);
        if !denials.is_empty() {
            return Err(format!("{denials:?}"));
        }
        self.index += 1;
        apply(&mut self.state, self.index, command)
            .reply
            .map(drop)
            .map_err(|error| error.to_string())
    }

    #[track_caller]
    fn assert_refused(&mut self, rights: &Rights, command: &Command, expected: &str) {
        let refusal = self.run(rights, command).unwrap_err();
        assert!(refusal.contains(expected), "{expected}: {refusal}");
    }

    /// Describes all objects outside the branches.
    fn other_stacks(&self) -> String {
        let (state, is_other) =
            (&self.state, |labels: &Labels| self.state.branch_of(labels).is_none());
        format!(
            "{:?}",
            (
                Vec::from_iter(state.services().filter(|service| is_other(&service.spec.labels))),
                Vec::from_iter(state.volumes().filter(|(_, volume)| is_other(&volume.spec.labels))),
                Vec::from_iter(state.files().filter(|(.., file)| is_other(&file.labels))),
                Vec::from_iter(state.networks().filter(|network| is_other(&network.spec.labels))),
                Vec::from_iter(state.branch_policies()),
            )
        )
    }
}

#[test]
fn rules_apply_to_admins_too() {
    for rights in [previews(), Rights::ADMIN] {
        let mut fixture = Fixture::new();
        for (expected, edit) in BREACHES {
            fixture.assert_refused(&rights, &create_service(2, "web", edit), expected);
        }
        let own = labels("shop", "pr-1");
        fixture.assert_refused(
            &rights,
            &network(3, "shop-pr-1_open", own.clone(), false),
            "must be internal",
        );
        fixture.assert_refused(
            &rights,
            &secret("shop-pr-1_key", own.clone(), "production"),
            "content of a secret",
        );
        fixture.run(&rights, &create_service(2, "web", |_, _, _| {})).unwrap();
        fixture.run(&rights, &network(3, "shop-pr-1_branch-outgoing", own, false)).unwrap();
        let mailer =
            create_service(3, "mailer", |spec, _, _| attach(spec, "shop-pr-1_branch-outgoing"));
        fixture.run(&rights, &mailer).unwrap();
    }
}

#[test]
fn names_and_quotas_are_enforced() {
    let (mut fixture, own) = (Fixture::new(), labels("shop", "pr-1"));
    fixture.assert_refused(&previews(), &deploy("eu"), "shop-eu");
    fixture.run(&previews(), &deploy("pr-2")).unwrap();
    fixture.assert_refused(&previews(), &deploy("pr-3"), "2 branches already");
    fixture.run(&previews(), &deploy("pr-2")).unwrap();
    fixture.run(&previews(), &volume("shop-pr-1_a", own.clone(), 6 << 30)).unwrap();
    fixture.assert_refused(&previews(), &volume("shop-pr-1_b", own.clone(), 6 << 30), "`disk`");
    let spec = VolumeSpec { labels: own.clone(), size_bytes: 11 << 30, ..VolumeSpec::default() };
    fixture.assert_refused(
        &previews(),
        &Command::UpdateVolume { name: "shop-pr-1_a".into(), spec },
        "`disk`",
    );
    for number in 0..FILES_MAX {
        fixture
            .run(&previews(), &secret(&format!("shop-pr-1_{number}"), own.clone(), "x"))
            .unwrap();
    }
    fixture.assert_refused(&previews(), &secret("shop-pr-1_x", own, "x"), "at most 100");
}

#[test]
fn branch_leaves_space_for_the_secrets_of_production() {
    let (mut fixture, large) = (Fixture::new(), "x".repeat(500 << 10));
    let mut create =
        |name: String, labels| fixture.run(&Rights::ADMIN, &secret(&name, labels, &large));
    let stored = (0..FILES_MAX)
        .take_while(|number| create(format!("{BRANCH}_{number}"), labels("shop", "pr-1")).is_ok());
    assert_eq!(stored.count(), 65);
    create("shop_large".into(), stack_labels("shop")).unwrap();
}

#[test]
fn removal_leaves_only_the_other_stacks() {
    let (mut fixture, own) = (Fixture::new(), labels("shop", "pr-1"));
    let before = fixture.other_stacks();
    for command in [
        create_service(2, "web", |_, _, _| {}),
        volume("shop-pr-1_db", own.clone(), 1 << 30),
        secret("shop-pr-1_key", own.clone(), "x"),
    ] {
        fixture.run(&previews(), &command).unwrap();
    }
    assert!(
        testing::round_trip(&fixture.state)
            .branch(BRANCH)
            .is_some_and(|branch| branch.volumes.len() == 1)
    );
    let spec = VolumeSpec { labels: own.clone(), size_bytes: 1 << 30, ..VolumeSpec::default() };
    fixture.assert_refused(
        &Rights::ADMIN,
        &Command::UpdateVolume { name: "shop_db".into(), spec },
        "cannot move",
    );

    fixture.run(&previews(), &remove()).unwrap();
    assert_eq!((fixture.state.branches().count(), fixture.other_stacks()), (0, before));
    // A write that was checked before the removal must not leave an object behind.
    assert!(apply(&mut fixture.state, 100, &secret("shop-pr-1_late", own, "x")).reply.is_err());
}

fn any_command() -> impl Strategy<Value = Command> {
    let label_sets = vec![
        labels("shop", "pr-1"),
        labels("shop", "eu"),
        stack_labels("shop"),
        Labels::from_iter(labels("shop", "pr-1").into_iter().chain(stack_labels("shop"))),
        Labels::new(),
    ];
    let names =
        vec!["shop_db", "shop_key", "shop_new", "shop-eu_db", "shop-eu_new", "shop-pr-1_a", "new"];
    (
        0..14u8,
        prop::sample::select(names),
        prop::sample::select(label_sets),
        1..5u64,
        0..BREACHES.len(),
    )
        .prop_map(|(kind, text, labels, id, breach)| {
            let (name, at_ms) = (text.to_owned(), 1);
            match kind {
                0 => network(id, text, labels, true),
                1 => secret(text, labels, "x"),
                2 => volume(text, labels, 1 << 30),
                3 => Command::UpdateVolume {
                    name,
                    spec: VolumeSpec { labels, size_bytes: 2 << 30, ..VolumeSpec::default() },
                },
                4 => Command::RemoveVolume { name, at_ms },
                5 => Command::LabelFile { kind: FileKind::Secret, name, labels, at_ms },
                6 => Command::RemoveFile { kind: FileKind::Secret, name },
                7 => Command::RemoveService { id: ServiceId(id), version: None, at_ms },
                8 => Command::RemoveNetwork { id: NetworkId(id) },
                9 => create_service(id, "web", BREACHES[breach].1),
                10 => create_service(id, "web", |_, _, _| {}),
                11 => deploy(["pr-1", "eu"][breach % 2]),
                12 => change(BranchChange::SetPolicy { stack: "shop".into(), policy: None }),
                _ => change(BranchChange::Remove {
                    stack: ["shop", "shop-eu", BRANCH][breach % 3].into(),
                    version: None,
                }),
            }
        })
}

proptest! {
    #[test]
    fn no_series_of_commands_changes_another_stack(commands in prop::collection::vec(any_command(), 1..40)) {
        let mut fixture = Fixture::new();
        let before = fixture.other_stacks();
        for command in commands {
            drop(fixture.run(&previews(), &command));
            prop_assert_eq!(&fixture.other_stacks(), &before, "{:?}", command);
        }
    }
}
