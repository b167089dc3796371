//! Sends every container option through each translation: flags, Compose, Docker's API and `import docker`.
//!
//! After a field is added to `ContainerOptions`, this file does not compile until [`all_options`] and [`fields`]
//! include it. Each test then fails until its translation preserves the field, or the test lists the field as
//! inexpressible in that format.

use std::collections::BTreeSet;
use std::path::Path;

use cluster_compose::stack::{self, STACK_LABEL, StackContext};
use cluster_compose::{ComposeSource, LoadContext, YamlNode, emit, load};
use cluster_docker::testing::{from_docker, to_docker};
use cluster_import::{ComposeDraft, DockerSnapshot, group_applications};
use cluster_pb::control::v1::{Network, StoredFile};
use cluster_pb::types::v1 as pb;
use cluster_wire::spec::{service_spec_from_pb, service_spec_to_pb};
use serde_json::{Value, json};

use super::{container, parse_spec};

/// The fields that Docker's view of a service lacks. Docker includes the digest in the image name, and the log option
/// `keep` is accepted but not returned.
const NOT_IN_DOCKER_SERVICES: &[&str] = &[
    "image_digest",
    "devices",
    "shm_size_bytes",
    "privileged",
    "keep_unhealthy",
    "keep_off",
    "runtime",
    "userns",
];

/// Returns options with every field set. Do not use `..Default::default()` for the top-level fields.
fn all_options() -> pb::ContainerOptions {
    pb::ContainerOptions {
        image_digest: Some(format!("sha256:{}", "ab".repeat(32))),
        cap_add: vec!["NET_ADMIN".into()],
        cap_drop: vec!["CHOWN".into()],
        ulimits: vec![pb::Ulimit { name: "nofile".into(), soft: Some(1024), hard: Some(2048) }],
        sysctls: [("net.core.somaxconn".into(), "512".into())].into(),
        init: true,
        devices: vec!["/dev/fuse:/dev/inner".into()],
        dns: vec!["10.0.0.1".into()],
        dns_search: vec!["shop.test".into()],
        dns_options: vec!["ndots:1".into()],
        hosts: vec![pb::HostEntry { name: "mail".into(), address: "10.0.0.2".into() }],
        groups: vec!["audio".into()],
        tty: true,
        pids_limit: Some(70),
        oom_score_adj: 5,
        shm_size_bytes: 1 << 30,
        tmpfs: vec![pb::TmpfsMount { target: "/scratch".into(), options: vec!["mode=700".into()] }],
        security_opts: vec!["no-new-privileges".into()],
        privileged: true,
        log: Some(pb::LogOptions { max_size_bytes: 1 << 20, max_files: 2, keep_off: true }),
        image_check: Some(pb::CheckTimes {
            interval_ms: Some(9000),
            timeout_ms: Some(2000),
            retries: Some(4),
            start_period_ms: Some(7000),
            start_interval_ms: Some(3000),
        }),
        networks: vec![pb::NetworkAttachment {
            network: "back".into(),
            aliases: vec!["db".into()],
        }],
        endpoint_mode: pb::EndpointMode::Dnsrr.into(),
        files: vec![pb::FileUse {
            kind: pb::FileKind::Secret.into(),
            name: "key".into(),
            target: "/run/secrets/key".into(),
            uid: 33,
            gid: 34,
            mode: Some(0o400),
            ..Default::default()
        }],
        keep_unhealthy: true,
        docker_socket: Some(pb::DockerSocket {
            target: "/var/run/docker.sock".into(),
            read_only: false,
        }),
        runtime: "crun".into(),
        userns: "auto".into(),
    }
}

/// Returns the name and the value of each field. The fields of `log` are listed separately.
fn fields(mut options: pb::ContainerOptions) -> Vec<(&'static str, String)> {
    macro_rules! list {
        ($value:expr => $message:ident: $($field:ident),*) => {{
            let pb::$message { $($field),* } = $value;
            vec![$((stringify!($field), format!("{:?}", $field))),*]
        }};
    }
    let log = options.log.take().unwrap_or_default();
    let mut all = list!(options => ContainerOptions:
        image_digest, cap_add, cap_drop, ulimits, sysctls, init, devices, dns, dns_search, dns_options, hosts, groups,
        tty, pids_limit, oom_score_adj, shm_size_bytes, tmpfs, security_opts, privileged, log, image_check, networks,
        endpoint_mode, files, keep_unhealthy, docker_socket, runtime, userns);
    all.retain(|(name, _)| *name != "log");
    all.extend(list!(log => LogOptions: max_size_bytes, max_files, keep_off));
    all
}

/// Asserts that the fields for which `is_set` holds have their values from [`all_options`], and that all other fields
/// are unset.
#[track_caller]
fn assert_fields(step: &str, spec: &pb::ServiceSpec, is_set: impl Fn(&str) -> bool) {
    let actual = fields(*container(spec).options.clone().unwrap_or_default());
    let expected = fields(all_options()).into_iter().zip(fields(pb::ContainerOptions::default()));
    let mut mismatches = Vec::new();
    for ((name, actual), ((_, set), (_, unset))) in actual.into_iter().zip(expected) {
        assert_ne!(set, unset, "`all_options` must set `{name}`");
        let expected = if is_set(name) { set } else { unset };
        if actual != expected {
            mismatches.push(format!("`{name}` is {actual}, expected {expected}"));
        }
    }
    assert!(mismatches.is_empty(), "{step}:\n{}", mismatches.join("\n"));
}

#[track_caller]
fn assert_all_except(step: &str, spec: &pb::ServiceSpec, inexpressible: &[&str]) {
    assert_fields(step, spec, |name| !inexpressible.contains(&name));
}

/// Returns the service `web` of the stack `shop`, as the managers would return it.
fn stored_service(options: pb::ContainerOptions) -> pb::Service {
    let mut spec = parse_spec(&["--name", "shop_web", "web:1"]);
    spec.labels.insert(STACK_LABEL.into(), "shop".into());
    spec.task.as_mut().unwrap().container.as_mut().unwrap().options = Some(Box::new(options));
    let spec = service_spec_to_pb(&service_spec_from_pb(spec).unwrap());
    pb::Service { spec: Some(spec), revision: 1, ..Default::default() }
}

fn networks() -> [Network; 1] {
    [Network { id: "backid".into(), name: "back".into(), ..Default::default() }]
}

fn load_compose(text: String) -> YamlNode {
    let context = LoadContext { lookup_variable: &|_| None, read_file: &|_| Err(String::new()) };
    load(&[ComposeSource { name: "compose.yaml".into(), text }], &context).unwrap().root
}

/// Writes the tree as a Compose file, and reads the first service of that file.
fn round_trip_compose(root: &YamlNode) -> pb::ServiceSpec {
    let dir = tempfile::tempdir().unwrap();
    let context = StackContext {
        name: "shop",
        dir: dir.path(),
        lookup_variable: &|_| None,
        profiles: &[],
        builds_images: false,
        existing_volumes: &BTreeSet::new(),
        deployed_services: &[],
        prunes_services: false,
        allows_writable_secrets: true,
        has_dns_hook: false,
    };
    stack::read(&load_compose(emit(root)), &context).unwrap().services.remove(0).spec
}

fn import(services: Vec<Value>, containers: Vec<Value>) -> pb::ServiceSpec {
    let docker = DockerSnapshot {
        networks: vec![json!({ "Id": "backid", "Name": "back", "Driver": "overlay" })],
        services,
        containers,
        ..DockerSnapshot::default()
    };
    let mut application = group_applications(&docker, Path::new("")).remove(0);
    round_trip_compose(&ComposeDraft::from_application(&mut application, &docker).root)
}

#[test]
fn wire_conversion_carries_every_option() {
    assert_all_except("to the model and back", &stored_service(all_options()).spec.unwrap(), &[]);
}

#[test]
fn create_flags_carry_every_option() {
    let line = "--name=web --cap-add=NET_ADMIN --cap-drop=CHOWN --ulimit=nofile=1024:2048 \
                --sysctl=net.core.somaxconn=512 --init --device=/dev/fuse:/dev/inner --dns=10.0.0.1 \
                --dns-search=shop.test --dns-option=ndots:1 --host=mail:10.0.0.2 --group=audio --tty \
                --limit-pids=70 --oom-score-adj=5 --shm-size=1GiB --tmpfs=/scratch:mode=700 \
                --security-opt=no-new-privileges --privileged --log-opt=max-size=1MiB --log-opt=max-file=2 \
                --log-opt=keep=off --health-interval=9s --health-timeout=2s --health-retries=4 \
                --health-start-period=7s --health-start-interval=3s --network=back,alias=db \
                --endpoint-mode=dnsrr --secret=source=key,uid=33,gid=34,mode=0400 --keep-unhealthy \
                --docker-api=discover --runtime=crun --userns=auto web:1";
    let flags: Vec<&str> = line.split_whitespace().collect();
    assert_all_except("service create", &parse_spec(&flags), &["image_digest"]);
}

#[test]
fn compose_carries_every_option() {
    let text = "
networks: {back: {external: true}}
secrets: {key: {external: true}}
services:
  web:
    image: web:1
    cap_add: [NET_ADMIN]
    cap_drop: [CHOWN]
    ulimits: {nofile: {soft: 1024, hard: 2048}}
    sysctls: {net.core.somaxconn: 512}
    init: true
    devices: ['/dev/fuse:/dev/inner']
    dns: [10.0.0.1]
    dns_search: [shop.test]
    dns_opt: ['ndots:1']
    extra_hosts: ['mail:10.0.0.2']
    group_add: [audio]
    tty: true
    pids_limit: 70
    oom_score_adj: 5
    shm_size: 1GiB
    tmpfs: ['/scratch:mode=700']
    security_opt: [no-new-privileges]
    privileged: true
    runtime: crun
    userns_mode: auto
    logging: {options: {max-size: 1MiB, max-file: '2', keep: 'off'}}
    healthcheck: {interval: 9s, timeout: 2s, retries: 4, start_period: 7s, start_interval: 3s}
    networks: {back: {aliases: [db]}}
    secrets: [{source: key, uid: '33', gid: '34', mode: 0400}]
    volumes: ['/var/run/docker.sock:/var/run/docker.sock']
";
    // `keep_unhealthy` has no Compose key: it is set unless the file uses a Swarm-only key, such as `endpoint_mode`.
    let plain = round_trip_compose(&load_compose(text.to_owned()));
    assert_all_except("file for Compose", &plain, &["image_digest", "endpoint_mode"]);
    let swarm =
        round_trip_compose(&load_compose(format!("{text}    deploy: {{endpoint_mode: dnsrr}}\n")));
    assert_all_except("file for Swarm", &swarm, &["image_digest", "keep_unhealthy"]);
}

#[test]
fn docker_api_carries_every_option() {
    // The API validates specs, and other runtimes and user namespaces exclude some of the other options.
    const ISOLATION: &[&str] = &["runtime", "userns"];
    let (mut options, mut isolation) = (all_options(), pb::ContainerOptions::default());
    std::mem::swap(&mut options.runtime, &mut isolation.runtime);
    std::mem::swap(&mut options.userns, &mut isolation.userns);
    let [full, isolated, empty] =
        [options, isolation, pb::ContainerOptions::default()].map(stored_service);
    let secrets = [StoredFile { name: "key".into(), ..Default::default() }];
    let round_trip = |source: &pb::Service, existing: Option<&pb::Service>| {
        from_docker(&to_docker(source, &networks()), existing, &networks(), &secrets).unwrap()
    };
    assert_all_except("create", &round_trip(&full, None), NOT_IN_DOCKER_SERVICES);
    assert_all_except(
        "update that sets all",
        &round_trip(&full, Some(&empty)),
        NOT_IN_DOCKER_SERVICES,
    );
    assert_all_except("update that changes nothing", &round_trip(&full, Some(&full)), ISOLATION);
    assert_fields("update that removes all", &round_trip(&empty, Some(&full)), |name| {
        NOT_IN_DOCKER_SERVICES.contains(&name) && !ISOLATION.contains(&name)
    });
    assert_fields("update of an isolated service", &round_trip(&empty, Some(&isolated)), |name| {
        ISOLATION.contains(&name)
    });
}

#[test]
fn service_import_carries_every_option() {
    let service =
        json!({ "ID": "webid", "Spec": to_docker(&stored_service(all_options()), &networks()) });
    assert_all_except(
        "import of a service",
        &import(vec![service], Vec::new()),
        NOT_IN_DOCKER_SERVICES,
    );
}

#[test]
fn container_import_carries_every_option() {
    let second_ns = 1_000_000_000_u64;
    let host_config = json!({
        "CapAdd": ["CAP_NET_ADMIN"], "CapDrop": ["CAP_CHOWN"],
        "Ulimits": [{ "Name": "nofile", "Soft": 1024, "Hard": 2048 }], "Sysctls": { "net.core.somaxconn": "512" },
        "Init": true, "Devices": [{ "PathOnHost": "/dev/fuse", "PathInContainer": "/dev/inner" }],
        "Dns": ["10.0.0.1"], "DnsSearch": ["shop.test"], "DnsOptions": ["ndots:1"], "ExtraHosts": ["mail:10.0.0.2"],
        "GroupAdd": ["audio"], "PidsLimit": 70, "OomScoreAdj": 5, "ShmSize": 1 << 30,
        "Runtime": "crun", "UsernsMode": "auto",
        "Tmpfs": { "/scratch": "mode=700" }, "SecurityOpt": ["no-new-privileges"], "Privileged": true,
        "LogConfig": { "Type": "json-file", "Config": { "max-size": "1m", "max-file": "2" } }, "NetworkMode": "back",
        "Mounts": [{ "Type": "bind", "Source": "/var/run/docker.sock", "Target": "/var/run/docker.sock" }],
    });
    let healthcheck = json!({
        "Interval": 9 * second_ns, "Timeout": 2 * second_ns, "Retries": 4,
        "StartPeriod": 7 * second_ns, "StartInterval": 3 * second_ns,
    });
    let container = json!({
        "Id": "c".repeat(64), "Name": "/web", "State": { "Running": true, "Status": "running" },
        "Config": { "Image": "web:1", "Tty": true, "Healthcheck": healthcheck },
        "HostConfig": host_config,
        "NetworkSettings": { "Networks": { "back": { "NetworkID": "backid", "Aliases": ["db"] } } },
    });
    let inexpressible = ["image_digest", "endpoint_mode", "files", "keep_off"];
    assert_all_except(
        "import of a container",
        &import(Vec::new(), vec![container]),
        &inexpressible,
    );
}
