//! The network of a worker.

use std::net::IpAddr;

use cluster_network::survey::{Obstacle, Protocol, Purpose, conflicts};

use crate::preflight::Level;
use crate::preflight::facts::{Facts, PortState};

use super::{Verdict, bad, ok};

/// The oldest supported nft, that of Ubuntu 22.04. The verdict depends on the trials, not on the version.
const NFT_MIN: &str = "1.0.2";
/// Ports that the managers choose from.
const PUBLISHED: (u16, u16) = (30_000, 32_767);
const INSTALL_NFT: &str = "`apt install nftables`";

pub(super) fn devices(facts: &Facts) -> Option<Verdict> {
    let worker = facts.worker.as_ref()?;
    match worker.trial.as_ref().map(|trial| &trial.devices) {
        Ok(Ok(())) => ok("bridge and veth pair created in a scratch namespace"),
        Ok(Err(error)) => bad(
            Level::Fail,
            error,
            "the kernel must have bridge and veth (`modprobe -a bridge veth`; install the full kernel \
             package instead of a stripped one)",
        ),
        Err(error) => bad(
            Level::Fail,
            format!("no scratch network namespace: {error}"),
            "run this as root; in a container, allow it CAP_SYS_ADMIN and network namespaces",
        ),
    }
}

pub(super) fn nft(facts: &Facts) -> Option<Verdict> {
    let worker = facts.worker.as_ref()?;
    let version = match &worker.nft_version {
        Ok(version) => version,
        Err(error) => return bad(Level::Degraded, error, INSTALL_NFT),
    };
    if let Ok(Err(error)) = worker.trial.as_ref().map(|trial| &trial.rules) {
        let fix = format!(
            "the kernel must have nftables with NAT and conntrack (`modprobe -a nf_tables nft_masq nft_ct \
             nft_chain_nat`), and nft must be {NFT_MIN} or later"
        );
        return bad(Level::Degraded, format!("nft {version} did not load our rules: {error}"), fix);
    }
    if worker.trial.is_err() {
        // Why is said by another check.
        return ok(format!("nft {version}; our rules were not tried"));
    }
    if let Some(Err(error)) = &worker.router {
        let seen = format!(
            "no router can be built with nft {version}, so tasks here would have no cluster networks and no \
             names: {error}"
        );
        let fix = format!(
            "the kernel must have VXLAN and these parts of nftables (`modprobe -a vxlan nft_nat nft_numgen \
             nft_socket nft_reject_ipv4`), and nft must be {NFT_MIN} or later"
        );
        return bad(Level::Degraded, seen, fix);
    }
    ok(format!("nft {version} loaded our rules in a scratch namespace"))
}

pub(super) fn forwarding(facts: &Facts) -> Option<Verdict> {
    let setting = &facts.worker.as_ref()?.forwarding;
    let fix = "`sysctl -w net.ipv4.ip_forward=1`, and the same in /etc/sysctl.d/60-cluster.conf";
    match (setting.value.as_deref(), setting.writable) {
        (Some("1"), _) => ok("net.ipv4.ip_forward = 1"),
        (Some(_), true) => ok("off; the worker lets each device forward, for containers alone"),
        (Some(value), false) => {
            bad(Level::Fail, format!("net.ipv4.ip_forward = {value}, and cannot be written"), fix)
        }
        (None, _) => bad(Level::Fail, "net.ipv4.ip_forward cannot be read", "mount /proc"),
    }
}

pub(super) fn reverse_path(facts: &Facts) -> Option<Verdict> {
    let filter = &facts.worker.as_ref()?.reverse_path;
    if filter.strict.is_empty() {
        return ok("not strict");
    }
    let devices = filter.strict.join(", ");
    if filter.uplinks < 2 {
        return ok(format!("strict on {devices}; harmless with one way out"));
    }
    let seen = format!("strict on {devices}, and {} devices lead out", filter.uplinks);
    bad(
        Level::Warn,
        seen,
        "`sysctl -w net.ipv4.conf.all.rp_filter=2`, and the same in /etc/sysctl.d/60-cluster.conf \
         (2, loose, wins over 1, strict, of a device)",
    )
}

pub(super) fn forward_policy(facts: &Facts) -> Option<Verdict> {
    let worker = facts.worker.as_ref()?;
    let found = match obstacles(facts, &[Purpose::Out, Purpose::Back]) {
        Ok(found) => found,
        // No nft: another check says so.
        Err(error) => return ok(format!("not looked at: {error}")),
    };
    if found.is_empty() {
        return ok("containers' packets pass all filters");
    }
    let places = places(&found);
    if found.iter().all(|obstacle| obstacle.is_ours_to_clear) && !runs(facts) {
        return ok(format!("dropped by default in {places}; the worker lets its containers pass"));
    }
    let mut seen = format!("what containers send elsewhere is dropped in: {places}");
    if worker.bridge_is_filtered {
        seen.push_str(" (and bridge-nf-call-iptables = 1: also between containers here)");
    }
    bad(Level::Degraded, seen, remedies(&found))
}

pub(super) fn host_ports(facts: &Facts) -> Option<Verdict> {
    facts.worker.as_ref()?;
    // What cannot be looked at is said above.
    let found = obstacles(facts, &[Purpose::Here]).ok()?;
    if found.is_empty() || (found.iter().all(|o| o.is_ours_to_clear) && !runs(facts)) {
        return ok("open to containers here");
    }
    let seen = format!("closed to containers on this machine, in: {}", places(&found));
    bad(Level::Degraded, seen, remedies(&found))
}

pub(super) fn tunnel_ports(facts: &Facts) -> Option<Verdict> {
    facts.worker.as_ref()?;
    // What cannot be looked at is said above.
    let all = facts.obstacles.as_ref().ok()?.iter();
    let (seen, closed): (Vec<String>, Vec<&Obstacle>) = all
        .filter_map(|obstacle| match obstacle.way {
            Purpose::Ports(ports) if ports.protocol == Protocol::Udp => {
                Some((format!("{ports} in {}", obstacle.place), obstacle))
            }
            _ => None,
        })
        .unzip();
    if closed.is_empty() {
        return ok("no packet filter here closes UDP ports 7102 and 7103");
    }
    bad(Level::Degraded, format!("closed to other workers: {}", seen.join("; ")), remedies(&closed))
}

/// Whether the role's daemon runs here already, and has done what it can.
fn runs(facts: &Facts) -> bool {
    matches!(&facts.port.state,
        PortState::Taken(Some(process)) if process.belongs_to(facts.role))
}

fn obstacles<'a>(facts: &'a Facts, ways: &[Purpose]) -> Result<Vec<&'a Obstacle>, &'a String> {
    let all = facts.obstacles.as_ref()?.iter();
    Ok(all.filter(|obstacle| ways.contains(&obstacle.way)).collect())
}

pub(super) fn places(found: &[&Obstacle]) -> String {
    let mut places: Vec<&str> = found.iter().map(|obstacle| obstacle.place.as_str()).collect();
    places.dedup();
    places.join("; ")
}

pub(super) fn remedies(found: &[&Obstacle]) -> String {
    let remedies: Vec<&str> = found.iter().map(|obstacle| obstacle.remedy.as_str()).collect();
    remedies.join("; ")
}

pub(super) fn legacy(facts: &Facts) -> Option<Verdict> {
    let tables = &facts.worker.as_ref()?.legacy_tables;
    if tables.is_empty() {
        return ok("none");
    }
    bad(
        Level::Warn,
        format!("tables of the old iptables are loaded: {}", tables.join(", ")),
        "look at `iptables-legacy -S FORWARD`: it must not drop; better, move to nftables with \
         `update-alternatives --set iptables /usr/sbin/iptables-nft` and reboot",
    )
}

pub(super) fn subnet(facts: &Facts) -> Option<Verdict> {
    let worker = facts.worker.as_ref()?;
    let subnet = worker.subnet;
    let routes = match &worker.routes {
        Ok(routes) => routes,
        Err(error) => {
            return bad(
                Level::Warn,
                format!("routes cannot be read: {error}"),
                "look with `ip route`",
            );
        }
    };
    let found = conflicts(subnet, &worker.bridge, routes);
    let fix = "choose a free range with --subnet, such as --subnet 10.99.0.0/16; the same range may be \
               used on every worker";
    if let Some(device) = found.taken {
        return bad(Level::Fail, format!("{subnet} is routed to {device} already"), fix);
    }
    if !found.shadowed.is_empty() {
        let seen = format!("{subnet} hides part of a network at {}", found.shadowed.join(", "));
        return bad(Level::Warn, seen, fix);
    }
    ok(format!("{subnet} is free"))
}

pub(super) fn port_range(facts: &Facts) -> Option<Verdict> {
    let worker = facts.worker.as_ref()?;
    let (first, last) = worker.local_ports?;
    let (low, high) = PUBLISHED;
    let mesh = facts.port.number;
    let reserved = |port: u16| is_listed(port, &worker.reserved_ports);
    let overlaps = first <= high && last >= low && !(reserved(low) && reserved(high));
    let mesh_inside = (first..=last).contains(&mesh) && !reserved(mesh);
    let seen = format!("outgoing connections use {first}-{last}");
    if !overlaps && !mesh_inside {
        return ok(seen);
    }
    let fix = format!(
        "`sysctl -w net.ipv4.ip_local_reserved_ports={mesh},{low}-{high}`, and the same in \
         /etc/sysctl.d/60-cluster.conf"
    );
    bad(Level::Warn, format!("{seen}; services are published at {low}-{high}"), fix)
}

pub(super) fn name_servers(facts: &Facts) -> Option<Verdict> {
    let servers = &facts.worker.as_ref()?.name_servers;
    let reachable: Vec<String> =
        servers.iter().filter(|server| server.is_ipv4()).map(IpAddr::to_string).collect();
    if !reachable.is_empty() {
        return ok(reachable.join(", "));
    }
    let seen = match servers.first() {
        Some(server) => format!("only IPv6 ones, such as {server}: containers have IPv4 alone"),
        None => "none but this machine's own loopback, which is not the containers'".to_owned(),
    };
    bad(
        Level::Degraded,
        seen,
        "give the machine a name server with an IPv4 address of the network, in /etc/resolv.conf or, with \
         systemd-resolved, as `DNS=` in /etc/systemd/resolved.conf; or give services one with --dns",
    )
}

/// Whether a port is in a list such as `80,7000-7101`.
fn is_listed(port: u16, list: &str) -> bool {
    list.split(',').any(|part| {
        let (first, last) = part.trim().split_once('-').unwrap_or((part.trim(), part.trim()));
        matches!((first.parse::<u16>(), last.parse::<u16>()),
            (Ok(first), Ok(last)) if (first..=last).contains(&port))
    })
}

#[cfg(test)]
mod tests {
    use cluster_network::survey::{LocalRoute, Ports};

    use super::*;
    use crate::preflight::Role;
    use crate::preflight::facts::Process;
    use crate::preflight::judge::sample::{spoiled, worker_spoiled};

    #[test]
    fn a_kernel_without_veth_and_no_namespace_at_all() {
        let found = worker_spoiled("devices", |w| {
            w.trial.as_mut().unwrap().devices = Err("Operation not supported".into());
        });
        assert_eq!(found.level, Level::Fail);
        assert!(found.fix.contains("modprobe"));
        let none = worker_spoiled("devices", |w| w.trial = Err("not permitted".into()));
        assert_eq!(none.level, Level::Fail);
        assert!(none.seen.contains("not permitted"));
    }

    #[test]
    fn without_nft_a_worker_runs_in_part() {
        let missing = worker_spoiled("nft", |w| w.nft_version = Err("cannot run nft".into()));
        assert_eq!((missing.level, missing.fix.as_str()), (Level::Degraded, INSTALL_NFT));
        let refused = worker_spoiled("nft", |w| {
            w.trial.as_mut().unwrap().rules = Err("syntax error".into());
        });
        assert_eq!(refused.level, Level::Degraded);
        let old = worker_spoiled("nft", |w| w.nft_version = Ok("1.0.2".into()));
        assert_eq!(old.level, Level::Ok);
    }

    #[test]
    fn a_router_that_cannot_be_built_is_reported_with_its_cause() {
        let found = worker_spoiled("nft", |w| w.router = Some(Err("unexpected tunnel".into())));
        assert_eq!(found.level, Level::Degraded);
        assert!(found.seen.contains("no router") && found.seen.ends_with("unexpected tunnel"));
        assert_eq!(worker_spoiled("nft", |w| w.router = None).level, Level::Ok);
    }

    #[test]
    fn forwarding_must_be_on_or_settable() {
        let found = worker_spoiled("ip-forward", |w| w.forwarding.writable = false);
        assert_eq!(found.level, Level::Fail);
    }

    #[test]
    fn a_strict_filter_matters_with_two_ways_out() {
        let strict = |uplinks| {
            worker_spoiled("rp-filter", |w| {
                w.reverse_path.strict = vec!["all".into()];
                w.reverse_path.uplinks = uplinks;
            })
            .level
        };
        assert_eq!((strict(1), strict(2)), (Level::Ok, Level::Warn));
    }

    fn obstacle(way: Purpose, is_ours_to_clear: bool) -> Obstacle {
        let place = "ip filter FORWARD".to_owned();
        Obstacle { way, place, remedy: "`open it`".into(), is_ours_to_clear }
    }

    #[test]
    fn a_filter_that_the_worker_does_not_open_is_named_with_the_command_that_does() {
        let found = |name: &str, way, is_ours, state| {
            spoiled(Role::Worker, name, |facts| {
                facts.obstacles = Ok(vec![obstacle(way, is_ours)]);
                facts.port.state = state;
            })
        };
        for (name, way) in [("forward-policy", Purpose::Out), ("host-ports", Purpose::Here)] {
            let closed = found(name, way, false, PortState::Free);
            assert_eq!((closed.level, closed.fix.as_str()), (Level::Degraded, "`open it`"));
            assert!(closed.seen.contains("ip filter FORWARD"));
            assert_eq!(found(name, way, true, PortState::Free).level, Level::Ok);
            // It runs, and could not.
            let worker = Process { pid: 7, command: "cluster-worker".into() };
            let tried = found(name, way, true, PortState::Taken(Some(worker)));
            assert_eq!(tried.level, Level::Degraded);
        }
        let none = spoiled(Role::Worker, "forward-policy", |f| f.obstacles = Err("no nft".into()));
        assert_eq!(none.level, Level::Ok);
    }

    #[test]
    fn closed_tunnels_are_told_with_their_ports_and_the_command() {
        let found = |ports| {
            spoiled(Role::Worker, "tunnel-ports", |facts| {
                facts.obstacles = Ok(vec![obstacle(Purpose::Ports(ports), false)]);
            })
        };
        let closed = found(Ports::udp(7102, 7103));
        assert_eq!((closed.level, closed.fix.as_str()), (Level::Degraded, "`open it`"));
        assert!(closed.seen.ends_with("UDP ports 7102-7103 in ip filter FORWARD"), "{closed:?}");
        // Said by another check.
        assert_eq!(found(Ports::tcp(7101)).level, Level::Ok);
    }

    #[test]
    fn name_servers_must_be_within_reach_of_containers() {
        let found = |servers: &[&str]| {
            let servers = servers.iter().map(|server| server.parse().unwrap()).collect();
            worker_spoiled("name-servers", |w| w.name_servers = servers)
        };
        assert_eq!(found(&["2001:db8::53", "192.0.2.53"]).level, Level::Ok);
        assert!(found(&["2001:db8::53"]).seen.contains("IPv6"));
        assert_eq!(found(&[]).level, Level::Degraded);
    }

    #[test]
    fn old_tables_are_worth_a_word() {
        let found = worker_spoiled("iptables-legacy", |w| w.legacy_tables = vec!["nat".into()]);
        assert_eq!(found.level, Level::Warn);
    }

    #[test]
    fn a_subnet_in_use() {
        let found = |prefix_len| {
            let route = LocalRoute {
                destination: [10, if prefix_len < 16 { 0 } else { 88 }, 0, 0].into(),
                prefix_len,
                device: "eth0".into(),
            };
            worker_spoiled("subnet", |w| w.routes = Ok(vec![route]))
        };
        assert_eq!(found(24).level, Level::Fail);
        assert!(found(24).fix.contains("--subnet"));
        assert_eq!(found(8).level, Level::Warn);
    }

    #[test]
    fn outgoing_ports_that_overlap_published_ones() {
        let found = |reserved: &str| {
            worker_spoiled("port-range", |w| {
                w.local_ports = Some((1024, 65535));
                w.reserved_ports = reserved.into();
            })
        };
        assert_eq!(found("").level, Level::Warn);
        assert!(found("").fix.contains("7101,30000-32767"));
        assert_eq!(found("7101,30000-32767").level, Level::Ok);
    }
}
