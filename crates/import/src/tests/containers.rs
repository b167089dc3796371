//! Single containers and Compose projects.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::{container, deployed, docker, finding, import, merged, read, tree_of, without_effect};
use crate::Snapshot;
use crate::layer_files::written_files;
use crate::moving::data::{self, Sides};
use crate::moving::instances::Worker;

/// The sample has each field of the API up to 1.51, and some that none has.
#[test]
fn each_field_is_carried_or_reported_or_no_setting() {
    let whole = serde_json::from_str(include_str!("container.json")).unwrap();
    let known = json!({"Id": "0123456789abcdef", "Name": "/one", "Image": "sha256:aa"});
    let with = |json| Snapshot { containers: vec![merged(json, known.clone())], ..docker() };
    let idle = without_effect(&whole, with);
    let idle: Vec<&str> = idle.iter().map(|path| path.splitn(3, '/').last().unwrap()).collect();
    let of_clients = [
        "ArgsEscaped",
        "AttachStderr",
        "AttachStdin",
        "AttachStdout",
        "OnBuild",
        "Shell",
        "StdinOnce",
    ];
    // `Mounts` and `NetworkSettings` have what became of most of these.
    let others = [
        "Volumes/~1v",
        "Binds",
        "ConsoleSize",
        "ContainerIDFile",
        "NetworkMode",
        "VolumeDriver",
        "VolumesFrom",
    ];
    assert_eq!(idle, [of_clients, others].concat());
}

#[test]
fn what_the_image_and_docker_say_is_left_out() {
    let folder = tempfile::tempdir().unwrap();
    let docker = Snapshot { containers: vec![container("one", json!({}))], ..docker() };
    let one = import(&docker, "one", folder.path());
    let file = fs::read_to_string(&one.files[0]).unwrap();
    let body =
        "services:\n  one:\n    image: web:1\n    network_mode: bridge\n    container_name: one\n";
    assert_eq!(file.split_once('\n').unwrap().1, body);
    assert_eq!(one.findings, []);
}

#[test]
fn the_same_program_runs() {
    for (entrypoint, command, wanted) in [
        (json!(["/web"]), json!(["other"]), (vec![], vec!["other"])),
        (json!(["/web"]), Value::Null, (vec!["/web"], vec![])),
        (json!(["/sh"]), json!(["run"]), (vec!["/sh"], vec!["run"])),
        (json!([""]), json!(["/sh", "-c"]), (vec!["/sh"], vec!["-c"])),
    ] {
        let one = container("one", json!({"Config": {"Entrypoint": entrypoint, "Cmd": command}}));
        let folder = tempfile::tempdir().unwrap();
        let one = import(&Snapshot { containers: vec![one], ..docker() }, "one", folder.path());
        let (_, spec) = deployed(&one, "one");
        assert_eq!(json!([spec.entrypoint, spec.args]), json!(wanted));
    }
}

#[test]
fn the_image_is_the_one_that_runs_and_an_anonymous_volume_gets_a_name() {
    let name = "ab".repeat(32);
    let mounts = json!([{"Type": "volume", "Name": name, "Destination": "/var/data", "RW": true}]);
    let mut docker =
        Snapshot { containers: vec![container("one", json!({"Mounts": mounts}))], ..docker() };
    docker.volumes.push(json!({"Name": name, "Driver": "local", "Mountpoint": "/there"}));
    docker.images.get_mut("sha256:aa").unwrap()["RepoDigests"] =
        json!(["other@sha256:11", "web@sha256:22"]);
    let folder = tempfile::tempdir().unwrap();
    let one = import(&docker, "one", folder.path());
    let (_, spec) = deployed(&one, "one");
    assert_eq!((spec.image.as_str(), one.images[0].is_in_registry), ("web:1@sha256:22", true));
    assert_eq!([&spec.mounts[0].source, &one.volumes[0].name], ["one_one-var-data"; 2]);
    assert_eq!(one.volumes[0].holders[0].folder, Path::new("/there"));
}

fn of_blog(folder: &Path, key: &str, number: u32, more: Value) -> Value {
    let labels = json!({
        "com.docker.compose.project": "blog", "com.docker.compose.service": key, "com.docker.compose.oneoff": "False",
        "com.docker.compose.project.working_dir": folder.join("blog"),
        "com.docker.compose.project.config_files": "blog/docker-compose.yml",
    });
    let own = json!({"Config": {"Labels": labels}, "NetworkSettings": {"Networks": {"blog_default": {}}}});
    container(&format!("blog-{key}-{number}"), merged(own, more))
}

fn with_blog(containers: Vec<Value>) -> Snapshot {
    let network = json!({"Id": "w3", "Name": "blog_default", "Labels": {"com.docker.compose.project": "blog"}});
    Snapshot { containers, networks: vec![network], ..docker() }
}

#[test]
fn a_project_without_files_gets_one_with_its_replicas() {
    let folder = tempfile::tempdir().unwrap();
    let stopped = json!({"State": {"Running": false, "Status": "exited", "ExitCode": 137}});
    let docker = with_blog(vec![
        of_blog(folder.path(), "web", 1, json!({})),
        of_blog(folder.path(), "web", 2, json!({"HostConfig": {"NanoCpus": 1_000_000_000}})),
        of_blog(folder.path(), "old", 1, stopped),
    ]);
    let blog = import(&docker, "blog", &folder.path().join("import"));
    assert_eq!(["web", "old"].map(|key| deployed(&blog, key).0.replicas), [2, 0]);
    assert_eq!(finding(&blog, "blog-web-2 differs from blog-web-1 in cpus").1, "web:");
}

#[test]
fn a_project_keeps_its_files_and_is_compared_with_them() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("blog/docker-compose.yml");
    fs::create_dir(file.parent().unwrap()).unwrap();
    let text = "services:
      db:
        image: web:1
        environment: [MODE=a]
        profiles: [data]
      web:
        image: web:2
        environment: {DB: blog-db-1, PASSWORD: $OF_A_SHELL}
        volumes: [/srv:/srv]
      later:
        image: web:1\n";
    fs::write(&file, text).unwrap();
    let env = json!({"Config": {"Env": ["PATH=/bin", "MODE=a", "DB=blog-db-1", "PASSWORD=old"]}});
    let docker = with_blog(vec![
        of_blog(folder.path(), "db", 1, json!({})),
        of_blog(folder.path(), "web", 1, env),
        of_blog(folder.path(), "gone", 1, json!({})),
    ]);
    let blog = import(&docker, "blog", &folder.path().join("import"));
    assert_eq!((&blog.files, &blog.profiles), (&vec![file], &vec!["data".to_owned()]));
    assert!(!blog.folder.exists());
    let differs =
        "blog-web-1 differs from the file in environment (PASSWORD), image, volumes (/srv);";
    assert_eq!(finding(&blog, differs).1, "web:");
    assert_eq!(finding(&blog, "has no container on Docker").1, "later:");
    assert_eq!(finding(&blog, "blog-web-1 names blog-db-1").1, "db:");
    assert!(finding(&blog, "blog-gone-1 is in no file").0.blocks);
    assert!(finding(&blog, "OF_A_SHELL is not set").0.blocks);
    assert_eq!(blog.findings.len(), 5, "{:#?}", blog.findings);
}

#[test]
fn a_service_without_a_container_gets_the_data_that_docker_has() {
    let folder = tempfile::tempdir().unwrap();
    let (file, dumps) =
        (folder.path().join("blog/docker-compose.yml"), folder.path().join("blog/dumps"));
    fs::create_dir_all(&dumps).unwrap();
    let text = "services:\n  web:\n    image: web:1\n  db:\n    image: web:1\n    \
                volumes: ['rows:/rows', './dumps:/dumps', 'fresh:/fresh']\nvolumes:\n  rows:\n  fresh:\n";
    fs::write(&file, text).unwrap();
    let mut docker = with_blog(vec![of_blog(folder.path(), "web", 1, json!({}))]);
    let labels = json!({"com.docker.compose.project": "blog"});
    for name in ["blog_rows", "blog_old"] {
        let path = format!("/docker/{name}");
        docker
            .volumes
            .push(json!({"Name": name, "Driver": "local", "Mountpoint": path, "Labels": labels}));
    }
    let blog = import(&docker, "blog", &folder.path().join("import"));
    assert!(finding(&blog, "no service uses volume").0.text.contains("blog_old"));

    let stack = read(&blog, &tree_of(&blog.files).root).unwrap();
    let workers = [Worker { name: "one".into(), address: String::new(), is_local: true }];
    let sides = Sides {
        application: &blog,
        instances: &[],
        stack: &stack,
        workers: &workers,
        choices: &BTreeMap::new(),
    };
    let volumes = data::volumes(&sides).unwrap();
    let source = |name: &str| {
        let volume = volumes.iter().find(|volume| volume.name == name).unwrap();
        volume.from.as_ref().map(|from| from.path.clone())
    };
    assert_eq!(source("blog_rows").as_deref(), Some("/docker/blog_rows"));
    assert_eq!(source("blog_.dumps").as_deref(), dumps.canonicalize().unwrap().to_str());
    assert_eq!(source("blog_fresh"), None);

    docker.volumes[0]["Driver"] = json!("rexray");
    let blog = import(&docker, "blog", &folder.path().join("import"));
    let (plugin, _) = finding(&blog, "--data-from blog_rows=none");
    assert!(plugin.blocks);
    // A choice settles only the finding about that volume, whichever other words the text has.
    let choice = |volume: &str| BTreeMap::from([(volume.to_owned(), "none".to_owned())]);
    assert!(plugin.is_settled_by(&choice("blog_rows")));
    assert!(plugin.text.contains(" device,") && !plugin.is_settled_by(&choice("device")));
}

#[test]
fn a_single_file_that_the_container_writes_blocks_the_move() {
    let folder = tempfile::tempdir().unwrap();
    let (file, data) =
        (folder.path().join("blog/docker-compose.yml"), folder.path().join("blog/app.db"));
    fs::create_dir(file.parent().unwrap()).unwrap();
    fs::write(&data, "rows").unwrap();
    for (mode, started, blocks) in
        [("rw", "2020", true), ("ro", "2020", false), ("rw", "2999", false)]
    {
        let text =
            format!("services:\n  db:\n    image: web:1\n    volumes: [./app.db:/app.db:{mode}]\n");
        fs::write(&file, text).unwrap();
        let more = json!({
            "State": {"StartedAt": format!("{started}-01-01T00:00:00.123456789Z")},
            "Mounts": [{"Type": "bind", "Source": data, "Destination": "/app.db", "RW": true}],
        });
        let docker = with_blog(vec![of_blog(folder.path(), "db", 1, more)]);
        let blog = import(&docker, "blog", &folder.path().join("import"));
        assert_eq!(blog.findings.iter().any(|it| it.blocks), blocks, "{:#?}", blog.findings);
    }
}

#[test]
fn a_served_loopback_port_blocks_the_move_until_the_file_is_changed() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("blog/docker-compose.yml");
    fs::create_dir(file.parent().unwrap()).unwrap();
    for (ports, is_running, blocks) in [
        ("    ports: ['127.0.0.1:8080:80']\n", true, true),
        ("    ports: ['127.0.0.1:8080:80']\n", false, false),
        ("    ports: ['8080:80']\n", true, false),
        ("", true, false),
    ] {
        fs::write(&file, format!("services:\n  web:\n    image: web:1\n{ports}")).unwrap();
        let more = json!({
            "State": {"Running": is_running},
            "HostConfig": {"PortBindings": {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8080"}]}},
        });
        let docker = with_blog(vec![of_blog(folder.path(), "web", 1, more)]);
        let blog = import(&docker, "blog", &folder.path().join("import"));
        assert_eq!(blog.findings.iter().any(|it| it.blocks), blocks, "{:#?}", blog.findings);
    }
}

#[test]
fn copied_secret_blocks_a_project_without_files_until_the_written_file_has_it() {
    let folder = tempfile::tempdir().unwrap();
    let mounts = json!([
        {"Type": "bind", "Source": "/srv", "Destination": "/mnt/srv", "RW": true},
        {"Type": "bind", "Source": "/keys", "Destination": "/var/run/secrets/keys", "RW": true},
    ]);
    let web = of_blog(folder.path(), "web", 1, json!({"Mounts": mounts}));
    let changes = [
        ("/run", 0),
        ("/run/secrets", 1),
        ("/run/secrets/token", 1),
        ("/run/secrets/keys", 1),
        ("/run/web.pid", 1),
        ("/inline", 1),
        ("/etc", 0),
        ("/etc/motd", 2),
        ("/mnt", 0),
        ("/mnt/srv", 1),
    ];
    let changes = changes.map(|(path, kind)| json!({"Path": path, "Kind": kind}));
    let files = written_files(&web, &json!(changes));
    assert_eq!(files, ["/run/secrets/token", "/inline"]);

    let layer_files = [(web["Id"].as_str().unwrap().to_owned(), Ok(files))].into();
    let docker = Snapshot { layer_files, ..with_blog(vec![web]) };
    let blog = import(&docker, "blog", &folder.path().join("import"));
    assert!(finding(&blog, "docker cp blog-web-1:/run/secrets/token").0.blocks);
    assert!(!finding(&blog, "do not move: /inline;").0.blocks);

    let text = fs::read_to_string(&blog.files[0]).unwrap();
    let text = text.replace("\n  web:\n", "\n  web:\n    secrets: [token]\n");
    fs::write(&blog.files[0], text + "secrets: {token: {external: true}}\n").unwrap();
    let blog = import(&docker, "blog", &folder.path().join("import"));
    assert!(blog.findings.iter().all(|it| !it.blocks), "{:#?}", blog.findings);
}

#[test]
fn report_does_not_advise_creating_a_volume_that_the_move_creates() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("blog")).unwrap();
    let text = "services:\n  web: {image: 'web:1', scale: 2, volumes: ['files:/files']}\nvolumes:\n  files:\n";
    fs::write(folder.path().join("blog/docker-compose.yml"), text).unwrap();
    let docker = with_blog([1, 2].map(|it| of_blog(folder.path(), "web", it, json!({}))).into());
    let blog = import(&docker, "blog", &folder.path().join("import"));
    assert!(finding(&blog, "--per all").0.text.contains("not before `import docker --go`"));
}
