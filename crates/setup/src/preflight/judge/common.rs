//! What both roles need.

use std::time::Duration;

use cluster_input::duration;
use cluster_network::survey::{Obstacle, Protocol, Purpose};

use crate::preflight::facts::{ClockRead, Facts, PortState};
use crate::preflight::{Level, Role};

use super::network::{places, remedies};
use super::{Verdict, bad, ok};

const CAPABILITIES: &[(&str, u32)] = &[
    ("CAP_CHOWN", 0),
    ("CAP_DAC_OVERRIDE", 1),
    ("CAP_KILL", 5),
    ("CAP_SETGID", 6),
    ("CAP_SETUID", 7),
    ("CAP_NET_BIND_SERVICE", BIND),
    ("CAP_NET_ADMIN", 12),
    ("CAP_SYS_ADMIN", 21),
    ("CAP_MKNOD", 27),
];
const BIND: u32 = 10;
/// CAP_SYS_RESOURCE.
const RESOURCE: u32 = 24;
/// Below, a daemon would soon stop.
const FREE_MIN: u64 = 512 << 20;
const FREE_LOW_MANAGER: u64 = 2 << 30;
const FREE_LOW_WORKER: u64 = 5 << 30;
/// What the units ask for.
const FILES_MIN: u64 = 65_536;
/// Between managers, there and back.
const WAY_MAX: Duration = Duration::from_millis(50);
/// The managers' own bound.
const SKEW_MAX_MS: u64 = 30 * 60 * 1000;
const SKEW_LOW_MS: u64 = 2_000;

/// The major and minor version of the kernel.
pub(super) fn kernel_version(facts: &Facts) -> Option<(u32, u32)> {
    let mut numbers = facts.kernel.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

pub(super) fn kernel(facts: &Facts) -> Option<Verdict> {
    // Every mount of a container is made with `mount_setattr`, which came with 5.12.
    let (least, level) = match facts.role {
        Role::Worker => (12, Level::Fail),
        Role::Manager => (10, Level::Warn),
    };
    let Some(version) = kernel_version(facts) else {
        let fix = format!("look with `uname -r`; 5.{least} or later is needed");
        return bad(Level::Warn, format!("`{}` is no version", facts.kernel), fix);
    };
    if version >= (5, least) {
        return ok(&facts.kernel);
    }
    let fix = format!(
        "install a kernel of 5.{least} or later (Debian 12, Ubuntu 22.04 and newer have one, and Debian 11's \
         backports), reboot"
    );
    bad(level, &facts.kernel, fix)
}

pub(super) fn capabilities(facts: &Facts) -> Option<Verdict> {
    let needed = |bit: u32| match facts.role {
        Role::Worker => true,
        Role::Manager => bit == BIND && facts.port.number < 1024,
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
    bad(Level::Fail, format!("missing: {}", missing.join(", ")), fix)
}

pub(super) fn name(facts: &Facts) -> Option<Verdict> {
    let name = &facts.name;
    if let Err(invalid) = cluster_model::validate::name("name", name) {
        let fix = "set another with `hostnamectl hostname NAME`, or give --name NAME";
        return bad(Level::Fail, format!("`{}`: {}", shown(name), invalid.problem), fix);
    }
    if name == "localhost" || name.starts_with("localhost.") {
        let fix = "name the machine with `hostnamectl hostname NAME`, or give --name NAME";
        return bad(Level::Warn, format!("`{name}`, which other machines may be called too"), fix);
    }
    ok(format!("`{name}`"))
}

pub(super) fn state_folder(facts: &Facts) -> Option<Verdict> {
    let state = &facts.state;
    let path = state.path.display();
    let on = state.existing.display();
    if state.read_only {
        let fix = format!(
            "mount it writable (`mount -o remount,rw $(findmnt -no TARGET -T {on})`; see `dmesg` for \
             why it is not), or keep the state elsewhere with --data-dir"
        );
        return bad(Level::Fail, format!("the file system of {path} is read-only"), fix);
    }
    if let Err(error) = &state.writable {
        let fix = format!("give root the right to write in {on}, or choose another --data-dir");
        return bad(Level::Fail, format!("{path} cannot be written: {error}"), fix);
    }
    let free = state.free_bytes;
    let (low, grown) = match facts.role {
        Role::Manager => (FREE_LOW_MANAGER, "log and snapshots grow"),
        Role::Worker => (FREE_LOW_WORKER, "images and volumes grow"),
    };
    let fix = format!("free or add room at {on}: {grown}");
    let seen = format!("{path}: {} free", amount(free));
    match free {
        ..FREE_MIN => bad(Level::Fail, seen, fix),
        _ if facts.role == Role::Worker && state.no_exec => bad(
            Level::Degraded,
            format!(
                "the file system of {path} is mounted noexec: containers run, but no program that is in a \
                 volume"
            ),
            format!("`mount -o remount,exec $(findmnt -no TARGET -T {on})`, also in /etc/fstab"),
        ),
        _ if free < low => bad(Level::Warn, seen, fix),
        _ => ok(seen),
    }
}

pub(super) fn port(facts: &Facts) -> Option<Verdict> {
    let (port, program) = (facts.port.number, facts.role.program());
    let option = match facts.role {
        Role::Manager => "--listen",
        Role::Worker => "--mesh-port",
    };
    match &facts.port.state {
        PortState::Free => ok(format!("{port} is free")),
        PortState::Taken(Some(process)) if process.belongs_to(facts.role) => {
            ok(format!("{port} is held by the {program} that runs here (pid {})", process.pid))
        }
        PortState::Taken(Some(process)) => bad(
            Level::Fail,
            format!("{port} is held by `{}` (pid {})", shown(&process.command), process.pid),
            format!("stop that program, or choose another port with {option}"),
        ),
        PortState::Taken(None) => bad(
            Level::Fail,
            format!("{port} is held by another program"),
            format!(
                "`ss -ltnp 'sport = :{port}'` as root names it; stop it, or choose another port \
                     with {option}"
            ),
        ),
        PortState::Refused(error) => bad(
            Level::Fail,
            format!("cannot listen at {port}: {error}"),
            format!("choose an address and port of this machine with {option}"),
        ),
    }
}

pub(super) fn open_port(facts: &Facts) -> Option<Verdict> {
    let port = facts.port.number;
    // Without nft nothing can be said; workers are told to install it.
    let all = facts.obstacles.as_ref().ok()?.iter();
    let is_tcp = |way| matches!(way, Purpose::Ports(ports) if ports.protocol == Protocol::Tcp);
    let closed: Vec<&Obstacle> = all.filter(|obstacle| is_tcp(obstacle.way)).collect();
    if closed.is_empty() {
        return ok(format!("no packet filter here closes {port}"));
    }
    let seen = format!("{port} is closed to other machines, in: {}", places(&closed));
    bad(Level::Degraded, seen, remedies(&closed))
}

pub(super) fn selinux(facts: &Facts) -> Option<Verdict> {
    let selinux = facts.selinux.as_ref()?;
    if !selinux.enforcing {
        return ok("permissive");
    }
    let program = facts.role.program();
    match selinux.program_type.as_deref() {
        // What systemd may start as a service without rules of its own.
        Some(kind) if kind != "bin_t" && !kind.ends_with("_exec_t") => bad(
            Level::Fail,
            format!(
                "enforcing, and /usr/bin/{program} has the type {kind}: systemd may not start it"
            ),
            "`restorecon -v /usr/bin/cluster-*` (files that were moved keep the type of their old place)",
        ),
        _ if facts.role == Role::Manager => ok("enforcing"),
        _ => ok("enforcing; it does not confine containers, which have no types of their own"),
    }
}

pub(super) fn files(facts: &Facts) -> Option<Verdict> {
    let low = |value: Option<u64>| value.is_some_and(|value| value < FILES_MIN);
    let files = &facts.files;
    let may_raise = facts.capabilities >> RESOURCE & 1 == 1;
    if let Some(most) = files.own.filter(|most| !may_raise && *most < FILES_MIN) {
        let fix = "start the container or VM that this machine is with CAP_SYS_RESOURCE, or with a higher limit \
                   (`--ulimit nofile=524288:524288`)";
        let seen = format!("{most} for a process, and no service can have more");
        return bad(Level::Warn, seen, fix);
    }
    let told = |value: Option<u64>| value.map_or("unknown".to_owned(), |value| value.to_string());
    let seen = format!("{} for a process, {} in all", told(files.nr_open), told(files.file_max));
    if low(files.nr_open) || low(files.file_max) {
        let fix = "`sysctl -w fs.nr_open=1048576 fs.file-max=9223372036854775807`, and the same in \
                   /etc/sysctl.d/60-cluster.conf";
        return bad(Level::Warn, seen, fix);
    }
    ok(seen)
}

pub(super) fn managers(facts: &Facts) -> Option<Verdict> {
    let asked = facts.managers.len();
    if asked == 0 {
        return None;
    }
    let unreached: Vec<String> = facts
        .managers
        .iter()
        .filter_map(|manager| {
            let error = manager.outcome.as_ref().err()?;
            Some(format!("{}: {error}", manager.address))
        })
        .collect();
    if unreached.is_empty() {
        return ok(format!("{asked} of {asked} reached"));
    }
    let seen = format!("{} of {asked} not reached: {}", unreached.len(), unreached.join("; "));
    let fix = "check the address (`clusterctl manager ls` shows it), that the manager runs, and that no \
               firewall on the way drops TCP to its port";
    bad(if unreached.len() == asked { Level::Fail } else { Level::Warn }, seen, fix)
}

/// Of the nearest one: a packet that was sent again, or a busy machine, makes one look farther than it is.
pub(super) fn distance(facts: &Facts) -> Option<Verdict> {
    let reached = facts.managers.iter();
    let reached =
        reached.filter_map(|manager| Some((manager.outcome.as_ref().ok()?, &manager.address)));
    let (way, address) = reached.min()?;
    let seen = format!("{:.1} ms to {address} and back", way.as_secs_f64() * 1000.0);
    if *way <= WAY_MAX {
        return ok(seen);
    }
    let fix = format!(
        "keep managers within {} ms of each other, as in one region; workers may be farther away",
        WAY_MAX.as_millis()
    );
    bad(Level::Warn, seen, fix)
}

pub(super) fn skew(facts: &Facts) -> Option<Verdict> {
    let fix = "set this machine's clock, or the manager's: `timedatectl set-ntp true`, or \
               `apt install chrony`";
    let mut worst: Option<(u64, String)> = None;
    let mut unknown = None;
    for clock in &facts.clocks {
        match &clock.read {
            ClockRead::Dates(problem) => return bad(Level::Fail, problem, fix),
            ClockRead::Unknown(problem) => unknown = Some(format!("{}: {problem}", clock.address)),
            ClockRead::Skew { ms, within_ms } => {
                let off = ms.unsigned_abs().saturating_sub(*within_ms);
                let way = if *ms > 0 { "behind" } else { "ahead of" };
                let seen = match off {
                    0 => format!("no difference seen to {}", clock.address),
                    _ => format!(
                        "{} {way} {}",
                        duration::exact(ms.unsigned_abs() / 100 * 100),
                        clock.address
                    ),
                };
                if worst.as_ref().is_none_or(|(before, _)| off > *before) {
                    worst = Some((off, seen));
                }
            }
        }
    }
    match (worst, unknown) {
        (Some((off, seen)), _) => match off {
            SKEW_MAX_MS.. => bad(Level::Fail, seen, fix),
            SKEW_LOW_MS.. => bad(Level::Warn, seen, fix),
            _ => ok(seen),
        },
        // Whether a manager can be used is said by the check of the managers, and by the join.
        (None, Some(problem)) => ok(format!("not compared: {problem}")),
        (None, None) => None,
    }
}

pub(super) fn synchronized(facts: &Facts) -> Option<Verdict> {
    match facts.clock_is_kept? {
        true => ok("kept by NTP"),
        false => bad(
            Level::Warn,
            "not kept by NTP",
            "`timedatectl set-ntp true`; without systemd-timesyncd, `apt install chrony`",
        ),
    }
}

/// Foreign text: one line, bounded.
pub(super) fn shown(text: &str) -> String {
    text.chars().take(60).flat_map(char::escape_debug).collect()
}

fn amount(bytes: u64) -> String {
    match bytes {
        0x4000_0000.. => format!("{}.{} GiB", bytes >> 30, ((bytes & 0x3fff_ffff) * 10) >> 30),
        _ => format!("{} MiB", bytes >> 20),
    }
}

#[cfg(test)]
mod tests {
    use cluster_network::survey::Ports;

    use super::*;
    use crate::preflight::facts::{Clock, Process, Reached};
    use crate::preflight::judge::sample::spoiled;

    #[test]
    fn kernels_by_their_version() {
        let level = |role, text: &str| spoiled(role, "kernel", |f| f.kernel = text.into()).level;
        assert_eq!(level(Role::Worker, "5.12.0"), Level::Ok);
        assert_eq!(level(Role::Worker, "5.10.0-28-amd64"), Level::Fail);
        assert_eq!(level(Role::Manager, "5.10.0-28-amd64"), Level::Ok);
        assert_eq!(level(Role::Worker, "5.4.0-170-generic"), Level::Fail);
        assert_eq!(level(Role::Worker, "4.19.0"), Level::Fail);
        assert_eq!(level(Role::Manager, "4.19.0"), Level::Warn);
        assert_eq!(level(Role::Worker, "custom"), Level::Warn);
    }

    #[test]
    fn a_limit_that_nobody_may_raise_is_told() {
        let found = |may_raise: bool| {
            spoiled(Role::Worker, "file-limit", |f| {
                f.files.own = Some(20_000);
                f.capabilities = if may_raise { u64::MAX } else { !(1 << RESOURCE) };
            })
        };
        assert_eq!(found(true).level, Level::Ok);
        assert_eq!(found(false).level, Level::Warn);
        assert!(found(false).seen.starts_with("20000 for a process"));
    }

    #[test]
    fn missing_capabilities_are_named_where_they_are_needed() {
        let without_admin = |f: &mut Facts| f.capabilities = !(1 << 21);
        let found = spoiled(Role::Worker, "capabilities", without_admin);
        assert_eq!(found.level, Level::Fail);
        assert_eq!(found.seen, "missing: CAP_SYS_ADMIN");
        assert_eq!(spoiled(Role::Manager, "capabilities", without_admin).level, Level::Ok);
        let low_port = spoiled(Role::Manager, "capabilities", |f| {
            f.capabilities = 0;
            f.port.number = 443;
        });
        assert_eq!(low_port.seen, "missing: CAP_NET_BIND_SERVICE");
    }

    #[test]
    fn names_that_cannot_be_a_nodes() {
        let found = |name: &str| spoiled(Role::Worker, "hostname", |f| f.name = name.into());
        assert_eq!(found("a b\x1b").level, Level::Fail);
        assert!(!found("a b\x1b").seen.contains('\x1b'));
        assert_eq!(found("localhost").level, Level::Warn);
        assert!(found("").fix.contains("hostnamectl"));
    }

    #[test]
    fn a_folder_that_cannot_hold_the_state() {
        let found = |spoil: fn(&mut crate::preflight::facts::StateFolder)| {
            spoiled(Role::Worker, "state-folder", |f| spoil(&mut f.state))
        };
        let read_only = found(|s| s.read_only = true);
        assert_eq!(read_only.level, Level::Fail);
        assert!(read_only.seen.contains("read-only") && read_only.fix.contains("remount,rw"));
        assert_eq!(found(|s| s.writable = Err("no".into())).level, Level::Fail);
        let no_exec = found(|s| s.no_exec = true);
        assert_eq!(no_exec.level, Level::Degraded);
        assert!(no_exec.seen.contains("noexec"), "{}", no_exec.seen);
        assert_eq!(found(|s| s.free_bytes = 100 << 20).level, Level::Fail);
        assert_eq!(found(|s| s.free_bytes = 3 << 30).level, Level::Warn);
        let manager = spoiled(Role::Manager, "state-folder", |f| f.state.free_bytes = 3 << 30);
        assert_eq!(manager.level, Level::Ok);
        assert!(manager.seen.contains("3.0 GiB"), "{}", manager.seen);
    }

    #[test]
    fn a_port_of_our_own_daemon_is_no_problem_and_anothers_is() {
        let found = |state| spoiled(Role::Worker, "port", |f| f.port.state = state);
        let held =
            |command: &str| PortState::Taken(Some(Process { pid: 7, command: command.to_owned() }));
        assert_eq!(found(held("cluster-worker")).level, Level::Ok);
        assert_eq!(found(held("cluster-traffic")).level, Level::Ok);
        let other = found(held("nginx"));
        assert_eq!(other.level, Level::Fail);
        assert!(other.seen.contains("`nginx` (pid 7)") && other.fix.contains("--mesh-port"));
        assert_eq!(found(held("cluster-manager")).level, Level::Fail);
        assert!(found(PortState::Taken(None)).fix.contains("ss -ltnp"));
        assert_eq!(found(PortState::Refused("no such address".into())).level, Level::Fail);
    }

    #[test]
    fn a_port_that_a_filter_closes_is_told_with_the_command_that_opens_it() {
        let found = spoiled(Role::Manager, "open-port", |f| {
            f.obstacles = Ok(vec![Obstacle {
                way: Purpose::Ports(Ports::tcp(7100)),
                place: "inet firewalld filter_INPUT".into(),
                remedy: "`firewall-cmd --add-port=7100/tcp`".into(),
                is_ours_to_clear: false,
            }]);
        });
        assert_eq!(found.level, Level::Degraded);
        assert!(found.seen.contains("filter_INPUT") && found.fix.contains("7100/tcp"));
    }

    #[test]
    fn a_program_that_selinux_keeps_from_starting() {
        let found = |enforcing, kind: &str| {
            let program_type = Some(kind.to_owned());
            spoiled(Role::Worker, "selinux", |f| {
                f.selinux = Some(crate::preflight::facts::Selinux { enforcing, program_type });
            })
        };
        assert_eq!(found(true, "user_home_t").level, Level::Fail);
        assert!(found(true, "user_home_t").fix.contains("restorecon"));
        assert_eq!(found(false, "user_home_t").level, Level::Ok);
        assert_eq!(found(true, "bin_t").level, Level::Ok);
    }

    #[test]
    fn few_files_are_worth_a_word() {
        let found = spoiled(Role::Manager, "file-limit", |f| f.files.nr_open = Some(1024));
        assert_eq!(found.level, Level::Warn);
        assert!(found.fix.contains("fs.nr_open"));
    }

    #[test]
    fn one_manager_that_answers_is_enough() {
        let down = |address: &str| Reached { address: address.into(), outcome: Err("gone".into()) };
        let some = spoiled(Role::Worker, "managers", |f| f.managers.push(down("10.0.0.2:7100")));
        assert_eq!(some.level, Level::Warn);
        assert!(some.seen.contains("10.0.0.2:7100: gone"));
        let all = spoiled(Role::Worker, "managers", |f| f.managers = vec![down("10.0.0.2:7100")]);
        assert_eq!(all.level, Level::Fail);
    }

    #[test]
    fn managers_that_are_far_away() {
        let found = |ms: &[u64]| {
            let manager = |ms| Reached {
                address: format!("m{ms}:1"),
                outcome: Ok(Duration::from_millis(ms)),
            };
            let managers = ms.iter().copied().map(manager).collect();
            spoiled(Role::Manager, "distance", |f| f.managers = managers)
        };
        assert_eq!(found(&[50, 90]).level, Level::Ok);
        let far = found(&[90, 62]);
        assert_eq!((far.level, far.seen.as_str()), (Level::Warn, "62.0 ms to m62:1 and back"));
        assert!(far.fix.contains("50 ms"), "{}", far.fix);
    }

    #[test]
    fn clocks_that_are_off() {
        let found = |read| {
            let clock = Clock { address: "m:1".into(), read };
            spoiled(Role::Worker, "clock-skew", |f| f.clocks = vec![clock])
        };
        let skew = |ms| ClockRead::Skew { ms, within_ms: 1000 };
        let hour = found(skew(3_600_000));
        assert_eq!((hour.level, hour.seen.as_str()), (Level::Fail, "1h behind m:1"));
        assert_eq!(found(skew(-3_600_000)).seen, "1h ahead of m:1");
        assert_eq!(found(skew(-20_000)).level, Level::Warn);
        assert_eq!(found(skew(900)).level, Level::Ok);
        assert_eq!(found(ClockRead::Dates("not valid yet".into())).level, Level::Fail);
        assert_eq!(found(ClockRead::Unknown("no answer".into())).level, Level::Ok);
    }

    #[test]
    fn a_clock_nobody_keeps() {
        let found = spoiled(Role::Worker, "clock-sync", |f| f.clock_is_kept = Some(false));
        assert_eq!(found.level, Level::Warn);
        let mut facts = crate::preflight::judge::sample::good(Role::Worker);
        facts.clock_is_kept = None;
        assert!(super::super::judge(&facts).iter().all(|finding| finding.name != "clock-sync"));
    }
}
