//! What workers make of specs: older ones pass over fields that they do not know, or cannot read a spec
//! that has a newer value. One number says how far a worker is, and what a spec needs.
//!
//! The number of a node is kept with the labels that its worker reports for the machine, under a name of ours, so
//! that managers of older releases can read the state.

use crate::node::{Node, NodeDescription};
use crate::scraping::WORKER_PORT;
use crate::spec::{ContainerOptions, TaskSpec};

/// What workers of this release understand. A release whose specs can say something new raises it, and
/// tells in [`TaskSpec::needs`] which specs do. 0: 0.1.0; 1: options of containers; 2: no network
/// or the node's, ports of UDP, secrets and configs; 3: parts of volumes; 4: routes; 5: btrfs, second copies and backups;
/// 6: monitoring; 7: Docker sockets; 8: replacements of second copies, and backup sets.
pub const UNDERSTANDS: u32 = KNOWS_REPLACEMENTS;

/// From this one on workers say whether they have a router, and how they encrypt.
const TELLS_OF_NETWORKS: u32 = 2;
/// From this one on workers keep parts of volumes apart.
pub const KNOWS_VOLUMES: u32 = 3;
/// From this one on workers serve routes, and let requests reach their tasks. No spec needs it.
pub const KNOWS_ROUTES: u32 = 4;
/// From this one on workers keep parts on btrfs, hold second copies and make backups.
pub const KNOWS_COPIES: u32 = 5;
/// From this one on workers measure, search and forward logs, and keep the last lines of others.
pub const KNOWS_MONITORING: u32 = 6;
/// From this one on workers give tasks Docker sockets, and list their processes.
pub const KNOWS_DOCKER: u32 = 7;
/// From this one on a home can fill a replacement beside the second copy. Older workers would let the replacement's node
/// renew their lease during a takeover.
pub const KNOWS_REPLACEMENTS: u32 = 8;
/// From this one on workers delete set-aside data from an image when a user removes it.
pub const REMOVES_ASIDES: u32 = 8;
/// From this one on workers back up several volumes at one moment, and open a repository before tasks are stopped.
pub const KNOWS_BACKUP_SETS: u32 = 8;
/// From this one on workers enforce rollout gates, and keep the conditions of a task that they stop.
pub const KNOWS_ROLLOUT_GATES: u32 = 8;

const LABEL: &str = "cluster.understands";
/// Where the worker has a router for its tasks: the largest packet that its machine sends to others.
const MTU: &str = "cluster.mtu";
/// Bytes of its disk for volumes with a size.
const VOLUME_ROOM: &str = "cluster.volume-room";
/// Unless it is the default.
const METRICS_PORT: &str = "cluster.metrics-port";
/// Where it can be in encrypted networks: who encrypts there, and the public key.
const ENCRYPTION: &str = "cluster.encryption";
/// Present if the worker cannot use btrfs. Workers before 0.4.0 do not report this, and count as able to.
const LACKS_BTRFS: &str = "cluster.lacks-btrfs";
const BY_KERNEL: &str = "kernel";
const BY_PROGRAM: &str = "program";

/// How a node encrypts what its tasks send to others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encryption {
    /// Of its WireGuard tunnel: 64 hexadecimal digits.
    pub public_key: String,
    /// A program does the same for several times the CPU.
    pub by_kernel: bool,
}

impl TaskSpec {
    /// The least that a worker must understand to run a task as this says. No released worker understands 1 or 2, but
    /// `apply` asks this, so the steps between stay.
    pub fn needs(&self) -> u32 {
        let options = &self.container.options;
        if options.docker_socket.is_some() {
            return KNOWS_DOCKER;
        }
        // An older worker would store the spec without it, and send lines once it is upgraded.
        if options.log.keep_off {
            return KNOWS_MONITORING;
        }
        let is_third = !options.volume_mounts.is_empty()
            || options.network_owner().is_some()
            || options.keep_unhealthy
            || options.files.iter().any(|using| using.writable);
        if is_third {
            return KNOWS_VOLUMES;
        }
        let is_second = options.shares_no_network()
            || !options.files.is_empty()
            || !self.host_ports.iter().all(|port| port.is_of_first_release());
        if is_second {
            return 2;
        }
        // Which content a tag meant is lost on older workers, and harmless: they run what the tag leads to.
        let image_digest = options.image_digest.clone();
        let harmless = ContainerOptions { image_digest, ..ContainerOptions::default() };
        u32::from(*options != harmless)
    }
}

impl NodeDescription {
    pub fn understands(&self) -> u32 {
        self.labels.get(LABEL).and_then(|level| level.parse().ok()).unwrap_or(0)
    }

    /// Notes what a worker said.
    pub fn set_understands(&mut self, level: u32) {
        self.note(LABEL, level.into());
    }

    /// The largest packet that the machine sends to others; none where the worker has no router.
    pub fn mtu(&self) -> Option<u32> {
        self.labels.get(MTU)?.parse().ok()
    }

    /// Notes what a worker said; 0: it has no router.
    pub fn set_mtu(&mut self, mtu: u32) {
        self.note(MTU, mtu.into());
    }

    /// What volumes with a size may take of the node's disk, as far as the worker says.
    pub fn volume_room(&self) -> Option<u64> {
        self.labels.get(VOLUME_ROOM)?.parse().ok()
    }

    /// Notes what a worker said; 0: nothing.
    pub fn set_volume_room(&mut self, bytes: u64) {
        self.note(VOLUME_ROOM, bytes);
    }

    /// Whether the worker reported that it cannot create or mount btrfs. `apply` must not depend on this, because
    /// managers of 0.3.0 do not know the label.
    pub fn lacks_btrfs(&self) -> bool {
        self.labels.contains_key(LACKS_BTRFS)
    }

    /// Records what the worker reported.
    pub fn set_lacks_btrfs(&mut self, lacks: bool) {
        self.note(LACKS_BTRFS, lacks.into());
    }

    /// Where the worker serves metrics once there is a token; none: nowhere.
    pub fn metrics_port(&self) -> Option<u16> {
        let port = self.chosen_metrics_port().unwrap_or(WORKER_PORT);
        (port != 0 && self.understands() >= KNOWS_MONITORING).then_some(port)
    }

    /// None: the default; 0: nowhere.
    pub fn chosen_metrics_port(&self) -> Option<u16> {
        self.labels.get(METRICS_PORT)?.parse().ok()
    }

    /// Notes what a worker said.
    pub fn set_metrics_port(&mut self, port: Option<u16>) {
        match port.filter(|port| *port != WORKER_PORT) {
            Some(port) => self.labels.insert(METRICS_PORT.to_owned(), port.to_string()),
            None => self.labels.remove(METRICS_PORT),
        };
    }

    /// Nothing is noted of what is 0.
    fn note(&mut self, name: &str, number: u64) {
        match number {
            0 => self.labels.remove(name),
            _ => self.labels.insert(name.to_owned(), number.to_string()),
        };
    }

    /// None where the worker cannot be in encrypted networks.
    pub fn encryption(&self) -> Option<Encryption> {
        let (by, key) = self.labels.get(ENCRYPTION)?.split_once(' ')?;
        Some(Encryption { public_key: key.to_owned(), by_kernel: by == BY_KERNEL })
    }

    /// Notes what a worker said.
    pub fn set_encryption(&mut self, encryption: Option<&Encryption>) {
        let Some(Encryption { public_key, by_kernel }) = encryption else {
            self.labels.remove(ENCRYPTION);
            return;
        };
        let by = if *by_kernel { BY_KERNEL } else { BY_PROGRAM };
        self.labels.insert(ENCRYPTION.to_owned(), format!("{by} {public_key}"));
    }

    /// The labels that the worker reported.
    pub fn told_labels(&self) -> impl Iterator<Item = (&String, &String)> {
        self.labels.iter().filter(|(name, _)| {
            ![LABEL, MTU, ENCRYPTION, VOLUME_ROOM, METRICS_PORT, LACKS_BTRFS]
                .contains(&name.as_str())
        })
    }
}

/// Whether tasks of the node can share networks with others.
pub fn has_router(node: &Node) -> bool {
    node.description.mtu().is_some()
}

/// Whether what the node can be in is known: its worker is not of an older release.
pub fn tells_of_networks(node: &Node) -> bool {
    has_router(node) || node.description.understands() >= TELLS_OF_NETWORKS
}

/// Whether tasks of the node can be in encrypted networks.
pub fn encrypts(node: &Node) -> bool {
    node.description.labels.contains_key(ENCRYPTION)
}

/// Whether a node's worker would run a task as its spec says.
#[inline]
pub fn is_understood(node: &Node, spec: &TaskSpec) -> bool {
    let level = node.description.understands();
    level >= KNOWS_MONITORING || spec.needs() <= level
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{PortSpec, Protocol};

    #[test]
    fn only_what_older_workers_would_leave_out_needs_newer_ones() {
        let mut spec = TaskSpec::default();
        assert_eq!(spec.needs(), 0);
        let pinned =
            ContainerOptions { image_digest: Some("sha256:1".into()), ..Default::default() };
        spec.container.options = pinned.clone();
        assert_eq!(spec.needs(), 0);
        spec.container.options = ContainerOptions { init: true, ..pinned };
        assert_eq!(spec.needs(), 1);
        spec.host_ports = vec![PortSpec { protocol: Protocol::Udp, ..PortSpec::new(53, 53) }];
        assert_eq!(spec.needs(), 2);
        spec.container.options.log.keep_off = true;
        assert_eq!(spec.needs(), KNOWS_MONITORING);
    }

    #[test]
    fn the_number_is_no_label_that_people_see() {
        let mut description = NodeDescription::default();
        description.set_understands(7);
        assert_eq!((description.understands(), description.told_labels().count()), (7, 0));
        description.set_understands(0);
        description.set_volume_room(7);
        assert_eq!((description.volume_room(), description.told_labels().count()), (Some(7), 0));
        description.set_volume_room(0);
        assert!(!description.lacks_btrfs());
        description.set_lacks_btrfs(true);
        assert_eq!((description.lacks_btrfs(), description.told_labels().count()), (true, 0));
        description.set_lacks_btrfs(false);
        for by_kernel in [true, false] {
            let encryption = Encryption { public_key: "00ff".to_owned(), by_kernel };
            description.set_encryption(Some(&encryption));
            assert_eq!(description.told_labels().count(), 0);
            assert_eq!(description.encryption(), Some(encryption));
        }
        description.set_encryption(None);
        assert_eq!(description, NodeDescription::default());
    }
}
