//! Tests that run complete command lines against a scripted fake manager.

mod closed_ports;
mod earlier_releases;
mod private_files;
mod queued;
mod recreate;
mod redeploy;
mod routes;
mod teardown;
mod volumes;

use std::fs;

use cluster_compose::stack::STACK_LABEL;
use cluster_pb::control::v1::{
    CreateNetworkRequest, CreateServiceRequest, CreateServiceResponse, GetServiceResponse, Network,
    RemoveServiceRequest, StoredFile, UpdateServiceRequest, Volume, VolumePart,
};
use cluster_pb::types::v1 as pb;
use cluster_wire::ApiError;

use crate::testing::fake::{FakeManager, ManagerScript};
use crate::testing::{self, CliOutput};

/// Runs `stack ARGS -c FILE shop`, where the Compose file contains `text`.
fn run(script: ManagerScript, text: &str, args: &[&str]) -> (CliOutput, FakeManager) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("compose.yaml");
    fs::write(&file, text).unwrap();
    let file = file.display().to_string();
    testing::run(script, &[&["stack"], args, &["-c", &file, "shop"]].concat())
}

fn service(name: &str, stack: &str, port: u32) -> pb::Service {
    let ports = vec![pb::PortSpec { published: port, target: 80, ..Default::default() }];
    let labels = [(STACK_LABEL.to_owned(), stack.to_owned())].into();
    let spec = pb::ServiceSpec { name: name.to_owned(), labels, ..Default::default() };
    pb::Service { id: "s1".into(), spec: Some(spec), ports, ..Default::default() }
}

fn with_service(service: pb::Service) -> ManagerScript {
    let service = GetServiceResponse { service: Some(service), ..Default::default() };
    ManagerScript { service, ..ManagerScript::default() }
}

/// Returns the service specs that a first deploy of the file creates.
fn deployed_specs(text: &str) -> Vec<pb::ServiceSpec> {
    let (output, manager) = run(ManagerScript::default(), text, &["deploy", "--detach"]);
    assert_eq!(output.code, 0, "{}", output.err);
    let created = std::mem::take(&mut manager.script.lock().unwrap().created);
    created.into_iter().filter_map(|request| request.spec).collect()
}

fn stored_service(spec: pb::ServiceSpec) -> pb::Service {
    let ports = spec.ports.clone();
    let spec = Some(spec);
    pb::Service { id: "s1".into(), revision: 2, version: 4, ports, spec, ..Default::default() }
}

fn reject_create(script: ManagerScript, failure: ApiError) -> ManagerScript {
    script.with_failure::<CreateServiceRequest, CreateServiceResponse>(failure)
}

const WEB: &str = "services:\n  web:\n    image: web:1\n    ports: ['80:80']\n";

#[test]
fn deploy_creates_networks_before_services() {
    let (output, manager) = run(ManagerScript::default(), WEB, &["deploy", "--detach"]);
    assert_eq!((output.code, output.out.as_str()), (0, "shop\n"), "{}", output.err);
    assert_eq!(manager.received::<CreateNetworkRequest>()[0].name, "shop_default");
    assert_eq!(
        manager.received::<CreateServiceRequest>()[0].spec.as_ref().unwrap().name,
        "shop_web"
    );
}

#[test]
fn deploy_suggests_the_full_name_of_a_service_in_another_stack() {
    for (keys, is_suggested) in [
        ("environment: {URL: 'postgres://app:word@db.blog:5432/app'}", true),
        ("command: serve --peers=tasks.db.blog", true),
        ("environment: {A: db.blog.cluster.internal, B: my-db.blog, C: web.shop}", false),
    ] {
        let script = with_service(service("blog_db", "blog", 81));
        let (output, _manager) =
            run(script, &format!("{WEB}    {keys}\n"), &["deploy", "--detach"]);
        assert_eq!(
            (output.code, output.err.contains(".cluster.internal")),
            (0, is_suggested),
            "{keys}: {}",
            output.err
        );
    }
}

#[test]
fn invalid_stack_changes_nothing() {
    let external = format!("{WEB}    networks: [proxy]\nnetworks: {{proxy: {{external: true}}}}\n");
    let too_many_replicas = format!("{WEB}    deploy: {{replicas: 1000000}}\n");
    let missing_file = format!("{WEB}    volumes: ['./nginx.conf:/etc/nginx.conf']\n");
    let relative_workdir = format!("{WEB}    working_dir: here\n");
    for (script, text, expected) in [
        (ManagerScript::default(), external.as_str(), "clusterctl network create proxy"),
        (ManagerScript::default(), &too_many_replicas, "services.web: replicas"),
        (ManagerScript::default(), &missing_file, "there is no file ./nginx.conf"),
        (ManagerScript::default(), &relative_workdir, "compose.yaml:5: services.web.working_dir"),
        (with_service(service("other", "blog", 80)), WEB, "service `other` has this port"),
        (with_service(service("shop_web", "blog", 81)), WEB, "of stack `blog`"),
    ] {
        let (output, manager) = run(script, text, &["deploy"]);
        assert!(output.code != 0 && output.err.contains(expected), "{}", output.err);
        assert!(output.err.contains("compose.yaml:"), "{}", output.err);
        assert!(
            manager.received::<CreateNetworkRequest>().is_empty()
                && manager.received::<CreateServiceRequest>().is_empty()
        );
    }
}

#[test]
fn orphaned_service_is_removed_only_with_prune() {
    let with_orphan = || with_service(service("shop_old", "shop", 81));
    let (output, manager) = run(with_orphan(), WEB, &["deploy", "--detach"]);
    assert!(output.err.contains("shop_old is not in the file; --prune"), "{}", output.err);
    assert!(manager.received::<RemoveServiceRequest>().is_empty());
    for (args, action) in [(&["diff"][..], "leave"), (&["diff", "--prune"][..], "remove")] {
        let (output, _manager) = run(with_orphan(), WEB, args);
        let line = output.out.lines().find(|line| line.contains("service shop_old"));
        assert!(line.is_some_and(|line| line.starts_with(action)), "{}", output.out);
    }
    let (output, manager) = run(with_orphan(), WEB, &["deploy", "--detach", "--prune"]);
    assert!(
        output.code == 0 && !manager.received::<RemoveServiceRequest>().is_empty(),
        "{}",
        output.err
    );
}

#[test]
fn node_role_constraint_refers_to_the_worker_host() {
    let node = |role: &str, address: &str| {
        let description = pb::NodeDescription { address: address.into(), ..Default::default() };
        pb::Node { role: role.into(), description: Some(description), ..Default::default() }
    };
    let text = format!("{WEB}    deploy: {{placement: {{constraints: [node.role == manager]}}}}\n");
    let constraints = |nodes: Vec<pb::Node>| {
        let (output, manager) = run(
            ManagerScript { nodes, ..ManagerScript::default() },
            &text,
            &["deploy", "--detach"],
        );
        assert_eq!(output.code, 0, "{}", output.err);
        let spec = manager.received::<CreateServiceRequest>().remove(0).spec.unwrap();
        (spec.task.unwrap().constraints, output.err)
    };
    let manager_node = || node("manager", "10.0.0.1:7100");
    let nodes_with_roles =
        vec![manager_node(), node("worker", "10.0.0.1"), node("worker", "10.0.0.2")];
    assert_eq!(constraints(nodes_with_roles).0, ["node.role==manager"]);
    let (unmatched, stderr) = constraints(vec![manager_node(), node("worker", "10.0.0.2")]);
    assert!(unmatched.is_empty() && stderr.contains("`node.role` is left out"), "{stderr}");
}

#[test]
fn config_validates_without_contacting_the_cluster() {
    let network = Network { name: "shop_default".into(), ..Default::default() };
    let script = ManagerScript { networks: vec![network], ..ManagerScript::default() };
    let (output, manager) = run(script, WEB, &["config"]);
    assert!(
        output.out.starts_with("name: shop\n") && output.out.contains("published: \"80\""),
        "{}",
        output.out
    );
    assert_eq!(manager.script.lock().unwrap().request_count, 0);
    let (output, _manager) =
        run(ManagerScript::default(), "services:\n  web: {imgae: x}\n", &["config"]);
    assert!(
        output.code == 2 && output.err.contains("compose.yaml:2: services.web.imgae: Compose"),
        "{}",
        output.err
    );
}

#[test]
fn config_prints_the_variables_of_env_files_only_on_request() {
    let env_file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&env_file, "PASSWORD=hunter\nMODE=file\n").unwrap();
    let path = env_file.path().display();
    let text = format!("{WEB}    env_file: {path}\n    environment: {{MODE: inline}}\n");
    let config = |args: &[&str]| run(ManagerScript::default(), &text, args).0.out;
    let unresolved = config(&["config"]);
    assert!(unresolved.contains("env_file") && !unresolved.contains("hunter"), "{unresolved}");
    let resolved = config(&["config", "--resolve-env-files"]);
    assert!(
        resolved.contains("PASSWORD: hunter") && resolved.contains("MODE: inline"),
        "{resolved}"
    );
    assert!(!resolved.contains("env_file"), "{resolved}");
}

#[test]
fn label_for_unencrypted_routes_is_compared_with_the_file() {
    let deploy = |existing: &str, desired: &str| {
        let labels = [("cluster.unencrypted-routes".to_owned(), existing.to_owned())].into();
        let network = Network { name: "shop_default".into(), labels, ..Network::default() };
        let script = ManagerScript { networks: vec![network], ..ManagerScript::default() };
        let networks = format!("networks: {{default: {{labels: [{desired}]}}}}\n");
        run(script, &format!("{WEB}{networks}"), &["deploy", "--detach"]).0
    };
    // The user asks for encrypted routes, which the existing network would not give.
    let output = deploy("true", "");
    assert!(output.code != 0 && output.err.contains("with the label"), "{}", output.err);
    let output = deploy("false", "cluster.unencrypted-routes=true");
    assert!(output.code == 0 && output.err.contains("stays as it is"), "{}", output.err);
    let output = deploy("true", "cluster.unencrypted-routes=true");
    assert!(output.code == 0 && !output.err.contains("stays as it is"), "{}", output.err);
}

#[test]
fn existing_network_is_compared_with_the_file() {
    let with_network = |internal| ManagerScript {
        networks: vec![Network { name: "shop_back".into(), internal, ..Network::default() }],
        ..ManagerScript::default()
    };
    let text = |internal: bool| {
        format!("{WEB}    networks: [back]\nnetworks: {{back: {{internal: {internal}}}}}\n")
    };
    // The existing network would give the service outbound access.
    let (output, manager) = run(with_network(false), &text(true), &["deploy", "--detach"]);
    assert!(output.code != 0 && output.err.contains("without `internal`"), "{}", output.err);
    assert!(manager.received::<CreateServiceRequest>().is_empty());
    let (output, _) = run(with_network(true), &text(false), &["deploy", "--detach"]);
    assert!(
        output.code == 0 && output.err.contains("stays as it is: `internal`"),
        "{}",
        output.err
    );
    let (output, _) = run(with_network(true), &text(true), &["deploy", "--detach"]);
    assert!(output.code == 0 && !output.err.contains("stays as it is"), "{}", output.err);
}

#[test]
fn deploy_does_not_modify_foreign_secrets() {
    let stored_file = |stack: &str, versions: Vec<u32>| {
        let labels = [(STACK_LABEL.to_owned(), stack.to_owned())].into();
        StoredFile { name: "app-key".into(), labels, versions, ..Default::default() }
    };
    let text = |source: &str| {
        format!("{WEB}    secrets: [key]\nsecrets: {{key: {{name: app-key, {source}}}}}\n")
    };
    let script = |stack| ManagerScript {
        files: vec![stored_file(stack, vec![1, 2])],
        ..ManagerScript::default()
    };
    for stack in ["", "blog"] {
        let (output, manager) = run(script(stack), &text("environment: HOME"), &["deploy"]);
        assert!(
            output.code != 0 && output.err.contains("`external: true` uses it"),
            "{}",
            output.err
        );
        assert!(manager.received::<CreateServiceRequest>().is_empty());
    }
    // A service that was rolled back to the first version keeps that version.
    let file_use = pb::FileUse {
        kind: pb::FileKind::Secret.into(),
        name: "app-key".into(),
        target: "/run/secrets/key".into(),
        version: 1,
        ..Default::default()
    };
    let mut web = service("shop_web", "shop", 80);
    let task = web.spec.as_mut().unwrap().task.get_or_insert_default();
    let container = task.container.get_or_insert_default();
    container.options.get_or_insert_default().files.push(file_use);
    let script = ManagerScript { files: vec![stored_file("", vec![1, 2])], ..with_service(web) };
    let (output, manager) = run(script, &text("external: true"), &["deploy", "--detach"]);
    assert_eq!(output.code, 0, "{}", output.err);
    let spec = manager.received::<UpdateServiceRequest>().remove(0).spec.unwrap();
    let files = spec.task.unwrap().container.unwrap().options.unwrap().files;
    assert_eq!(files[0].version, 1);
}

#[test]
fn renamed_service_conflicts_with_old_port_unless_pruned() {
    let with_orphan = || with_service(service("shop_old", "shop", 80));
    for args in [&["deploy", "--detach"][..], &["deploy", "--dry-run"]] {
        let (output, manager) = run(with_orphan(), WEB, args);
        assert!(
            output.code == 1 && output.err.contains("`shop_old` has this port"),
            "{}",
            output.err
        );
        assert!(output.err.contains("--prune removes it"), "{}", output.err);
        assert!(manager.received::<CreateNetworkRequest>().is_empty());
    }
    let (output, _manager) = run(with_orphan(), WEB, &["deploy", "--detach", "--prune"]);
    assert_eq!(output.code, 0, "{}", output.err);
}

#[test]
fn config_rejects_duplicate_published_port() {
    let text = format!("{WEB}  other: {{image: b, ports: ['80:8080']}}\n");
    let (output, _manager) = run(ManagerScript::default(), &text, &["config"]);
    assert!(
        output.code == 1 && output.err.contains("service `shop_web` has this port"),
        "{}",
        output.err
    );
}

#[test]
fn config_with_allow_missing_only_warns_about_a_missing_file() {
    let text = format!("{WEB}    secrets: [key]\nsecrets: {{key: {{file: ./absent}}}}\n");
    let (output, _manager) = run(ManagerScript::default(), &text, &["config", "--allow-missing"]);
    assert!(
        output.code == 0 && output.err.contains("`stack deploy` refuses this"),
        "{}",
        output.err
    );
}

/// `docker compose config` behaves the same way.
#[test]
fn config_omits_services_of_inactive_profiles() {
    let text = format!(
        "{WEB}  debug: {{image: b, profiles: [dev], volumes: ['dumps:/d']}}\nvolumes: {{dumps: }}\n"
    );
    let (output, _manager) = run(ManagerScript::default(), &text, &["config"]);
    assert!(
        output.code == 0 && !["debug", "dumps"].iter().any(|name| output.out.contains(name)),
        "{}",
        output.out
    );
    let (output, _manager) = run(ManagerScript::default(), &text, &["config", "--profile", "dev"]);
    assert!(
        output.out.contains("  debug:\n") && output.out.contains("  dumps:\n"),
        "{}",
        output.out
    );
}

#[test]
fn config_prints_values_from_the_environment() {
    let text = format!("{WEB}    environment: [HOME, NOT_SET_ANYWHERE, A=1]\n");
    let (output, _manager) = run(ManagerScript::default(), &text, &["config"]);
    let home = format!("HOME: {}\n", std::env::var("HOME").unwrap());
    assert!(
        output.out.contains(&home) && output.out.contains("NOT_SET_ANYWHERE:\n"),
        "{}",
        output.out
    );
}

#[test]
fn sharing_a_per_slot_volume_prints_a_notice() {
    let part = |name: &str| VolumePart { name: name.into(), ..Default::default() };
    let volume = |parts| Volume { name: "shop_up".into(), parts, ..Default::default() };
    let text = format!(
        "{WEB}    volumes: ['up:/up']\n  files: {{image: a, volumes: ['up:/up']}}\nvolumes: {{up: }}\n"
    );
    for (parts, has_notice) in [(vec![part("1"), part("2")], true), (vec![part("all")], false)] {
        let script = ManagerScript { volumes: vec![volume(parts)], ..ManagerScript::default() };
        let (output, _manager) = run(script, &text, &["deploy", "--detach"]);
        assert_eq!(
            output.err.contains("web and files do not see the same files"),
            has_notice,
            "{}",
            output.err
        );
    }
}

#[test]
fn diff_has_one_row_for_each_change() {
    let mut spec = deployed_specs(WEB).remove(0);
    let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
    container.options.get_or_insert_default().image_digest =
        Some(format!("sha256:{}", "0".repeat(64)));
    let text = WEB.replace("web:1", "web:2").replace("80:80", "81:80") + "    scale: 2\n";
    let (output, _manager) = run(with_service(stored_service(spec)), &text, &["diff"]);
    let rows = output.out.lines().filter(|line| line.contains("shop_web"));
    let fields: Vec<_> = rows.filter_map(|row| row.split_whitespace().nth(3)).collect();
    assert_eq!(fields, ["image", "ports", "replicas"], "{}{}", output.out, output.err);
}

#[test]
fn invalid_schedule_is_reported_with_its_line() {
    for (line, problem) in [
        ("x-schedule: '61 2 * * *'", "minute `61`"),
        ("x-schedule: '30 2 * *'", "has 4 fields"),
        ("x-schedule: '0 0 30 2 *'", "never comes"),
        ("x-schedule: daily", "write five fields"),
        ("x-schedule: {cron: '@daily', timezone: Mars/Base}", "time zone"),
        ("x-follow: {tags: tag, schedule: '61 2 * * *'}", "minute `61`"),
    ] {
        let key = line.split(':').next().unwrap();
        for verb in ["config", "deploy"] {
            let text = format!("services:\n  web:\n    image: web:1\n    {line}\n");
            let (output, _manager) = run(ManagerScript::default(), &text, &[verb, "--quiet"]);
            let has_location =
                output.err.contains(&format!("compose.yaml:4: services.web.{key}: "));
            assert!(
                output.code == 1 && has_location && output.err.contains(problem),
                "{line}: {}",
                output.err
            );
        }
    }
}

#[test]
fn config_warns_of_more_services_than_a_deploy_can_create() {
    let config = |count: usize| {
        let services: Vec<String> =
            (0..count).map(|number| format!("  s{number}: {{image: a}}\n")).collect();
        let args = ["config", "--quiet"];
        run(ManagerScript::default(), &format!("services:\n{}", services.concat()), &args).0
    };
    let output = config(1001);
    assert!(output.code == 0 && output.err.contains("at most 1000"), "{}", output.err);
    assert!(!config(1000).err.contains("at most"));
}

#[test]
fn file_name_is_refused_as_the_name_of_a_new_stack() {
    // The file would be found in the working directory, so the test gives the command its own.
    if testing::rerun_in_subprocess(
        "commands::stack::tests::file_name_is_refused_as_the_name_of_a_new_stack",
    ) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("compose.yaml"), "services: {web: {image: web:1}}").unwrap();
    std::env::set_current_dir(dir.path()).unwrap();
    let deploy = |options: &[&str]| {
        let args = [&["stack", "deploy", "--detach", "x.yaml"], options].concat();
        testing::run(ManagerScript::default(), &args).0
    };
    assert!(deploy(&[]).err.contains("write `-c x.yaml`"));
    for options in [&["--compat=0.4"][..], &["-c", "compose.yaml"]] {
        let output = deploy(options);
        assert_eq!(output.code, 0, "{}", output.err);
    }
}
