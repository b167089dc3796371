//! Preflight checks of the host itself that run on managers and on workers.

use cluster_network::host_checks::{FirewallBlocker, FirewallTraffic, PacketProtocol};

use crate::preflight::facts::{HostFacts, PortState};
use crate::preflight::{DaemonRole, Severity};

use super::network::{format_chains, format_fixes};
use super::{CheckVerdict, ok, problem_verdict};

/// The capabilities that a worker needs, each with its bit in the capability mask.
const CAPABILITIES: &[(&str, u32)] = &[
    ("CAP_CHOWN", 0),
    ("CAP_DAC_OVERRIDE", 1),
    ("CAP_KILL", 5),
    ("CAP_SETGID", 6),
    ("CAP_SETUID", 7),
    ("CAP_NET_BIND_SERVICE", CAP_NET_BIND_SERVICE),
    ("CAP_NET_ADMIN", 12),
    ("CAP_SYS_ADMIN", 21),
    ("CAP_MKNOD", 27),
];
const CAP_NET_BIND_SERVICE: u32 = 10;
const CAP_SYS_RESOURCE: u32 = 24;
/// Minimum free disk space. With less, the daemon would soon stop because the disk is full.
const MIN_FREE_BYTES: u64 = 512 << 20;
const MANAGER_WARN_FREE_BYTES: u64 = 2 << 30;
const WORKER_WARN_FREE_BYTES: u64 = 5 << 30;
/// An open file limit below this value causes a warning.
const MIN_OPEN_FILES: u64 = 65_536;

/// Returns the major and minor version of the kernel.
pub(super) fn kernel_version(facts: &HostFacts) -> Option<(u32, u32)> {
    let mut numbers = facts.kernel.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

pub(super) fn kernel(facts: &HostFacts) -> Option<CheckVerdict> {
    // All container mounts use `mount_setattr`, which was added in Linux 5.12.
    let (min_minor, level) = match facts.role {
        DaemonRole::Worker => (12, Severity::Fail),
        DaemonRole::Manager => (10, Severity::Warn),
    };
    let Some(version) = kernel_version(facts) else {
        let fix = format!("look with `uname -r`; 5.{min_minor} or later is needed");
        return problem_verdict(Severity::Warn, format!("`{}` is no version", facts.kernel), fix);
    };
    if version >= (5, min_minor) {
        return ok(&facts.kernel);
    }
    let fix = format!(
        "install a kernel of 5.{min_minor} or later (Debian 12, Ubuntu 22.04 and newer have one, and Debian 11's \
         backports), reboot"
    );
    problem_verdict(level, &facts.kernel, fix)
}

pub(super) fn capabilities(facts: &HostFacts) -> Option<CheckVerdict> {
    let needed = |bit: u32| match facts.role {
        DaemonRole::Worker => true,
        DaemonRole::Manager => bit == CAP_NET_BIND_SERVICE && facts.port.number < 1024,
    };
    let missing: Vec<&str> = CAPABILITIES
        .iter()
        .filter(|(_, bit)| needed(*bit) && facts.capabilities >> bit & 1 == 0)
        .map(|(name, _)| *name)
        .collect();
    if missing.is_empty() {
        return ok("all that are needed");
    }
    let fix = "run this with sudo; in a container or VM that withholds them, start it with them (a \
               worker needs a machine of its own or a privileged container)";
    problem_verdict(Severity::Fail, format!("missing: {}", missing.join(", ")), fix)
}

pub(super) fn node_name(facts: &HostFacts) -> Option<CheckVerdict> {
    let name = &facts.node_name;
    if let Err(invalid) = cluster_model::validate::name("name", name) {
        let fix = "set another with `hostnamectl hostname NAME`, or give --name NAME";
        return problem_verdict(
            Severity::Fail,
            format!("`{}`: {}", sanitize(name), invalid.problem),
            fix,
        );
    }
    if name == "localhost" || name.starts_with("localhost.") {
        let fix = "name the machine with `hostnamectl hostname NAME`, or give --name NAME";
        return problem_verdict(
            Severity::Warn,
            format!("`{name}`, which other machines may be called too"),
            fix,
        );
    }
    ok(format!("`{name}`"))
}

pub(super) fn data_dir(facts: &HostFacts) -> Option<CheckVerdict> {
    let dir = &facts.data_dir;
    let path = dir.path.display();
    let existing_dir = dir.nearest_existing.display();
    if dir.read_only {
        let fix = format!(
            "mount it writable (`mount -o remount,rw $(findmnt -no TARGET -T {existing_dir})`; see `dmesg` for \
             why it is not), or keep the state elsewhere with --data-dir"
        );
        return problem_verdict(
            Severity::Fail,
            format!("the file system of {path} is read-only"),
            fix,
        );
    }
    if let Err(error) = &dir.write_probe {
        let fix =
            format!("give root the right to write in {existing_dir}, or choose another --data-dir");
        return problem_verdict(Severity::Fail, format!("{path} cannot be written: {error}"), fix);
    }
    let free = dir.free_bytes;
    let (warn_below, reason) = match facts.role {
        DaemonRole::Manager => (MANAGER_WARN_FREE_BYTES, "log and snapshots grow"),
        DaemonRole::Worker => (WORKER_WARN_FREE_BYTES, "images and volumes grow"),
    };
    let fix = format!("free or add room at {existing_dir}: {reason}");
    let observed = format!("{path}: {} free", format_bytes(free));
    match free {
        ..MIN_FREE_BYTES => problem_verdict(Severity::Fail, observed, fix),
        _ if facts.role == DaemonRole::Worker && dir.no_exec => problem_verdict(
            Severity::Degraded,
            format!(
                "the file system of {path} is mounted noexec: containers run, but no program that is in a \
                 volume"
            ),
            format!(
                "`mount -o remount,exec $(findmnt -no TARGET -T {existing_dir})`, also in /etc/fstab"
            ),
        ),
        _ if free < warn_below => problem_verdict(Severity::Warn, observed, fix),
        _ => ok(observed),
    }
}

pub(super) fn port(facts: &HostFacts) -> Option<CheckVerdict> {
    let (port, binary) = (facts.port.number, facts.role.binary_name());
    let option = match facts.role {
        DaemonRole::Manager => "--listen",
        DaemonRole::Worker => "--mesh-port",
    };
    match &facts.port.state {
        PortState::Free => ok(format!("{port} is free")),
        PortState::InUse(Some(process)) if process.is_daemon_of(facts.role) => {
            ok(format!("{port} is held by the {binary} that runs here (pid {})", process.pid))
        }
        PortState::InUse(Some(process)) => problem_verdict(
            Severity::Fail,
            format!("{port} is held by `{}` (pid {})", sanitize(&process.command), process.pid),
            format!("stop that program, or choose another port with {option}"),
        ),
        PortState::InUse(None) => problem_verdict(
            Severity::Fail,
            format!("{port} is held by another program"),
            format!(
                "`ss -ltnp 'sport = :{port}'` as root names it; stop it, or choose another port \
                     with {option}"
            ),
        ),
        PortState::BindFailed(error) => problem_verdict(
            Severity::Fail,
            format!("cannot listen at {port}: {error}"),
            format!("choose an address and port of this machine with {option}"),
        ),
    }
}

pub(super) fn port_not_firewalled(facts: &HostFacts) -> Option<CheckVerdict> {
    let port = facts.port.number;
    // The firewall cannot be inspected without nft. On workers, the `nft` check reports a missing nft.
    let blockers = facts.firewall_blockers.as_ref().ok()?.iter();
    let is_inbound_tcp = |traffic| matches!(traffic, FirewallTraffic::Inbound(ports) if ports.protocol == PacketProtocol::Tcp);
    let tcp_blockers: Vec<&FirewallBlocker> =
        blockers.filter(|blocker| is_inbound_tcp(blocker.traffic)).collect();
    if tcp_blockers.is_empty() {
        return ok(format!("no packet filter here closes {port}"));
    }
    let observed =
        format!("{port} is closed to other machines, in: {}", format_chains(&tcp_blockers));
    problem_verdict(Severity::Degraded, observed, format_fixes(&tcp_blockers))
}

pub(super) fn selinux(facts: &HostFacts) -> Option<CheckVerdict> {
    let selinux = facts.selinux.as_ref()?;
    if !selinux.enforcing {
        return ok("permissive");
    }
    let binary = facts.role.binary_name();
    match selinux.binary_type.as_deref() {
        // systemd may start only binaries of type `bin_t` or `*_exec_t` as a service without a dedicated policy.
        Some(file_type) if file_type != "bin_t" && !file_type.ends_with("_exec_t") => {
            problem_verdict(
                Severity::Fail,
                format!(
                    "enforcing, and /usr/bin/{binary} has the type {file_type}: systemd may not start it"
                ),
                "`restorecon -v /usr/bin/cluster-*` (files that were moved keep the type of their old place)",
            )
        }
        _ if facts.role == DaemonRole::Manager => ok("enforcing"),
        _ => ok("enforcing; it does not confine containers, which have no types of their own"),
    }
}

pub(super) fn file_limits(facts: &HostFacts) -> Option<CheckVerdict> {
    let is_low = |value: Option<u64>| value.is_some_and(|value| value < MIN_OPEN_FILES);
    let limits = &facts.file_limits;
    let may_raise = facts.capabilities >> CAP_SYS_RESOURCE & 1 == 1;
    if let Some(limit) = limits.hard_limit.filter(|limit| !may_raise && *limit < MIN_OPEN_FILES) {
        let fix = "start the container or VM that this machine is with CAP_SYS_RESOURCE, or with a higher limit \
                   (`--ulimit nofile=524288:524288`)";
        let observed = format!("{limit} for a process, and no service can have more");
        return problem_verdict(Severity::Warn, observed, fix);
    }
    let display =
        |value: Option<u64>| value.map_or("unknown".to_owned(), |value| value.to_string());
    let observed =
        format!("{} for a process, {} in all", display(limits.nr_open), display(limits.file_max));
    if is_low(limits.nr_open) || is_low(limits.file_max) {
        let fix = "`sysctl -w fs.nr_open=1048576 fs.file-max=9223372036854775807`, and the same in \
                   /etc/sysctl.d/60-cluster.conf";
        return problem_verdict(Severity::Warn, observed, fix);
    }
    ok(observed)
}

/// Truncates and escapes untrusted text, so that it prints as one short line.
fn sanitize(text: &str) -> String {
    text.chars().take(60).flat_map(char::escape_debug).collect()
}

fn format_bytes(bytes: u64) -> String {
    match bytes {
        0x4000_0000.. => format!("{}.{} GiB", bytes >> 30, ((bytes & 0x3fff_ffff) * 10) >> 30),
        _ => format!("{} MiB", bytes >> 20),
    }
}

#[cfg(test)]
mod tests {
    use cluster_network::host_checks::PortRange;

    use super::*;
    use crate::preflight::checks::fixtures::check_with;
    use crate::preflight::facts::PortOwner;

    #[test]
    fn old_kernel_fails_on_workers_and_warns_on_managers() {
        let level = |role, text: &str| check_with(role, "kernel", |f| f.kernel = text.into()).level;
        assert_eq!(level(DaemonRole::Worker, "5.12.0"), Severity::Ok);
        assert_eq!(level(DaemonRole::Worker, "5.10.0-28-amd64"), Severity::Fail);
        assert_eq!(level(DaemonRole::Manager, "5.10.0-28-amd64"), Severity::Ok);
        assert_eq!(level(DaemonRole::Worker, "5.4.0-170-generic"), Severity::Fail);
        assert_eq!(level(DaemonRole::Worker, "4.19.0"), Severity::Fail);
        assert_eq!(level(DaemonRole::Manager, "4.19.0"), Severity::Warn);
        assert_eq!(level(DaemonRole::Worker, "custom"), Severity::Warn);
    }

    #[test]
    fn low_file_limit_warns_unless_it_can_be_raised() {
        let check = |may_raise: bool| {
            check_with(DaemonRole::Worker, "file-limit", |f| {
                f.file_limits.hard_limit = Some(20_000);
                f.capabilities = if may_raise { u64::MAX } else { !(1 << CAP_SYS_RESOURCE) };
            })
        };
        assert_eq!(check(true).level, Severity::Ok);
        assert_eq!(check(false).level, Severity::Warn);
        assert!(check(false).observed.starts_with("20000 for a process"));
    }

    #[test]
    fn missing_capabilities_are_reported_for_each_role() {
        let drop_sys_admin = |f: &mut HostFacts| f.capabilities = !(1 << 21);
        let finding = check_with(DaemonRole::Worker, "capabilities", drop_sys_admin);
        assert_eq!(finding.level, Severity::Fail);
        assert_eq!(finding.observed, "missing: CAP_SYS_ADMIN");
        assert_eq!(
            check_with(DaemonRole::Manager, "capabilities", drop_sys_admin).level,
            Severity::Ok
        );
        let low_port = check_with(DaemonRole::Manager, "capabilities", |f| {
            f.capabilities = 0;
            f.port.number = 443;
        });
        assert_eq!(low_port.observed, "missing: CAP_NET_BIND_SERVICE");
    }

    #[test]
    fn invalid_node_name_fails_and_localhost_warns() {
        let check =
            |name: &str| check_with(DaemonRole::Worker, "hostname", |f| f.node_name = name.into());
        assert_eq!(check("a b\x1b").level, Severity::Fail);
        assert!(!check("a b\x1b").observed.contains('\x1b'));
        assert_eq!(check("localhost").level, Severity::Warn);
        assert!(check("").fix.contains("hostnamectl"));
    }

    #[test]
    fn unusable_or_full_data_dir_is_reported() {
        let check = |modify: fn(&mut crate::preflight::facts::DataDirFacts)| {
            check_with(DaemonRole::Worker, "state-folder", |f| modify(&mut f.data_dir))
        };
        let read_only = check(|dir| dir.read_only = true);
        assert_eq!(read_only.level, Severity::Fail);
        assert!(read_only.observed.contains("read-only") && read_only.fix.contains("remount,rw"));
        assert_eq!(check(|dir| dir.write_probe = Err("no".into())).level, Severity::Fail);
        let no_exec = check(|dir| dir.no_exec = true);
        assert_eq!(no_exec.level, Severity::Degraded);
        assert!(no_exec.observed.contains("noexec"), "{}", no_exec.observed);
        assert_eq!(check(|dir| dir.free_bytes = 100 << 20).level, Severity::Fail);
        assert_eq!(check(|dir| dir.free_bytes = 3 << 30).level, Severity::Warn);
        let manager =
            check_with(DaemonRole::Manager, "state-folder", |f| f.data_dir.free_bytes = 3 << 30);
        assert_eq!(manager.level, Severity::Ok);
        assert!(manager.observed.contains("3.0 GiB"), "{}", manager.observed);
    }

    #[test]
    fn busy_port_fails_unless_own_daemon_holds_it() {
        let check = |state| check_with(DaemonRole::Worker, "port", |f| f.port.state = state);
        let held_by = |command: &str| {
            PortState::InUse(Some(PortOwner { pid: 7, command: command.to_owned() }))
        };
        assert_eq!(check(held_by("cluster-worker")).level, Severity::Ok);
        assert_eq!(check(held_by("cluster-traffic")).level, Severity::Ok);
        let other = check(held_by("nginx"));
        assert_eq!(other.level, Severity::Fail);
        assert!(other.observed.contains("`nginx` (pid 7)") && other.fix.contains("--mesh-port"));
        assert_eq!(check(held_by("cluster-manager")).level, Severity::Fail);
        assert!(check(PortState::InUse(None)).fix.contains("ss -ltnp"));
        assert_eq!(check(PortState::BindFailed("no such address".into())).level, Severity::Fail);
    }

    #[test]
    fn blocked_port_is_reported_with_firewall_fix() {
        let finding = check_with(DaemonRole::Manager, "open-port", |f| {
            f.firewall_blockers = Ok(vec![FirewallBlocker {
                traffic: FirewallTraffic::Inbound(PortRange::tcp(7100)),
                chain: "inet firewalld filter_INPUT".into(),
                remedy: "`firewall-cmd --add-port=7100/tcp`".into(),
                is_auto_fixable: false,
            }]);
        });
        assert_eq!(finding.level, Severity::Degraded);
        assert!(finding.observed.contains("filter_INPUT") && finding.fix.contains("7100/tcp"));
    }

    #[test]
    fn mislabelled_binary_fails_under_enforcing_selinux() {
        let check = |enforcing, kind: &str| {
            let binary_type = Some(kind.to_owned());
            check_with(DaemonRole::Worker, "selinux", |f| {
                f.selinux = Some(crate::preflight::facts::SelinuxStatus { enforcing, binary_type });
            })
        };
        assert_eq!(check(true, "user_home_t").level, Severity::Fail);
        assert!(check(true, "user_home_t").fix.contains("restorecon"));
        assert_eq!(check(false, "user_home_t").level, Severity::Ok);
        assert_eq!(check(true, "bin_t").level, Severity::Ok);
    }

    #[test]
    fn low_nr_open_is_a_warning() {
        let finding =
            check_with(DaemonRole::Manager, "file-limit", |f| f.file_limits.nr_open = Some(1024));
        assert_eq!(finding.level, Severity::Warn);
        assert!(finding.fix.contains("fs.nr_open"));
    }
}
