//! Tests the report of `clusterctl import docker` against a real three-node swarm and a real Compose project.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

use cluster_tests::{install, until};
use serde_json::{Value, json};

use super::swarm::Dockerd;
use crate::machine::{TestMachine, WAIT_TIMEOUT};

const PASSWORD: &[u8] = b"open\0sesame\n\xff";
/// The environment variables that `shop.yaml` sets for the service `web`.
const WEB_ENV: [&str; 7] = [
    "DOLLAR=$HOME ${A} $$",
    "EMPTY=",
    "LINES=a\n b\t\"c\" \\ 'd'\n",
    "NO=no",
    "PORTS=22:22",
    "TEXT=é日本\u{2028} # x: y",
    "ZIP=0123",
];
const BLOG_COMPOSE: &str = "services:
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
const STANDALONE_RUN_COMMAND: &str = "run --detach --name lone --restart on-failure:3 --env A=$b --label a=b --user 7 --cpu-shares 512 \
                    --tmpfs /run:exec --ulimit nofile=512:1024 --publish 8091:80 --read-only --cap-drop MKNOD \
                    --add-host a:10.1.1.1 --volume kept:/kept:ro --stop-timeout 1 --log-opt max-size=1m --uts host web:1";

#[test]
fn import_converts_or_reports_every_docker_setting() {
    let machine = TestMachine::with_workers("import", 3, &[]);
    let swarm = Dockerd::start_swarm(
        &machine.cluster,
        &["worker-1", "worker-2", "worker-3"],
        &["--autolock"],
    );
    let docker = &swarm[0];
    swarm.iter().for_each(|docker| docker.load_image(&install::web_archive()));
    create_workloads(&machine, docker);

    let before = docker_state(docker);
    let started = Instant::now();
    let output = docker.ctl(&["--context-file", "no-cluster", "import", "docker"]);
    println!("{}{}in {:?}", output.stdout, output.stderr, started.elapsed());
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(docker_state(docker), before);
    let summary = "17 of 25 services run; 8 need you. Nothing was changed. Next: clusterctl import docker many --go\n";
    assert!(output.stdout.ends_with(summary), "{}", output.stdout);
    check_finding_locations(&machine, docker);

    let file = machine.cluster.lab().dir().join("import/shop/compose.yaml");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!fs::read_to_string(&file).unwrap().contains("sesame"));
    check_round_trip_through_docker(docker);
    check_cluster_runs_imported_stack(&machine, docker);

    let assert_refused = |docker: &Dockerd<'_>, extra_args: &[&str], expected: &str| {
        let output = docker.ctl(&[&["import", "docker"], extra_args].concat());
        assert!(output.code == 1 && output.stderr.contains(expected), "{expected}: {output:?}");
    };
    assert_refused(docker, &["shop_web"], "it is a part of `shop`");
    assert_refused(
        docker,
        &["--host", "unix:///run/none.sock"],
        "cannot reach Docker at unix:///run/none.sock",
    );
    assert_refused(&swarm[1], &[], &format!("run this on a manager: {}:2377", machine.address));
    docker.restart();
    assert_refused(docker, &[], "docker swarm unlock");
}

/// Creates three stacks, a standalone container, and a Compose project whose file is edited after it has started.
fn create_workloads(machine: &TestMachine, docker: &Dockerd<'_>) {
    docker.docker_with_stdin(&["secret", "create", "password", "-"], PASSWORD);
    machine.write_file("shop.conf", "a = 1\n");
    let idle_service =
        |number| format!("  s{number}: {{image: 'web:1', deploy: {{replicas: 0}}}}\n");
    let many =
        format!("version: '3.9'\nservices:\n{}", (0..15).map(idle_service).collect::<String>());
    let deploy = |name: &str, text: &str| {
        let file = machine.write_file(&format!("{name}.yaml"), text).display().to_string();
        docker.docker_ok(&["stack", "deploy", "--resolve-image", "never", "-c", &file, name]);
    };
    deploy("infra", include_str!("import/infra.yaml"));
    deploy("shop", include_str!("import/shop.yaml"));
    deploy("many", &many);
    fs::create_dir(machine.cluster.lab().dir().join("blog")).unwrap();
    machine.write_file("blog/docker-compose.yml", BLOG_COMPOSE);
    machine.write_file("blog/.env", "PASSWORD=open\n");
    docker.compose(&["--file", "blog/docker-compose.yml", "up", "--detach"]);
    machine.write_file("blog/docker-compose.yml", &BLOG_COMPOSE.replace("light", "dark"));
    docker.docker_ok(&STANDALONE_RUN_COMMAND.split_whitespace().collect::<Vec<_>>());
    until("Docker's tasks run", WAIT_TIMEOUT, || {
        let tasks = docker.docker_ok(&[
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

/// Returns a dump of the Docker state that any write would change.
fn docker_state(docker: &Dockerd<'_>) -> String {
    let script = "for kind in service secret config network volume image node; do docker $kind ls -q | sort; done
        docker service inspect --format '{{json .Spec}}' $(docker service ls -q | sort)
        docker inspect --format '{{.Id}} {{.State.StartedAt}} {{.ExecIDs}}' blog_db_1 blog_web_1 lone; docker ps -aq";
    let program = cluster_test_programs::require("docker");
    docker.run_on_host(&["sh", "-ec", &script.replace("docker ", &format!("'{program}' "))])
}

fn check_finding_locations(machine: &TestMachine, docker: &Dockerd<'_>) {
    let report: Value =
        serde_json::from_str(&docker.ctl(&["import", "docker", "-o", "json"]).stdout).unwrap();
    let applications = report["applications"].as_array().unwrap();
    let mut findings: Vec<&Value> =
        applications.iter().flat_map(|item| item["findings"].as_array().unwrap()).collect();
    for (weight, expected, line) in [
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
        let index =
            findings.iter().position(|item| item["text"].as_str().unwrap().contains(expected));
        let finding = findings.remove(index.unwrap_or_else(|| panic!("{expected}: {report:#}")));
        let text =
            fs::read_to_string(machine.cluster.lab().dir().join(finding["file"].as_str().unwrap()))
                .unwrap();
        let source_line = text.lines().nth(finding["line"].as_u64().unwrap() as usize - 1).unwrap();
        assert_eq!((&finding["weight"], source_line.trim()), (&json!(weight), line), "{finding}");
    }
    assert_eq!(findings.len(), 5, "each network has a note about its subnet: {findings:#?}");
    findings.retain(|item| !item["text"].as_str().unwrap().contains("Docker's own choice"));
    assert!(findings.is_empty(), "{findings:#?}");
}

fn check_round_trip_through_docker(docker: &Dockerd<'_>) {
    let specs = || {
        ["shop_web", "shop_db", "shop_host"].map(|name| {
            let mut spec = docker.inspect(&["service", "inspect", name])["Spec"].take();
            // The Docker CLI adds the service's name to its aliases, even if they already contain it.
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
    docker.docker_ok(&[
        "stack",
        "deploy",
        "--resolve-image",
        "never",
        "-c",
        "import/shop/compose.yaml",
        "shop",
    ]);
    assert_eq!(specs(), before);

    // A container that Compose starts from the imported file must import to the same file as the original from `docker
    // run`.
    let read_compose_file =
        |dir: &str| docker.run_on_host(&["tail", "-n+2", &format!("{dir}/lone/compose.yaml")]);
    docker.docker_ok(&["rm", "--force", "lone"]);
    docker.run_on_host(&[
        "sh",
        "-c",
        "docker-compose --project-name lone --file - up --detach < import/lone/compose.yaml",
    ]);
    assert_eq!(docker.ctl(&["import", "docker", "lone", "--dir", "again"]).code, 0);
    assert_eq!(read_compose_file("again"), read_compose_file("import"));
}

fn check_cluster_runs_imported_stack(machine: &TestMachine, docker: &Dockerd<'_>) {
    let cluster = &machine.cluster;
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    let placeholder = machine.write_file("any", "x").display().to_string();
    cluster.ctl_ok(&["secret", "create", "password", &placeholder]);
    cluster.ctl_ok(&["config", "create", "shop_settings", &placeholder]);
    cluster.ctl_ok(&["network", "create", "infra_default"]);
    let output = docker.ctl(&["stack", "deploy", "-c", "import/shop/compose.yaml", "shop"]);
    assert_eq!(output.code, 0, "{output:?}");
    let task = &cluster.running("shop_web")[0];
    let processes = cluster.lab().processes(&task.node).unwrap();
    let process = processes.iter().find(|process| process.cgroup.contains(&task.id)).unwrap();
    let variables = fs::read_to_string(format!("/proc/{}/environ", process.pid)).unwrap();
    for variable in WEB_ENV {
        assert!(
            variables.split('\0').any(|item| item == variable),
            "{variable:?} in {variables:?}"
        );
    }
    let secret = fs::metadata(format!("/proc/{}/root/run/secrets/pw", process.pid)).unwrap();
    assert_eq!(secret.permissions().mode() & 0o777, 0o440);
}
