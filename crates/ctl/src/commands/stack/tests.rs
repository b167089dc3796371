//! Whole command lines against a manager that says what it is told to.

mod again;
mod anew;
mod private_files;
mod queued;
mod routes;
mod teardown;
mod volumes;

use std::fs;

use cluster_compose::stack::LABEL;
use cluster_pb::control::v1::{
    CreateNetworkRequest, CreateServiceRequest, CreateServiceResponse, GetServiceResponse, Network,
    RemoveServiceRequest, StoredFile, UpdateServiceRequest, Volume, VolumePart,
};
use cluster_pb::types::v1 as pb;
use cluster_wire::Failure;

use crate::testing::fake::{FakeManager, Script};
use crate::testing::{self, Ran};

/// `stack COMMAND -c FILE shop`.
fn run(script: Script, text: &str, words: &[&str]) -> (Ran, FakeManager) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("compose.yaml");
    fs::write(&file, text).unwrap();
    let file = file.display().to_string();
    testing::run(script, &[&["stack"], words, &["-c", &file, "shop"]].concat())
}

fn service(name: &str, stack: &str, port: u32) -> pb::Service {
    let ports = vec![pb::PortSpec { published: port, target: 80, ..Default::default() }];
    let labels = [(LABEL.to_owned(), stack.to_owned())].into();
    let spec = pb::ServiceSpec { name: name.to_owned(), labels, ..Default::default() };
    pb::Service { id: "s1".into(), spec: Some(spec), ports, ..Default::default() }
}

fn with(service: pb::Service) -> Script {
    let service = GetServiceResponse { service: Some(service), ..Default::default() };
    Script { service, ..Script::default() }
}

/// What a first deploy of the file would write.
fn specs(text: &str) -> Vec<pb::ServiceSpec> {
    let (ran, manager) = run(Script::default(), text, &["deploy", "--detach"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let created = std::mem::take(&mut manager.script.lock().unwrap().created);
    created.into_iter().filter_map(|request| request.spec).collect()
}

fn stored(spec: pb::ServiceSpec) -> pb::Service {
    let ports = spec.ports.clone();
    let spec = Some(spec);
    pb::Service { id: "s1".into(), revision: 2, version: 4, ports, spec, ..Default::default() }
}

fn refuse_new(script: Script, failure: Failure) -> Script {
    script.refuse::<CreateServiceRequest, CreateServiceResponse>(failure)
}

const WEB: &str = "services:\n  web:\n    image: web:1\n    ports: ['80:80']\n";

#[test]
fn networks_come_before_the_services_in_them() {
    let (ran, manager) = run(Script::default(), WEB, &["deploy", "--detach"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "shop\n"), "{}", ran.err);
    assert_eq!(manager.sent::<CreateNetworkRequest>()[0].name, "shop_default");
    assert_eq!(manager.sent::<CreateServiceRequest>()[0].spec.as_ref().unwrap().name, "shop_web");
}

#[test]
fn deploy_suggests_the_full_name_of_a_service_in_another_stack() {
    for (keys, is_suggested) in [
        ("environment: {URL: 'postgres://app:word@db.blog:5432/app'}", true),
        ("command: serve --peers=tasks.db.blog", true),
        ("environment: {A: db.blog.cluster.internal, B: my-db.blog, C: web.shop}", false),
    ] {
        let script = with(service("blog_db", "blog", 81));
        let (ran, _manager) = run(script, &format!("{WEB}    {keys}\n"), &["deploy", "--detach"]);
        assert_eq!(
            (ran.code, ran.err.contains(".cluster.internal")),
            (0, is_suggested),
            "{keys}: {}",
            ran.err
        );
    }
}

#[test]
fn nothing_is_changed_when_something_cannot_work() {
    let external = format!("{WEB}    networks: [proxy]\nnetworks: {{proxy: {{external: true}}}}\n");
    let many = format!("{WEB}    deploy: {{replicas: 1000000}}\n");
    let missing = format!("{WEB}    volumes: ['./nginx.conf:/etc/nginx.conf']\n");
    let folder = format!("{WEB}    working_dir: here\n");
    for (script, text, wanted) in [
        (Script::default(), external.as_str(), "clusterctl network create proxy"),
        (Script::default(), &many, "services.web: replicas"),
        (Script::default(), &missing, "there is no file ./nginx.conf"),
        (Script::default(), &folder, "compose.yaml:5: services.web.working_dir"),
        (Script::default(), "services:\n  web:\n    build: .\n", "push the image"),
        (with(service("other", "blog", 80)), WEB, "service `other` has this port"),
        (with(service("shop_web", "blog", 81)), WEB, "of stack `blog`"),
    ] {
        let (ran, manager) = run(script, text, &["deploy"]);
        assert!(ran.code != 0 && ran.err.contains(wanted), "{}", ran.err);
        assert!(ran.err.contains("compose.yaml:"), "{}", ran.err);
        assert!(
            manager.sent::<CreateNetworkRequest>().is_empty()
                && manager.sent::<CreateServiceRequest>().is_empty()
        );
    }
}

#[test]
fn what_has_left_the_file_goes_only_when_asked() {
    let old = || with(service("shop_old", "shop", 81));
    let (ran, manager) = run(old(), WEB, &["deploy", "--detach"]);
    assert!(ran.err.contains("shop_old is not in the file; --prune"), "{}", ran.err);
    assert!(manager.sent::<RemoveServiceRequest>().is_empty());
    for (words, says) in [(&["diff"][..], "leave"), (&["diff", "--prune"][..], "remove")] {
        let (ran, _manager) = run(old(), WEB, words);
        let line = ran.out.lines().find(|line| line.contains("service shop_old"));
        assert!(line.is_some_and(|line| line.starts_with(says)), "{}", ran.out);
    }
    let (ran, manager) = run(old(), WEB, &["deploy", "--detach", "--prune"]);
    assert!(ran.code == 0 && !manager.sent::<RemoveServiceRequest>().is_empty(), "{}", ran.err);
}

#[test]
fn roles_are_those_of_machines() {
    let node = |role: &str, address: &str| {
        let description = pb::NodeDescription { address: address.into(), ..Default::default() };
        pb::Node { role: role.into(), description: Some(description), ..Default::default() }
    };
    let text = format!("{WEB}    deploy: {{placement: {{constraints: [node.role == manager]}}}}\n");
    let constraints = |nodes: Vec<pb::Node>| {
        let (ran, manager) =
            run(Script { nodes, ..Script::default() }, &text, &["deploy", "--detach"]);
        assert_eq!(ran.code, 0, "{}", ran.err);
        let spec = manager.sent::<CreateServiceRequest>().remove(0).spec.unwrap();
        (spec.task.unwrap().constraints, ran.err)
    };
    let manager = || node("manager", "10.0.0.1:7100");
    let two = vec![manager(), node("worker", "10.0.0.1"), node("worker", "10.0.0.2")];
    assert_eq!(constraints(two).0, ["node.role==manager"]);
    let (none, said) = constraints(vec![manager(), node("worker", "10.0.0.2")]);
    assert!(none.is_empty() && said.contains("`node.role` is left out"), "{said}");
}

#[test]
fn files_are_understood_without_a_cluster() {
    let network = Network { name: "shop_default".into(), ..Default::default() };
    let script = Script { networks: vec![network], ..Script::default() };
    let (ran, manager) = run(script, WEB, &["config"]);
    assert!(
        ran.out.starts_with("name: shop\n") && ran.out.contains("published: \"80\""),
        "{}",
        ran.out
    );
    assert_eq!(manager.script.lock().unwrap().asked, 0);
    let (ran, _manager) = run(Script::default(), "services:\n  web: {imgae: x}\n", &["config"]);
    assert!(
        ran.code == 2 && ran.err.contains("compose.yaml:2: services.web.imgae: Compose"),
        "{}",
        ran.err
    );
}

#[test]
fn a_network_that_is_there_is_not_taken_for_what_the_file_says_now() {
    let known = |internal| Script {
        networks: vec![Network { name: "shop_back".into(), internal, ..Network::default() }],
        ..Script::default()
    };
    let text = |internal: bool| {
        format!("{WEB}    networks: [back]\nnetworks: {{back: {{internal: {internal}}}}}\n")
    };
    // It would have a way out.
    let (ran, manager) = run(known(false), &text(true), &["deploy", "--detach"]);
    assert!(ran.code != 0 && ran.err.contains("without `internal`"), "{}", ran.err);
    assert!(manager.sent::<CreateServiceRequest>().is_empty());
    let (ran, _) = run(known(true), &text(false), &["deploy", "--detach"]);
    assert!(ran.code == 0 && ran.err.contains("stays as it is: `internal`"), "{}", ran.err);
    let (ran, _) = run(known(true), &text(true), &["deploy", "--detach"]);
    assert!(ran.code == 0 && !ran.err.contains("stays as it is"), "{}", ran.err);
}

#[test]
fn files_that_others_stored_are_theirs() {
    let known = |stack: &str, versions: Vec<u32>| {
        let labels = [(LABEL.to_owned(), stack.to_owned())].into();
        StoredFile { name: "app-key".into(), labels, versions, ..Default::default() }
    };
    let text = |how: &str| {
        format!("{WEB}    secrets: [key]\nsecrets: {{key: {{name: app-key, {how}}}}}\n")
    };
    let script = |stack| Script { files: vec![known(stack, vec![1, 2])], ..Script::default() };
    for stack in ["", "blog"] {
        let (ran, manager) = run(script(stack), &text("environment: HOME"), &["deploy"]);
        assert!(ran.code != 0 && ran.err.contains("`external: true` uses it"), "{}", ran.err);
        assert!(manager.sent::<CreateServiceRequest>().is_empty());
    }
    // A service that went back to the first version stays there.
    let using = pb::FileUse {
        kind: pb::FileKind::Secret.into(),
        name: "app-key".into(),
        target: "/run/secrets/key".into(),
        version: 1,
        ..Default::default()
    };
    let mut web = service("shop_web", "shop", 80);
    let task = web.spec.as_mut().unwrap().task.get_or_insert_default();
    let container = task.container.get_or_insert_default();
    container.options.get_or_insert_default().files.push(using);
    let script = Script { files: vec![known("", vec![1, 2])], ..with(web) };
    let (ran, manager) = run(script, &text("external: true"), &["deploy", "--detach"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let spec = manager.sent::<UpdateServiceRequest>().remove(0).spec.unwrap();
    let files = spec.task.unwrap().container.unwrap().options.unwrap().files;
    assert_eq!(files[0].version, 1);
}

#[test]
fn a_service_with_another_name_needs_the_port_of_the_old_one() {
    let old = || with(service("shop_old", "shop", 80));
    for words in [&["deploy", "--detach"][..], &["deploy", "--dry-run"]] {
        let (ran, manager) = run(old(), WEB, words);
        assert!(ran.code == 1 && ran.err.contains("`shop_old` has this port"), "{}", ran.err);
        assert!(ran.err.contains("--prune removes it"), "{}", ran.err);
        assert!(manager.sent::<CreateNetworkRequest>().is_empty());
    }
    let (ran, _manager) = run(old(), WEB, &["deploy", "--detach", "--prune"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
}

#[test]
fn a_port_that_two_services_publish_is_refused_without_a_cluster() {
    let text = format!("{WEB}  other: {{image: b, ports: ['80:8080']}}\n");
    let (ran, _manager) = run(Script::default(), &text, &["config"]);
    assert!(ran.code == 1 && ran.err.contains("service `shop_web` has this port"), "{}", ran.err);
}

#[test]
fn config_with_allow_missing_only_warns_about_a_missing_file() {
    let text = format!("{WEB}    secrets: [key]\nsecrets: {{key: {{file: ./absent}}}}\n");
    let (ran, _manager) = run(Script::default(), &text, &["config", "--allow-missing"]);
    assert!(ran.code == 0 && ran.err.contains("`stack deploy` refuses this"), "{}", ran.err);
}

/// As with `docker compose config`.
#[test]
fn what_profiles_leave_out_is_not_printed() {
    let text = format!(
        "{WEB}  debug: {{image: b, profiles: [dev], volumes: ['dumps:/d']}}\nvolumes: {{dumps: }}\n"
    );
    let (ran, _manager) = run(Script::default(), &text, &["config"]);
    assert!(
        ran.code == 0 && !["debug", "dumps"].iter().any(|gone| ran.out.contains(gone)),
        "{}",
        ran.out
    );
    let (ran, _manager) = run(Script::default(), &text, &["config", "--profile", "dev"]);
    assert!(ran.out.contains("  debug:\n") && ran.out.contains("  dumps:\n"), "{}", ran.out);
}

#[test]
fn values_from_outside_are_in_the_file_that_is_printed() {
    let text = format!("{WEB}    environment: [HOME, NOT_SET_ANYWHERE, A=1]\n");
    let (ran, _manager) = run(Script::default(), &text, &["config"]);
    let home = format!("HOME: {}\n", std::env::var("HOME").unwrap());
    assert!(ran.out.contains(&home) && ran.out.contains("NOT_SET_ANYWHERE:\n"), "{}", ran.out);
}

#[test]
fn whoever_sees_one_replica_s_data_is_told() {
    let part = |name: &str| VolumePart { name: name.into(), ..Default::default() };
    let volume = |parts| Volume { name: "shop_up".into(), parts, ..Default::default() };
    let text = format!(
        "{WEB}    volumes: ['up:/up']\n  files: {{image: a, volumes: ['up:/up']}}\nvolumes: {{up: }}\n"
    );
    for (parts, is_told) in [(vec![part("1"), part("2")], true), (vec![part("all")], false)] {
        let script = Script { volumes: vec![volume(parts)], ..Script::default() };
        let (ran, _manager) = run(script, &text, &["deploy", "--detach"]);
        assert_eq!(
            ran.err.contains("web and files do not see the same files"),
            is_told,
            "{}",
            ran.err
        );
    }
}

#[test]
fn diff_has_one_row_for_each_change() {
    let mut spec = specs(WEB).remove(0);
    let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
    container.options.get_or_insert_default().image_digest =
        Some(format!("sha256:{}", "0".repeat(64)));
    let text = WEB.replace("web:1", "web:2").replace("80:80", "81:80") + "    scale: 2\n";
    let (ran, _manager) = run(with(stored(spec)), &text, &["diff"]);
    let rows = ran.out.lines().filter(|line| line.contains("shop_web"));
    let fields: Vec<_> = rows.filter_map(|row| row.split_whitespace().nth(3)).collect();
    assert_eq!(fields, ["image", "ports", "replicas"], "{}{}", ran.out, ran.err);
}
