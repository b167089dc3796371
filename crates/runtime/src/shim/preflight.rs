//! Checks that this host can satisfy a container's spec, so that the user gets a clear error instead of an obscure one
//! from the OCI backend.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::error::{ErrorContext as _, ShimError};
use crate::spec::{ContainerSpec, Mount, Ulimit};

const SYSCTL_DIR: &str = "/proc/sys";
/// File with the kernel's upper bound on any process's number of open files.
const NR_OPEN_PATH: &str = "/proc/sys/fs/nr_open";

/// Returns an error if it is known in advance that the container cannot be created on this host.
pub fn check_spec(spec: &ContainerSpec) -> Result<(), ShimError> {
    for name in spec.options.sysctls.keys() {
        if !Path::new(SYSCTL_DIR).join(sysctl_path(name)).exists() {
            return Err(ShimError::Refused(format!("this node's kernel has no setting {name}")));
        }
    }
    spec.options.ulimits.iter().try_for_each(check_ulimit)?;
    spec.mounts.iter().try_for_each(check_mount_source)
}

/// Returns the path of a sysctl relative to `/proc/sys`. Per-interface settings map to the `default` entry that new
/// interfaces inherit from, because the host may have no interface with the same name.
fn sysctl_path(name: &str) -> PathBuf {
    let parts: Vec<&str> = name.split('.').collect();
    match parts.as_slice() {
        ["net", family, kind @ ("conf" | "neigh"), _, .., last] => {
            ["net", family, kind, "default", last].iter().collect()
        }
        parts => parts.iter().collect(),
    }
}

/// Checks that the container can get `ulimit`. The container inherits this process's limits, so the check briefly
/// raises the limit here and then restores it.
fn check_ulimit(ulimit: &Ulimit) -> Result<(), ShimError> {
    let Some(resource) = parse_resource(&ulimit.name) else { return Ok(()) };
    // An unlimited value is encoded as the largest number.
    let hard = ulimit.hard.unwrap_or(u64::MAX);
    let action = format!("check the limit {}", ulimit.name);
    let (soft, current_hard) = getrlimit(resource).context(&action)?;
    if hard <= current_hard {
        return Ok(());
    }
    if setrlimit(resource, soft, hard).is_ok() {
        return setrlimit(resource, soft, current_hard).context(&action);
    }
    let kernel_max =
        fs::read_to_string(NR_OPEN_PATH).ok().and_then(|text| text.trim().parse().ok());
    let kernel_max = kernel_max.filter(|_| resource == Resource::RLIMIT_NOFILE);
    // If this process may raise its limits, the highest allowed value is the kernel's upper bound.
    let allowed =
        kernel_max.filter(|max| setrlimit(resource, soft, *max).is_ok()).unwrap_or(current_hard);
    setrlimit(resource, soft, current_hard).context(&action)?;
    let format_limit =
        |limit: u64| if limit == u64::MAX { "unlimited".into() } else { limit.to_string() };
    Err(ShimError::Refused(format!(
        "{} {} is more than this node allows ({})",
        ulimit.name,
        format_limit(hard),
        format_limit(allowed)
    )))
}

/// Applies a resource limit to this process, and thereby to its future children.
pub fn apply_ulimit(ulimit: &Ulimit) -> Result<(), ShimError> {
    let Some(resource) = parse_resource(&ulimit.name) else { return Ok(()) };
    let or_unlimited = |limit: Option<u64>| limit.unwrap_or(u64::MAX);
    setrlimit(resource, or_unlimited(ulimit.soft), or_unlimited(ulimit.hard))
        .context(format_args!("set the limit {}", ulimit.name))
}

/// Raises this process's hard limit, if necessary, so that its children can apply `ulimit` without privileges.
pub fn raise_hard_limit(ulimit: &Ulimit) -> Result<(), ShimError> {
    let Some(resource) = parse_resource(&ulimit.name) else { return Ok(()) };
    getrlimit(resource)
        .and_then(|(soft, hard)| {
            setrlimit(resource, soft, hard.max(ulimit.hard.unwrap_or(u64::MAX)))
        })
        .context(format_args!("raise the limit {}", ulimit.name))
}

fn parse_resource(name: &str) -> Option<Resource> {
    Some(match name {
        "core" => Resource::RLIMIT_CORE,
        "cpu" => Resource::RLIMIT_CPU,
        "data" => Resource::RLIMIT_DATA,
        "fsize" => Resource::RLIMIT_FSIZE,
        "locks" => Resource::RLIMIT_LOCKS,
        "memlock" => Resource::RLIMIT_MEMLOCK,
        "msgqueue" => Resource::RLIMIT_MSGQUEUE,
        "nice" => Resource::RLIMIT_NICE,
        "nofile" => Resource::RLIMIT_NOFILE,
        "nproc" => Resource::RLIMIT_NPROC,
        "rss" => Resource::RLIMIT_RSS,
        "rtprio" => Resource::RLIMIT_RTPRIO,
        "rttime" => Resource::RLIMIT_RTTIME,
        "sigpending" => Resource::RLIMIT_SIGPENDING,
        "stack" => Resource::RLIMIT_STACK,
        _ => return None,
    })
}

fn check_mount_source(mount: &Mount) -> Result<(), ShimError> {
    match mount {
        Mount::Bind { source, target, .. } if !source.exists() => Err(ShimError::Refused(format!(
            "mount {}: {} does not exist on this node",
            target.display(),
            source.display()
        ))),
        Mount::Bind { .. } | Mount::Volume { .. } | Mount::Tmpfs { .. } => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_sysctls_map_to_the_default_entry() {
        let path_of = |name: &str| sysctl_path(name).to_str().unwrap().to_owned();
        assert_eq!(path_of("kernel.msgmax"), "kernel/msgmax");
        assert_eq!(path_of("net.core.somaxconn"), "net/core/somaxconn");
        let default_path = "net/ipv4/conf/default/route_localnet";
        assert_eq!(path_of("net.ipv4.conf.eth0.route_localnet"), default_path);
        assert_eq!(path_of("net.ipv4.conf.eth0.100.route_localnet"), default_path);
        assert_eq!(
            path_of("net.ipv6.neigh.eth0.gc_stale_time"),
            "net/ipv6/neigh/default/gc_stale_time"
        );
    }

    #[test]
    fn excessive_ulimit_error_shows_requested_and_allowed_values() {
        let before = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        let check_nofile = |hard| check_ulimit(&Ulimit { name: "nofile".into(), soft: hard, hard });
        check_nofile(Some(before.1)).unwrap();
        let error = check_nofile(None).unwrap_err().to_string();
        assert!(error.starts_with("nofile unlimited is more than this node allows ("), "{error}");
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), before, "the limit is restored");
    }
}
