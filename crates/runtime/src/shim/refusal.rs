//! What this machine cannot give a container, told before a backend fails at it in words of its own.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::error::{Context as _, ShimError};
use crate::spec::{ContainerSpec, Mount, Ulimit};

const SETTINGS: &str = "/proc/sys";
/// The most open files that anybody's process may have.
const NR_OPEN: &str = "/proc/sys/fs/nr_open";

/// Why the container cannot be made here, as far as that shows before it is tried.
pub fn find(spec: &ContainerSpec) -> Result<(), ShimError> {
    for name in spec.options.sysctls.keys() {
        if !Path::new(SETTINGS).join(setting(name)).exists() {
            return Err(ShimError::Refused(format!("this node's kernel has no setting {name}")));
        }
    }
    spec.options.ulimits.iter().try_for_each(limit)?;
    spec.mounts.iter().try_for_each(source)
}

/// Its file. Those of the container's network devices are looked for where each new device has its own from:
/// the machine need not have devices of these names.
fn setting(name: &str) -> PathBuf {
    let parts: Vec<&str> = name.split('.').collect();
    match parts.as_slice() {
        ["net", family, kind @ ("conf" | "neigh"), _, .., last] => {
            ["net", family, kind, "default", last].iter().collect()
        }
        parts => parts.iter().collect(),
    }
}

/// A limit can be given if this process, which hands its own on, may have it: that is tried for a moment.
fn limit(wanted: &Ulimit) -> Result<(), ShimError> {
    let Some(resource) = resource(&wanted.name) else { return Ok(()) };
    // No limit is the largest number.
    let hard = wanted.hard.unwrap_or(u64::MAX);
    let action = format!("look at the limit {}", wanted.name);
    let (soft, most) = getrlimit(resource).context(&action)?;
    if hard <= most {
        return Ok(());
    }
    if setrlimit(resource, soft, hard).is_ok() {
        return setrlimit(resource, soft, most).context(&action);
    }
    let of_all = fs::read_to_string(NR_OPEN).ok().and_then(|text| text.trim().parse().ok());
    let of_all = of_all.filter(|_| resource == Resource::RLIMIT_NOFILE);
    // Who may raise limits gets as many as the kernel gives anybody.
    let allowed = of_all.filter(|all| setrlimit(resource, soft, *all).is_ok()).unwrap_or(most);
    setrlimit(resource, soft, most).context(&action)?;
    let number =
        |limit: u64| if limit == u64::MAX { "unlimited".into() } else { limit.to_string() };
    Err(ShimError::Refused(format!(
        "{} {} is more than this node allows ({})",
        wanted.name,
        number(hard),
        number(allowed)
    )))
}

/// Gives a limit to this process, and so to its children.
pub fn set_limit(wanted: &Ulimit) -> Result<(), ShimError> {
    let Some(resource) = resource(&wanted.name) else { return Ok(()) };
    let number = |limit: Option<u64>| limit.unwrap_or(u64::MAX);
    setrlimit(resource, number(wanted.soft), number(wanted.hard))
        .context(format_args!("set the limit {}", wanted.name))
}

fn resource(name: &str) -> Option<Resource> {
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

fn source(mount: &Mount) -> Result<(), ShimError> {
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
    fn settings_of_a_device_are_those_of_new_devices() {
        let file = |name: &str| setting(name).to_str().unwrap().to_owned();
        assert_eq!(file("kernel.msgmax"), "kernel/msgmax");
        assert_eq!(file("net.core.somaxconn"), "net/core/somaxconn");
        let of_device = "net/ipv4/conf/default/route_localnet";
        assert_eq!(file("net.ipv4.conf.eth0.route_localnet"), of_device);
        assert_eq!(file("net.ipv4.conf.eth0.100.route_localnet"), of_device);
        assert_eq!(
            file("net.ipv6.neigh.eth0.gc_stale_time"),
            "net/ipv6/neigh/default/gc_stale_time"
        );
    }

    #[test]
    fn a_limit_beyond_the_machine_s_is_told_with_both_numbers() {
        let before = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        let nofile = |hard| limit(&Ulimit { name: "nofile".into(), soft: hard, hard });
        nofile(Some(before.1)).unwrap();
        let refused = nofile(None).unwrap_err().to_string();
        assert!(
            refused.starts_with("nofile unlimited is more than this node allows ("),
            "{refused}"
        );
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), before, "it is as it was");
    }
}
