//! Says in words why no node takes a task. Shown by `service ps` and in progress lines, so the
//! text says what is asked for and how much there is.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_model::fit::{self, Obstacle, Seeker};
use cluster_model::spec::Resources;
use cluster_model::task::PendingReason;
use cluster_model::volume::Part;
use cluster_model::{Node, State};

use super::candidate::Candidate;

/// How every explanation of a task without a node begins.
const NOWHERE: &str = "no suitable node";

/// Of a task whose predecessor could not even start.
pub(super) const HELD: &str = "waits before the next attempt";

/// The scheduler's reason and message for a task that gets no node.
#[derive(Clone)]
pub(super) struct Explanation {
    pub reason: PendingReason,
    pub message: Arc<str>,
    /// The message has numbers of nodes and free capacities, which change often.
    has_counts: bool,
}

impl Explanation {
    pub fn new(reason: PendingReason, message: impl Into<Arc<str>>) -> Self {
        Self { reason, message: message.into(), has_counts: false }
    }

    /// The two texts differ at most in amounts of room, which change with every task that comes or
    /// goes: writing each would fill the log with them. A request returns the present ones.
    pub fn is_equivalent_to(&self, stored: &str) -> bool {
        let is_kept = |c: &char| !c.is_ascii_digit() && *c != '.';
        *self.message == *stored
            || self.has_counts
                && stored.chars().filter(is_kept).eq(self.message.chars().filter(is_kept))
    }
}

fn pending_reason(obstacle: Obstacle) -> PendingReason {
    use Obstacle::*;
    match obstacle {
        Volume | VolumeMoves | VolumeRoom | NoBtrfs | RollbackFailed => PendingReason::Volume,
        Cpu | Memory | Generic(_) | Promised | NetworkFull => PendingReason::Resources,
        Constraint(_) | MaxPerNode | HostPort(_) | Published(_) => PendingReason::Placement,
        Down | Drained | Paused | Unknown | Unhealthy => PendingReason::Nodes,
        Target | Older | NoRouter | NoNetworkOwner | NoEncryption => PendingReason::Other,
    }
}

/// How a part whose home is away can come back.
fn next_for_data(state: &State, part: &Part) -> Option<&'static str> {
    Some(match &part.second {
        _ if !state.is_away(part) => return None,
        _ if part.restore.is_some() && !part.is_restored_in_place() => "it is being restored",
        Some(second) if second.takeover.is_some() => "its second copy is about to take over",
        Some(second) if second.is_whole() => "`clusterctl volume takeover` goes on with its copy",
        _ if part.backups.last.is_some() => "`clusterctl volume restore` brings a backup back",
        _ if part.lost && !part.asides.is_empty() => {
            "`clusterctl volume restore` brings back what was set aside"
        }
        _ if part.lost && !part.former_backup_target.is_empty() => {
            "`clusterctl cluster info` names the earlier target that has its backups"
        }
        _ if part.lost && !state.data_settings().backup_to.is_empty() => {
            "`clusterctl volume backups` lists any backups; otherwise `clusterctl volume reset` begins anew"
        }
        _ if part.lost => "`clusterctl volume reset` begins anew",
        _ => return None,
    })
}

/// Counts what speaks against each node. Equal situations give equal texts.
pub(super) fn nowhere(state: &State, seeker: Seeker<'_>, nodes: &[Candidate<'_>]) -> Explanation {
    let unbound = without_leaving_data(state, seeker);
    let tally = Tally::of(unbound.as_ref().unwrap_or(state), seeker, nodes);
    if nodes.is_empty() && seeker.task.extras.target.is_none() {
        return Explanation::new(
            PendingReason::Nodes,
            format!("{NOWHERE}: the cluster has no workers"),
        );
    }
    let parts = tally.nodes.iter().map(|(obstacle, nodes)| tally.part(*obstacle, nodes.len()));
    let alone = seeker.task.extras.target.map(|target| match state.node(target) {
        Some(node) => format!("it is for {} alone", node.name),
        None => "the node it is for was removed".to_owned(),
    });
    let volumes = state.volume_homes(seeker).map(|(volume, home)| {
        let part = state.parts_for(seeker).find(|(name, ..)| *name == volume);
        let name = state.node(home).map_or("a removed node", |node| node.name.as_str());
        let next = part.and_then(|(.., part)| next_for_data(state, part));
        let next = next.map(|next| format!(" ({next})")).unwrap_or_default();
        format!("the data of volume {volume} is on {name}{next}")
    });
    let mut homes = state.volume_homes(seeker).map(|(_, home)| home);
    let first = homes.next();
    let apart = homes.any(|home| Some(home) != first);
    let way = apart.then(|| "`clusterctl volume move` brings them together".to_owned());
    let owner = seeker.spec.container.options.network_owner();
    let lacks_owner = first.is_some() && tally.nodes.contains_key(&Obstacle::NoNetworkOwner);
    let home = first.and_then(|home| state.node(home)).filter(|_| lacks_owner && !apart);
    let join = owner.zip(home).map(|(owner, home)| {
        format!("the constraint node.hostname=={} brings {owner} there", home.name)
    });
    let (volumes, parts): (Vec<String>, Vec<String>) = (volumes.collect(), parts.collect());
    // Data that is to leave stays because of what keeps the task from other nodes.
    let (first, then) = if unbound.is_some() { (parts, volumes) } else { (volumes, parts) };
    let reasons = alone.into_iter().chain(first).chain(way).chain(then);
    let parts: Vec<String> = reasons.chain(join).collect();
    let of_data = state.volume_homes(seeker).next().map(|_| PendingReason::Volume);
    let reason =
        tally.nodes.keys().copied().map(pending_reason).chain(of_data).min().unwrap_or_default();
    Explanation {
        reason,
        message: format!("{NOWHERE}: {}", parts.join("; ")).into(),
        has_counts: true,
    }
}

/// The data of the task has to leave a drained node, and goes wherever the task can: what speaks against other nodes
/// counts as if there was none yet. None: it is bound to where its data is, if it has any.
fn without_leaving_data(state: &State, seeker: Seeker<'_>) -> Option<State> {
    let leaves = |part: &Part| {
        let home = state.node(part.home);
        home.is_some_and(|home| fit::unusable(home) == Some(Obstacle::Drained))
    };
    let mut leaving = state.parts_for(seeker).filter(|(.., part)| leaves(part)).peekable();
    leaving.peek()?;
    let mut unbound = state.clone();
    leaving.for_each(|(volume, part, _)| unbound.forget_part(volume, part));
    Some(unbound)
}

/// The nodes that cannot take a task, by what speaks against them.
pub(crate) struct Tally<'a> {
    state: &'a State,
    seeker: Seeker<'a>,
    /// Nodes that are not the task's, by its target or its data, are left out.
    pub nodes: BTreeMap<Obstacle, Vec<&'a Node>>,
    /// Nodes that can take it.
    pub suitable: Vec<&'a Node>,
    /// Most room of a node that lacks some.
    pub most: Resources,
    pub most_generic: u64,
}

impl<'a> Tally<'a> {
    pub fn of(state: &'a State, seeker: Seeker<'a>, nodes: &[Candidate<'a>]) -> Self {
        let mut tally = Self {
            state,
            seeker,
            nodes: BTreeMap::new(),
            suitable: Vec::new(),
            most: Resources::default(),
            most_generic: 0,
        };
        for candidate in nodes {
            match candidate.obstacle(state, seeker) {
                None => tally.suitable.push(candidate.node),
                Some(Obstacle::Target | Obstacle::Volume) => {}
                Some(obstacle) => tally.add(obstacle, candidate),
            }
        }
        tally
    }

    /// The nodes that have data of the task.
    pub fn homes(&self) -> impl Iterator<Item = &'a Node> {
        let homes = self.state.volume_homes(self.seeker);
        homes.filter_map(|(_, home)| self.state.node(home))
    }

    /// Its data was on a node that was removed, and no new node would bring it back.
    pub fn has_lost_data(&self) -> bool {
        self.state.parts_for(self.seeker).any(|(.., part)| part.lost && part.restore.is_none())
    }

    /// How the task's data on this node, which is away, can come back without it.
    pub fn ways_back(&self, node: &Node) -> impl Iterator<Item = String> {
        let there = self.state.parts_for(self.seeker).filter(|(.., part)| part.home == node.id);
        there.filter_map(|(volume, _, part)| {
            next_for_data(self.state, part).map(|next| format!("or, for volume {volume}: {next}"))
        })
    }

    fn add(&mut self, obstacle: Obstacle, candidate: &Candidate<'a>) {
        self.nodes.entry(obstacle).or_default().push(candidate.node);
        let (free, most) = (candidate.free(), &mut self.most);
        match obstacle {
            Obstacle::Cpu => most.cpu_nanos = most.cpu_nanos.max(free.cpu_nanos),
            Obstacle::Memory => most.memory_bytes = most.memory_bytes.max(free.memory_bytes),
            Obstacle::Generic(place) => {
                if let Some((kind, _)) = self.seeker.spec.generic.iter().nth(place) {
                    let free = fit::free_generic(self.state, candidate.node, kind);
                    self.most_generic = self.most_generic.max(free);
                }
            }
            _ => {}
        }
    }

    /// One obstacle with its number of nodes.
    pub fn part(&self, obstacle: Obstacle, count: usize) -> String {
        let nodes = if count == 1 { "node" } else { "nodes" };
        format!("{count} {nodes} {}", self.what(obstacle, count))
    }

    /// The same of a single node, as a sentence.
    pub fn of_one(&self, obstacle: Obstacle) -> String {
        let is = match obstacle {
            Obstacle::Down | Obstacle::Drained | Obstacle::Paused | Obstacle::Unknown => "is ",
            _ => "",
        };
        format!("it {is}{}", self.what(obstacle, 1))
    }

    /// What so many nodes are or do.
    pub fn what(&self, obstacle: Obstacle, count: usize) -> String {
        let spec = self.seeker.spec;
        let many = |one: &'static str, more: &'static str| if count == 1 { one } else { more };
        let has = many("has", "have");
        let at_most = many("", "at most ");
        match obstacle {
            Obstacle::Constraint(place) => {
                let does = many("does", "do");
                let constraint = spec.placement.constraints.get(place).map(ToString::to_string);
                format!("{does} not meet constraint {}", constraint.unwrap_or_default())
            }
            Obstacle::Cpu => format!(
                "{has} insufficient CPU (wants {}, {at_most}{} free)",
                cores(spec.reservations.cpu_nanos),
                cores(self.most.cpu_nanos)
            ),
            Obstacle::Memory => format!(
                "{has} insufficient memory (wants {}, {at_most}{} free)",
                bytes(spec.reservations.memory_bytes),
                bytes(self.most.memory_bytes)
            ),
            Obstacle::Generic(place) => match spec.generic.iter().nth(place) {
                Some((kind, wanted)) => format!(
                    "{has} insufficient {kind} (wants {wanted}, {at_most}{} free)",
                    self.most_generic
                ),
                None => format!("{has} insufficient generic resources"),
            },
            Obstacle::HostPort(port) => format!("{has} a task on host port {port}"),
            Obstacle::Published(port) => {
                let owner = self.state.port_owner(port).and_then(|id| self.state.service(id));
                let owner = owner.map_or("another", |service| service.spec.name.as_str());
                let listens = many("listens", "listen");
                format!("{listens} on port {port} for service {owner}")
            }
            Obstacle::MaxPerNode => {
                let max = spec.placement.max_per_node;
                let tasks = if max == 1 { "1 task".to_owned() } else { format!("{max} tasks") };
                format!("{has} the {tasks} of the service allowed per node")
            }
            Obstacle::Promised => {
                format!("{} for a task that comes first", many("keeps its room", "keep their room"))
            }
            Obstacle::Unhealthy => {
                format!("{has} trouble of its own, shown by `clusterctl node ls`")
            }
            Obstacle::Down => "down".to_owned(),
            Obstacle::Drained => "drained".to_owned(),
            Obstacle::Paused => "paused".to_owned(),
            Obstacle::Unknown => "not yet heard from".to_owned(),
            Obstacle::Target => "not the one it is for".to_owned(),
            Obstacle::Volume => format!("{} the data of its volume", many("lacks", "lack")),
            Obstacle::VolumeMoves => {
                format!("{} for data that is being copied or restored", many("waits", "wait"))
            }
            Obstacle::VolumeRoom => format!("{has} no room on the disk for its volume"),
            Obstacle::NoBtrfs => "cannot use btrfs, which its volume needs".to_owned(),
            Obstacle::RollbackFailed => {
                format!("{has} data of a later revision, because the rollback of its volume failed")
            }
            Obstacle::Older => format!(
                "{} an older release, which does not know all options of this container",
                many("runs", "run")
            ),
            Obstacle::NoRouter => {
                format!("{} no networks with other nodes", many("shares", "share"))
            }
            Obstacle::NoNetworkOwner => format!(
                "{} no container of {}, whose network it uses",
                many("runs", "run"),
                spec.container.options.network_owner().unwrap_or_default()
            ),
            Obstacle::NetworkFull => format!("{has} no free address in a network of the service"),
            Obstacle::NoEncryption => {
                format!("{} WireGuard, which encrypted networks need", many("lacks", "lack"))
            }
        }
    }
}

/// Cores as people write them.
pub(crate) fn cores(nanos: u64) -> String {
    let thousandths = nanos / 1_000_000;
    let text = format!("{}.{:03}", thousandths / 1000, thousandths % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Never more than there are: the text may be advice on what fits.
pub(crate) fn bytes(bytes: u64) -> String {
    const KIB: u64 = 1024;
    match bytes {
        0 => "0 MiB".to_owned(),
        1..KIB => format!("{bytes} B"),
        KIB..1_048_576 => format!("{} KiB", bytes / KIB),
        _ => format!("{} MiB", bytes / KIB / KIB),
    }
}
