//! The report of an import, on a real Swarm of three and with real Compose.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

use cluster_tests::{install, until};
use serde_json::{Value, json};

use super::swarm::Dockerd;
use crate::machine::{Machine, PATIENCE};

const PASSWORD: &[u8] = b"open\0sesame\n\xff";
/// What `shop.yaml` gives `web`.
const VARIABLES: [&str; 7] = [
    "DOLLAR=$HOME ${A} $$",
    "EMPTY=",
    "LINES=a\n b\t\"c\" \\ 'd'\n",
    "NO=no",
    "PORTS=22:22",
    "TEXT=é日本\u{2028} # x: y",
    "ZIP=0123",
];
const BLOG: &str = "services:
  db:
    image: web:1
    volumes: [data:/data]
    restart: always
  web:
    image: web:1
    environment: {PASSWORD: '${PASSWORD}', THEME: light}
    ports: ['127.0.0.1:8090:80']
volumes:
  data:
";
const LONE: &str = "run --detach --name lone --restart on-failure:3 --env A=$b --label a=b --user 7 --cpu-shares 512 \
                    --tmpfs /run:exec --ulimit nofile=512:1024 --publish 8091:80 --read-only --cap-drop MKNOD \
                    --add-host a:10.1.1.1 --volume kept:/kept:ro --stop-timeout 1 --log-opt max-size=1m --uts host web:1";

#[test]
fn a_swarm_and_compose_are_read_and_each_setting_is_carried_or_named() {
    let machine = Machine::several("import", 3, &[]);
    let swarm =
        Dockerd::swarm(&machine.cluster, &["worker-1", "worker-2", "worker-3"], &["--autolock"]);
    let docker = &swarm[0];
    swarm.iter().for_each(|docker| docker.load(&install::web_archive()));
    fill(&machine, docker);

    let before = state(docker);
    let started = Instant::now();
    let ran = docker.ctl(&["--context-file", "no-cluster", "import", "docker"]);
    println!("{}{}in {:?}", ran.stdout, ran.stderr, started.elapsed());
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(state(docker), before);
    let end = "17 of 25 services run; 8 need you. Nothing was changed. Next: clusterctl import docker many --go\n";
    assert!(ran.stdout.ends_with(end), "{}", ran.stdout);
    each_finding_has_its_line(&machine, docker);

    let file = machine.cluster.lab().folder().join("import/shop/compose.yaml");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!fs::read_to_string(&file).unwrap().contains("sesame"));
    docker_makes_the_same_of_the_files(docker);
    the_cluster_runs_the_file(&machine, docker);

    let refused = |docker: &Dockerd<'_>, more: &[&str], says: &str| {
        let ran = docker.ctl(&[&["import", "docker"], more].concat());
        assert!(ran.code == 1 && ran.stderr.contains(says), "{says}: {ran:?}");
    };
    refused(docker, &["shop_web"], "it is a part of `shop`");
    refused(
        docker,
        &["--host", "unix:///run/none.sock"],
        "cannot reach Docker at unix:///run/none.sock",
    );
    refused(&swarm[1], &[], &format!("run this on a manager: {}:2377", machine.address));
    docker.restart();
    refused(docker, &[], "docker swarm unlock");
}

/// Three stacks, a Compose project whose file was edited since, and a container.
fn fill(machine: &Machine, docker: &Dockerd<'_>) {
    docker.feed(&["secret", "create", "password", "-"], PASSWORD);
    machine.file("shop.conf", "a = 1\n");
    let idle = |number| format!("  s{number}: {{image: 'web:1', deploy: {{replicas: 0}}}}\n");
    let many = format!("version: '3.9'\nservices:\n{}", (0..15).map(idle).collect::<String>());
    let deploy = |name: &str, text: &str| {
        let file = machine.file(&format!("{name}.yaml"), text).display().to_string();
        docker.good(&["stack", "deploy", "--resolve-image", "never", "-c", &file, name]);
    };
    deploy("infra", include_str!("import/infra.yaml"));
    deploy("shop", include_str!("import/shop.yaml"));
    deploy("many", &many);
    fs::create_dir(machine.cluster.lab().folder().join("blog")).unwrap();
    machine.file("blog/docker-compose.yml", BLOG);
    machine.file("blog/.env", "PASSWORD=open\n");
    docker.compose(&["--file", "blog/docker-compose.yml", "up", "--detach"]);
    machine.file("blog/docker-compose.yml", &BLOG.replace("light", "dark"));
    docker.good(&LONE.split_whitespace().collect::<Vec<_>>());
    until("Docker's tasks run", PATIENCE, || {
        let tasks = docker.good(&[
            "service",
            "ps",
            "--format",
            "{{.CurrentState}} {{.Error}}",
            "shop_web",
            "shop_db",
            "infra_agent",
        ]);
        if tasks.matches("Running").count() == 5 { Ok(()) } else { Err(tasks) }
    });
}

/// All that a write would change.
fn state(docker: &Dockerd<'_>) -> String {
    let script = "for kind in service secret config network volume image node; do docker $kind ls -q | sort; done
        docker service inspect --format '{{json .Spec}}' $(docker service ls -q | sort)
        docker inspect --format '{{.Id}} {{.State.StartedAt}} {{.ExecIDs}}' blog_db_1 blog_web_1 lone; docker ps -aq";
    let program = cluster_test_programs::require("docker");
    docker.on_machine(&["sh", "-ec", &script.replace("docker ", &format!("{program} "))])
}

fn each_finding_has_its_line(machine: &Machine, docker: &Dockerd<'_>) {
    let report: Value =
        serde_json::from_str(&docker.ctl(&["import", "docker", "-o", "json"]).stdout).unwrap();
    let applications = report["applications"].as_array().unwrap();
    let mut found: Vec<&Value> =
        applications.iter().flat_map(|it| it["findings"].as_array().unwrap()).collect();
    for (weight, says, line) in [
        ("difference", "not published: 127.0.0.1", "ports: ['127.0.0.1:8090:80']"),
        ("needs-you", "Docker serves port 80 on 127.0.0.1", "ports: ['127.0.0.1:8090:80']"),
        ("difference", "blog_web_1 differs from the file in environment (THEME);", "web:"),
        ("needs-you", "`rexray` is a plugin", "driver: rexray"),
        ("needs-you", "its data is with the plugin rexray", "remote:"),
        (
            "needs-you",
            "infra_state has different data on worker-1 (in use, 0 bytes, last write 2",
            "state:",
        ),
        ("needs-you", "--schedule \"30 2 * * *\"", "swarm.cronjob.schedule: \"0 30 2 * * *\""),
        ("needs-you", "--docker-api view|manage infra_cron", "- type: bind"),
        ("needs-you", "network infra_default is also used by shop", "default:"),
        ("needs-you", "network infra_default is also used by infra", "infra_default:"),
        ("difference", "services.lone.cpu_shares: not honoured", "cpu_shares: 512"),
        ("difference", "HostConfig.UTSMode is \"host\" on Docker", "lone:"),
    ] {
        let place = found.iter().position(|it| it["text"].as_str().unwrap().contains(says));
        let finding = found.remove(place.unwrap_or_else(|| panic!("{says}: {report:#}")));
        let text = fs::read_to_string(
            machine.cluster.lab().folder().join(finding["file"].as_str().unwrap()),
        )
        .unwrap();
        let at = text.lines().nth(finding["line"].as_u64().unwrap() as usize - 1).unwrap();
        assert_eq!((&finding["weight"], at.trim()), (&json!(weight), line), "{finding}");
    }
    assert_eq!(found.len(), 5, "each network has a note about its subnet: {found:#?}");
    found.retain(|it| !it["text"].as_str().unwrap().contains("Docker's own choice"));
    assert!(found.is_empty(), "{found:#?}");
}

fn docker_makes_the_same_of_the_files(docker: &Dockerd<'_>) {
    let specs = || {
        ["shop_web", "shop_db", "shop_host"].map(|name| {
            let mut spec = docker.inspect(&["service", "inspect", name])["Spec"].take();
            // Docker's client adds a service's key to its aliases, even if it is there.
            for network in spec["TaskTemplate"]["Networks"].as_array_mut().unwrap() {
                if let Some(aliases) = network.get_mut("Aliases").and_then(Value::as_array_mut) {
                    aliases.sort_by_key(Value::to_string);
                    aliases.dedup();
                }
            }
            spec
        })
    };
    let before = specs();
    docker.good(&[
        "stack",
        "deploy",
        "--resolve-image",
        "never",
        "-c",
        "import/shop/compose.yaml",
        "shop",
    ]);
    assert_eq!(specs(), before);

    // Compose's container gives the same file as the one of `docker run`.
    let written =
        |folder: &str| docker.on_machine(&["tail", "-n+2", &format!("{folder}/lone/compose.yaml")]);
    docker.good(&["rm", "--force", "lone"]);
    docker.on_machine(&[
        "sh",
        "-c",
        "docker-compose --project-name lone --file - up --detach < import/lone/compose.yaml",
    ]);
    assert_eq!(docker.ctl(&["import", "docker", "lone", "--dir", "again"]).code, 0);
    assert_eq!(written("again"), written("import"));
}

fn the_cluster_runs_the_file(machine: &Machine, docker: &Dockerd<'_>) {
    let cluster = &machine.cluster;
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    let any = machine.file("any", "x").display().to_string();
    cluster.good(&["secret", "create", "password", &any]);
    cluster.good(&["config", "create", "shop_settings", &any]);
    cluster.good(&["network", "create", "infra_default"]);
    let ran = docker.ctl(&["stack", "deploy", "-c", "import/shop/compose.yaml", "shop"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let task = &cluster.running("shop_web")[0];
    let processes = cluster.lab().processes(&task.node).unwrap();
    let process = processes.iter().find(|process| process.cgroup.contains(&task.id)).unwrap();
    let variables = fs::read_to_string(format!("/proc/{}/environ", process.pid)).unwrap();
    for variable in VARIABLES {
        assert!(variables.split('\0').any(|it| it == variable), "{variable:?} in {variables:?}");
    }
    let secret = fs::metadata(format!("/proc/{}/root/run/secrets/pw", process.pid)).unwrap();
    assert_eq!(secret.permissions().mode() & 0o777, 0o440);
}
