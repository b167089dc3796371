//! Converts our container spec to Docker's.

use cluster_input::image_name;
use cluster_model::spec::{self as model, OPEN_STDIN_LABEL};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;
use cluster_pb::types::v1::probe::Check;
use cluster_values::amount::bytes;
use cluster_wire::spec::DEFAULT_STOP_GRACE_PERIOD_MS;

use super::ms_to_nanos;
use crate::ids;
use crate::spec::SECRETS_DIR;
use crate::spec::types::*;

pub fn container(
    container: &pb::ContainerSpec,
    options: &pb::ContainerOptions,
    health: Option<&pb::Health>,
) -> Container {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let mut labels = container.labels.clone();
    let open_stdin = labels.remove(OPEN_STDIN_LABEL).is_some();
    let grace_period =
        container.stop_grace_period_ms.filter(|ms| *ms != DEFAULT_STOP_GRACE_PERIOD_MS);
    let mounts = container.mounts.iter().map(mount).chain(options.tmpfs.iter().map(tmpfs));
    Container {
        image: image(container),
        labels,
        command: container.entrypoint.clone(),
        args: container.args.clone(),
        hostname: text(&container.hostname),
        env: container.env.clone(),
        dir: text(&container.workdir),
        user: text(&container.user),
        groups: options.groups.clone(),
        privileges: non_empty(privileges(&options.security_opts)),
        init: options.init.then_some(true),
        stop_signal: text(&container.stop_signal),
        tty: options.tty,
        open_stdin,
        read_only: container.read_only,
        mounts: mounts.chain(options.docker_socket.iter().map(socket_mount)).collect(),
        stop_grace_period: grace_period.map(ms_to_nanos),
        healthcheck: healthcheck(health, options.image_check),
        hosts: options.hosts.iter().map(|host| format!("{} {}", host.address, host.name)).collect(),
        dns_config: non_empty(Dns {
            nameservers: options.dns.clone(),
            search: options.dns_search.clone(),
            options: options.dns_options.clone(),
        }),
        secrets: file_references(options, pb::FileKind::Secret, |id, name, file| SecretUse {
            id,
            name,
            file,
        }),
        configs: file_references(options, pb::FileKind::Config, |id, name, file| ConfigUse {
            id,
            name,
            file,
        }),
        isolation: "default".into(),
        sysctls: options.sysctls.clone(),
        capability_add: options.cap_add.iter().map(|name| capability(name)).collect(),
        capability_drop: options.cap_drop.iter().map(|name| capability(name)).collect(),
        ulimits: options.ulimits.iter().map(ulimit).collect(),
        oom_score_adj: options.oom_score_adj,
    }
}

/// Returns the image reference, as `NAME:TAG@DIGEST` if the managers have resolved the tag.
pub fn image(container: &pb::ContainerSpec) -> String {
    let name = &container.image;
    let digest = container.options.as_ref().and_then(|options| options.image_digest.as_ref());
    let Some(digest) = digest.filter(|_| !name.contains('@')) else { return name.clone() };
    let tag = image_name::parse(name).ok().and_then(|parsed| parsed.tag);
    let tagged = tag.and_then(|tag| image_name::with_tag(name, &tag).ok());
    format!("{}@{digest}", tagged.as_ref().unwrap_or(name))
}

fn capability(name: &str) -> String {
    if name == "ALL" { name.to_owned() } else { format!("CAP_{name}") }
}

fn ulimit(limit: &pb::Ulimit) -> Ulimit {
    let bound = |bound: Option<u64>| bound.and_then(|value| value.try_into().ok()).unwrap_or(-1);
    Ulimit { name: limit.name.clone(), soft: bound(limit.soft), hard: bound(limit.hard) }
}

fn privileges(security_opts: &[String]) -> Privileges {
    let mut converted = Privileges::default();
    let mode = |mode: &str| Some(Confinement { mode: mode.into() });
    for option in security_opts {
        match option.split_once('=').unwrap_or((option, "")) {
            ("no-new-privileges", value) => converted.no_new_privileges = value != "false",
            ("seccomp", "unconfined") => converted.seccomp = mode("unconfined"),
            ("apparmor", "unconfined") => converted.app_armor = mode("disabled"),
            ("label", label) => {
                let selinux = converted.selinux.get_or_insert_default();
                match label.split_once(':').unwrap_or((label, "")) {
                    ("disable", _) => selinux.disable = true,
                    ("user", value) => selinux.user = value.into(),
                    ("role", value) => selinux.role = value.into(),
                    ("type", value) => selinux.kind = value.into(),
                    ("level", value) => selinux.level = value.into(),
                    _ => {}
                }
            }
            _ => {}
        }
    }
    converted
}

/// Converts the liveness check. Docker supports only one health check, which must run a command. `image_check`
/// overrides the timings of the image's own health check.
fn healthcheck(
    health: Option<&pb::Health>,
    image_check: Option<pb::CheckTimes>,
) -> Option<Healthcheck> {
    if let Some(probe) = health.and_then(|health| health.liveness.as_ref())
        && let Some(Check::Exec(exec)) = &probe.check
    {
        let defaults = model::Probe::new(model::ProbeAction::Exec(Vec::new()));
        let unless_default =
            |ms: Option<u64>, default_ms| ms.filter(|ms| *ms != default_ms).map_or(0, ms_to_nanos);
        let test = match exec.command.as_slice() {
            [shell, flag, line] if shell == "/bin/sh" && flag == "-c" => {
                vec!["CMD-SHELL".into(), line.clone()]
            }
            command => [&["CMD".to_owned()], command].concat(),
        };
        return Some(Healthcheck {
            test,
            interval: unless_default(probe.interval_ms, defaults.interval_ms),
            timeout: unless_default(probe.timeout_ms, defaults.timeout_ms),
            start_period: ms_to_nanos(probe.start_period_ms),
            start_interval: unless_default(probe.start_interval_ms, defaults.start_interval_ms),
            retries: probe.retries.filter(|retries| *retries != defaults.retries).unwrap_or(0),
        });
    }
    if health.is_some_and(|health| health.ignore_image) {
        return Some(Healthcheck { test: vec!["NONE".into()], ..Default::default() });
    }
    image_check.map(|times| Healthcheck {
        test: Vec::new(),
        interval: times.interval_ms.map_or(0, ms_to_nanos),
        timeout: times.timeout_ms.map_or(0, ms_to_nanos),
        start_period: times.start_period_ms.map_or(0, ms_to_nanos),
        start_interval: times.start_interval_ms.map_or(0, ms_to_nanos),
        retries: times.retries.unwrap_or(0),
    })
}

/// Converts the secrets or configs that are mounted as files. Any that are passed as environment variables are omitted.
fn file_references<T>(
    options: &pb::ContainerOptions,
    kind: pb::FileKind,
    build: impl Fn(String, String, Option<File>) -> T,
) -> Vec<T> {
    let convert = |file_use: &pb::FileUse| {
        let relative_path =
            file_use.target.strip_prefix(SECRETS_DIR).filter(|_| kind == pb::FileKind::Secret);
        let file = File {
            name: relative_path.unwrap_or(&file_use.target).into(),
            uid: file_use.uid.to_string(),
            gid: file_use.gid.to_string(),
            mode: file_use.mode.unwrap_or(0o444),
        };
        build(ids::file_id(kind, file_use.file), file_use.name.clone(), Some(file))
    };
    options
        .files
        .iter()
        .filter(|entry| entry.kind() == kind && entry.variable.is_empty())
        .map(convert)
        .collect()
}

fn mount(mount: &pb::Mount) -> Mount {
    let kind = match mount.kind() {
        Kind::Unspecified | Kind::Bind => "bind",
        Kind::Volume => "volume",
        Kind::Tmpfs => "tmpfs",
    };
    let (no_copy, subpath) = (mount.no_copy, mount.subpath.clone());
    Mount {
        kind: kind.into(),
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only,
        bind_options: None,
        volume_options: non_empty(VolumeOptions { no_copy, subpath, ..Default::default() }),
        tmpfs_options: non_empty(TmpfsOptions {
            size_bytes: mount.size_bytes,
            ..Default::default()
        }),
    }
}

fn tmpfs(mount: &pb::TmpfsMount) -> Mount {
    let (mut tmpfs_options, mut read_only) = (TmpfsOptions::default(), false);
    for option in &mount.options {
        match option.split_once('=').unwrap_or((option, "")) {
            ("size", size) => tmpfs_options.size_bytes = bytes(size).unwrap_or(0),
            ("mode", mode) => tmpfs_options.mode = u32::from_str_radix(mode, 8).unwrap_or(0),
            ("ro", _) => read_only = true,
            _ => tmpfs_options.options.push(option.splitn(2, '=').map(str::to_owned).collect()),
        }
    }
    let (kind, target) = ("tmpfs".into(), mount.target.clone());
    Mount { kind, target, read_only, tmpfs_options: non_empty(tmpfs_options), ..Default::default() }
}

fn socket_mount(socket: &pb::DockerSocket) -> Mount {
    Mount {
        kind: "bind".into(),
        source: model::DockerSocket::DEFAULT_TARGET.into(),
        target: socket.target.clone(),
        read_only: socket.read_only,
        ..Default::default()
    }
}
