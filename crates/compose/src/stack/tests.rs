//! Trees as what they ask for.

mod labelled_samples;
mod mistakes;
mod places;
mod redeploy;
mod routes;
mod samples;
mod traefik;
mod values;

use std::collections::BTreeSet;
use std::fs;

use super::*;
use crate::{Outside, Source, load};

static NO_VOLUMES: BTreeSet<String> = BTreeSet::new();

/// The surroundings of the stack `shop` in an empty cluster of this release.
fn surroundings(folder: &Path) -> Surroundings<'_> {
    Surroundings {
        name: "shop",
        folder,
        variables: &no_variable,
        profiles: &[],
        builds: false,
        volumes: &NO_VOLUMES,
        services: &[],
        prunes: false,
        allows_writable_secrets: true,
    }
}

fn no_variable(_name: &str) -> Option<String> {
    None
}

/// Loads `text` as `compose.yaml` and reads it.
fn read_text(text: &str, around: &Surroundings<'_>) -> Result<Stack, Problem> {
    let read_file = |path: &str| {
        fs::read_to_string(around.folder.join(path)).map_err(|error| error.to_string())
    };
    let source = Source { name: "compose.yaml".into(), text: text.to_owned() };
    let loaded = load(&[source], &Outside { variables: around.variables, read: &read_file })?;
    super::read(&loaded.root, around)
}

/// Reads a file as if it lay in `folder`, for a cluster that has these services.
fn redeploy(folder: &Path, text: &str, services: &[pb::Service]) -> Stack {
    read_text(text, &Surroundings { services, ..surroundings(folder) }).unwrap()
}

/// Reads a file as if it lay in `folder`.
fn stack_in(folder: &Path, text: &str, profiles: &[&str]) -> Result<Stack, Problem> {
    stack_beside(folder, text, profiles, &BTreeSet::new())
}

/// The same in a cluster that has these volumes.
fn stack_beside(
    folder: &Path,
    text: &str,
    profiles: &[&str],
    volumes: &BTreeSet<String>,
) -> Result<Stack, Problem> {
    let variables = |name: &str| (name == "TOKEN").then(|| "t0".to_owned());
    let profiles: Vec<String> = profiles.iter().map(|name| (*name).to_owned()).collect();
    let around = Surroundings {
        variables: &variables,
        profiles: &profiles,
        volumes,
        ..surroundings(folder)
    };
    read_text(text, &around)
}

fn stack(text: &str) -> Result<Stack, Problem> {
    stack_in(tempfile::tempdir().unwrap().path(), text, &[])
}

/// The only service of a file that has these keys for it.
fn service(keys: &str) -> pb::ServiceSpec {
    let text = format!("services:\n  web:\n    image: nginx\n{keys}volumes: {{data: }}\n");
    stack(&text).unwrap().services.remove(0).spec
}

fn container(spec: pb::ServiceSpec) -> pb::ContainerSpec {
    spec.task.unwrap().container.unwrap()
}

fn said(text: &str) -> String {
    stack(text).unwrap_err().to_string()
}

#[test]
fn docker_s_socket_becomes_the_task_s_own() {
    let text = "services:
  proxy:
    image: nginx
    volumes: ['/var/run/docker.sock:/tmp/docker.sock:ro', '/run/docker.sock:/second']
  helper: {image: nginx, volumes_from: [proxy]}
";
    let stack = stack(text).unwrap();
    for member in &stack.services {
        let container = container(member.spec.clone());
        let socket = pb::DockerSocket { target: "/tmp/docker.sock".into(), read_only: true };
        assert_eq!(container.options.unwrap().docker_socket, Some(socket));
        assert_eq!(container.mounts, []);
    }
    assert!(stack.notices[0].effect.ends_with("--docker-api view shop_proxy`"));
    assert!(stack.notices[1].effect.starts_with("left out: a task has one Docker socket"));
}

/// As in Docker, where only `tty` makes a terminal.
#[test]
fn an_open_input_is_no_terminal() {
    let open = container(service("    stdin_open: true\n    stop_signal: RTMIN\n"));
    assert!(open.labels.contains_key(cluster_model::spec::OPEN_STDIN_LABEL));
    assert!(!open.options.unwrap_or_default().tty);
    assert_eq!(open.stop_signal.as_deref(), Some("SIGRTMIN+0"));
    let terminal = container(service("    stdin_open: true\n    tty: true\n"));
    assert!(terminal.options.unwrap_or_default().tty);
}

#[test]
fn names_belong_to_the_stack() {
    let stack = stack(
        "services:
  web: {image: a, networks: [back, proxy], volumes: ['data:/d', '/cache']}
  db: {image: b}
networks:
  back: {internal: true}
  proxy: {external: true, name: public}
  unused:
volumes:
  data: {name: shared}
",
    )
    .unwrap();
    let web = &stack.services[0];
    assert_eq!(web.spec.name, "shop_web");
    assert_eq!(web.spec.labels.get(LABEL).map(String::as_str), Some("shop"));
    let container = container(web.spec.clone());
    let options = container.options.unwrap();
    let networks: Vec<&str> = options.networks.iter().map(|one| one.network.as_str()).collect();
    assert_eq!(networks, ["shop_back", "public"]);
    let volumes: Vec<&str> = container.mounts.iter().map(|mount| mount.source.as_str()).collect();
    assert_eq!(volumes, ["shared", "shop_web..cache"]);
    let made: Vec<(&str, bool)> =
        stack.networks.iter().map(|one| (one.name.as_str(), one.internal)).collect();
    assert_eq!(made, [("shop_back", true), ("shop_default", false)]);
    assert_eq!(stack.externals[0].name, "public");
}

#[test]
fn container_options_are_those_of_the_flags() {
    let spec = service(
        "    command: sh -c 'a b'
    entrypoint: [/init]
    init: true
    shm_size: 256m
    ulimits: {nofile: {soft: 1024, hard: 2048}, nproc: 10}
    sysctls: [net.core.somaxconn=1024]
    cap_add: [CAP_NET_ADMIN]
    extra_hosts: {db: 10.0.0.5}
    tmpfs: /run
    stop_grace_period: 1m30s
    mem_limit: 64m
    cpus: 0.5
    logging: {driver: json-file, options: {max-size: 10m, max-file: '3', keep: off}}
    environment: {A: 1, TOKEN: , GONE: }
",
    );
    let task = spec.task.clone().unwrap();
    assert_eq!(task.limits, Some(pb::Resources { cpu_nanos: 500_000_000, memory_bytes: 64 << 20 }));
    let container = container(spec);
    assert_eq!(
        (container.args, container.entrypoint),
        (vec!["sh".into(), "-c".into(), "a b".into()], vec!["/init".into()])
    );
    assert_eq!(container.env, ["A=1", "TOKEN=t0"]);
    assert_eq!(container.stop_grace_period_ms, Some(90_000));
    let options = container.options.unwrap();
    assert!(options.init && options.shm_size_bytes == 256 << 20);
    assert_eq!(options.cap_add, ["NET_ADMIN"]);
    assert_eq!(options.ulimits[0].hard, Some(2048));
    assert_eq!(options.hosts[0].address, "10.0.0.5");
    assert_eq!(
        options.log,
        Some(pb::LogOptions { max_size_bytes: 10 << 20, max_files: 3, keep_off: true })
    );
}

#[test]
fn ports_are_never_opened_wider_than_the_file_says() {
    let text = "services:\n  web:\n    image: a\n    ports: ['127.0.0.1:5432:5432', '80:8080', '53:53/udp', 9000]\n";
    let stack = stack(text).unwrap();
    let ports: Vec<(u32, u32)> =
        stack.services[0].spec.ports.iter().map(|port| (port.published, port.target)).collect();
    assert_eq!(ports, [(80, 8080), (53, 53), (0, 9000)]);
    assert_eq!(stack.notices[0].at, "compose.yaml:4: services.web.ports[0]");
    assert!(stack.notices[0].effect.starts_with("not published"));
    assert!(
        said("services:\n  web:\n    image: a\n    ports: ['10.0.0.1:80:80']\n")
            .contains("10.0.0.1")
    );
}

#[test]
fn what_ends_is_a_job_and_others_wait_for_it() {
    let stack = stack(
        "services:
  web: {image: a, depends_on: {migrate: {condition: service_completed_successfully}}}
  migrate: {image: a, depends_on: {db: {condition: service_healthy}}}
  backup: {image: a, restart: 'no'}
  db: {image: b, restart: unless-stopped}
",
    )
    .unwrap();
    let order: Vec<&str> = stack.services.iter().map(|member| member.key.as_str()).collect();
    assert_eq!(order, ["backup", "db", "migrate", "web"]);
    let mode = |place: usize| stack.services[place].spec.mode();
    use pb::service_spec::Mode::{ReplicatedJob, Unspecified};
    assert_eq!(
        (mode(0), mode(1), mode(2), mode(3)),
        (ReplicatedJob, Unspecified, ReplicatedJob, Unspecified)
    );
    assert!(
        said("services:\n  a: {image: x, depends_on: [b]}\n  b: {image: x, depends_on: [a]}\n")
            .contains("circle")
    );
    assert!(said("services:\n  a: {image: x, depends_on: [c]}\n").contains("`c`"));
}

#[test]
fn what_ends_is_started_again_as_the_file_says() {
    use pb::restart_policy::Condition::{Any, None as Never, OnFailure, Unspecified};
    let text = "services:
  plain: {image: a}
  always: {image: a, restart: always}
  swarm: {image: a, deploy: {replicas: 2}}
  tests: {image: a, restart: no, ports: ['80:80']}
  waits: {image: a, depends_on: {ends: {condition: service_completed_successfully}}}
  ends: {image: a, ports: ['81:81']}
  once: {image: a, restart: 'no'}
";
    let stack = stack(text).unwrap();
    let member = |key: &str| stack.services.iter().find(|member| member.key == key).unwrap();
    let of = |key: &str| {
        let restart = member(key).spec.task.clone().unwrap().restart.unwrap_or_default();
        (restart.condition(), member(key).is_job(), member(key).may_end())
    };
    assert_eq!(of("plain"), (OnFailure, false, true));
    assert_eq!(of("always"), (Any, false, false));
    assert_eq!(of("swarm"), (Unspecified, false, false));
    assert_eq!(of("tests"), (Never, false, true));
    assert_eq!(of("once"), (Never, true, false));
    assert_eq!(of("ends"), (Never, true, false));
    // A job takes no visitors.
    assert!(member("ends").spec.ports.is_empty());
    assert!(stack.notices[0].effect.contains("not published"), "{:?}", stack.notices);
}

#[test]
fn files_beside_the_compose_file_are_sent_along() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("nginx.conf"), "events {}").unwrap();
    fs::create_dir(folder.path().join("html")).unwrap();
    fs::write(folder.path().join("html/index.html"), "hello").unwrap();
    let text = "services:
  web:
    image: nginx
    volumes: ['./nginx.conf:/etc/nginx/nginx.conf:ro', './html:/srv:ro', './data:/data', '/etc/hosts:/h:ro']
";
    let stack = stack_in(folder.path(), text, &[]).unwrap();
    let names: Vec<&str> = stack.files.iter().map(|file| file.name.as_str()).collect();
    assert_eq!(names, ["shop_nginx.conf", "shop_html-index.html"]);
    let container = container(stack.services[0].spec.clone());
    let targets: Vec<String> =
        container.options.unwrap().files.into_iter().map(|using| using.target).collect();
    assert_eq!(targets, ["/etc/nginx/nginx.conf", "/srv/index.html"]);
    let mounts =
        container.mounts.iter().map(|mount| (mount.source.as_str(), mount.target.as_str()));
    // What the image has in the folder is hidden, as by any mount.
    let expected = [("", "/srv"), ("shop_.data", "/data"), ("/etc/hosts", "/h")];
    assert_eq!(mounts.collect::<Vec<_>>(), expected);
    assert!(stack.notices[0].effect.contains("keeps the data in volumes"), "{:?}", stack.notices);
}

#[test]
fn profiles_choose_services() {
    let text = "services:\n  web: {image: a}\n  debug: {image: b, profiles: [dev]}\n";
    let folder = tempfile::tempdir().unwrap();
    let run = |profiles: &[&str]| stack_in(folder.path(), text, profiles).unwrap();
    assert_eq!((run(&[]).services.len(), run(&["dev"]).services.len()), (1, 2));
    assert!(run(&[]).notices[0].effect.contains("debug; --profile dev"));
    // So --prune leaves it alone.
    assert_eq!(
        (run(&[]).left_out, run(&["dev"]).left_out),
        (vec!["shop_debug".to_owned()], vec![])
    );
}

#[test]
fn health_checks_are_the_files_or_the_images() {
    let task = |keys: &str| service(&format!("    healthcheck: {keys}\n")).task.unwrap();
    let liveness = |keys: &str| task(keys).health.unwrap().liveness.unwrap().check.unwrap();
    let exec = |words: &[&str]| {
        let command = words.iter().map(|word| (*word).to_owned()).collect();
        pb::probe::Check::Exec(pb::probe::Exec { command })
    };
    assert_eq!(liveness("{test: curl -f x}"), exec(&["/bin/sh", "-c", "curl -f x"]));
    assert_eq!(liveness("{test: [CMD, pg_isready]}"), exec(&["pg_isready"]));
    assert!(task("{disable: true}").health.unwrap().ignore_image);
    let options = task("{interval: 5s}").container.unwrap().options.unwrap();
    assert_eq!(options.image_check.unwrap().interval_ms, Some(5_000));
}

#[test]
fn options_of_volumes_are_those_of_dockers_own_driver() {
    let with = |options: &str| {
        let web = "services:\n  web: {image: a, volumes: ['data:/d']}\n";
        stack(&format!("{web}volumes:\n  data: {{driver_opts: {options}}}\n"))
    };
    let volume = |options: &str| {
        let mut stack = with(options).unwrap();
        let mount = container(stack.services.remove(0).spec).mounts.remove(0);
        (mount.volume.unwrap(), stack.notices.len())
    };
    assert_eq!(volume("{size: 2G}").0.size_bytes, 2 << 30);
    // A plugin's gigabytes.
    let (bare, notices) = volume("{size: 25}");
    assert_eq!((bare.size_bytes, bare.options.len(), notices), (0, 0, 1));
    let (films, _) = volume("{type: nfs, o: 'addr=10.0.0.9', device: ':/films'}");
    assert_eq!(films.options.len(), 3);
    let beside = with("{type: none, o: bind, device: ./data}").unwrap_err().to_string();
    assert!(beside.contains("at the service"), "{beside}");
    let mistyped = with("{backup-evry: 6h}").unwrap_err().to_string();
    assert!(mistyped.contains("backup-every"), "{mistyped}");
    let refused = with("{iops: 1000}").unwrap_err().to_string();
    assert!(
        refused.starts_with("compose.yaml:4: volumes.data") && refused.contains("iops"),
        "{refused}"
    );
}

#[test]
fn a_network_is_that_of_the_last_in_a_row() {
    let file = |way: &str| {
        format!(
            "services:\n  web: {{image: a, network_mode: 'service:app'}}\n  app: {{image: a, network_mode: \
             'container:out'}}\n  way: {{image: a, container_name: out{way}}}\n"
        )
    };
    let stack = stack(&file("")).unwrap();
    let networks = |key: &str| {
        let member = stack.services.iter().find(|member| member.key == key).unwrap();
        container(member.spec.clone()).options.unwrap().networks[0].network.clone()
    };
    assert_eq!(
        (networks("web"), networks("app")),
        ("service:shop_way".into(), "service:shop_way".into())
    );
    assert!(said(&file(", network_mode: 'service:web'")).contains("leads back"));
}

#[test]
fn a_service_waits_for_what_it_could_do_without() {
    let text = "services:
  web:
    image: a
    depends_on: {migrate: {condition: service_healthy, required: false}, gone: {condition: service_started, required: false}}
  migrate: {image: a}
  gone: {image: a, profiles: [more]}
";
    let stack = stack(text).unwrap();
    let web = &stack.services[1];
    assert_eq!(web.key, "web");
    let needed: Vec<(&str, bool)> =
        web.after.iter().map(|needed| (needed.on.as_str(), needed.is_required)).collect();
    assert_eq!(needed, [("migrate", false)]);
}

/// `userDefinedKeys` of compose-go: there such a name is one like others.
#[test]
fn names_may_begin_as_extensions_do() {
    let text = "services:
  x-all: {restart: always}
  x-db: {image: a}
  a.web: {image: a, networks: [x-net], depends_on: [x-db], container_name: web}
networks: {x-net: }
";
    let stack = stack(text).unwrap();
    let keys: Vec<&str> = stack.services.iter().map(|member| member.key.as_str()).collect();
    assert_eq!(keys, ["x-db", "a.web"]);
    let options = container(stack.services[1].spec.clone()).options.unwrap();
    assert_eq!(options.networks[0].network, "shop_x-net");
    assert_eq!(options.networks[0].aliases, ["web"]);
}

#[test]
fn zero_attempts_are_no_limit_as_in_docker() {
    for keys in ["restart: on-failure:0", "deploy: {restart_policy: {max_attempts: 0}}"] {
        let task = service(&format!("    {keys}\n")).task.unwrap();
        assert_eq!(task.restart.unwrap().max_attempts, None, "{keys}");
    }
}
