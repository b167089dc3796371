//! The table of preflight checks. Each check is a pure function from the host's facts to a verdict.

mod common;
#[cfg(test)]
mod fixtures;
mod managers;
mod metrics;
mod network;
mod routes;
mod speed;
mod volumes;
mod worker;

use crate::preflight::{DaemonRole, HostFacts, PreflightFinding, Severity};

/// The definition of one check. Its name is stable, and its rationale does not depend on the result.
struct PreflightCheck {
    name: &'static str,
    /// The role to which the check applies, or `None` for both roles.
    role: Option<DaemonRole>,
    rationale: &'static str,
    /// Evaluates the check. Returns `None` if there is nothing to report.
    evaluate: fn(&HostFacts) -> Option<CheckVerdict>,
}

struct CheckVerdict {
    level: Severity,
    observed: String,
    fix: String,
}

const MANAGER: Option<DaemonRole> = Some(DaemonRole::Manager);
const WORKER: Option<DaemonRole> = Some(DaemonRole::Worker);

/// All checks, in reporting order.
const CHECKS: &[PreflightCheck] = &[
    PreflightCheck {
        name: "kernel",
        role: None,
        rationale: "namespaces, overlay mounts and nftables of older kernels lack required features",
        evaluate: common::kernel,
    },
    PreflightCheck {
        name: "capabilities",
        role: None,
        rationale: "a worker makes namespaces, mounts, network devices and cgroups; a port below 1024 needs \
              a right too",
        evaluate: common::capabilities,
    },
    PreflightCheck {
        name: "hostname",
        role: None,
        rationale: "a node is called like its host by default, and each name is taken once",
        evaluate: common::node_name,
    },
    PreflightCheck {
        name: "state-folder",
        role: None,
        rationale: "everything that must survive a restart is there; a full or read-only disk stops the daemon",
        evaluate: common::data_dir,
    },
    PreflightCheck {
        name: "disk-speed",
        role: None,
        rationale: "every change of the cluster and every start of a task waits for the disk several times",
        evaluate: speed::disk,
    },
    PreflightCheck {
        name: "cpu-steal",
        role: None,
        rationale: "a virtual machine pauses while its provider gives the processor to others",
        evaluate: speed::cpu_steal,
    },
    PreflightCheck {
        name: "port",
        role: None,
        rationale: "managers listen at 7100 for everybody, workers at 7101 for each other",
        evaluate: common::port,
    },
    PreflightCheck {
        name: "open-port",
        role: None,
        rationale: "managers and workers connect to each other; a firewall that closes the port cuts them off",
        evaluate: common::port_not_firewalled,
    },
    PreflightCheck {
        name: "metrics-port",
        role: None,
        rationale: "Prometheus reads workers at 7104 and managers at 7105, once `clusterctl metrics config` has run",
        evaluate: metrics::port,
    },
    PreflightCheck {
        name: "selinux",
        role: None,
        rationale: "SELinux decides by a file's type whether systemd may start it",
        evaluate: common::selinux,
    },
    PreflightCheck {
        name: "file-limit",
        role: None,
        rationale: "every session and every connection through the mesh is an open file",
        evaluate: common::file_limits,
    },
    PreflightCheck {
        name: "managers",
        role: None,
        rationale: "a machine joins through a manager, and then keeps a session with one",
        evaluate: managers::reachability,
    },
    PreflightCheck {
        name: "distance",
        role: MANAGER,
        rationale: "each write waits for a majority of the managers",
        evaluate: managers::latency,
    },
    PreflightCheck {
        name: "clock-skew",
        role: None,
        rationale: "certificates have dates: managers refuse a machine whose clock is half an hour off",
        evaluate: managers::clock_skew,
    },
    PreflightCheck {
        name: "clock-sync",
        role: None,
        rationale: "clocks that are not synchronised drift apart, and with them logs, schedules and certificates",
        evaluate: managers::clock_sync,
    },
    PreflightCheck {
        name: "devices",
        role: WORKER,
        rationale: "each container has a veth pair on a bridge",
        evaluate: network::devices,
    },
    PreflightCheck {
        name: "nft",
        role: WORKER,
        rationale: "containers reach the world through nftables' masquerading, and are shielded by it",
        evaluate: network::nft,
    },
    PreflightCheck {
        name: "ip-forward",
        role: WORKER,
        rationale: "packets between containers and other machines are forwarded ones",
        evaluate: network::forwarding,
    },
    PreflightCheck {
        name: "rp-filter",
        role: WORKER,
        rationale: "a strict reverse path filter drops answers that come in over another device",
        evaluate: network::reverse_path,
    },
    PreflightCheck {
        name: "forward-policy",
        role: WORKER,
        rationale: "an accept of ours cannot overrule another table's drop: containers would be cut off",
        evaluate: network::forward_policy,
    },
    PreflightCheck {
        name: "host-ports",
        role: WORKER,
        rationale: "containers reach services that are published here through ports of this machine",
        evaluate: network::host_ports,
    },
    PreflightCheck {
        name: "route-ports",
        role: WORKER,
        rationale: "once a service has a route, every worker answers for it on ports 80 and 443",
        evaluate: routes::ports,
    },
    PreflightCheck {
        name: "tunnel-ports",
        role: WORKER,
        rationale: "containers of different workers reach each other through tunnels, VXLAN and WireGuard",
        evaluate: network::tunnel_ports,
    },
    PreflightCheck {
        name: "name-servers",
        role: WORKER,
        rationale: "containers ask the machine's name servers, except those on its own loopback",
        evaluate: network::name_servers,
    },
    PreflightCheck {
        name: "iptables-legacy",
        role: WORKER,
        rationale: "rules of the old iptables are not listed by nft and may drop packets unseen",
        evaluate: network::iptables_legacy,
    },
    PreflightCheck {
        name: "subnet",
        role: WORKER,
        rationale: "addresses of containers must lead nowhere else from this machine",
        evaluate: network::subnet,
    },
    PreflightCheck {
        name: "port-range",
        role: WORKER,
        rationale: "an outgoing connection may sit on a port that a service is to be published at",
        evaluate: network::port_range,
    },
    PreflightCheck {
        name: "cgroup",
        role: WORKER,
        rationale: "limits of memory, processors and processes are set by cgroups",
        evaluate: worker::cgroup,
    },
    PreflightCheck {
        name: "overlay",
        role: WORKER,
        rationale: "a container's root is an overlay of its image's layers in the state directory",
        evaluate: worker::overlay,
    },
    PreflightCheck {
        name: "xattr",
        role: WORKER,
        rationale: "file capabilities and deletions in image layers are extended attributes",
        evaluate: worker::xattr,
    },
    PreflightCheck {
        name: "rsync",
        role: WORKER,
        rationale: "data of volumes gets to other nodes by it, when a node is drained for example",
        evaluate: volumes::rsync,
    },
    PreflightCheck {
        name: "loop",
        role: WORKER,
        rationale: "a volume with a size is a file system in a file, mounted through a loop device",
        evaluate: volumes::loop_devices,
    },
    PreflightCheck {
        name: "btrfs",
        role: WORKER,
        rationale: "snapshots and second copies of volumes are made by it",
        evaluate: volumes::btrfs,
    },
    PreflightCheck {
        name: "restic",
        role: None,
        rationale: "backups of volumes and of the managers' state are made by it",
        evaluate: volumes::restic,
    },
    PreflightCheck {
        name: "runtimes",
        role: WORKER,
        rationale: "services with --runtime or --userns run only on nodes where the worker's test of it passed",
        evaluate: worker::runtimes,
    },
    PreflightCheck {
        name: "pids-limit",
        role: WORKER,
        rationale: "all containers' processes and threads share the machine's numbers",
        evaluate: worker::pids,
    },
    PreflightCheck {
        name: "inotify",
        role: WORKER,
        rationale: "programs in containers that watch files share one allowance for each user",
        evaluate: worker::inotify,
    },
    PreflightCheck {
        name: "map-count",
        role: WORKER,
        rationale: "search engines such as Elasticsearch do not start with less than 262144",
        evaluate: worker::map_count,
    },
    PreflightCheck {
        name: "memory-reclaim",
        role: WORKER,
        rationale: "a task that writes files faster than the disk stores them is killed at its memory limit",
        evaluate: worker::memory_reclaim,
    },
];

/// Evaluates the checks of the host's role, and returns a finding for each check that has a verdict.
pub fn evaluate(facts: &HostFacts) -> Vec<PreflightFinding> {
    let checks = CHECKS.iter().filter(|check| check.role.is_none_or(|role| role == facts.role));
    checks
        .filter_map(|check| {
            let CheckVerdict { level, observed, fix } = (check.evaluate)(facts)?;
            let (name, rationale) = (check.name, check.rationale);
            Some(PreflightFinding { name, role: facts.role, level, observed, rationale, fix })
        })
        .collect()
}

/// Returns the names of all checks.
pub fn check_names() -> impl Iterator<Item = &'static str> {
    CHECKS.iter().map(|check| check.name)
}

fn ok(observed: impl Into<String>) -> Option<CheckVerdict> {
    Some(CheckVerdict { level: Severity::Ok, observed: observed.into(), fix: String::new() })
}

fn problem_verdict(
    level: Severity,
    observed: impl Into<String>,
    fix: impl Into<String>,
) -> Option<CheckVerdict> {
    Some(CheckVerdict { level, observed: observed.into(), fix: fix.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_host_passes_every_check() {
        for role in [DaemonRole::Manager, DaemonRole::Worker] {
            let findings = evaluate(&fixtures::healthy_host(role));
            for finding in &findings {
                assert_eq!(finding.level, Severity::Ok, "{finding:?}");
                assert_eq!(finding.fix, "", "{finding:?}");
            }
            let has_worker_check = findings.iter().any(|finding| finding.name == "cgroup");
            assert_eq!(has_worker_check, role == DaemonRole::Worker);
        }
    }

    #[test]
    fn check_names_are_unique_and_kebab_case() {
        let mut names: Vec<&str> = check_names().collect();
        assert!(names.iter().all(|n| n.bytes().all(|b| b.is_ascii_lowercase() || b == b'-')));
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
    }
}
