//! The lab's Ethernet switch: a Linux bridge in a dedicated network namespace, with one port for each node.
//!
//! The bridge is never in the host's namespace, where a firewall or Docker would drop frames. A partition is an nft
//! rule on the bridge: both ends keep their carrier but receive nothing, as in a real network failure. A power-off
//! deletes the node's veth pairs. Delay, random loss and rate limits are applied by a relay process between the port
//! and the bridge, on the first interface only.
//!
//! Nodes with two interfaces are connected to two networks, each with its own bridge.

use std::fmt::Write as _;
use std::io::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::process::Stdio;

use nix::sched::CloneFlags;
use serde::{Deserialize, Serialize};

use crate::binaries::system_command;
use crate::child_setup::ChildSetup;
use crate::error::{LabError, Result};
use crate::netns::{self, CLIENT};
use crate::network_layout::{InterfaceAddress, NetworkInterfaces};
use crate::relay::LinkShaping;

/// One bridge for each interface that a node can have.
const BRIDGES: [&str; 2] = ["br0", "br1"];
const CLUSTER_BRIDGE: &str = BRIDGES[0];
const BRIDGE_NETFILTER_SYSCTLS: [&str; 3] =
    ["bridge-nf-call-iptables", "bridge-nf-call-ip6tables", "bridge-nf-call-arptables"];

/// The direction of traffic, relative to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkDirection {
    /// Traffic that the node receives.
    In,
    /// Traffic that the node sends.
    Out,
}

/// A network partition: traffic that the switch drops.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PartitionRule {
    Node { node: String, direction: LinkDirection },
    Link { from: String, to: String },
}

impl PartitionRule {
    pub fn involves(&self, name: &str) -> bool {
        match self {
            Self::Node { node, .. } => node == name,
            Self::Link { from, to } => from == name || to == name,
        }
    }
}

/// The shaping of a node's traffic in one direction, optionally for a single peer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ShapingRule {
    pub node: String,
    pub direction: LinkDirection,
    /// `None` matches all peers that have no rule of their own.
    pub peer: Option<String>,
    pub link: LinkShaping,
}

impl ShapingRule {
    /// Returns whether both rules apply to the same node, direction and peer.
    pub fn has_same_target(&self, other: &Self) -> bool {
        (&self.node, self.direction, &self.peer) == (&other.node, other.direction, &other.peer)
    }
}

/// The switch of one lab.
pub(crate) struct LabSwitch {
    lab: String,
}

impl LabSwitch {
    pub fn new(lab: &str) -> Self {
        Self { lab: lab.to_owned() }
    }

    /// Returns the namespace name of `endpoint`, which is a node, `client` or `switch`.
    pub fn namespace(&self, endpoint: &str) -> String {
        format!("{}-{endpoint}", self.lab)
    }

    fn switch_namespace(&self) -> String {
        self.namespace("switch")
    }

    /// Returns whether the switch and client namespaces exist. A host reboot destroys both.
    pub fn exists(&self) -> bool {
        netns::exists(&self.switch_namespace()) && netns::exists(&self.namespace(CLIENT))
    }

    pub fn require_exists(&self) -> Result<()> {
        if self.exists() {
            Ok(())
        } else {
            Err(LabError::NetworkMissing { name: self.lab.clone() })
        }
    }

    pub fn create(&self) -> Result<()> {
        netns::create(&self.switch_namespace())?;
        // Frames between nodes must bypass the IP firewall. These sysctls do not exist if the kernel has no bridge
        // netfilter.
        netns::run_in(&self.switch_namespace(), || {
            for name in BRIDGE_NETFILTER_SYSCTLS {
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
        self.run_ip(&batch)
    }

    /// Creates the namespace of `endpoint`, and connects its interfaces (`eth0` and optionally `eth1`) to the switch.
    /// The MAC addresses are derived from `address`.
    pub fn attach(
        &self,
        endpoint: &str,
        address: IpAddr,
        interfaces: &NetworkInterfaces,
    ) -> Result<()> {
        let namespace = self.namespace(endpoint);
        netns::create(&namespace)?;
        let (mut switch_batch, mut node_batch) = (String::new(), "link set lo up\n".to_owned());
        for ((index, addresses), bridge) in interfaces.0.iter().enumerate().zip(BRIDGES) {
            let (port, interface) = (port_name(endpoint, index), format!("eth{index}"));
            let mut mac = mac_address(address);
            mac[1] += u8::from(index > 0);
            let _ = writeln!(
                switch_batch,
                "link add {port} type veth peer name {interface} address {} netns {namespace}\n\
                 link set {port} master {bridge} up",
                format_mac(mac)
            );
            node_batch.push_str(&address_commands(&interface, addresses));
            let _ = writeln!(node_batch, "link set {interface} up");
        }
        self.run_ip(&switch_batch)?;
        run_ip_in(&namespace, &node_batch)
    }

    /// Replaces the addresses on the first interface of an attached endpoint.
    pub fn replace_addresses(&self, endpoint: &str, interfaces: &NetworkInterfaces) -> Result<()> {
        let addresses = interfaces.0.first().map_or(&[][..], Vec::as_slice);
        let batch =
            format!("address flush dev eth0 scope global\n{}", address_commands("eth0", addresses));
        run_ip_in(&self.namespace(endpoint), &batch)
    }

    /// Removes the node's port from the bridge, so that a relay can be inserted. Returns the relay's node-side and
    /// bridge-side interfaces.
    pub fn divert_to_relay(&self, endpoint: &str) -> Result<(String, String)> {
        self.delete_relay_veth(endpoint)?;
        let (port, trunk, bridge_end) =
            (first_port_name(endpoint), format!("t-{endpoint}"), format!("b-{endpoint}"));
        self.run_ip(&format!(
            "link add {trunk} type veth peer name {bridge_end}\n\
             link set {bridge_end} master {CLUSTER_BRIDGE} up\n\
             link set {trunk} up\n\
             link set {port} nomaster\n"
        ))?;
        Ok((port, trunk))
    }

    /// Attaches the node's port directly to the bridge again.
    pub fn connect_directly(&self, endpoint: &str) -> Result<()> {
        self.delete_relay_veth(endpoint)?;
        self.run_ip(&format!("link set {} master {CLUSTER_BRIDGE}\n", first_port_name(endpoint)))
    }

    /// Deletes the veth pair that connects the node's relay to the bridge.
    fn delete_relay_veth(&self, endpoint: &str) -> Result<()> {
        self.delete_link(&format!("t-{endpoint}"))
    }

    fn delete_link(&self, interface: &str) -> Result<()> {
        match self.run_ip(&format!("link delete {interface}\n")) {
            Err(LabError::Command { stderr, .. }) if stderr.contains("Cannot find device") => {
                Ok(())
            }
            other => other,
        }
    }

    /// Deletes the node's veth pairs. Peers receive nothing more from the node, not even TCP resets.
    pub fn detach(&self, endpoint: &str) -> Result<()> {
        self.delete_link(&first_port_name(endpoint))?;
        self.delete_link(&port_name(endpoint, 1))?;
        self.delete_relay_veth(endpoint)
    }

    /// Removes the namespace of a detached endpoint.
    pub fn remove_namespace(&self, endpoint: &str) -> Result<()> {
        netns::remove(&self.namespace(endpoint))
    }

    /// Replaces all partition rules in one nft transaction.
    pub fn set_partitions(&self, partitions: &[PartitionRule]) -> Result<()> {
        let mut rules = String::new();
        for partition in partitions {
            let rule = match partition {
                PartitionRule::Node { node, direction: LinkDirection::Out } => {
                    format!("iifname {} drop\n", nft_port_set(node))
                }
                PartitionRule::Node { node, direction: LinkDirection::In } => {
                    format!("oifname {} drop\n", nft_port_set(node))
                }
                PartitionRule::Link { from, to } => {
                    format!("iifname {} oifname {} drop\n", nft_port_set(from), nft_port_set(to))
                }
            };
            rules.push_str(&rule);
        }
        let text = format!(
            "table bridge lab\ndelete table bridge lab\n\
             table bridge lab {{\nchain through {{\ntype filter hook forward priority 0;\n{rules}}}\n}}\n"
        );
        run_with_input("nft", &["-f", "-"], &self.switch_namespace(), &text)
    }

    fn run_ip(&self, batch: &str) -> Result<()> {
        run_ip_in(&self.switch_namespace(), batch)
    }
}

/// Returns the name of the switch-side end of the first interface's veth pair.
fn first_port_name(endpoint: &str) -> String {
    port_name(endpoint, 0)
}

/// Returns the name of the switch port for an interface. The prefix is short, because interface names have at most 15
/// characters.
fn port_name(endpoint: &str, index: usize) -> String {
    let letter = if index == 0 { 'p' } else { 'q' };
    format!("{letter}-{endpoint}")
}

/// Returns an nft set of all bridge ports that can belong to the endpoint, with or without a relay.
fn nft_port_set(endpoint: &str) -> String {
    format!(
        "{{ \"{}\", \"{}\", \"b-{endpoint}\" }}",
        first_port_name(endpoint),
        port_name(endpoint, 1)
    )
}

/// Derives the MAC address of the first interface. The result is the same at every power-on, as on real hardware. A new
/// MAC address would leave the node unreachable for peers whose neighbour tables still contain the old one.
pub(crate) fn mac_address(address: IpAddr) -> [u8; 6] {
    let [a, b, c, d] = match address {
        IpAddr::V4(ip) => ip.octets(),
        IpAddr::V6(ip) => {
            let [.., a, b, c, d] = ip.octets();
            [a, b, c, d]
        }
    };
    [2, 0, a, b, c, d]
}

/// Returns the `ip -batch` commands that assign the addresses to an interface.
fn address_commands(interface: &str, addresses: &[InterfaceAddress]) -> String {
    let mut batch = String::new();
    for InterfaceAddress { ip, prefix, is_deprecated: passive } in addresses {
        // The address is unique, so skip duplicate address detection, which takes a second.
        let nodad = if ip.is_ipv6() { " nodad" } else { "" };
        let lifetime = if *passive { " preferred_lft 0" } else { "" };
        // Writing to a String cannot fail.
        let _ = writeln!(batch, "address add {ip}/{prefix} dev {interface}{nodad}{lifetime}");
    }
    batch
}

fn format_mac(address: [u8; 6]) -> String {
    address.map(|byte| format!("{byte:02x}")).join(":")
}

fn run_ip_in(namespace: &str, batch: &str) -> Result<()> {
    run_with_input("ip", &["-batch", "-"], namespace, batch)
}

/// Runs a tool inside a namespace, with `input` on its stdin.
fn run_with_input(program: &str, args: &[&str], namespace: &str, input: &str) -> Result<()> {
    let spawn_error = |source| LabError::Spawn { program: program.to_owned(), source };
    let mut command = system_command(program);
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    ChildSetup::default()
        .join_namespace(&netns::path(namespace), CloneFlags::CLONE_NEWNET)?
        .apply(&mut command);
    let mut child = command.spawn().map_err(spawn_error)?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore write errors: if the tool exits early, its stderr is more useful than "broken pipe".
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(spawn_error)?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(LabError::Command {
        program: format!("{program} in {namespace}"),
        status: output.status,
        stderr,
    })
}
