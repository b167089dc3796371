//! Tests of migration planning from Docker's state, and of the migration's state files.

mod mirror;
mod protection;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cluster_client::Error;
use cluster_compose::stack::{self, Stack, StackContext};
use cluster_compose::{ComposeSource, LoadContext, load};
use serde_json::{Value, json};

use super::instances::{ClusterWorker, DockerEnvironment, DockerHost, list_instances};
use super::overrides::compute_overrides;
use super::progress::{
    CopiedObjects, DirLock, MigrationPhase, MigrationProgress, StateFile as _, is_progress_path,
};
use super::volume_plan::{self, AnonymousVolume, PlannedVolume, VolumePlanInput};
use super::{helper_image, order, specs};
use crate::{Application, ApplicationKind, ApplicationMember};

/// Parses Compose files as a migration (`--go`) does, treating the directories next to them as imported volumes.
fn parse_stack(dir: &Path, files: &[&str]) -> Stack {
    let source =
        |text: &&str| ComposeSource { name: "compose.yaml".into(), text: (*text).to_owned() };
    let sources: Vec<ComposeSource> = files.iter().map(source).collect();
    let load_context =
        LoadContext { lookup_variable: &|_| None, read_file: &|_| Err("no file".into()) };
    let root = load(&sources, &load_context).unwrap().root;
    let context = StackContext {
        name: "shop",
        dir,
        lookup_variable: &|_| None,
        profiles: &[],
        builds_images: false,
        existing_volumes: &BTreeSet::new(),
        deployed_services: &[],
        prunes_services: false,
        allows_writable_secrets: true,
        has_dns_hook: false,
    };
    let volumes = &stack::writable_dir_volumes(&root, &context);
    stack::read(&root, &StackContext { existing_volumes: volumes, ..context }).unwrap()
}

fn application(kind: ApplicationKind, members: Vec<(&str, Value, Vec<Value>)>) -> Application {
    let member = |(key, json, tasks): (&str, Value, Vec<Value>)| ApplicationMember {
        id: format!("id-{key}"),
        name: format!("shop_{key}"),
        key: key.to_owned(),
        json,
        tasks,
    };
    let members: Vec<ApplicationMember> = members.into_iter().map(member).collect();
    let json = json!({
        "name": "shop", "kind": kind, "members": members, "networks": [], "secrets": [], "configs": [],
        "volumes": [], "images": [], "folder": "import/shop", "files": [], "env_files": [], "profiles": [],
        "findings": [],
    });
    serde_json::from_value(json).unwrap()
}

/// Returns a Swarm with the local host `a` and a second node `b`.
fn docker_env() -> DockerEnvironment {
    DockerEnvironment {
        info: json!({ "Name": "a", "DockerRootDir": "/docker", "Swarm": { "NodeID": "A", "NodeAddr": "10.0.0.1" } }),
        nodes: vec![
            json!({ "ID": "B", "Description": { "Hostname": "b" }, "Status": { "Addr": "10.0.0.2" } }),
        ],
        containers: BTreeMap::new(),
        images: [
            ("web:1".to_owned(), json!({})),
            ("db:1".to_owned(), json!({ "Config": { "Volumes": { "/data/": {} } } })),
        ]
        .into(),
    }
}

fn workers() -> Vec<ClusterWorker> {
    let worker = |(name, address): (&str, &str)| ClusterWorker {
        name: name.to_owned(),
        address: address.to_owned(),
        is_local: false,
    };
    [("one", "10.0.0.1"), ("two", "10.0.0.2")].map(worker).into()
}

fn task(node: &str, state: &str, image: &str, mounts: &Value) -> Value {
    json!({
        "NodeID": node,
        "Spec": { "ContainerSpec": { "Image": image, "Mounts": mounts } },
        "Status": { "State": state, "ContainerStatus": { "ContainerID": format!("on-{node}") } },
    })
}

/// Plans the volumes with the override file applied, as `--go` does.
fn plan_with_overrides(
    dir: &Path,
    file: &str,
    (application, env): (&Application, &DockerEnvironment),
    choices: &[(&str, &str)],
) -> Result<(Stack, Vec<PlannedVolume>), Error> {
    let (instances, workers) = (&list_instances(application, env), &workers());
    let host = env.only_possible_host();
    let overrides_file =
        compute_overrides(&parse_stack(dir, &[file]), instances, host.as_ref(), workers)?
            .to_compose_file("added");
    let stack = parse_stack(
        dir,
        &[Some(file), overrides_file.as_deref()].into_iter().flatten().collect::<Vec<_>>(),
    );
    let choices = &choices.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
    let volumes = volume_plan::plan_volumes(&VolumePlanInput {
        application,
        instances,
        stack: &stack,
        workers,
        choices,
    })?;
    Ok((stack, volumes))
}

fn summarize(volumes: &[PlannedVolume]) -> Vec<String> {
    let line = |volume: &PlannedVolume| {
        let source =
            volume.source.as_ref().map_or("nothing".to_owned(), volume_plan::DataDir::location);
        format!("{} per={} {source}", volume.name, volume.spec.per)
    };
    volumes.iter().map(line).collect()
}

#[test]
fn project_keeps_bind_dirs_and_anonymous_volumes() {
    let dir = tempfile::tempdir().unwrap();
    let base = dir.path().display();
    std::fs::create_dir_all(dir.path().join("data/films")).unwrap();
    // This file is too large to be deployed as a config.
    std::fs::write(dir.path().join("data/films/one"), vec![1; 3 << 20]).unwrap();
    let file = "services:\n  db:\n    image: db:1\n    volumes: [./data:/all, /srv/$$x:/x]\n  \
                web:\n    image: web:1\n    volumes: [./data/films:/films]\n";
    let bind =
        |source: &str, target| json!({ "Type": "bind", "Source": source, "Destination": target });
    let anonymous = json!({ "Type": "volume", "Name": "f00", "Source": "/docker/volumes/f00/_data", "Destination": "/data" });
    let container = |mounts: Value| json!({ "State": { "Running": true }, "Mounts": mounts });
    let db =
        container(json!([bind(&format!("{base}/data"), "/all"), bind("/srv/$x", "/x"), anonymous]));
    let web = container(json!([bind(&format!("{base}/data/films"), "/films")]));
    let project =
        application(ApplicationKind::Project, vec![("db", db, vec![]), ("web", web, vec![])]);
    let (stack, volumes) =
        plan_with_overrides(dir.path(), file, (&project, &docker_env()), &[]).unwrap();
    assert_eq!(
        summarize(&volumes),
        [
            format!("shop_.data per=all one:{base}/data"),
            "shop_db..data per= one:/docker/volumes/f00/_data".to_owned()
        ]
    );
    // Docker keeps the anonymous volumes of stopped containers, so they need no protection.
    assert!(volumes.iter().flat_map(|volume| &volume.source).all(|dir| dir.anonymous.is_none()));
    let task = |key: &str| {
        stack.services.iter().find(|service| service.key == key).unwrap().spec.task.clone().unwrap()
    };
    assert_eq!(task("db").constraints, ["node.hostname==one"]);
    assert!(task("web").constraints.is_empty());
    assert_eq!(task("db").restart, task("web").restart);
}

#[test]
fn service_without_container_is_pinned_by_bind_mount() {
    let file = "services:\n  db:\n    image: web:1\n    volumes: [/srv/rows:/rows]\n";
    let constraints = |kind: ApplicationKind, env: &DockerEnvironment| {
        let application = application(kind, Vec::new());
        let (stack, _) =
            plan_with_overrides(Path::new("/none"), file, (&application, env), &[]).unwrap();
        stack.services[0].spec.task.clone().unwrap().constraints
    };
    let single_node = DockerEnvironment { nodes: Vec::new(), ..docker_env() };
    assert_eq!(constraints(ApplicationKind::Project, &single_node), ["node.hostname==one"]);
    // A Swarm with several nodes could start the service on any node.
    assert!(constraints(ApplicationKind::Stack, &docker_env()).is_empty());
}

#[test]
fn oversized_file_is_copied_with_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("data")).unwrap();
    std::fs::write(dir.path().join("data/rows.db"), vec![1; 3 << 19]).unwrap();
    let file = "services:\n  db:\n    image: db:1\n    volumes: [./data:/data]\n";
    assert!(parse_stack(dir.path(), &[file]).files.is_empty());
}

#[test]
fn volume_on_several_nodes_requires_a_choice() {
    let file =
        "services:\n  web:\n    image: web:1\n    volumes: [pages:/pages]\nvolumes:\n  pages:\n";
    let mounts = json!([{ "Type": "volume", "Source": "shop_pages", "Target": "/pages" }]);
    let plan_summary = |states: [&str; 2], choices: &[(&str, &str)]| {
        let tasks =
            vec![task("A", states[0], "web:1", &mounts), task("B", states[1], "web:1", &mounts)];
        let stack = application(ApplicationKind::Stack, vec![("web", json!({}), tasks)]);
        let result =
            plan_with_overrides(Path::new("/none"), file, (&stack, &docker_env()), choices);
        result
            .map(|(_, volumes)| summarize(&volumes).concat())
            .unwrap_or_else(|error| error.message)
    };
    let copied_from_b = "shop_pages per= two:/docker/volumes/shop_pages/_data";
    assert_eq!(plan_summary(["shutdown", "running"], &[]), copied_from_b);
    let both_running = ["running", "running"];
    assert!(plan_summary(both_running, &[]).contains("several places"));
    assert_eq!(plan_summary(both_running, &[("shop_pages", "b")]), copied_from_b);
    assert_eq!(plan_summary(both_running, &[("shop_pages", "two")]), copied_from_b);
    assert_eq!(plan_summary(both_running, &[("shop_pages", "none")]), "shop_pages per= nothing");
    assert!(plan_summary(both_running, &[("shop_pages", "c")]).contains("no data on c"));
    assert!(plan_summary(both_running, &[("pages", "b")]).contains("no volume `pages`"));
}

#[test]
fn anonymous_volume_migrates_only_from_the_local_node() {
    let file = "services:\n  db:\n    image: db:1\n";
    let mut env = docker_env();
    let mount =
        json!({ "Type": "volume", "Name": "f00", "Source": "/docker/f00", "Destination": "/data" });
    env.containers.insert("on-A".into(), json!({ "Mounts": [mount] }));
    let plan_on_node = |node| {
        let tasks = vec![task(node, "running", "db:1", &Value::Null)];
        let stack = application(ApplicationKind::Stack, vec![("db", json!({}), tasks)]);
        plan_with_overrides(Path::new("/none"), file, (&stack, &env), &[])
            .map(|(_, volumes)| volumes)
    };
    let preserved =
        AnonymousVolume { service: "id-db".into(), name: "f00".into(), target: "/data".into() };
    assert_eq!(plan_on_node("A").unwrap()[0].source.as_ref().unwrap().anonymous, Some(preserved));
    assert!(
        plan_on_node("B").unwrap_err().message.contains("shop_db..data on b cannot be reached")
    );
}

#[test]
fn host_matches_worker_by_address_before_name() {
    let host = |hostname: &str, address: &str| DockerHost {
        hostname: hostname.to_owned(),
        address: address.to_owned(),
        is_local: false,
    };
    assert_eq!(host("one", "10.0.0.2").find_worker(&workers()), Some("two"));
    assert_eq!(host("ONE", "192.168.0.1").find_worker(&workers()), Some("one"));
    assert_eq!(host("three", "").find_worker(&workers()), None);
}

#[test]
fn restored_service_keeps_its_ports_and_volumes() {
    let port = json!({ "Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress" });
    let mut assigned = port.clone();
    assigned["PublishedPort"] = json!(30001);
    let service = |mode: Value| {
        json!({
            "Spec": { "Mode": mode, "TaskTemplate": {}, "EndpointSpec": { "Mode": "vip", "Ports": [port] } },
            "Endpoint": { "Ports": [assigned] },
        })
    };
    let replicated = service(json!({ "Replicated": { "Replicas": 3 } }));
    let stopped = specs::stopped_spec(&replicated, "/import/shop");
    assert_eq!(stopped["Mode"], json!({ "Replicated": { "Replicas": 0 } }));
    assert_eq!(stopped["EndpointSpec"], json!({ "Mode": "vip" }));
    assert_eq!(specs::migration_dir(&json!({ "Spec": stopped })), Some("/import/shop"));
    let stopped_global = specs::stopped_spec(&service(json!({ "Global": {} })), "x");
    assert_eq!(
        stopped_global["TaskTemplate"]["Placement"]["Constraints"].as_array().unwrap().len(),
        1
    );
    assert_eq!(specs::stopped_spec(&json!({ "Spec": stopped_global }), "x"), stopped_global);

    let preserved =
        AnonymousVolume { service: String::new(), name: "f00".into(), target: "/data".into() };
    let restored = specs::restored_spec(&replicated, &[&preserved], "A");
    assert_eq!(restored["Mode"], replicated["Spec"]["Mode"]);
    assert_eq!(restored["EndpointSpec"]["Ports"], json!([assigned]));
    let task = json!({
        "ContainerSpec": { "Mounts": [{ "Type": "volume", "Source": "f00", "Target": "/data" }] },
        "Placement": { "Constraints": ["node.id==A"] },
    });
    assert_eq!(restored["TaskTemplate"], task);
}

#[test]
fn service_stops_before_its_dependencies() {
    let with_depends_on = |dependency: &str| json!({ "Config": { "Labels": { "com.docker.compose.depends_on": dependency } } });
    let members = vec![
        ("app", with_depends_on("db:service_healthy:false,gone:service_started:false"), vec![]),
        ("db", with_depends_on(""), vec![]),
        ("other", json!({}), vec![]),
        ("proxy", json!({}), vec![]),
    ];
    let project = application(ApplicationKind::Project, members);
    // The dependency passed to `stop_groups` is declared only in the Compose file and not in a label, as with Compose
    // 1.
    let stop_groups = |service: &str, dependency: &str| {
        let file = format!(
            "services:\n  {dependency}:\n    image: web:1\n  {service}:\n    image: web:1\n    depends_on: [{dependency}]\n"
        );
        let declared = order::dependencies(&parse_stack(Path::new("/none"), &[file.as_str()]));
        let keys = |group: Vec<&ApplicationMember>| {
            group.iter().map(|member| member.key.clone()).collect::<Vec<_>>().join(" ")
        };
        order::stop_order(&project.members, &declared).into_iter().map(keys).collect::<Vec<_>>()
    };
    assert_eq!(stop_groups("proxy", "app"), ["other proxy", "app", "db"]);
    // The members of a cycle stop together.
    assert_eq!(stop_groups("db", "app"), ["other proxy", "app db"]);
}

/// A progress file in format version 1, which must remain readable.
const PROGRESS_V1: &str = r#"{"version":1,"phase":"copying-back","cluster":"c","docker":"d","kind":"stack",
"members":[{"id":"i","name":"shop_db","key":"db","json":{"Spec":{}},"tasks":[]}],"node_id":"A",
"folders":[{"volume":"v","node":"one","path":"/p","anonymous":{"service":"i","name":"f00","target":"/data"}}],
"services":["shop_db"],"deploy":["shop","-c","/import/shop/compose.yaml"],"digests":null}"#;
const COPIES_V1: &str =
    r#"{"version":1,"images":{"db:1":["sha256:a","sha256:b"]},"spare_volumes":{"v":7}}"#;

#[test]
fn state_files_round_trip_and_reject_invalid_content() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, path) = (dir.path(), dir.path().join("move.json"));
    assert!(MigrationProgress::read(dir).unwrap().is_none());
    std::fs::write(&path, PROGRESS_V1).unwrap();
    std::fs::write(dir.join("move.partial"), &PROGRESS_V1[..20]).unwrap();
    let progress = MigrationProgress::read(dir).unwrap().unwrap();
    assert_eq!(progress.phase, MigrationPhase::CopyingBack);
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    file.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(7)).unwrap();
    assert_eq!(progress.stop_time_ms(dir).unwrap(), 7000);
    progress.write(dir).unwrap();
    let parsed = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    assert_eq!(parsed(&std::fs::read_to_string(&path).unwrap()), parsed(PROGRESS_V1));
    for (text, expected_error) in [
        (&PROGRESS_V1[..99], "damaged"),
        (r#"{"version":2}"#, "has version 2, and this program reads 1"),
    ] {
        std::fs::write(&path, text).unwrap();
        assert!(MigrationProgress::read(dir).unwrap_err().message.contains(expected_error));
    }
    std::fs::write(dir.join("copies.json"), COPIES_V1).unwrap();
    assert_eq!(CopiedObjects::read(dir).unwrap().unwrap().replaceable_volumes["v"], 7);

    let _lock = DirLock::acquire(dir).unwrap();
    assert!(DirLock::acquire(dir).is_err_and(|error| error.message.contains("another import")));
}

#[test]
fn skipped_dir_is_not_copied_back_after_resume() {
    let dir = tempfile::tempdir().unwrap();
    let mut progress: MigrationProgress = serde_json::from_str(PROGRESS_V1).unwrap();
    let data_dir = |path: &str| volume_plan::DataDir {
        volume: "v".into(),
        node: "a".into(),
        path: path.into(),
        anonymous: None,
    };
    progress.data_dirs = vec![data_dir("/site"), data_dir("/rows")];
    progress.skipped_dirs = vec![data_dir("/site").location()];
    progress.write(dir.path()).unwrap();
    let read = MigrationProgress::read(dir.path()).unwrap().unwrap();
    assert_eq!(read.dirs_to_copy_back(), [data_dir("/rows")]);
}

#[test]
fn progress_files_do_not_count_as_user_changes() {
    let is_progress =
        |path: &str| is_progress_path(Path::new(path), Path::new("/site/import/site"));
    assert!(is_progress("/site/import/site") && is_progress("/site/import/site/move.json"));
    assert!(!is_progress("/site/import/site/compose.yaml") && !is_progress("/site/move.json"));
}

#[test]
fn helper_image_maps_libraries_and_strips_the_binary() {
    let ldd_output = "\tlinux-vdso.so.1 (0x1)\n\tlibc.so.6 => /usr/lib64/libc-2.28.so (0x2)\n\
                  \t/lib/ld-linux-aarch64.so.1 (0x3)\nclusterctl 1.0\n";
    let linker = "/lib/ld-linux-aarch64.so.1";
    assert_eq!(
        helper_image::parse_libraries(ldd_output),
        [("/lib/libc.so.6".to_owned(), "/usr/lib64/libc-2.28.so"), (linker.to_owned(), linker)]
    );
    let executable = std::fs::read("/proc/self/exe").unwrap();
    assert!(
        (4096..executable.len()).contains(&helper_image::strip_after_segments(&executable).len())
    );
    for non_elf in [&executable[..100], b"#!/bin/sh"] {
        assert_eq!(helper_image::strip_after_segments(non_elf), non_elf);
    }
}

#[test]
fn unpinned_service_returns_to_its_data_node() {
    let path = "/docker/volumes/rows/_data".to_owned();
    let dirs =
        [volume_plan::DataDir { volume: "rows".into(), node: "two".into(), path, anonymous: None }];
    let pinned_node = |volume: &str, constraints: &[&str], task_states: &[(&str, &str)]| {
        let mounts = json!([{ "Type": "volume", "Source": volume, "Target": "/rows" }]);
        let template = json!({ "ContainerSpec": { "Mounts": mounts }, "Placement": { "Constraints": constraints } });
        let service = json!({ "Spec": { "Mode": { "Replicated": {} }, "TaskTemplate": template } });
        let tasks =
            task_states.iter().map(|(node, state)| task(node, state, "db:1", &mounts)).collect();
        let stack = application(ApplicationKind::Stack, vec![("db", service, tasks)]);
        specs::node_to_pin(&stack.members[0], &dirs).map(str::to_owned)
    };
    let running_on_b = [("A", "shutdown"), ("B", "running")];
    assert_eq!(pinned_node("rows", &[], &running_on_b).as_deref(), Some("B"));
    assert_eq!(pinned_node("rows", &["node.role == manager"], &running_on_b).as_deref(), Some("B"));
    assert_eq!(pinned_node("rows", &["node.labels.db == true"], &running_on_b), None);
    assert_eq!(pinned_node("nfs", &[], &running_on_b), None);
    assert_eq!(pinned_node("rows", &[], &[("A", "running"), ("B", "running")]), None);
}
