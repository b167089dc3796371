//! The lab's Ethernet: a kernel bridge in a namespace of its own, a port per node.
//!
//! It never is in the machine's own namespace, where a firewall or Docker would drop frames.
//! A partition is an nft rule on the bridge: both ends keep their carrier and hear nothing, which
//! is what hosts see when a network breaks. Unplugging (used for a power-off) removes the cable.
//! Delay, loss at random and slowness are the business of a relay between port and bridge, on the first card alone.
//!
//! Machines with two cards have two networks, each with a bridge.

use std::fmt::Write as _;
use std::io::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sched::CloneFlags;
use serde::{Deserialize, Serialize};

use crate::enter::Entry;
use crate::error::{Error, Result};
use crate::netns::{self, CLIENT};
use crate::relay::Link;
use crate::wiring::{Address, Cards};

/// One for each card that machines may have.
const BRIDGES: [&str; 2] = ["br0", "br1"];
const BRIDGE: &str = BRIDGES[0];
const BRIDGE_FILTERS: [&str; 3] =
    ["bridge-nf-call-iptables", "bridge-nf-call-ip6tables", "bridge-nf-call-arptables"];

/// Which way a one-way cut drops, seen from the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// What others send does not arrive.
    In,
    /// What the node sends does not arrive.
    Out,
}

/// One broken path through the switch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cut {
    Node { node: String, direction: Direction },
    Link { from: String, to: String },
}

impl Cut {
    pub fn concerns(&self, name: &str) -> bool {
        match self {
            Self::Node { node, .. } => node == name,
            Self::Link { from, to } => from == name || to == name,
        }
    }
}

/// One lane of a node's link that does not pass everything at once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Shaped {
    pub node: String,
    pub direction: Direction,
    /// None: all that no other lane names.
    pub peer: Option<String>,
    pub link: Link,
}

impl Shaped {
    pub fn same_lane(&self, other: &Self) -> bool {
        (&self.node, self.direction, &self.peer) == (&other.node, other.direction, &other.peer)
    }
}

/// The switch of one lab.
pub(crate) struct Switch {
    lab: String,
}

impl Switch {
    pub fn new(lab: &str) -> Self {
        Self { lab: lab.to_owned() }
    }

    /// The name of the namespace of `place` (a node, `client` or `switch`).
    pub fn namespace(&self, place: &str) -> String {
        format!("{}-{place}", self.lab)
    }

    fn own(&self) -> String {
        self.namespace("switch")
    }

    /// Whether it and the client are there; a reboot of the machine takes both.
    pub fn exists(&self) -> bool {
        netns::exists(&self.own()) && netns::exists(&self.namespace(CLIENT))
    }

    pub fn require(&self) -> Result<()> {
        if self.exists() { Ok(()) } else { Err(Error::Unwired { name: self.lab.clone() }) }
    }

    pub fn create(&self) -> Result<()> {
        netns::create(&self.own())?;
        // Frames between nodes must not meet the machine's IP firewall. The files are absent
        // where the kernel has no such coupling.
        netns::inside(&self.own(), || {
            for name in BRIDGE_FILTERS {
                let path = Path::new("/proc/sys/net/bridge").join(name);
                if path.exists() {
                    std::fs::write(path, "0")?;
                }
            }
            Ok(())
        })?;
        let mut batch = "link set lo up\n".to_owned();
        for bridge in BRIDGES {
            let options = "stp_state 0 forward_delay 0 mcast_snooping 0";
            // Writing to a String cannot fail.
            let _ = writeln!(batch, "link add {bridge} type bridge {options}");
            let _ = writeln!(batch, "link set {bridge} up");
        }
        self.ip(&batch)
    }

    /// Creates the namespace of `place` with its cards, `eth0` and maybe `eth1`, plugged into the switch.
    /// `address` is the one that the place is known by.
    pub fn plug(&self, place: &str, address: IpAddr, cards: &Cards) -> Result<()> {
        let namespace = self.namespace(place);
        netns::create(&namespace)?;
        let (mut outside, mut inside) = (String::new(), "link set lo up\n".to_owned());
        for ((number, addresses), bridge) in cards.0.iter().enumerate().zip(BRIDGES) {
            let (port, card) = (port_of(place, number), format!("eth{number}"));
            let mut hardware = hardware_address(address);
            hardware[1] += u8::from(number > 0);
            let _ = writeln!(
                outside,
                "link add {port} type veth peer name {card} address {} netns {namespace}\n\
                 link set {port} master {bridge} up",
                shown(hardware)
            );
            inside.push_str(&given(&card, addresses));
            let _ = writeln!(inside, "link set {card} up");
        }
        self.ip(&outside)?;
        ip(&namespace, &inside)
    }

    /// Gives the first card of a place that is plugged in these addresses, in place of those that it has.
    pub fn readdress(&self, place: &str, cards: &Cards) -> Result<()> {
        let addresses = cards.0.first().map_or(&[][..], Vec::as_slice);
        let batch = format!("address flush dev eth0 scope global\n{}", given("eth0", addresses));
        ip(&self.namespace(place), &batch)
    }

    /// Takes the node's port out of the bridge, for a relay to stand between; returns the
    /// interfaces on its two sides.
    pub fn divert(&self, place: &str) -> Result<(String, String)> {
        self.drop_trunk(place)?;
        let (port, trunk, far) = (port(place), format!("t-{place}"), format!("b-{place}"));
        self.ip(&format!(
            "link add {trunk} type veth peer name {far}\n\
             link set {far} master {BRIDGE} up\n\
             link set {trunk} up\n\
             link set {port} nomaster\n"
        ))?;
        Ok((port, trunk))
    }

    /// Puts the node's port straight on the bridge again.
    pub fn connect(&self, place: &str) -> Result<()> {
        self.drop_trunk(place)?;
        self.ip(&format!("link set {} master {BRIDGE}\n", port(place)))
    }

    fn drop_trunk(&self, place: &str) -> Result<()> {
        self.delete(&format!("t-{place}"))
    }

    fn delete(&self, interface: &str) -> Result<()> {
        match self.ip(&format!("link delete {interface}\n")) {
            Err(Error::Command { stderr, .. }) if stderr.contains("Cannot find device") => Ok(()),
            other => other,
        }
    }

    /// Pulls the cable: nothing the node still says is heard, not even that its sockets close.
    pub fn unplug(&self, place: &str) -> Result<()> {
        self.delete(&port(place))?;
        self.delete(&port_of(place, 1))?;
        self.drop_trunk(place)
    }

    /// Removes the namespace of a place that was unplugged.
    pub fn discard(&self, place: &str) -> Result<()> {
        netns::remove(&self.namespace(place))
    }

    /// Makes the broken paths exactly these, in one transaction.
    pub fn set_cuts(&self, cuts: &[Cut]) -> Result<()> {
        let mut rules = String::new();
        for cut in cuts {
            let rule = match cut {
                Cut::Node { node, direction: Direction::Out } => {
                    format!("iifname {} drop\n", ends(node))
                }
                Cut::Node { node, direction: Direction::In } => {
                    format!("oifname {} drop\n", ends(node))
                }
                Cut::Link { from, to } => {
                    format!("iifname {} oifname {} drop\n", ends(from), ends(to))
                }
            };
            rules.push_str(&rule);
        }
        let text = format!(
            "table bridge lab\ndelete table bridge lab\n\
             table bridge lab {{\nchain through {{\ntype filter hook forward priority 0;\n{rules}}}\n}}\n"
        );
        feed("nft", &["-f", "-"], &self.own(), &text)
    }

    fn ip(&self, batch: &str) -> Result<()> {
        ip(&self.own(), batch)
    }
}

/// The switch-side end of the first card's cable.
fn port(place: &str) -> String {
    port_of(place, 0)
}

/// Interface names have at most 15 characters.
fn port_of(place: &str, card: usize) -> String {
    let letter = if card == 0 { 'p' } else { 'q' };
    format!("{letter}-{place}")
}

/// What nft calls the place's side of the bridges, with a relay before it or not.
fn ends(place: &str) -> String {
    format!("{{ \"{}\", \"{}\", \"b-{place}\" }}", port(place), port_of(place, 1))
}

/// Of the first card. Fixed like that of a real one: after a reboot the neighbours' tables still hold it.
pub(crate) fn hardware_address(address: IpAddr) -> [u8; 6] {
    let [a, b, c, d] = match address {
        IpAddr::V4(ip) => ip.octets(),
        IpAddr::V6(ip) => {
            let [.., a, b, c, d] = ip.octets();
            [a, b, c, d]
        }
    };
    [2, 0, a, b, c, d]
}

/// What gives a card its addresses.
fn given(card: &str, addresses: &[Address]) -> String {
    let mut batch = String::new();
    for Address { ip, prefix, passive } in addresses {
        // Nobody else has it, so nobody has to be asked for a second.
        let at_once = if ip.is_ipv6() { " nodad" } else { "" };
        let passive = if *passive { " preferred_lft 0" } else { "" };
        // Writing to a String cannot fail.
        let _ = writeln!(batch, "address add {ip}/{prefix} dev {card}{at_once}{passive}");
    }
    batch
}

fn shown(address: [u8; 6]) -> String {
    address.map(|byte| format!("{byte:02x}")).join(":")
}

fn ip(namespace: &str, batch: &str) -> Result<()> {
    feed("ip", &["-batch", "-"], namespace, batch)
}

/// Runs a tool inside a namespace with `text` as its input.
fn feed(program: &str, args: &[&str], namespace: &str, text: &str) -> Result<()> {
    let spawn_error = |source| Error::Spawn { program: program.to_owned(), source };
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    Entry::default().join(&netns::path(namespace), CloneFlags::CLONE_NEWNET)?.apply(&mut command);
    let mut child = command.spawn().map_err(spawn_error)?;
    if let Some(mut stdin) = child.stdin.take() {
        // A tool that quits early says why on stderr, which is worth more than "broken pipe".
        let _ = stdin.write_all(text.as_bytes());
    }
    let output = child.wait_with_output().map_err(spawn_error)?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(Error::Command {
        program: format!("{program} in {namespace}"),
        status: output.status,
        stderr,
    })
}
