//! Tests of importing standalone containers and Compose projects.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::{
    base_snapshot, container, deployed_spec, finding, ignored_fields, import, load_files, merged,
    parse_stack,
};
use crate::DockerSnapshot;
use crate::layer_files::written_files;
use crate::migration::instances::ClusterWorker;
use crate::migration::volume_plan::{self, VolumePlanInput};

/// The sample has every field of API versions up to 1.51, and some unknown fields.
#[test]
fn every_container_setting_is_converted_or_reported() {
    let sample = serde_json::from_str(include_str!("container.json")).unwrap();
    let identity = json!({"Id": "0123456789abcdef", "Name": "/one", "Image": "sha256:aa"});
    let build_snapshot = |json| DockerSnapshot {
        containers: vec![merged(json, identity.clone())],
        ..base_snapshot()
    };
    let ignored = ignored_fields(&sample, build_snapshot);
    let ignored: Vec<&str> =
        ignored.iter().map(|path| path.splitn(3, '/').last().unwrap()).collect();
    let client_fields = [
        "ArgsEscaped",
        "AttachStderr",
        "AttachStdin",
        "AttachStdout",
        "OnBuild",
        "Shell",
        "StdinOnce",
    ];
    // The effects of most of these fields are read from `Mounts` and `NetworkSettings` instead.
    let other_fields = [
        "Volumes/~1v",
        "Binds",
        "ConsoleSize",
        "ContainerIDFile",
        "NetworkMode",
        "VolumeDriver",
        "VolumesFrom",
    ];
    assert_eq!(ignored, [client_fields, other_fields].concat());
}

#[test]
fn image_and_daemon_defaults_are_omitted() {
    let dir = tempfile::tempdir().unwrap();
    let docker =
        DockerSnapshot { containers: vec![container("one", json!({}))], ..base_snapshot() };
    let app = import(&docker, "one", dir.path());
    let file = fs::read_to_string(&app.files[0]).unwrap();
    let body =
        "services:\n  one:\n    image: web:1\n    network_mode: bridge\n    container_name: one\n";
    assert_eq!(file.split_once('\n').unwrap().1, body);
    assert_eq!(app.findings, []);
}

#[test]
fn entrypoint_and_command_are_preserved() {
    for (entrypoint, command, expected) in [
        (json!(["/web"]), json!(["other"]), (vec![], vec!["other"])),
        (json!(["/web"]), Value::Null, (vec!["/web"], vec![])),
        (json!(["/sh"]), json!(["run"]), (vec!["/sh"], vec!["run"])),
        (json!([""]), json!(["/sh", "-c"]), (vec!["/sh"], vec!["-c"])),
    ] {
        let json = container("one", json!({"Config": {"Entrypoint": entrypoint, "Cmd": command}}));
        let dir = tempfile::tempdir().unwrap();
        let app = import(
            &DockerSnapshot { containers: vec![json], ..base_snapshot() },
            "one",
            dir.path(),
        );
        let (_, spec) = deployed_spec(&app, "one");
        assert_eq!(json!([spec.entrypoint, spec.args]), json!(expected));
    }
}

#[test]
fn image_is_pinned_and_anonymous_volume_is_named() {
    let name = "ab".repeat(32);
    let mounts = json!([{"Type": "volume", "Name": name, "Destination": "/var/data", "RW": true}]);
    let mut docker = DockerSnapshot {
        containers: vec![container("one", json!({"Mounts": mounts}))],
        ..base_snapshot()
    };
    docker.volumes.push(json!({"Name": name, "Driver": "local", "Mountpoint": "/there"}));
    docker.images.get_mut("sha256:aa").unwrap()["RepoDigests"] =
        json!(["other@sha256:11", "web@sha256:22"]);
    let dir = tempfile::tempdir().unwrap();
    let app = import(&docker, "one", dir.path());
    let (_, spec) = deployed_spec(&app, "one");
    assert_eq!((spec.image.as_str(), app.images[0].is_in_registry), ("web:1@sha256:22", true));
    assert_eq!([&spec.mounts[0].source, &app.volumes[0].name], ["one_one-var-data"; 2]);
    // `locations` lists the locations of the volume's data.
    assert_eq!(app.volumes[0].locations[0].folder, Path::new("/there"));
}

fn blog_container(dir: &Path, key: &str, number: u32, overrides: Value) -> Value {
    let labels = json!({
        "com.docker.compose.project": "blog", "com.docker.compose.service": key, "com.docker.compose.oneoff": "False",
        "com.docker.compose.project.working_dir": dir.join("blog"),
        "com.docker.compose.project.config_files": "blog/docker-compose.yml",
    });
    let defaults = json!({"Config": {"Labels": labels}, "NetworkSettings": {"Networks": {"blog_default": {}}}});
    container(&format!("blog-{key}-{number}"), merged(defaults, overrides))
}

fn blog_snapshot(containers: Vec<Value>) -> DockerSnapshot {
    let network = json!({"Id": "w3", "Name": "blog_default", "Labels": {"com.docker.compose.project": "blog"}});
    DockerSnapshot { containers, networks: vec![network], ..base_snapshot() }
}

#[test]
fn project_without_files_gets_generated_file_with_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let stopped = json!({"State": {"Running": false, "Status": "exited", "ExitCode": 137}});
    let docker = blog_snapshot(vec![
        blog_container(dir.path(), "web", 1, json!({})),
        blog_container(dir.path(), "web", 2, json!({"HostConfig": {"NanoCpus": 1_000_000_000}})),
        blog_container(dir.path(), "old", 1, stopped),
    ]);
    let blog = import(&docker, "blog", &dir.path().join("import"));
    assert_eq!(["web", "old"].map(|key| deployed_spec(&blog, key).0.replicas), [2, 0]);
    assert_eq!(finding(&blog, "blog-web-2 differs from blog-web-1 in cpus").1, "web:");
}

#[test]
fn project_files_are_kept_and_drift_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("blog/docker-compose.yml");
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
    let docker = blog_snapshot(vec![
        blog_container(dir.path(), "db", 1, json!({})),
        blog_container(dir.path(), "web", 1, env),
        blog_container(dir.path(), "gone", 1, json!({})),
    ]);
    let blog = import(&docker, "blog", &dir.path().join("import"));
    assert_eq!((&blog.files, &blog.profiles), (&vec![file], &vec!["data".to_owned()]));
    assert!(!blog.folder.exists());
    let drift_text =
        "blog-web-1 differs from the file in environment (PASSWORD), image, volumes (/srv);";
    assert_eq!(finding(&blog, drift_text).1, "web:");
    assert_eq!(finding(&blog, "has no container on Docker").1, "later:");
    assert_eq!(finding(&blog, "blog-web-1 names blog-db-1").1, "db:");
    assert!(finding(&blog, "blog-gone-1 is in no file").0.blocks);
    assert!(finding(&blog, "OF_A_SHELL is not set").0.blocks);
    assert_eq!(blog.findings.len(), 5, "{:#?}", blog.findings);
}

#[test]
fn service_without_container_keeps_its_docker_data() {
    let dir = tempfile::tempdir().unwrap();
    let (file, dumps) = (dir.path().join("blog/docker-compose.yml"), dir.path().join("blog/dumps"));
    fs::create_dir_all(&dumps).unwrap();
    let text = "services:\n  web:\n    image: web:1\n  db:\n    image: web:1\n    \
                volumes: ['rows:/rows', './dumps:/dumps', 'fresh:/fresh']\nvolumes:\n  rows:\n  fresh:\n";
    fs::write(&file, text).unwrap();
    let mut docker = blog_snapshot(vec![blog_container(dir.path(), "web", 1, json!({}))]);
    let labels = json!({"com.docker.compose.project": "blog"});
    for name in ["blog_rows", "blog_old"] {
        let path = format!("/docker/{name}");
        docker
            .volumes
            .push(json!({"Name": name, "Driver": "local", "Mountpoint": path, "Labels": labels}));
    }
    let blog = import(&docker, "blog", &dir.path().join("import"));
    assert!(finding(&blog, "no service uses volume").0.text.contains("blog_old"));

    let stack = parse_stack(&blog, &load_files(&blog.files).root).unwrap();
    let workers = [ClusterWorker { name: "one".into(), address: String::new(), is_local: true }];
    let input = VolumePlanInput {
        application: &blog,
        instances: &[],
        stack: &stack,
        workers: &workers,
        choices: &BTreeMap::new(),
    };
    let volumes = volume_plan::plan_volumes(&input).unwrap();
    let source = |name: &str| {
        let volume = volumes.iter().find(|volume| volume.name == name).unwrap();
        volume.source.as_ref().map(|data_dir| data_dir.path.clone())
    };
    assert_eq!(source("blog_rows").as_deref(), Some("/docker/blog_rows"));
    assert_eq!(source("blog_.dumps").as_deref(), dumps.canonicalize().unwrap().to_str());
    assert_eq!(source("blog_fresh"), None);

    docker.volumes[0]["Driver"] = json!("rexray");
    let blog = import(&docker, "blog", &dir.path().join("import"));
    let (plugin_finding, _) = finding(&blog, "--data-from blog_rows=none");
    assert!(plugin_finding.blocks);
    // A `--data-from` choice resolves only the finding about the volume that it names. The word "device" in this
    // finding's text must not make a choice for a volume named `device` resolve it.
    let choice = |volume: &str| BTreeMap::from([(volume.to_owned(), "none".to_owned())]);
    assert!(plugin_finding.is_resolved_by(&choice("blog_rows")));
    assert!(
        plugin_finding.text.contains(" device,")
            && !plugin_finding.is_resolved_by(&choice("device"))
    );
}

#[test]
fn written_single_file_mount_blocks_migration() {
    let dir = tempfile::tempdir().unwrap();
    let (file, data) = (dir.path().join("blog/docker-compose.yml"), dir.path().join("blog/app.db"));
    fs::create_dir(file.parent().unwrap()).unwrap();
    fs::write(&data, "rows").unwrap();
    for (mode, started, blocks) in
        [("rw", "2020", true), ("ro", "2020", false), ("rw", "2999", false)]
    {
        let text =
            format!("services:\n  db:\n    image: web:1\n    volumes: [./app.db:/app.db:{mode}]\n");
        fs::write(&file, text).unwrap();
        let overrides = json!({
            "State": {"StartedAt": format!("{started}-01-01T00:00:00.123456789Z")},
            "Mounts": [{"Type": "bind", "Source": data, "Destination": "/app.db", "RW": true}],
        });
        let docker = blog_snapshot(vec![blog_container(dir.path(), "db", 1, overrides)]);
        let blog = import(&docker, "blog", &dir.path().join("import"));
        assert_eq!(blog.findings.iter().any(|entry| entry.blocks), blocks, "{:#?}", blog.findings);
    }
}

#[test]
fn loopback_port_in_use_blocks_migration() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("blog/docker-compose.yml");
    fs::create_dir(file.parent().unwrap()).unwrap();
    for (ports, is_running, blocks) in [
        ("    ports: ['127.0.0.1:8080:80']\n", true, true),
        ("    ports: ['127.0.0.1:8080:80']\n", false, false),
        ("    ports: ['8080:80']\n", true, false),
        ("", true, false),
    ] {
        fs::write(&file, format!("services:\n  web:\n    image: web:1\n{ports}")).unwrap();
        let overrides = json!({
            "State": {"Running": is_running},
            "HostConfig": {"PortBindings": {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8080"}]}},
        });
        let docker = blog_snapshot(vec![blog_container(dir.path(), "web", 1, overrides)]);
        let blog = import(&docker, "blog", &dir.path().join("import"));
        assert_eq!(blog.findings.iter().any(|entry| entry.blocks), blocks, "{:#?}", blog.findings);
    }
}

#[test]
fn copied_secret_blocks_migration_until_declared() {
    let dir = tempfile::tempdir().unwrap();
    let mounts = json!([
        {"Type": "bind", "Source": "/srv", "Destination": "/mnt/srv", "RW": true},
        {"Type": "bind", "Source": "/keys", "Destination": "/var/run/secrets/keys", "RW": true},
    ]);
    let web = blog_container(dir.path(), "web", 1, json!({"Mounts": mounts}));
    // Docker's kinds of change are 0 (modified), 1 (added) and 2 (deleted).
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
    let docker = DockerSnapshot { layer_files, ..blog_snapshot(vec![web]) };
    let blog = import(&docker, "blog", &dir.path().join("import"));
    assert!(finding(&blog, "docker cp blog-web-1:/run/secrets/token").0.blocks);
    assert!(!finding(&blog, "do not move: /inline;").0.blocks);

    let text = fs::read_to_string(&blog.files[0]).unwrap();
    let text = text.replace("\n  web:\n", "\n  web:\n    secrets: [token]\n");
    fs::write(&blog.files[0], text + "secrets: {token: {external: true}}\n").unwrap();
    let blog = import(&docker, "blog", &dir.path().join("import"));
    assert!(blog.findings.iter().all(|entry| !entry.blocks), "{:#?}", blog.findings);
}

#[test]
fn report_warns_against_creating_a_migrated_volume() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("blog")).unwrap();
    let text = "services:\n  web: {image: 'web:1', scale: 2, volumes: ['files:/files']}\nvolumes:\n  files:\n";
    fs::write(dir.path().join("blog/docker-compose.yml"), text).unwrap();
    let docker = blog_snapshot(
        [1, 2].map(|number| blog_container(dir.path(), "web", number, json!({}))).into(),
    );
    let blog = import(&docker, "blog", &dir.path().join("import"));
    assert!(finding(&blog, "--per all").0.text.contains("not before `import docker --go`"));
}
