//! Validation of container options. The worker checks everything that depends on the node, such as whether a device or
//! a sysctl exists.

use std::net::IpAddr;
use std::path::{Component, Path};

use super::{LIST_MAX, ValidationError, check_duration, check_text, excerpt, invalid, name};
use crate::network;
use crate::secrets::FileReference;
use crate::spec::options::parse_service_network;
use crate::spec::{
    AttachmentSpec, ContainerOptions, DockerSocket, ExtraHost, HealthCheckOverrides, TmpfsSpec,
    Ulimit,
};

/// All Linux capabilities, without the prefix `CAP_`.
pub const CAPABILITIES: [&str; 41] = [
    "AUDIT_CONTROL",
    "AUDIT_READ",
    "AUDIT_WRITE",
    "BLOCK_SUSPEND",
    "BPF",
    "CHECKPOINT_RESTORE",
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "IPC_LOCK",
    "IPC_OWNER",
    "KILL",
    "LEASE",
    "LINUX_IMMUTABLE",
    "MAC_ADMIN",
    "MAC_OVERRIDE",
    "MKNOD",
    "NET_ADMIN",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_RAW",
    "PERFMON",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYSLOG",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_CHROOT",
    "SYS_MODULE",
    "SYS_NICE",
    "SYS_PACCT",
    "SYS_PTRACE",
    "SYS_RAWIO",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "WAKE_ALARM",
];

/// Maximum number of networks of one service.
const NETWORKS_MAX: usize = 16;

/// The resource names of `setrlimit`.
const ULIMITS: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// The `kernel.*` sysctls that are namespaced, so that a container may set them.
const NAMESPACED_SYSCTLS: [&str; 8] = [
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
];

const TMPFS_OPTIONS: [&str; 18] = [
    "atime",
    "dev",
    "diratime",
    "exec",
    "gid",
    "mode",
    "noatime",
    "nodev",
    "nodiratime",
    "noexec",
    "nosuid",
    "nr_inodes",
    "relatime",
    "ro",
    "rw",
    "size",
    "suid",
    "uid",
];

pub(super) fn options(options: &ContainerOptions) -> Result<(), ValidationError> {
    if let Some(digest) = &options.image_digest {
        let hex = digest.split_once(':').map(|(_, hex)| hex).unwrap_or_default();
        if hex.len() < 32 || hex.len() > 128 || !hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return invalid("options.image_digest", format!("`{}` is no digest", excerpt(digest)));
        }
    }
    check_capabilities("options.cap_add", &options.cap_add)?;
    check_capabilities("options.cap_drop", &options.cap_drop)?;
    check_each("options.ulimits", &options.ulimits, check_ulimit)?;
    check_sysctls(options)?;
    check_each("options.devices", &options.devices, |field, device: &String| {
        if device.starts_with('/') || (device.contains('/') && device.contains('=')) {
            return check_text(field, device);
        }
        let example = "write for example /dev/fuse or vendor.com/gpu=0";
        invalid(
            field,
            format!("`{}` is neither a path nor a CDI device; {example}", excerpt(device)),
        )
    })?;
    check_each("options.dns", &options.dns, |field, server: &String| {
        match server.parse::<IpAddr>() {
            Ok(_) => Ok(()),
            Err(_) => invalid(field, format!("`{}` is not an IP address", excerpt(server))),
        }
    })?;
    check_each("options.dns_search", &options.dns_search, |field, value| check_word(field, value))?;
    check_each("options.dns_options", &options.dns_options, |field, value| {
        check_word(field, value)
    })?;
    check_networks(&options.networks)?;
    check_each("options.hosts", &options.hosts, check_extra_host)?;
    check_file_references(&options.files)?;
    if let Some(socket) = &options.docker_socket {
        check_file_path(
            "options.docker_socket.target",
            &socket.target,
            DockerSocket::DEFAULT_TARGET,
        )?;
    }
    check_each("options.groups", &options.groups, |field, value| check_word(field, value))?;
    if !(-1000..=1000).contains(&options.oom_score_adj) {
        let problem = format!("{} is not -1000 to 1000", options.oom_score_adj);
        return invalid("options.oom_score_adj", problem);
    }
    check_each("options.tmpfs", &options.tmpfs, check_tmpfs)?;
    check_each("options.security_opts", &options.security_opts, |field, option| {
        check_security_opt(field, option)
    })?;
    if options.log.max_size_bytes != 0 && options.log.max_size_bytes < 4096 {
        return invalid("options.log", "max-size is less than 4k; write for example 10m");
    }
    check_health_overrides(&options.image_check)
}

fn check_file_references(files: &[FileReference]) -> Result<(), ValidationError> {
    check_each("options.files", files, |field, file| {
        name(&format!("{field}.name"), &file.name)?;
        if !file.variable.is_empty() {
            return check_file_variable(&format!("{field}.variable"), file, files);
        }
        let example = format!("/run/secrets/{}", file.name);
        check_file_path(&format!("{field}.target"), &file.target, &example)?;
        if file.mode > 0o7777 {
            return invalid(format!("{field}.mode"), "is not 0 to 7777; write for example 0400");
        }
        let is_duplicate = files.iter().filter(|other| other.target == file.target).count() > 1;
        if is_duplicate {
            invalid(
                format!("{field}.target"),
                format!("two secrets or configs are at {}", excerpt(&file.target)),
            )
        } else {
            Ok(())
        }
    })
}

fn check_file_path(field: &str, target: &str, example: &str) -> Result<(), ValidationError> {
    let path = Path::new(target);
    let is_normalized = path.components().all(|part| part != Component::ParentDir);
    if !path.is_absolute() || path.file_name().is_none() || !is_normalized {
        let problem = format!(
            "`{}` is not the absolute path of a file; write for example {example}",
            excerpt(target)
        );
        return invalid(field, problem);
    }
    check_text(field, target)
}

/// Checks a secret or config that is passed as an environment variable instead of a file.
fn check_file_variable(
    field: &str,
    file: &FileReference,
    files: &[FileReference],
) -> Result<(), ValidationError> {
    let name = &file.variable;
    check_word(field, name)?;
    if name.contains('=') {
        return invalid(field, format!("`{}` has a `=`", excerpt(name)));
    }
    if !file.target.is_empty() {
        return invalid(field, "comes with a target; a secret is a file or a variable");
    }
    match files.iter().filter(|other| other.variable == *name).count() {
        0 | 1 => Ok(()),
        _ => invalid(field, format!("two secrets are in {}", excerpt(name))),
    }
}

fn check_each<T>(
    field: &str,
    list: &[T],
    check: impl Fn(&str, &T) -> Result<(), ValidationError>,
) -> Result<(), ValidationError> {
    if list.len() > LIST_MAX {
        return invalid(field, format!("are more than {LIST_MAX}"));
    }
    let mut items = list.iter().enumerate();
    items.try_for_each(|(index, item)| check(&format!("{field}[{index}]"), item))
}

/// Checks that a value is not empty and contains no white space or control characters.
fn check_word(field: &str, value: &str) -> Result<(), ValidationError> {
    if value.is_empty() || value.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return invalid(field, format!("`{}` is empty or has spaces", excerpt(value)));
    }
    check_text(field, value)
}

fn check_capabilities(field: &str, names: &[String]) -> Result<(), ValidationError> {
    check_each(field, names, |field, name| {
        if name == "ALL" || CAPABILITIES.contains(&name.as_str()) {
            return Ok(());
        }
        let problem =
            format!("`{}` is not a capability; write for example NET_ADMIN", excerpt(name));
        invalid(field, problem)
    })
}

fn check_ulimit(field: &str, limit: &Ulimit) -> Result<(), ValidationError> {
    if !ULIMITS.contains(&limit.name.as_str()) {
        let known = ULIMITS.join(", ");
        return invalid(
            field,
            format!("`{}` is unknown; use one of {known}", excerpt(&limit.name)),
        );
    }
    let unlimited = u64::MAX;
    if limit.soft.unwrap_or(unlimited) > limit.hard.unwrap_or(unlimited) {
        return invalid(field, format!("the soft limit of {} is above the hard one", limit.name));
    }
    Ok(())
}

fn check_sysctls(options: &ContainerOptions) -> Result<(), ValidationError> {
    let field = "options.sysctls";
    if options.sysctls.len() > LIST_MAX {
        return invalid(field, format!("are more than {LIST_MAX}"));
    }
    for (key, value) in &options.sysctls {
        let is_namespaced = key.starts_with("net.")
            || key.starts_with("fs.mqueue.")
            || NAMESPACED_SYSCTLS.contains(&key.as_str());
        if !is_namespaced || key.contains("..") || key.contains('/') {
            let problem = format!(
                "`{}` holds for the whole machine; a container may set net.…, fs.mqueue.…, \
                 kernel.shm…, kernel.msg… and kernel.sem",
                excerpt(key)
            );
            return invalid(field, problem);
        }
        check_text(field, value)?;
    }
    Ok(())
}

fn check_networks(networks: &[AttachmentSpec]) -> Result<(), ValidationError> {
    let field = "options.networks";
    if networks.len() > NETWORKS_MAX {
        return invalid(field, format!("are more than {NETWORKS_MAX}"));
    }
    if let Some(reserved) = networks.iter().find(|entry| network::is_reserved(&entry.network))
        && (networks.len() > 1 || !reserved.aliases.is_empty())
    {
        let problem = format!(
            "`{}` stands for no network, so it is alone and has no aliases; leave the rest out",
            reserved.network
        );
        return invalid(field, problem);
    }
    check_each(field, networks, |field, attachment| {
        name(field, parse_service_network(&attachment.network).unwrap_or(&attachment.network))?;
        let same_network = networks.iter().filter(|other| other.network == attachment.network);
        if same_network.count() > 1 {
            return invalid(field, format!("`{}` comes twice", attachment.network));
        }
        let aliases_field = format!("{field}.aliases");
        check_each(&aliases_field, &attachment.aliases, |field, alias| name(field, alias))
    })
}

fn check_extra_host(
    field: &str,
    ExtraHost { name: host, address }: &ExtraHost,
) -> Result<(), ValidationError> {
    name(field, host)?;
    if address != "host-gateway" && address.parse::<IpAddr>().is_err() {
        let problem = format!("`{}` is not an IP address or host-gateway", excerpt(address));
        return invalid(field, problem);
    }
    Ok(())
}

fn check_tmpfs(
    field: &str,
    TmpfsSpec { target, options }: &TmpfsSpec,
) -> Result<(), ValidationError> {
    check_text(field, target)?;
    if !target.starts_with('/') || target == "/" || target.split('/').any(|part| part == "..") {
        let problem = format!("`{}` is not an absolute path below the root", excerpt(target));
        return invalid(field, problem);
    }
    for option in options {
        let key = option.split('=').next().unwrap_or_default();
        if !TMPFS_OPTIONS.contains(&key) || option.contains(',') {
            let known = TMPFS_OPTIONS.join(", ");
            return invalid(field, format!("`{}` is unknown; use {known}", excerpt(option)));
        }
    }
    Ok(())
}

fn check_security_opt(field: &str, option: &str) -> Result<(), ValidationError> {
    let (key, value) = option.split_once('=').unwrap_or((option, ""));
    let is_valid = match key {
        "no-new-privileges" => matches!(value, "" | "true" | "false"),
        "seccomp" => value == "unconfined",
        "apparmor" | "label" => !value.is_empty(),
        "systempaths" => value == "unconfined",
        _ => false,
    };
    if is_valid {
        return check_text(field, option);
    }
    let known = "no-new-privileges, seccomp=unconfined, apparmor=PROFILE, label=…, \
                 systempaths=unconfined";
    invalid(field, format!("`{}` is unknown; use {known}", excerpt(option)))
}

fn check_health_overrides(overrides: &HealthCheckOverrides) -> Result<(), ValidationError> {
    let max = super::DURATION_MAX_MS;
    let durations = [
        ("interval", overrides.interval_ms, 1),
        ("timeout", overrides.timeout_ms, 1),
        ("start_period", overrides.start_period_ms, 0),
        ("start_interval", overrides.start_interval_ms, 1),
    ];
    for (name, ms, min) in durations {
        let field = format!("options.image_check.{name}");
        ms.map_or(Ok(()), |ms| check_duration(&field, ms, min, max, "30s"))?;
    }
    if overrides.retries == Some(0) {
        return invalid("options.image_check.retries", "is 0; use 1 or more");
    }
    Ok(())
}
