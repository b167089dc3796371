//! Tables that came after 0.1.0.
//!
//! They stand at the end of the stored state and are left out while all are empty, so that a cluster
//! that uses none of them has the bytes of 0.1.0. New tables come at the end.

use std::net::Ipv4Addr;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::ingress::IngressTables;
use super::{State, read};
use crate::id::{NetworkId, NodeId};
use crate::named::Named;
use crate::network::{Holder, Network, Networks, Range};
use crate::node::NodeState;
use crate::queue::QueuedChange;
use crate::registry::Login;
use crate::secrets::{FileKind, StoredFile};
use crate::service::Service;
use crate::spec::TaskSpec;
use crate::task::Task;
use crate::user::{Shared, User};
use crate::volume::{PartCopy, PlainPart, Volume};

/// Format of states that 0.1.0 reads.
pub const FIRST_FORMAT: u8 = 1;
/// What 0.2.0 reads. It also wrote formats 2 and 3, at which no release stopped.
pub(super) const FOURTH_FORMAT: u8 = 4;
/// Has users.
const FIFTH_FORMAT: u8 = 5;
/// Has queued changes, or constraints on the roles of machines.
const SIXTH_FORMAT: u8 = 6;
/// Has routes.
const SEVENTH_FORMAT: u8 = 7;
/// Has second copies, snapshots or backups of volumes.
const EIGHTH_FORMAT: u8 = 8;
/// What 0.3.0 reads: has events.
const NINTH_FORMAT: u8 = 9;
/// Newest format of states, of 0.4.0. `docs/compatibility.md` lists the features that need it.
pub const FORMAT: u8 = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NewerTables {
    /// Credentials by registry, or by registry and beginning of the repository's name.
    #[serde(deserialize_with = "read::table")]
    pub logins: OrdMap<String, Arc<Login>>,
    /// The nodes that have the data of named volumes.
    #[serde(deserialize_with = "read::table")]
    pub volume_homes: OrdMap<PlainPart, NodeId>,
    #[serde(
        deserialize_with = "crate::security::tail::deserialize",
        skip_serializing_if = "Option::is_none"
    )]
    pub third: Option<Arc<ThirdTables>>,
}

/// Those of the third format. There may be one without the other, so they come together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ThirdTables {
    pub networks: Option<Arc<Networks>>,
    #[serde(deserialize_with = "read::table")]
    pub files: OrdMap<(FileKind, String), Arc<StoredFile>>,
    /// Stays once there was a volume: tasks may have moved for a reason that earlier releases do not know.
    #[serde(
        deserialize_with = "crate::security::tail::deserialize",
        skip_serializing_if = "Option::is_none"
    )]
    pub fourth: Option<Arc<FourthTables>>,
}

/// Those of the fourth format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FourthTables {
    #[serde(deserialize_with = "read::table")]
    pub volumes: OrdMap<String, Arc<Named<Volume>>>,
    /// Copies that nodes are to throw away, and since when.
    #[serde(deserialize_with = "read::table")]
    pub discards: OrdMap<(NodeId, PartCopy), u64>,
    #[serde(
        deserialize_with = "crate::security::tail::deserialize",
        skip_serializing_if = "Option::is_none"
    )]
    pub fifth: Option<Arc<FifthTables>>,
}

/// Those of the fifth format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FifthTables {
    #[serde(deserialize_with = "read::table")]
    pub users: OrdMap<String, Arc<Named<User>>>,
    pub shared: Option<Shared>,
    /// Log index of the last change of the two above.
    pub version: u64,
    #[serde(
        deserialize_with = "crate::security::tail::deserialize",
        skip_serializing_if = "Option::is_none"
    )]
    pub sixth: Option<Arc<SixthTables>>,
}

/// Those of the sixth format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SixthTables {
    /// By the service's name.
    #[serde(deserialize_with = "read::table")]
    pub queue: OrdMap<String, Arc<QueuedChange>>,
    /// Those of the seventh format.
    #[serde(
        deserialize_with = "crate::security::tail::deserialize",
        skip_serializing_if = "Option::is_none"
    )]
    pub ingress: Option<Arc<IngressTables>>,
}

impl State {
    /// The oldest format that can hold this state.
    pub fn format(&self) -> u8 {
        let tasks = || {
            self.services().flat_map(|service| {
                let kept = service.revisions.values().map(|revision| &*revision.task);
                kept.chain([&service.spec.task])
            })
        };
        let is_newer = |task: &TaskSpec| {
            !task.container.options.is_empty()
                || !task.host_ports.iter().all(|port| port.is_of_first_release())
        };
        let queued = self.queue().map(|queued| &queued.change.spec().task);
        if tasks().chain(queued).any(|task| task.container.options.has_writable_secret()) {
            return FORMAT;
        }
        if self.data_settings().needs_tenth_format() {
            return FORMAT;
        }
        if self.monitoring().alerts.targets.values().any(|target| target.spec.needs_0_4()) {
            return FORMAT;
        }
        let mut parts = self.volumes().flat_map(|(_, volume)| volume.parts.values());
        let needs_newest = |part: &crate::volume::Part| {
            part.replacement.is_some()
                || !part.removed_asides.is_empty()
                || part.uses_backup_sets()
                || !part.former_backup_target.is_empty()
        };
        if parts.any(needs_newest) || self.certificates().needs_tenth_format() {
            FORMAT
        } else if self.monitoring.is_some() {
            NINTH_FORMAT
        } else if self.has_had_protection() {
            EIGHTH_FORMAT
        } else if self.ingress().is_some() {
            SEVENTH_FORMAT
        } else if self.sixth().is_some()
            || tasks().any(|task| task.placement.asks_for_machine_role())
        {
            SIXTH_FORMAT
        } else if self.fifth().is_some() {
            FIFTH_FORMAT
        } else if self.tables.newer.is_some()
            || tasks().any(is_newer)
            || self.services().any(|service| service.spec.has_newer_ports())
        {
            FOURTH_FORMAT
        } else {
            FIRST_FORMAT
        }
    }

    /// What the ranges of all networks are cut from; none while there is no network.
    pub fn network_pool(&self) -> Option<Range> {
        Some(self.known_networks()?.pool())
    }

    pub fn networks(&self) -> impl Iterator<Item = &Network> {
        self.known_networks().into_iter().flat_map(Networks::all)
    }

    /// The networks of a service, the addresses that lead to all its tasks there, and its aliases there.
    pub fn addresses_of_service<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = (NetworkId, Ipv4Addr, &'a [String])> {
        let attachments = service.spec.task.container.options.attachments();
        attachments.filter_map(|(name, aliases)| {
            let network = self.network_named(name)?;
            Some((network.id, network.service_address(service.id)?, aliases))
        })
    }

    /// A task's own addresses, by network. None for those that began before there was one.
    pub fn addresses_of_task<'a>(
        &'a self,
        task: &'a Task,
    ) -> impl Iterator<Item = (NetworkId, Ipv4Addr)> {
        let spec = self.service(task.service).and_then(|service| service.task_spec(task.revision));
        let attachments = spec.into_iter().flat_map(|spec| spec.container.options.attachments());
        attachments.filter_map(|(name, _)| {
            let network = self.network_named(name)?;
            Some((network.id, network.task_address(task.id)?))
        })
    }

    /// Some node has tasks that look up names. Until then no worker needs to know services without ports.
    pub fn has_routers(&self) -> bool {
        self.networks().any(Network::has_nodes)
    }

    pub fn network_named(&self, name: &str) -> Option<&Network> {
        self.networks().find(|network| network.spec.name == name)
    }

    /// Whether a network can give an address to one more service or task; if need be from a block that a node does
    /// not use.
    pub(crate) fn has_address_for(&self, network: &Network, holder: Holder) -> bool {
        network.has_room(holder) || self.idle_owners(network).next().is_some()
    }

    /// Nodes that can give a block back. One that is away may still use what the state believes free.
    pub(crate) fn idle_owners<'a>(
        &'a self,
        network: &'a Network,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let owners = network.idle_blocks().map(|(node, _)| node);
        owners.filter(|id| self.node(*id).is_some_and(|node| node.state == NodeState::Ready))
    }

    /// Some network of these tasks is encrypted.
    pub fn is_encrypted(&self, spec: &TaskSpec) -> bool {
        // Asked for each node that a task might go to.
        self.known_networks().is_some()
            && spec.container.options.attachments().any(|(name, _)| {
                self.network_named(name).is_some_and(|network| network.encrypted() == Some(true))
            })
    }

    /// Other nodes have to know where this one is.
    pub fn holds_addresses(&self, node: NodeId) -> bool {
        self.networks().any(|network| network.held_by(node) > 0)
    }

    fn known_networks(&self) -> Option<&Networks> {
        self.third()?.networks.as_deref()
    }

    /// Changes them; nothing happens while there is none.
    pub(crate) fn edit_networks<T: Default>(&mut self, edit: impl FnOnce(&mut Networks) -> T) -> T {
        if self.known_networks().is_none() {
            return T::default();
        }
        self.edit_third(|third| {
            third.networks.as_mut().map(Arc::make_mut).map(edit).unwrap_or_default()
        })
    }

    pub(super) fn third(&self) -> Option<&ThirdTables> {
        self.tables.newer.as_ref()?.third.as_deref()
    }

    pub(super) fn fourth(&self) -> Option<&FourthTables> {
        self.third()?.fourth.as_deref()
    }

    pub(super) fn fifth(&self) -> Option<&FifthTables> {
        self.fourth()?.fifth.as_deref()
    }

    pub(super) fn sixth(&self) -> Option<&SixthTables> {
        self.fifth()?.sixth.as_deref()
    }

    pub(super) fn edit_sixth<T>(&mut self, edit: impl FnOnce(&mut SixthTables) -> T) -> T {
        self.edit_fifth(|fifth| edit_unless_empty(&mut fifth.sixth, edit))
    }

    pub(super) fn edit_fifth<T>(&mut self, edit: impl FnOnce(&mut FifthTables) -> T) -> T {
        self.edit_fourth(|fourth| edit_unless_empty(&mut fourth.fifth, edit))
    }

    pub(super) fn edit_fourth<T>(&mut self, edit: impl FnOnce(&mut FourthTables) -> T) -> T {
        self.edit_third(|third| edit(Arc::make_mut(third.fourth.get_or_insert_default())))
    }

    pub(crate) fn edit_third<T>(&mut self, edit: impl FnOnce(&mut ThirdTables) -> T) -> T {
        self.edit_newer(|newer| edit_unless_empty(&mut newer.third, edit))
    }

    /// Credentials for registries, by what they are for.
    pub fn logins(&self) -> impl Iterator<Item = (&str, &Login)> {
        let logins = self.tables.newer.iter().flat_map(|newer| newer.logins.iter());
        logins.map(|(scope, login)| (scope.as_str(), &**login))
    }

    pub(crate) fn has_plain_homes(&self) -> bool {
        self.tables.newer.as_ref().is_some_and(|newer| !newer.volume_homes.is_empty())
    }

    /// Some service had data in a plain volume of this name.
    pub(crate) fn has_plain_data(&self, volume: &str) -> bool {
        let first = PlainPart { volume: volume.to_owned(), service: String::new(), slot: 0 };
        self.volume_parts_from(&first).next().is_some_and(|(part, _)| part.volume == volume)
    }

    /// The node that was written down for a part.
    pub(crate) fn recorded_home(&self, part: &PlainPart) -> Option<NodeId> {
        self.tables.newer.as_ref()?.volume_homes.get(part).copied()
    }

    /// Of volumes that are no objects: volume, service, slot, and the node that has the data.
    pub fn plain_parts(&self) -> impl Iterator<Item = (&str, &str, u32, NodeId)> {
        let homes = self.tables.newer.iter().flat_map(|newer| &newer.volume_homes);
        homes.map(|(part, home)| (part.volume.as_str(), part.service.as_str(), part.slot, *home))
    }

    /// All recorded parts from one on, in order.
    pub(crate) fn volume_parts_from<'a>(
        &'a self,
        part: &'a PlainPart,
    ) -> impl Iterator<Item = (&'a PlainPart, NodeId)> {
        let parts = self.tables.newer.iter().flat_map(move |newer| {
            newer.volume_homes.range::<_, PlainPart>((Bound::Included(part), Bound::Unbounded))
        });
        parts.map(|(part, home)| (part, *home))
    }

    /// The data of a removed node is out of reach for good.
    pub(crate) fn forget_volumes_of(&mut self, node: NodeId) {
        if self.has_plain_homes() {
            self.edit_newer(|newer| {
                let homes = std::mem::take(&mut newer.volume_homes);
                newer.volume_homes = homes.into_iter().filter(|(_, home)| *home != node).collect();
            });
        }
    }

    pub(crate) fn edit_newer<T>(&mut self, edit: impl FnOnce(&mut NewerTables) -> T) -> T {
        edit_unless_empty(&mut self.tables.newer, edit)
    }
}

/// Edits tables that are stored only while they hold something.
pub(super) fn edit_unless_empty<Tables: Clone + Default + PartialEq, T>(
    stored: &mut Option<Arc<Tables>>,
    edit: impl FnOnce(&mut Tables) -> T,
) -> T {
    let mut tables = stored.take().unwrap_or_default();
    let result = edit(Arc::make_mut(&mut tables));
    *stored = (*tables != Tables::default()).then_some(tables);
    result
}
