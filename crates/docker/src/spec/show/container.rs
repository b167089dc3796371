//! Our container in Docker's words.

use cluster_input::image_name;
use cluster_model::spec::{self as model, OPEN_STDIN_LABEL};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;
use cluster_pb::types::v1::probe::Check;
use cluster_values::amount::bytes;
use cluster_wire::spec::STOP_GRACE_PERIOD_MS;

use super::nanos;
use crate::ids;
use crate::spec::SECRETS_FOLDER;
use crate::spec::types::*;

pub fn container(
    container: &pb::ContainerSpec,
    options: &pb::ContainerOptions,
    health: Option<&pb::Health>,
) -> Container {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let mut labels = container.labels.clone();
    let open_stdin = labels.remove(OPEN_STDIN_LABEL).is_some();
    let grace = container.stop_grace_period_ms.filter(|ms| *ms != STOP_GRACE_PERIOD_MS);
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
        privileges: present(privileges(&options.security_opts)),
        init: options.init.then_some(true),
        stop_signal: text(&container.stop_signal),
        tty: options.tty,
        open_stdin,
        read_only: container.read_only,
        mounts: mounts.chain(options.docker_socket.iter().map(socket)).collect(),
        stop_grace_period: grace.map(nanos),
        healthcheck: healthcheck(health, options.image_check),
        hosts: options.hosts.iter().map(|host| format!("{} {}", host.address, host.name)).collect(),
        dns_config: present(Dns {
            nameservers: options.dns.clone(),
            search: options.dns_search.clone(),
            options: options.dns_options.clone(),
        }),
        secrets: files(options, pb::FileKind::Secret, |id, name, file| SecretUse {
            id,
            name,
            file,
        }),
        configs: files(options, pb::FileKind::Config, |id, name, file| ConfigUse {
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

/// `NAME:TAG@DIGEST` if the managers have looked the tag up.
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
    let side = |side: Option<u64>| side.and_then(|it| it.try_into().ok()).unwrap_or(-1);
    Ulimit { name: limit.name.clone(), soft: side(limit.soft), hard: side(limit.hard) }
}

fn privileges(security_opts: &[String]) -> Privileges {
    let mut shown = Privileges::default();
    let mode = |mode: &str| Some(Confinement { mode: mode.into() });
    for option in security_opts {
        match option.split_once('=').unwrap_or((option, "")) {
            ("no-new-privileges", value) => shown.no_new_privileges = value != "false",
            ("seccomp", "unconfined") => shown.seccomp = mode("unconfined"),
            ("apparmor", "unconfined") => shown.app_armor = mode("disabled"),
            ("label", label) => {
                let context = shown.selinux.get_or_insert_default();
                match label.split_once(':').unwrap_or((label, "")) {
                    ("disable", _) => context.disable = true,
                    ("user", value) => context.user = value.into(),
                    ("role", value) => context.role = value.into(),
                    ("type", value) => context.kind = value.into(),
                    ("level", value) => context.level = value.into(),
                    _ => {}
                }
            }
            _ => {}
        }
    }
    shown
}

/// Docker knows one check, which runs a command.
fn healthcheck(health: Option<&pb::Health>, times: Option<pb::CheckTimes>) -> Option<Healthcheck> {
    if let Some(probe) = health.and_then(|health| health.liveness.as_ref())
        && let Some(Check::Exec(exec)) = &probe.check
    {
        let usual = model::Probe::new(model::Check::Exec(Vec::new()));
        let unusual = |ms: Option<u64>, usual| ms.filter(|ms| *ms != usual).map_or(0, nanos);
        let test = match exec.command.as_slice() {
            [shell, flag, line] if shell == "/bin/sh" && flag == "-c" => {
                vec!["CMD-SHELL".into(), line.clone()]
            }
            command => [&["CMD".to_owned()], command].concat(),
        };
        return Some(Healthcheck {
            test,
            interval: unusual(probe.interval_ms, usual.interval_ms),
            timeout: unusual(probe.timeout_ms, usual.timeout_ms),
            start_period: nanos(probe.start_period_ms),
            start_interval: unusual(probe.start_interval_ms, usual.start_interval_ms),
            retries: probe.retries.filter(|retries| *retries != usual.retries).unwrap_or(0),
        });
    }
    if health.is_some_and(|health| health.ignore_image) {
        return Some(Healthcheck { test: vec!["NONE".into()], ..Default::default() });
    }
    times.map(|times| Healthcheck {
        test: Vec::new(),
        interval: times.interval_ms.map_or(0, nanos),
        timeout: times.timeout_ms.map_or(0, nanos),
        start_period: times.start_period_ms.map_or(0, nanos),
        start_interval: times.start_interval_ms.map_or(0, nanos),
        retries: times.retries.unwrap_or(0),
    })
}

/// Without those that are variables.
fn files<T>(
    options: &pb::ContainerOptions,
    kind: pb::FileKind,
    make: impl Fn(String, String, Option<File>) -> T,
) -> Vec<T> {
    let shown = |using: &pb::FileUse| {
        let short =
            using.target.strip_prefix(SECRETS_FOLDER).filter(|_| kind == pb::FileKind::Secret);
        let file = File {
            name: short.unwrap_or(&using.target).into(),
            uid: using.uid.to_string(),
            gid: using.gid.to_string(),
            mode: using.mode.unwrap_or(0o444),
        };
        make(ids::file(kind, using.file), using.name.clone(), Some(file))
    };
    options
        .files
        .iter()
        .filter(|it| it.kind() == kind && it.variable.is_empty())
        .map(shown)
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
        volume_options: present(VolumeOptions { no_copy, subpath, ..Default::default() }),
        tmpfs_options: present(TmpfsOptions { size_bytes: mount.size_bytes, ..Default::default() }),
    }
}

fn tmpfs(mount: &pb::TmpfsMount) -> Mount {
    let (mut shown, mut read_only) = (TmpfsOptions::default(), false);
    for option in &mount.options {
        match option.split_once('=').unwrap_or((option, "")) {
            ("size", size) => shown.size_bytes = bytes(size).unwrap_or(0),
            ("mode", mode) => shown.mode = u32::from_str_radix(mode, 8).unwrap_or(0),
            ("ro", _) => read_only = true,
            _ => shown.options.push(option.splitn(2, '=').map(str::to_owned).collect()),
        }
    }
    let (kind, target) = ("tmpfs".into(), mount.target.clone());
    Mount { kind, target, read_only, tmpfs_options: present(shown), ..Default::default() }
}

fn socket(socket: &pb::DockerSocket) -> Mount {
    Mount {
        kind: "bind".into(),
        source: model::DockerSocket::USUAL_TARGET.into(),
        target: socket.target.clone(),
        read_only: socket.read_only,
        ..Default::default()
    }
}
