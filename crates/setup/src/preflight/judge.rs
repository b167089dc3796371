//! Facts in, findings out. Pure.

mod common;
mod metrics;
mod network;
mod routes;
#[cfg(test)]
mod sample;
mod volumes;
mod worker;

use crate::preflight::{Facts, Finding, Level, Role};

/// One check: its name is stable, its reason is always the same.
struct Check {
    name: &'static str,
    /// `None`: for both.
    role: Option<Role>,
    why: &'static str,
    judge: fn(&Facts) -> Option<Verdict>,
}

struct Verdict {
    level: Level,
    seen: String,
    fix: String,
}

const MANAGER: Option<Role> = Some(Role::Manager);
const WORKER: Option<Role> = Some(Role::Worker);

/// Every check, in the order in which it is told.
const CHECKS: &[Check] = &[
    Check {
        name: "kernel",
        role: None,
        why: "namespaces, overlay mounts and nftables of older kernels lack what is relied on",
        judge: common::kernel,
    },
    Check {
        name: "capabilities",
        role: None,
        why: "a worker makes namespaces, mounts, network devices and cgroups; a port below 1024 needs \
              a right too",
        judge: common::capabilities,
    },
    Check {
        name: "hostname",
        role: None,
        why: "a node is called like its host unless told otherwise, and each name is taken once",
        judge: common::name,
    },
    Check {
        name: "state-folder",
        role: None,
        why: "everything that must survive a restart is there; a full or read-only disk stops the daemon",
        judge: common::state_folder,
    },
    Check {
        name: "port",
        role: None,
        why: "managers listen at 7100 for everybody, workers at 7101 for each other",
        judge: common::port,
    },
    Check {
        name: "open-port",
        role: None,
        why: "managers and workers connect to each other; a firewall that closes the port cuts them off",
        judge: common::open_port,
    },
    Check {
        name: "metrics-port",
        role: None,
        why: "Prometheus reads workers at 7104 and managers at 7105, once `clusterctl metrics config` has run",
        judge: metrics::port,
    },
    Check {
        name: "selinux",
        role: None,
        why: "SELinux decides by a file's type what systemd may start",
        judge: common::selinux,
    },
    Check {
        name: "file-limit",
        role: None,
        why: "every session and every connection through the mesh is an open file",
        judge: common::files,
    },
    Check {
        name: "managers",
        role: None,
        why: "a machine joins through a manager, and then keeps a session with one",
        judge: common::managers,
    },
    Check {
        name: "distance",
        role: MANAGER,
        why: "each write waits for a majority of the managers, and a leader that answers late is replaced",
        judge: common::distance,
    },
    Check {
        name: "clock-skew",
        role: None,
        why: "certificates have dates: managers refuse a machine whose clock is half an hour off",
        judge: common::skew,
    },
    Check {
        name: "clock-sync",
        role: None,
        why: "clocks that nobody keeps drift apart, and with them logs, schedules and certificates",
        judge: common::synchronized,
    },
    Check {
        name: "devices",
        role: WORKER,
        why: "each container has a veth pair on a bridge",
        judge: network::devices,
    },
    Check {
        name: "nft",
        role: WORKER,
        why: "containers reach the world through nftables' masquerading, and are shielded by it",
        judge: network::nft,
    },
    Check {
        name: "ip-forward",
        role: WORKER,
        why: "packets between containers and other machines are forwarded ones",
        judge: network::forwarding,
    },
    Check {
        name: "rp-filter",
        role: WORKER,
        why: "a strict reverse path filter drops answers that come in over another device",
        judge: network::reverse_path,
    },
    Check {
        name: "forward-policy",
        role: WORKER,
        why: "an accept of ours cannot overrule another table's drop: containers would be cut off",
        judge: network::forward_policy,
    },
    Check {
        name: "host-ports",
        role: WORKER,
        why: "containers reach services that are published here through ports of this machine",
        judge: network::host_ports,
    },
    Check {
        name: "route-ports",
        role: WORKER,
        why: "once a service has a route, every worker answers for it on ports 80 and 443",
        judge: routes::ports,
    },
    Check {
        name: "tunnel-ports",
        role: WORKER,
        why: "containers of different workers reach each other through tunnels, VXLAN and WireGuard",
        judge: network::tunnel_ports,
    },
    Check {
        name: "name-servers",
        role: WORKER,
        why: "containers ask the machine's name servers, except those on its own loopback",
        judge: network::name_servers,
    },
    Check {
        name: "iptables-legacy",
        role: WORKER,
        why: "rules of the old iptables are not listed by nft and may drop packets unseen",
        judge: network::legacy,
    },
    Check {
        name: "subnet",
        role: WORKER,
        why: "addresses of containers must lead nowhere else from this machine",
        judge: network::subnet,
    },
    Check {
        name: "port-range",
        role: WORKER,
        why: "an outgoing connection may sit on a port that a service is to be published at",
        judge: network::port_range,
    },
    Check {
        name: "cgroup",
        role: WORKER,
        why: "limits of memory, processors and processes are set by cgroups",
        judge: worker::cgroup,
    },
    Check {
        name: "overlay",
        role: WORKER,
        why: "a container's root is an overlay of its image's layers in the state folder",
        judge: worker::overlay,
    },
    Check {
        name: "xattr",
        role: WORKER,
        why: "file capabilities and deletions in image layers are extended attributes",
        judge: worker::xattr,
    },
    Check {
        name: "rsync",
        role: WORKER,
        why: "data of volumes gets to other nodes by it, when a node is drained for example",
        judge: volumes::rsync,
    },
    Check {
        name: "loop",
        role: WORKER,
        why: "a volume with a size is a file system in a file, mounted through a loop device",
        judge: volumes::loop_devices,
    },
    Check {
        name: "btrfs",
        role: WORKER,
        why: "snapshots and second copies of volumes are made by it",
        judge: volumes::btrfs,
    },
    Check {
        name: "restic",
        role: None,
        why: "backups of volumes and of the managers' state are made by it",
        judge: volumes::restic,
    },
    Check {
        name: "pids-limit",
        role: WORKER,
        why: "all containers' processes and threads share the machine's numbers",
        judge: worker::pids,
    },
    Check {
        name: "inotify",
        role: WORKER,
        why: "programs in containers that watch files share one allowance for each user",
        judge: worker::inotify,
    },
    Check {
        name: "map-count",
        role: WORKER,
        why: "search engines such as Elasticsearch do not start with less than 262144",
        judge: worker::map_count,
    },
    Check {
        name: "memory-reclaim",
        role: WORKER,
        why: "a task that writes files faster than the disk stores them is killed at its memory limit",
        judge: worker::memory_reclaim,
    },
];

/// One finding for each check of the role that has something to say.
pub fn judge(facts: &Facts) -> Vec<Finding> {
    let checks = CHECKS.iter().filter(|check| check.role.is_none_or(|role| role == facts.role));
    checks
        .filter_map(|check| {
            let Verdict { level, seen, fix } = (check.judge)(facts)?;
            let (name, why) = (check.name, check.why);
            Some(Finding { name, role: facts.role, level, seen, why, fix })
        })
        .collect()
}

/// The names of all checks.
pub fn names() -> impl Iterator<Item = &'static str> {
    CHECKS.iter().map(|check| check.name)
}

fn ok(seen: impl Into<String>) -> Option<Verdict> {
    Some(Verdict { level: Level::Ok, seen: seen.into(), fix: String::new() })
}

fn bad(level: Level, seen: impl Into<String>, fix: impl Into<String>) -> Option<Verdict> {
    Some(Verdict { level, seen: seen.into(), fix: fix.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_good_machine_passes_every_check() {
        for role in [Role::Manager, Role::Worker] {
            let findings = judge(&sample::good(role));
            for finding in &findings {
                assert_eq!(finding.level, Level::Ok, "{finding:?}");
                assert_eq!(finding.fix, "", "{finding:?}");
            }
            let worker_only = findings.iter().any(|finding| finding.name == "cgroup");
            assert_eq!(worker_only, role == Role::Worker);
        }
    }

    #[test]
    fn names_are_unique_words() {
        let mut all: Vec<&str> = names().collect();
        assert!(all.iter().all(|n| n.bytes().all(|b| b.is_ascii_lowercase() || b == b'-')));
        let count = all.len();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), count);
    }
}
