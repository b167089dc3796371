//! Plans from what Docker says, and the files of a move.

mod mirroring;
mod protecting;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cluster_client::Error;
use cluster_compose::stack::{self, Stack, Surroundings};
use cluster_compose::{Outside, Source, load};
use serde_json::{Value, json};

use super::additions::additions;
use super::data::{self, Anonymous, Sides, Wanted};
use super::instances::{Around, Machine, Worker, instances};
use super::progress::{Copies, Lock, Phase, Progress, Stored as _, is_written_by_move};
use super::{helper, order, specs};
use crate::{Application, Kind, Member};

/// As `--go` reads them: as if the folders beside them were imported.
fn stack_in(folder: &Path, files: &[&str]) -> Stack {
    let source = |text: &&str| Source { name: "compose.yaml".into(), text: (*text).to_owned() };
    let sources: Vec<Source> = files.iter().map(source).collect();
    let outside = Outside { variables: &|_| None, read: &|_| Err("no file".into()) };
    let root = load(&sources, &outside).unwrap().root;
    let around = Surroundings {
        name: "shop",
        folder,
        variables: &|_| None,
        profiles: &[],
        builds: false,
        volumes: &BTreeSet::new(),
        services: &[],
        prunes: false,
        allows_writable_secrets: true,
    };
    let volumes = &stack::written_folders(&root, &around);
    stack::read(&root, &Surroundings { volumes, ..around }).unwrap()
}

fn application(kind: Kind, members: Vec<(&str, Value, Vec<Value>)>) -> Application {
    let member = |(key, json, tasks): (&str, Value, Vec<Value>)| Member {
        id: format!("id-{key}"),
        name: format!("shop_{key}"),
        key: key.to_owned(),
        json,
        tasks,
    };
    let members: Vec<Member> = members.into_iter().map(member).collect();
    let json = json!({
        "name": "shop", "kind": kind, "members": members, "networks": [], "secrets": [], "configs": [],
        "volumes": [], "images": [], "folder": "import/shop", "files": [], "env_files": [], "profiles": [],
        "findings": [],
    });
    serde_json::from_value(json).unwrap()
}

/// Docker on `a`, in a Swarm with `b`.
fn around() -> Around {
    Around {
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

fn workers() -> Vec<Worker> {
    let worker = |(name, address): (&str, &str)| Worker {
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

/// With the additions on top, as `--go` does it.
fn plan(
    folder: &Path,
    file: &str,
    (application, around): (&Application, &Around),
    choices: &[(&str, &str)],
) -> Result<(Stack, Vec<Wanted>), Error> {
    let (instances, workers) = (&instances(application, around), &workers());
    let machine = around.only_machine();
    let added =
        additions(&stack_in(folder, &[file]), instances, machine.as_ref(), workers)?.file("added");
    let stack =
        stack_in(folder, &[Some(file), added.as_deref()].into_iter().flatten().collect::<Vec<_>>());
    let choices = &choices.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
    let volumes =
        data::volumes(&Sides { application, instances, stack: &stack, workers, choices })?;
    Ok((stack, volumes))
}

fn told(volumes: &[Wanted]) -> Vec<String> {
    let line = |volume: &Wanted| {
        let from = volume.from.as_ref().map_or("nothing".to_owned(), data::Folder::place);
        format!("{} per={} {from}", volume.name, volume.spec.per)
    };
    volumes.iter().map(line).collect()
}

#[test]
fn a_project_keeps_its_folders_and_its_anonymous_volumes() {
    let folder = tempfile::tempdir().unwrap();
    let here = folder.path().display();
    std::fs::create_dir_all(folder.path().join("data/films")).unwrap();
    // Too large to be sent along.
    std::fs::write(folder.path().join("data/films/one"), vec![1; 3 << 20]).unwrap();
    let file = "services:\n  db:\n    image: db:1\n    volumes: [./data:/all, /srv/$$x:/x]\n  \
                web:\n    image: web:1\n    volumes: [./data/films:/films]\n";
    let bind =
        |source: &str, target| json!({ "Type": "bind", "Source": source, "Destination": target });
    let anonymous = json!({ "Type": "volume", "Name": "f00", "Source": "/docker/volumes/f00/_data", "Destination": "/data" });
    let container = |mounts: Value| json!({ "State": { "Running": true }, "Mounts": mounts });
    let db =
        container(json!([bind(&format!("{here}/data"), "/all"), bind("/srv/$x", "/x"), anonymous]));
    let web = container(json!([bind(&format!("{here}/data/films"), "/films")]));
    let project = application(Kind::Project, vec![("db", db, vec![]), ("web", web, vec![])]);
    let (stack, volumes) = plan(folder.path(), file, (&project, &around()), &[]).unwrap();
    assert_eq!(
        told(&volumes),
        [
            format!("shop_.data per=all one:{here}/data"),
            "shop_db..data per= one:/docker/volumes/f00/_data".to_owned()
        ]
    );
    // Docker keeps the anonymous volumes of containers that are only stopped.
    assert!(volumes.iter().flat_map(|it| &it.from).all(|folder| folder.anonymous.is_none()));
    let task = |key: &str| {
        stack.services.iter().find(|it| it.key == key).unwrap().spec.task.clone().unwrap()
    };
    assert_eq!(task("db").constraints, ["node.hostname==one"]);
    assert!(task("web").constraints.is_empty());
    assert_eq!(task("db").restart, task("web").restart);
}

#[test]
fn service_without_a_container_stays_on_the_machine_whose_folder_it_mounts() {
    let file = "services:\n  db:\n    image: web:1\n    volumes: [/srv/rows:/rows]\n";
    let constraints = |kind: Kind, around: &Around| {
        let application = application(kind, Vec::new());
        let (stack, _) = plan(Path::new("/none"), file, (&application, around), &[]).unwrap();
        stack.services[0].spec.task.clone().unwrap().constraints
    };
    let alone = Around { nodes: Vec::new(), ..around() };
    assert_eq!(constraints(Kind::Project, &alone), ["node.hostname==one"]);
    // A Swarm of several nodes might start it on any of them.
    assert!(constraints(Kind::Stack, &around()).is_empty());
}

#[test]
fn a_file_that_no_config_holds_comes_with_its_folder() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("data")).unwrap();
    std::fs::write(folder.path().join("data/rows.db"), vec![1; 3 << 19]).unwrap();
    let file = "services:\n  db:\n    image: db:1\n    volumes: [./data:/data]\n";
    assert!(stack_in(folder.path(), &[file]).files.is_empty());
}

#[test]
fn a_volume_on_several_nodes_needs_a_choice() {
    let file =
        "services:\n  web:\n    image: web:1\n    volumes: [pages:/pages]\nvolumes:\n  pages:\n";
    let mounts = json!([{ "Type": "volume", "Source": "shop_pages", "Target": "/pages" }]);
    let planned = |states: [&str; 2], choices: &[(&str, &str)]| {
        let tasks =
            vec![task("A", states[0], "web:1", &mounts), task("B", states[1], "web:1", &mounts)];
        let stack = application(Kind::Stack, vec![("web", json!({}), tasks)]);
        let planned = plan(Path::new("/none"), file, (&stack, &around()), choices);
        planned.map(|(_, volumes)| told(&volumes).concat()).unwrap_or_else(|error| error.message)
    };
    let on_two = "shop_pages per= two:/docker/volumes/shop_pages/_data";
    assert_eq!(planned(["shutdown", "running"], &[]), on_two);
    let both = ["running", "running"];
    assert!(planned(both, &[]).contains("several places"));
    assert_eq!(planned(both, &[("shop_pages", "b")]), on_two);
    assert_eq!(planned(both, &[("shop_pages", "two")]), on_two);
    assert_eq!(planned(both, &[("shop_pages", "none")]), "shop_pages per= nothing");
    assert!(planned(both, &[("shop_pages", "c")]).contains("no data on c"));
    assert!(planned(both, &[("pages", "b")]).contains("no volume `pages`"));
}

#[test]
fn the_anonymous_volume_of_a_task_is_kept_here_and_refused_elsewhere() {
    let file = "services:\n  db:\n    image: db:1\n";
    let mut around = around();
    let mount =
        json!({ "Type": "volume", "Name": "f00", "Source": "/docker/f00", "Destination": "/data" });
    around.containers.insert("on-A".into(), json!({ "Mounts": [mount] }));
    let on = |node| {
        let tasks = vec![task(node, "running", "db:1", &Value::Null)];
        let stack = application(Kind::Stack, vec![("db", json!({}), tasks)]);
        plan(Path::new("/none"), file, (&stack, &around), &[]).map(|(_, volumes)| volumes)
    };
    let kept = Anonymous { service: "id-db".into(), name: "f00".into(), target: "/data".into() };
    assert_eq!(on("A").unwrap()[0].from.as_ref().unwrap().anonymous, Some(kept));
    assert!(on("B").unwrap_err().message.contains("shop_db..data on b cannot be reached"));
}

#[test]
fn a_machine_is_the_worker_with_its_address_before_the_one_with_its_name() {
    let machine = |hostname: &str, address: &str| Machine {
        hostname: hostname.to_owned(),
        address: address.to_owned(),
        is_local: false,
    };
    assert_eq!(machine("one", "10.0.0.2").worker(&workers()), Some("two"));
    assert_eq!(machine("ONE", "192.168.0.1").worker(&workers()), Some("one"));
    assert_eq!(machine("three", "").worker(&workers()), None);
}

#[test]
fn a_service_is_stopped_and_comes_back_with_its_ports_and_data() {
    let port = json!({ "Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress" });
    let mut given = port.clone();
    given["PublishedPort"] = json!(30001);
    let service = |mode: Value| {
        json!({
            "Spec": { "Mode": mode, "TaskTemplate": {}, "EndpointSpec": { "Mode": "vip", "Ports": [port] } },
            "Endpoint": { "Ports": [given] },
        })
    };
    let replicated = service(json!({ "Replicated": { "Replicas": 3 } }));
    let stopped = specs::stopped(&replicated, "/import/shop");
    assert_eq!(stopped["Mode"], json!({ "Replicated": { "Replicas": 0 } }));
    assert_eq!(stopped["EndpointSpec"], json!({ "Mode": "vip" }));
    assert_eq!(specs::stopped_by(&json!({ "Spec": stopped })), Some("/import/shop"));
    let once = specs::stopped(&service(json!({ "Global": {} })), "x");
    assert_eq!(once["TaskTemplate"]["Placement"]["Constraints"].as_array().unwrap().len(), 1);
    assert_eq!(specs::stopped(&json!({ "Spec": once }), "x"), once);

    let kept = Anonymous { service: String::new(), name: "f00".into(), target: "/data".into() };
    let restored = specs::restored(&replicated, &[&kept], "A");
    assert_eq!(restored["Mode"], replicated["Spec"]["Mode"]);
    assert_eq!(restored["EndpointSpec"]["Ports"], json!([given]));
    let task = json!({
        "ContainerSpec": { "Mounts": [{ "Type": "volume", "Source": "f00", "Target": "/data" }] },
        "Placement": { "Constraints": ["node.id==A"] },
    });
    assert_eq!(restored["TaskTemplate"], task);
}

#[test]
fn a_service_stops_before_the_services_that_it_depends_on() {
    let labelled =
        |on: &str| json!({ "Config": { "Labels": { "com.docker.compose.depends_on": on } } });
    let members = vec![
        ("app", labelled("db:service_healthy:false,gone:service_started:false"), vec![]),
        ("db", labelled(""), vec![]),
        ("other", json!({}), vec![]),
        ("proxy", json!({}), vec![]),
    ];
    let project = application(Kind::Project, members);
    // Only the file has this dependency, as with Compose 1.
    let groups = |service: &str, on: &str| {
        let file = format!(
            "services:\n  {on}:\n    image: web:1\n  {service}:\n    image: web:1\n    depends_on: [{on}]\n"
        );
        let declared = order::dependencies(&stack_in(Path::new("/none"), &[file.as_str()]));
        let keys = |group: Vec<&Member>| {
            group.iter().map(|member| member.key.clone()).collect::<Vec<_>>().join(" ")
        };
        order::stop_order(&project.members, &declared).into_iter().map(keys).collect::<Vec<_>>()
    };
    assert_eq!(groups("proxy", "app"), ["other proxy", "app", "db"]);
    // The members of a cycle stop together.
    assert_eq!(groups("db", "app"), ["other proxy", "app db"]);
}

/// As version 1 is written. It stays readable.
const PROGRESS: &str = r#"{"version":1,"phase":"copying-back","cluster":"c","docker":"d","kind":"stack",
"members":[{"id":"i","name":"shop_db","key":"db","json":{"Spec":{}},"tasks":[]}],"node_id":"A",
"folders":[{"volume":"v","node":"one","path":"/p","anonymous":{"service":"i","name":"f00","target":"/data"}}],
"services":["shop_db"],"deploy":["shop","-c","/import/shop/compose.yaml"],"digests":null}"#;
const COPIES: &str =
    r#"{"version":1,"images":{"db:1":["sha256:a","sha256:b"]},"spare_volumes":{"v":7}}"#;

#[test]
fn the_files_of_a_move_are_read_or_refused() {
    let folder = tempfile::tempdir().unwrap();
    let (folder, path) = (folder.path(), folder.path().join("move.json"));
    assert!(Progress::read(folder).unwrap().is_none());
    std::fs::write(&path, PROGRESS).unwrap();
    std::fs::write(folder.join("move.partial"), &PROGRESS[..20]).unwrap();
    let progress = Progress::read(folder).unwrap().unwrap();
    assert_eq!(progress.phase, Phase::CopyingBack);
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    file.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(7)).unwrap();
    assert_eq!(progress.stop_time_ms(folder).unwrap(), 7000);
    progress.write(folder).unwrap();
    let parsed = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    assert_eq!(parsed(&std::fs::read_to_string(&path).unwrap()), parsed(PROGRESS));
    for (text, complaint) in [
        (&PROGRESS[..99], "damaged"),
        (r#"{"version":2}"#, "has version 2, and this program reads 1"),
    ] {
        std::fs::write(&path, text).unwrap();
        assert!(Progress::read(folder).unwrap_err().message.contains(complaint));
    }
    std::fs::write(folder.join("copies.json"), COPIES).unwrap();
    assert_eq!(Copies::read(folder).unwrap().unwrap().spare_volumes["v"], 7);

    let _held = Lock::take(folder).unwrap();
    assert!(Lock::take(folder).is_err_and(|error| error.message.contains("another import")));
}

#[test]
fn kept_folder_is_not_copied_back_by_a_later_run() {
    let folder = tempfile::tempdir().unwrap();
    let mut progress: Progress = serde_json::from_str(PROGRESS).unwrap();
    let at = |path: &str| data::Folder {
        volume: "v".into(),
        node: "a".into(),
        path: path.into(),
        anonymous: None,
    };
    progress.folders = vec![at("/site"), at("/rows")];
    progress.kept_folders = vec![at("/site").place()];
    progress.write(folder.path()).unwrap();
    let read = Progress::read(folder.path()).unwrap().unwrap();
    assert_eq!(read.folders_to_copy_back(), [at("/rows")]);
}

#[test]
fn progress_files_are_not_changes_of_the_user() {
    let is_own = |path: &str| is_written_by_move(Path::new(path), Path::new("/site/import/site"));
    assert!(is_own("/site/import/site") && is_own("/site/import/site/move.json"));
    assert!(!is_own("/site/import/site/compose.yaml") && !is_own("/site/move.json"));
}

#[test]
fn the_image_has_each_library_where_the_linker_looks() {
    let listed = "\tlinux-vdso.so.1 (0x1)\n\tlibc.so.6 => /usr/lib64/libc-2.28.so (0x2)\n\
                  \t/lib/ld-linux-aarch64.so.1 (0x3)\nclusterctl 1.0\n";
    let linker = "/lib/ld-linux-aarch64.so.1";
    assert_eq!(
        helper::libraries(listed),
        [("/lib/libc.so.6".to_owned(), "/usr/lib64/libc-2.28.so"), (linker.to_owned(), linker)]
    );
    let own = std::fs::read("/proc/self/exe").unwrap();
    assert!((4096..own.len()).contains(&helper::loaded_part(&own).len()));
    for other in [&own[..100], b"#!/bin/sh"] {
        assert_eq!(helper::loaded_part(other), other);
    }
}

#[test]
fn a_service_that_may_run_anywhere_returns_to_the_node_with_its_data() {
    let path = "/docker/volumes/rows/_data".to_owned();
    let folders =
        [data::Folder { volume: "rows".into(), node: "two".into(), path, anonymous: None }];
    let home = |volume: &str, constraints: &[&str], nodes: &[(&str, &str)]| {
        let mounts = json!([{ "Type": "volume", "Source": volume, "Target": "/rows" }]);
        let template = json!({ "ContainerSpec": { "Mounts": mounts }, "Placement": { "Constraints": constraints } });
        let service = json!({ "Spec": { "Mode": { "Replicated": {} }, "TaskTemplate": template } });
        let tasks = nodes.iter().map(|(node, state)| task(node, state, "db:1", &mounts)).collect();
        let stack = application(Kind::Stack, vec![("db", service, tasks)]);
        specs::home(&stack.members[0], &folders).map(str::to_owned)
    };
    let on_b = [("A", "shutdown"), ("B", "running")];
    assert_eq!(home("rows", &[], &on_b).as_deref(), Some("B"));
    assert_eq!(home("rows", &["node.role == manager"], &on_b).as_deref(), Some("B"));
    assert_eq!(home("rows", &["node.labels.db == true"], &on_b), None);
    assert_eq!(home("nfs", &[], &on_b), None);
    assert_eq!(home("rows", &[], &[("A", "running"), ("B", "running")]), None);
}
