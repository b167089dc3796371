//! Converts container options to and from protobuf.

use std::collections::BTreeMap;

use cluster_model::runtime::{BUILTIN_RUNTIME, USERNS_AUTO, USERNS_HOST};
use cluster_model::secrets::{FileKind, FileReference};
use cluster_model::spec::{
    AttachmentSpec, ContainerOptions, DockerSocket, EndpointMode, ExtraHost, HealthCheckOverrides,
    LogOptions, TmpfsSpec, Ulimit,
};
use cluster_pb::types::v1 as pb;

use super::{DecodeError, field_error};

/// Default mode of a mounted secret or config: read-only for all users.
const DEFAULT_FILE_MODE: u32 = 0o444;

pub fn from_pb(options: pb::ContainerOptions) -> Result<ContainerOptions, DecodeError> {
    if options.image_digest.as_deref().is_some_and(str::is_empty) {
        return Err(field_error("options.image_digest", "is empty; leave it out"));
    }
    let endpoint_mode = match pb::EndpointMode::try_from(options.endpoint_mode) {
        Ok(pb::EndpointMode::Unspecified | pb::EndpointMode::Vip) => EndpointMode::Vip,
        Ok(pb::EndpointMode::Dnsrr) => EndpointMode::Dnsrr,
        Err(_) => return Err(field_error("options.endpoint_mode", "is unknown; use vip or dnsrr")),
    };
    let user_namespace = match options.userns.as_str() {
        "" | USERNS_HOST => false,
        USERNS_AUTO => true,
        _ => return Err(field_error("options.userns", "is unknown; use auto or host")),
    };
    let ulimits = options.ulimits.into_iter();
    let hosts = options.hosts.into_iter();
    let networks = options.networks.into_iter();
    let tmpfs = options.tmpfs.into_iter();
    let files = options.files.into_iter().map(file_from_pb).collect::<Result<_, _>>()?;
    let log = options.log.unwrap_or_default();
    let check = options.image_check.unwrap_or_default();
    Ok(ContainerOptions {
        image_digest: options.image_digest,
        // The caller fills these in from the container's mounts.
        volume_mounts: BTreeMap::new(),
        cap_add: options.cap_add,
        cap_drop: options.cap_drop,
        ulimits: ulimits
            .map(|limit| Ulimit { name: limit.name, soft: limit.soft, hard: limit.hard })
            .collect(),
        sysctls: options.sysctls,
        init: options.init,
        devices: options.devices,
        dns: options.dns,
        dns_search: options.dns_search,
        dns_options: options.dns_options,
        networks: networks
            .map(|attachment| AttachmentSpec {
                network: attachment.network,
                aliases: attachment.aliases,
            })
            .collect(),
        endpoint_mode,
        files,
        hosts: hosts.map(|host| ExtraHost { name: host.name, address: host.address }).collect(),
        groups: options.groups,
        tty: options.tty,
        pids_limit: options.pids_limit,
        oom_score_adj: options.oom_score_adj,
        shm_size_bytes: options.shm_size_bytes,
        tmpfs: tmpfs
            .map(|mount| TmpfsSpec { target: mount.target, options: mount.options })
            .collect(),
        security_opts: options.security_opts,
        privileged: options.privileged,
        log: LogOptions {
            max_size_bytes: log.max_size_bytes,
            max_files: log.max_files,
            // `keep_off` disables the copy of the task's last log lines on a second worker.
            keep_off: log.keep_off,
        },
        image_check: HealthCheckOverrides {
            interval_ms: check.interval_ms,
            timeout_ms: check.timeout_ms,
            retries: check.retries,
            start_period_ms: check.start_period_ms,
            start_interval_ms: check.start_interval_ms,
        },
        keep_unhealthy: options.keep_unhealthy,
        docker_socket: options
            .docker_socket
            .map(|pb::DockerSocket { target, read_only }| DockerSocket { target, read_only }),
        runtime: Some(options.runtime).filter(|name| !name.is_empty() && name != BUILTIN_RUNTIME),
        user_namespace,
    })
}

fn file_from_pb(file_use: pb::FileUse) -> Result<FileReference, DecodeError> {
    Ok(FileReference {
        kind: file_kind_from_pb(file_use.kind)
            .ok_or_else(|| field_error("options.files.kind", "is unknown; use secret or config"))?,
        name: file_use.name,
        version: file_use.version,
        file: file_use.file,
        pinned: file_use.pinned,
        target: file_use.target,
        variable: file_use.variable,
        uid: file_use.uid,
        gid: file_use.gid,
        mode: file_use.mode.unwrap_or(DEFAULT_FILE_MODE),
        writable: file_use.writable,
    })
}

fn file_to_pb(file_use: &FileReference) -> pb::FileUse {
    pb::FileUse {
        kind: file_kind_to_pb(file_use.kind).into(),
        name: file_use.name.clone(),
        version: file_use.version,
        pinned: file_use.pinned,
        target: file_use.target.clone(),
        uid: file_use.uid,
        gid: file_use.gid,
        mode: Some(file_use.mode),
        variable: file_use.variable.clone(),
        file: file_use.file,
        writable: file_use.writable,
    }
}

pub fn file_kind_from_pb(kind: i32) -> Option<FileKind> {
    match pb::FileKind::try_from(kind) {
        Ok(pb::FileKind::Secret) => Some(FileKind::Secret),
        Ok(pb::FileKind::Config) => Some(FileKind::Config),
        Ok(pb::FileKind::Unspecified) | Err(_) => None,
    }
}

pub fn file_kind_to_pb(kind: FileKind) -> pb::FileKind {
    match kind {
        FileKind::Secret => pb::FileKind::Secret,
        FileKind::Config => pb::FileKind::Config,
    }
}

pub(super) fn to_pb(options: &ContainerOptions) -> pb::ContainerOptions {
    let ulimit = |limit: &Ulimit| pb::Ulimit {
        name: limit.name.clone(),
        soft: limit.soft,
        hard: limit.hard,
    };
    let host =
        |host: &ExtraHost| pb::HostEntry { name: host.name.clone(), address: host.address.clone() };
    let tmpfs = |mount: &TmpfsSpec| pb::TmpfsMount {
        target: mount.target.clone(),
        options: mount.options.clone(),
    };
    let network = |attachment: &AttachmentSpec| pb::NetworkAttachment {
        network: attachment.network.clone(),
        aliases: attachment.aliases.clone(),
    };
    let LogOptions { max_size_bytes, max_files, keep_off } = options.log;
    let check = options.image_check;
    pb::ContainerOptions {
        image_digest: options.image_digest.clone(),
        cap_add: options.cap_add.clone(),
        cap_drop: options.cap_drop.clone(),
        ulimits: options.ulimits.iter().map(ulimit).collect(),
        sysctls: options.sysctls.clone(),
        init: options.init,
        devices: options.devices.clone(),
        dns: options.dns.clone(),
        dns_search: options.dns_search.clone(),
        dns_options: options.dns_options.clone(),
        networks: options.networks.iter().map(network).collect(),
        endpoint_mode: match options.endpoint_mode {
            EndpointMode::Vip => pb::EndpointMode::Unspecified,
            EndpointMode::Dnsrr => pb::EndpointMode::Dnsrr,
        }
        .into(),
        hosts: options.hosts.iter().map(host).collect(),
        files: options.files.iter().map(file_to_pb).collect(),
        groups: options.groups.clone(),
        tty: options.tty,
        pids_limit: options.pids_limit,
        oom_score_adj: options.oom_score_adj,
        shm_size_bytes: options.shm_size_bytes,
        tmpfs: options.tmpfs.iter().map(tmpfs).collect(),
        security_opts: options.security_opts.clone(),
        privileged: options.privileged,
        log: (options.log != LogOptions::default()).then_some(pb::LogOptions {
            max_size_bytes,
            max_files,
            keep_off,
        }),
        image_check: (check != HealthCheckOverrides::default()).then_some(pb::CheckTimes {
            interval_ms: check.interval_ms,
            timeout_ms: check.timeout_ms,
            retries: check.retries,
            start_period_ms: check.start_period_ms,
            start_interval_ms: check.start_interval_ms,
        }),
        keep_unhealthy: options.keep_unhealthy,
        docker_socket: options
            .docker_socket
            .clone()
            .map(|DockerSocket { target, read_only }| pb::DockerSocket { target, read_only }),
        runtime: options.runtime.clone().unwrap_or_default(),
        userns: if options.user_namespace { USERNS_AUTO.to_owned() } else { String::new() },
    }
}
