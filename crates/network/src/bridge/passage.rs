//! Whether packets of containers pass the filters of other programs, and letting them where that is safe.
//!
//! An accept in a table of ours cannot overrule a drop in another one. So the accept goes to where the
//! packet would end, after every rule that somebody wrote on purpose: only the default changes, and only
//! for the bridge. It is safe where the machine itself may open connections: containers then reach what
//! the machine reaches. Tables that were written by hand are never changed.

use std::fmt;

use super::Subnet;
pub use super::filters::Protocol;
use super::filters::{Dialect, Filters, Hook, Loss, Packet};
use crate::kernel::nft;

/// What a packet wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// From a container to another machine.
    Out,
    /// The answer to that.
    Back,
    /// From a container to a port of this machine, such as a published one.
    Here,
    /// From another machine to these ports of ours.
    Ports(Ports),
}

/// Ports of this machine, the last one included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    pub protocol: Protocol,
    pub first: u16,
    pub last: u16,
}

impl Ports {
    pub fn tcp(port: u16) -> Self {
        Ports { protocol: Protocol::Tcp, first: port, last: port }
    }

    pub fn udp(first: u16, last: u16) -> Self {
        Ports { protocol: Protocol::Udp, first, last }
    }

    fn protocol(self) -> &'static str {
        match self.protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        }
    }

    /// As a range, if it is one.
    fn range(self, separator: char) -> String {
        match self.first == self.last {
            true => self.first.to_string(),
            false => format!("{}{separator}{}", self.first, self.last),
        }
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = if self.first == self.last { "port" } else { "ports" };
        write!(f, "{} {noun} {}", self.protocol().to_uppercase(), self.range('-'))
    }
}

/// Where other nodes come in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entrance {
    /// The device by which they come, if it is not that to the world.
    pub device: Option<String>,
    pub ports: Vec<Ports>,
}

/// A filter of somebody else that ends packets on their way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub way: Purpose,
    /// Family, table and chain.
    pub place: String,
    /// The commands that let them pass, for whoever keeps the filter.
    pub remedy: String,
    /// A worker lets them pass by itself when it starts.
    pub is_ours_to_clear: bool,
}

/// Between which devices packets go.
#[derive(Debug, Clone, Copy)]
pub struct Path<'a> {
    pub bridge: &'a str,
    pub subnet: Subnet,
    /// By which the machine reaches the world.
    pub uplink: Option<&'a str>,
}

/// Who keeps a filter, as far as it can be told by its chains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Keeper {
    Ufw,
    Firewalld,
    Docker,
    Iptables,
    Hand,
}

const CONTAINERS: [Purpose; 3] = [Purpose::Out, Purpose::Back, Purpose::Here];
/// Where ufw looks after all rules of its user, and before it logs and drops.
const UFW_LAST: &str = "ufw-after-forward";
const UFW: [&str; 2] = [UFW_LAST, "ufw-after-input"];
/// Those of the user's own rules.
const UFW_USERS: [&str; 2] = ["ufw-user-input", "ufw-user-forward"];
/// Those that end what no rule was about.
const UFW_DEFAULTS: [&str; 2] = ["ufw-reject-forward", "ufw-skip-to-policy-forward"];
/// How firewalld leads to its zones where it speaks through iptables.
const FIREWALLD: [&str; 3] = ["INPUT_ZONES", "FORWARD_ZONES", "FORWARD_IN_ZONES"];

impl Path<'_> {
    /// With a port, for those that go to one.
    fn packet(&self, way: Purpose, port: Option<u16>) -> Packet<'_> {
        let (bridge, uplink) = (Some(self.bridge), self.uplink);
        let (hook, from, to) = match way {
            Purpose::Out => (Hook::Forward, bridge, uplink),
            Purpose::Back => (Hook::Forward, uplink, bridge),
            Purpose::Here => (Hook::Input, bridge, None),
            Purpose::Ports(_) => (Hook::Input, uplink, None),
        };
        let protocol = match way {
            Purpose::Ports(ports) => ports.protocol,
            _ => Protocol::Tcp,
        };
        Packet {
            hook,
            from,
            to,
            source: matches!(way, Purpose::Out | Purpose::Here).then_some(self.subnet),
            protocol,
            port,
            answers: way == Purpose::Back,
            // It may be open to the machines that matter.
            doubted: matches!(way, Purpose::Ports(_)),
        }
    }

    /// Where packets on this way end. Neighbouring ports that end in the same place are one way.
    fn losses(&self, way: Purpose, filters: &Filters) -> Vec<(Purpose, Loss)> {
        let Purpose::Ports(ports) = way else {
            let losses = filters.losses(&self.packet(way, None)).into_iter();
            return losses.map(|loss| (way, loss)).collect();
        };
        let mut found: Vec<(Ports, Loss)> = Vec::new();
        for port in ports.first..=ports.last {
            for loss in filters.losses(&self.packet(way, Some(port))) {
                let is_next =
                    |(ports, known): &&mut (Ports, Loss)| ports.last + 1 == port && *known == loss;
                match found.iter_mut().find(is_next) {
                    Some((ports, _)) => ports.last = port,
                    None => found.push((Ports { first: port, last: port, ..ports }, loss)),
                }
            }
        }
        found.into_iter().map(|(ports, loss)| (Purpose::Ports(ports), loss)).collect()
    }

    /// Whatever is in the way of containers; one for each filter and remedy.
    pub fn obstacles(&self, filters: &Filters) -> Vec<Obstacle> {
        let mut found: Vec<Obstacle> = Vec::new();
        for obstacle in CONTAINERS.iter().flat_map(|way| self.on(*way, filters)) {
            let is_told =
                |told: &Obstacle| told.place == obstacle.place && told.remedy == obstacle.remedy;
            if !found.iter().any(is_told) {
                found.push(obstacle);
            }
        }
        found
    }

    /// Whatever keeps other nodes out.
    pub fn at(&self, entrance: &Entrance, filters: &Filters) -> Vec<Obstacle> {
        let path = Path { uplink: entrance.device.as_deref().or(self.uplink), ..*self };
        let ways = entrance.ports.iter().map(|ports| Purpose::Ports(*ports));
        ways.flat_map(|way| path.on(way, filters)).collect()
    }

    /// Whatever is in this way.
    pub fn on(&self, way: Purpose, filters: &Filters) -> Vec<Obstacle> {
        let is_free = self.is_free(filters);
        let told = self.losses(way, filters).into_iter().map(|(way, loss)| {
            let keeper = keeper(&loss, filters);
            Obstacle {
                way,
                place: place(&loss),
                remedy: remedy(keeper, &loss, way, self.bridge),
                is_ours_to_clear: is_free && opening(keeper, &loss, way, self.bridge).is_some(),
            }
        });
        told.collect()
    }

    /// Whether the machine itself may open connections as it likes.
    fn is_free(&self, filters: &Filters) -> bool {
        let out = self.packet(Purpose::Out, None);
        let own = Packet { hook: Hook::Output, from: None, source: None, ..out };
        filters.losses(&own).is_empty()
    }

    /// Lets containers pass where that is safe. Answers whether anything was changed.
    pub async fn clear(&self, filters: &Filters) -> bool {
        if !self.is_free(filters) {
            return false;
        }
        let (mut changed, mut has_zone) = (false, false);
        for way in CONTAINERS {
            for (_, loss) in self.losses(way, filters) {
                let keeper = keeper(&loss, filters);
                // One zone is for all ways.
                if keeper == Keeper::Firewalld && std::mem::replace(&mut has_zone, true) {
                    continue;
                }
                let Some((program, arguments)) = opening(keeper, &loss, way, self.bridge) else {
                    continue;
                };
                match nft::run(program, &words(&arguments), "").await {
                    Ok(_) => {
                        let place = place(&loss);
                        tracing::info!(place, bridge = self.bridge, "let containers pass a filter");
                        changed = true;
                    }
                    Err(error) => tracing::debug!(%error, program, "a filter stays closed"),
                }
            }
        }
        changed
    }
}

fn words(arguments: &str) -> Vec<&str> {
    arguments.split(' ').collect()
}

fn place(loss: &Loss) -> String {
    format!("{} {} {}", loss.family, loss.table, loss.chain)
}

fn keeper(loss: &Loss, filters: &Filters) -> Keeper {
    match loss.dialect {
        Dialect::Native if loss.table == "firewalld" => Keeper::Firewalld,
        Dialect::Native => Keeper::Hand,
        _ if UFW.iter().any(|chain| filters.leads(loss, chain)) => Keeper::Ufw,
        _ if FIREWALLD.iter().any(|chain| filters.leads(loss, chain)) => Keeper::Firewalld,
        _ if filters.leads(loss, "DOCKER-USER") => Keeper::Docker,
        _ => Keeper::Iptables,
    }
}

fn iptables(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::IptablesLegacy => "iptables-legacy",
        Dialect::IptablesNft | Dialect::Native => "iptables-nft",
    }
}

/// What iptables calls packets on this way.
fn selected(way: Purpose, bridge: &str) -> String {
    match way {
        Purpose::Out | Purpose::Here => format!("-i {bridge} -j ACCEPT"),
        Purpose::Back => {
            format!("-o {bridge} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT")
        }
        Purpose::Ports(ports) => {
            format!("-p {} --dport {} -j ACCEPT", ports.protocol(), ports.range(':'))
        }
    }
}

/// The program and its arguments that let packets pass, where that is nobody's decision but ours.
fn opening(
    keeper: Keeper,
    loss: &Loss,
    way: Purpose,
    bridge: &str,
) -> Option<(&'static str, String)> {
    let by_default = loss.by.as_deref().is_none_or(|chain| UFW_DEFAULTS.contains(&chain));
    let chain = match (keeper, way) {
        (_, Purpose::Ports(_)) => return None,
        // As Docker and Podman do with their bridges.
        (Keeper::Firewalld, _) => {
            return Some(("firewall-cmd", format!("--zone=trusted --add-interface={bridge}")));
        }
        // Ports of this machine that a firewall closes stay closed to containers.
        (Keeper::Hand, _) | (_, Purpose::Here) => return None,
        _ if !by_default => return None,
        (Keeper::Ufw, _) => format!("-A {UFW_LAST}"),
        _ => match loss.rule {
            Some(rule) => format!("-I {} {rule}", loss.chain),
            None => format!("-A {}", loss.chain),
        },
    };
    Some((iptables(loss.dialect), format!("-w 5 {chain} {}", selected(way, bridge))))
}

fn remedy(keeper: Keeper, loss: &Loss, way: Purpose, bridge: &str) -> String {
    let reload = "&& firewall-cmd --reload";
    match (keeper, way) {
        (Keeper::Ufw, Purpose::Out | Purpose::Back) => {
            ufw("ufw route", loss, &format!("in on {bridge}"))
        }
        (Keeper::Ufw, Purpose::Here) => ufw("ufw", loss, &format!("in on {bridge}")),
        (Keeper::Ufw, Purpose::Ports(ports)) => {
            ufw("ufw", loss, &format!("{}/{}", ports.range(':'), ports.protocol()))
        }
        (Keeper::Firewalld, Purpose::Ports(ports)) => {
            let zone = zone(loss).map(|zone| format!("--zone={zone} ")).unwrap_or_default();
            let ports = format!("{}/{}", ports.range('-'), ports.protocol());
            format!("`firewall-cmd --permanent {zone}--add-port={ports} {reload}`")
        }
        (Keeper::Firewalld, _) => {
            format!("`firewall-cmd --permanent --zone=trusted --add-interface={bridge} {reload}`")
        }
        (Keeper::Docker | Keeper::Iptables, _) => {
            let chain = match (keeper, way) {
                (Keeper::Docker, Purpose::Out | Purpose::Back) => "DOCKER-USER",
                _ => &loss.chain,
            };
            let command =
                |way| format!("{} -I {chain} {}", iptables(loss.dialect), selected(way, bridge));
            both(way, command)
        }
        (Keeper::Hand, _) => {
            let command = |way| {
                let packets = match way {
                    Purpose::Out | Purpose::Here => format!("iifname {bridge}"),
                    Purpose::Back => format!("oifname {bridge} ct state established,related"),
                    Purpose::Ports(ports) => {
                        format!("{} dport {}", ports.protocol(), ports.range('-'))
                    }
                };
                format!("nft insert rule {} {packets} accept", place(loss))
            };
            format!("{}, and the same in the file that loads this table", both(way, command))
        }
    }
}

fn ufw(program: &str, loss: &Loss, what: &str) -> String {
    if !loss.by.as_deref().is_some_and(|chain| UFW_USERS.contains(&chain)) {
        return format!("`{program} allow {what}`");
    }
    // Before a rule of its user that is about more; one about the same is only changed by the second command.
    format!("`{program} prepend allow {what} && {program} allow {what}`")
}

/// The zone of firewalld in which a packet from elsewhere ends. It need not be the default one.
fn zone(loss: &Loss) -> Option<&str> {
    let chain = loss.by.as_deref()?;
    let zone = chain.strip_prefix("filter_").unwrap_or(chain).strip_prefix("IN_")?;
    Some(zone).filter(|zone| !zone.starts_with("policy_"))
}

/// There is no way out without one back.
fn both(way: Purpose, command: impl Fn(Purpose) -> String) -> String {
    match way {
        Purpose::Out | Purpose::Back => {
            format!("`{} && {}`", command(Purpose::Out), command(Purpose::Back))
        }
        _ => format!("`{}`", command(way)),
    }
}

/// Takes back what [`Path::clear`] put into iptables; firewalld forgets by itself.
pub async fn forget(bridge: &str, filters: &Filters) {
    let dialects = [Dialect::IptablesNft, Dialect::IptablesLegacy];
    for dialect in dialects.into_iter().filter(|dialect| filters.speaks(*dialect)) {
        for chain in ["FORWARD", UFW_LAST] {
            for way in [Purpose::Out, Purpose::Back] {
                let arguments = format!("-w 5 -D {chain} {}", selected(way, bridge));
                // Most of them are not there.
                let _ = nft::run(iptables(dialect), &words(&arguments), "").await;
            }
        }
    }
}

#[cfg(test)]
mod tests;
