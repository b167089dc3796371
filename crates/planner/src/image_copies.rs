//! Decides which workers hold copies of images, and which workers to ask for one.
//!
//! The state does not record which worker has which image. A worker has the images of its tasks, and the *spare* holders
//! of an image follow from a hash, so every manager can name them.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::spec::{ContainerSpec, TaskSpec};
use cluster_model::{Node, NodeId, NodeState, ObservedState, Service, State, Task, fit};

/// The number of workers that should have each current image.
const DESIRED_COPIES: usize = 2;
/// Maximum number of workers that one pull asks.
const MAX_PEERS: usize = 8;
/// The number of spare holders that are among these workers. It exceeds [`DESIRED_COPIES`], because the first choices may
/// have refused the image.
const SPARE_PEERS: usize = 3;
/// Maximum number of tasks that are examined to find the holders of an image.
const MAX_EXAMINED_TASKS: usize = 2000;
/// Maximum number of workers of one architecture that are examined to find one that could run a service.
const MAX_EXAMINED_NODES: usize = 100;
/// The node label that names a failure domain.
const ZONE_LABEL: &str = "zone";

/// The pinned image of the current revisions of one or more services.
pub struct CurrentImage<'a> {
    /// The image, as `NAME@DIGEST`.
    pub name: String,
    digest: &'a str,
    /// The spec of the first of these services with the most architectures, which decides the workers that could run the image.
    spec: &'a TaskSpec,
    /// Ready nodes on which a task runs the image: up to [`DESIRED_COPIES`], and one of each further architecture.
    running_on: BTreeSet<NodeId>,
    /// The number of processor architectures among these workers.
    architecture_count: usize,
    /// Whether a task is about to fetch the image. A spare then waits, so that it can fetch the image from that worker.
    is_being_fetched: bool,
}

/// Returns whether other workers can fetch images from the node.
pub fn can_serve_images(node: &Node) -> bool {
    node.state == NodeState::Ready
}

fn pinned_digest(container: &ContainerSpec) -> Option<&str> {
    let in_name = container.image.split_once('@').map(|(_, digest)| digest);
    in_name.or(container.options.image_digest.as_deref())
}

/// Returns an image name without its tag and digest.
fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or(image);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name)
}

fn task_container<'a>(service: &'a Service, task: &Task) -> Option<&'a ContainerSpec> {
    Some(&service.task_spec(task.revision)?.container)
}

/// Returns the images that new tasks would run, including the images of schedules and of services without replicas.
/// The images of branches are left out, because they need neither spare copies nor backups.
pub fn current_images(state: &State) -> Vec<CurrentImage<'_>> {
    let mut images = BTreeMap::<&str, CurrentImage<'_>>::new();
    let mut nodes_by_architecture = BTreeMap::<&str, Vec<&Node>>::new();
    for node in state.nodes().filter(|node| fit::node_state_obstacle(node).is_none()) {
        nodes_by_architecture.entry(&node.description.arch).or_default().push(node);
    }
    let count_architectures = |spec: &TaskSpec| {
        let can_run = |nodes: &&Vec<&Node>| {
            nodes
                .iter()
                .take(MAX_EXAMINED_NODES)
                .any(|node| fit::constraint_obstacle(node, spec).is_none())
        };
        if nodes_by_architecture.len() > 1 {
            nodes_by_architecture.values().filter(can_run).count()
        } else {
            1
        }
    };
    for service in state.services().filter(|service| !service.removed && service.parent.is_none()) {
        if state.branch_of(&service.spec.labels).is_some() {
            continue;
        }
        let Some(spec) = service.task_spec(service.revision) else { continue };
        let Some(digest) = pinned_digest(&spec.container) else { continue };
        let architecture_count = count_architectures(spec);
        let image = images.entry(digest).or_insert_with(|| CurrentImage {
            name: format!(
                "{}@{digest}",
                spec.container.image.split('@').next().unwrap_or_default()
            ),
            digest,
            spec,
            running_on: BTreeSet::new(),
            architecture_count,
            is_being_fetched: false,
        });
        if architecture_count > image.architecture_count {
            (image.spec, image.architecture_count) = (spec, architecture_count);
        }
        for task in state.tasks_of_service(service.id).filter(|task| task.should_run()) {
            if image.has_enough_copies(state, &image.running_on) {
                break;
            }
            let node = task
                .node
                .and_then(|id| state.node(id))
                .filter(|node| node.state == NodeState::Ready);
            let Some(node) = node
                .filter(|_| task_container(service, task).and_then(pinned_digest) == Some(digest))
            else {
                continue;
            };
            match task.status.state {
                ObservedState::Starting | ObservedState::Running => {
                    if image.running_on.len() < DESIRED_COPIES
                        || !architectures(state, &image.running_on)
                            .contains(&*node.description.arch)
                    {
                        image.running_on.insert(node.id);
                    }
                }

                observed => image.is_being_fetched |= observed <= ObservedState::Preparing,
            }
        }
    }
    images.into_values().collect()
}

impl CurrentImage<'_> {
    /// Returns the ready workers that have the image: the ones that run it, and the `confirmed` spares.
    pub fn holders(
        &self,
        state: &State,
        confirmed: impl Iterator<Item = NodeId>,
    ) -> BTreeSet<NodeId> {
        // A drained or paused spare is no longer named to other workers, so it does not count.
        let is_ready = |id: &NodeId| {
            state.node(*id).is_some_and(|node| fit::node_state_obstacle(node).is_none())
        };
        confirmed.filter(is_ready).chain(self.running_on.iter().copied()).collect()
    }

    /// Returns whether a task waits for the image, and none has it.
    pub fn is_awaited(&self) -> bool {
        self.is_being_fetched && self.running_on.is_empty()
    }

    /// A worker cannot fetch an image from workers of another architecture, so each architecture needs a copy.
    pub fn has_enough_copies(&self, state: &State, holders: &BTreeSet<NodeId>) -> bool {
        holders.len() >= DESIRED_COPIES
            && architectures(state, holders).len() >= self.architecture_count
    }

    pub fn needs_copy(&self, state: &State, holders: &BTreeSet<NodeId>) -> bool {
        !self.has_enough_copies(state, holders) && !self.is_being_fetched
    }

    /// Returns the worker that should fetch the image next, after `failures` others have failed to.
    pub fn next_holder(
        &self,
        state: &State,
        holders: &BTreeSet<NodeId>,
        failures: usize,
    ) -> Option<NodeId> {
        let mut candidates = spare_candidates(state, self.spec, self.digest, holders);
        let covered = architectures(state, holders);
        let is_covered = |node: &&Node| covered.contains(&*node.description.arch);
        if holders.len() < DESIRED_COPIES {
            // The image is known to exist for these.
            candidates.sort_by_key(|node| !is_covered(node));
        } else {
            candidates.retain(|node| !is_covered(node));
        }
        candidates.get(failures % candidates.len().max(1)).map(|node| node.id)
    }
}

/// Returns the processor architectures of these nodes.
pub fn architectures<'a>(state: &'a State, nodes: &BTreeSet<NodeId>) -> BTreeSet<&'a str> {
    nodes.iter().filter_map(|id| Some(&*state.node(*id)?.description.arch)).collect()
}

/// Returns the workers that could run `spec` and are not among `holders`, in the order in which they become spares:
/// workers in other zones first, and otherwise by a hash.
fn spare_candidates<'a>(
    state: &'a State,
    spec: &TaskSpec,
    digest: &str,
    holders: &BTreeSet<NodeId>,
) -> Vec<&'a Node> {
    let zones: Vec<&String> = holders.iter().filter_map(|id| zone(state.node(*id)?)).collect();
    let is_suitable = |node: &&Node| {
        !holders.contains(&node.id)
            && fit::node_state_obstacle(node).is_none()
            && fit::constraint_obstacle(node, spec).is_none()
    };
    let seed = digest.bytes().fold(0, |hash, byte| mix(hash, byte.into()));
    let mut candidates: Vec<&Node> = state.nodes().filter(is_suitable).collect();
    candidates.sort_by_cached_key(|node| {
        (zone(node).is_some_and(|zone| zones.contains(&zone)), mix(seed, node.id.0))
    });
    candidates
}

fn zone(node: &Node) -> Option<&String> {
    node.spec.labels.get(ZONE_LABEL).or_else(|| node.description.labels.get(ZONE_LABEL))
}

/// Combines two numbers with the finalizer of SplitMix64. Unlike the standard hashers, it is the same in every release.
fn mix(a: u64, b: u64) -> u64 {
    let mut hash = a.rotate_left(32) ^ b.wrapping_add(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

/// The reasons to ask a worker for an image, from the strongest to the weakest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PeerRank {
    RanImage,
    Spare,
    /// The worker ran another version of the image, which probably shares layers with it.
    RanRepository,
    Other,
}

/// Returns the workers that `requester` should ask for `image` (`NAME@DIGEST`), the most likely holders first. `seed`
/// orders equally likely workers, which spreads the load.
pub fn likely_holders<'a>(
    state: &'a State,
    image: &str,
    requester: NodeId,
    seed: u64,
) -> Vec<&'a Node> {
    let digest = image.split_once('@').map_or("", |(_, digest)| digest);
    let rank_of = |container: &ContainerSpec| {
        if pinned_digest(container) == Some(digest) {
            Some(PeerRank::RanImage)
        } else {
            (repository(&container.image) == repository(image)).then_some(PeerRank::RanRepository)
        }
    };
    let mut ranks = BTreeMap::<NodeId, PeerRank>::new();
    let mut record = |node: NodeId, rank: PeerRank| {
        let best = ranks.entry(node).or_insert(rank);
        *best = rank.min(*best);
    };
    let is_related = |service: &&Service| {
        service.revisions.values().any(|revision| rank_of(&revision.task.container).is_some())
    };
    let services: Vec<&Service> = state.services().filter(is_related).collect();
    let tasks = services
        .iter()
        .flat_map(|service| state.tasks_of_service(service.id).map(move |task| (service, task)));
    let mut holders = BTreeSet::new();
    for (service, task) in tasks.take(MAX_EXAMINED_TASKS) {
        let has_image = task.status.state > ObservedState::Preparing
            && task.status.state != ObservedState::Rejected;
        let rank = task_container(service, task).and_then(rank_of).filter(|_| has_image);
        if let Some((node, rank)) = task.node.zip(rank) {
            record(node, rank);
            holders.extend((rank == PeerRank::RanImage).then_some(node));
        }
    }
    let mut specs = services.iter().filter_map(|service| service.task_spec(service.revision));
    if let Some(spec) = specs.find(|spec| pinned_digest(&spec.container) == Some(digest)) {
        let architecture = state.node(requester).map(|node| &node.description.arch);
        let mut spares = spare_candidates(state, spec, digest, &holders);
        spares.retain(|node| architecture.is_none_or(|wanted| node.description.arch == *wanted));
        spares.iter().take(SPARE_PEERS).for_each(|node| record(node.id, PeerRank::Spare));
    }
    let mut peers: Vec<&Node> =
        state.nodes().filter(|node| node.id != requester && can_serve_images(node)).collect();
    // Of the other workers, the oldest are the most likely to have received an archive.
    peers.sort_by_cached_key(|node| match ranks.get(&node.id) {
        Some(rank) => (*rank, mix(seed, node.id.0)),
        None => (PeerRank::Other, node.created_at_ms),
    });
    peers.truncate(MAX_PEERS);
    peers
}
