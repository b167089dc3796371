//! A node for a task without a look at all of them: nodes are known by how many tasks they have, so the
//! best for a task with no special wishes is mostly the first or one of the first. It finds the node
//! that a ranking of all would find, or none; debug builds compare.
//!
//! Once a group of a pass needed all nodes, the groups after it have them, too.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::ops::Bound;

use cluster_model::ClusterVersion;
use cluster_model::fit;
use cluster_model::spec::{Strategy, TaskSpec};
use cluster_model::{Node, NodeId, Service, State, Task};

use super::candidate::Candidate;
use super::history::{self, Shunned};
use super::rank::{Past, Ranking, Score, siblings, strategy};
use super::spread::{NodeChoice, choose};
use super::{Group, Placer};
use crate::draft::Draft;
use crate::{Ids, checks};

/// For more tasks it pays to rank all nodes once; where constraints refuse many of them, it pays sooner.
const TASKS_MAX: usize = 128;
const CONSTRAINED_TASKS_MAX: usize = 16;
/// So does it for services that are on many nodes already.
const REPLICAS_MAX: u32 = 128;

/// How many of the emptiest nodes are looked at before all nodes are ranked. It decides what a pass
/// costs, and never which node a task gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Looks {
    /// For one task. Where so many nodes do not do, all have to be ranked.
    pub of_task: usize,
    /// For a group: where the emptiest nodes take nothing, each task looks at them again.
    pub of_group: usize,
}

impl Default for Looks {
    fn default() -> Self {
        Self { of_task: 256, of_group: 4096 }
    }
}

/// Only the number of tasks separates the group's good nodes from its better ones.
pub(super) fn suits(state: &State, group: &Group<'_>) -> bool {
    let placement = &group.spec.placement;
    let small = |service: &Service| service.replicas() <= REPLICAS_MAX;
    let most = match placement.constraints.is_empty() {
        true => TASKS_MAX,
        false => CONSTRAINED_TASKS_MAX,
    };
    group.tasks.len() <= most
        && state.service(group.service).is_some_and(small)
        && placement.spread_over.is_empty()
        && placement.affinities.is_empty()
        && !fit::has_extras(group.spec)
        && group.spec.min_worker_version() == ClusterVersion::V0_1
        && !group.spec.uses_volumes()
        && group.tasks.iter().all(|task| task.extras.target.is_none())
        && strategy(state, group.spec) == Strategy::Spread
}

/// The nodes that take tasks by how many they have, as far as anybody looked; with what they got since.
pub(super) struct Emptiest<'a> {
    seen: Vec<Candidate<'a>>,
    order: BTreeSet<Seen>,
    /// The last one seen, which mostly gets a task at once: only then it is put in order.
    latest: Option<Seen>,
    /// The others have what they had at first. None of them comes before one that was seen in the same
    /// walk.
    others: Peekable<Box<dyn Iterator<Item = (&'a Node, u32)> + 'a>>,
    view: &'a State,
    looks_of_task: usize,
}

/// In the order in which nodes are looked at.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Seen {
    tasks: u32,
    node: NodeId,
    /// Among those that were seen.
    place: usize,
}

impl<'a> Emptiest<'a> {
    pub fn of(view: &'a State, looks_of_task: usize) -> Self {
        let others: Box<dyn Iterator<Item = (&'a Node, u32)> + 'a> = Box::new(view.nodes_by_load());
        Self {
            seen: Vec::new(),
            order: BTreeSet::new(),
            latest: None,
            others: others.peekable(),
            view,
            looks_of_task,
        }
    }

    /// The nodes that were looked at, which are forgotten.
    pub fn take(&mut self) -> Vec<Candidate<'a>> {
        self.order.clear();
        self.latest = None;
        std::mem::take(&mut self.seen)
    }

    /// The one that comes after another, or the first.
    fn after(&mut self, last: Option<Seen>) -> Option<Seen> {
        self.order.extend(self.latest.take());
        let next = match last {
            Some(last) => self.order.range((Bound::Excluded(last), Bound::Unbounded)).next(),
            None => self.order.first(),
        };
        let next = next.copied();
        let sooner = |other: &(&Node, u32)| {
            next.is_none_or(|next| (other.1, other.0.id) < (next.tasks, next.node))
        };
        let Some((node, tasks)) = self.others.next_if(sooner) else { return next };
        let seen = Seen { tasks, node: node.id, place: self.seen.len() };
        self.seen.push(Candidate::usable(node, self.view.usage(node.id)));
        self.latest = Some(seen);
        Some(seen)
    }

    fn give(&mut self, seen: Seen, spec: &TaskSpec) {
        self.seen[seen.place].take(spec);
        if self.latest.take_if(|latest| *latest == seen).is_none() {
            self.order.remove(&seen);
        }
        self.order.insert(Seen { tasks: seen.tasks + 1, ..seen });
    }
}

/// The nodes that have tasks of the service, with how many.
type Crowd = BTreeMap<NodeId, u32>;

enum First {
    Is(Seen),
    None,
    /// It takes too many looks to decide.
    TooFar,
}

impl<'a> Placer<'a> {
    /// Places the first tasks of a group; returns how many. The next one, if there is one, needs a look
    /// at all nodes.
    pub(super) fn place_lightly(&mut self, group: &Group<'a>) -> usize {
        let mut crowd = Crowd::new();
        let past = siblings(self.draft.state(), group, self.now_ms, |node| {
            *crowd.entry(node).or_default() += 1;
        });
        let mut looks = 0;
        for (done, task) in group.tasks.iter().enumerate() {
            if self.is_full() {
                self.placed.bounded = true;
                return done;
            }
            if looks >= self.looks.of_group {
                return done;
            }
            let found = self.emptiest(group, task, &crowd, &past, &mut looks);
            let Some(seen) = found else { return done };
            if checks::are_on() {
                self.check(group, task, seen.node);
            }
            self.emptiest.give(seen, group.spec);
            *crowd.entry(seen.node).or_default() += 1;
            self.assign(group, task, seen.node);
        }
        group.tasks.len()
    }

    fn emptiest(
        &mut self,
        group: &Group<'a>,
        task: &Task,
        crowd: &Crowd,
        past: &Past,
        looks: &mut usize,
    ) -> Option<Seen> {
        let shunned = match past.history {
            true => history::shunned(self.draft.state(), task, self.now_ms),
            false => Shunned::default(),
        };
        let Shunned { rejected, failed } = &shunned;
        let last = |node| rejected.contains(&node) || past.failing.contains(&node);
        let found = self.emptiest.first(group.spec, crowd, looks, |node| match () {
            () if last(node) => NodeChoice::Pass,
            () if failed.contains(&node) => NodeChoice::Reluctantly,
            () => NodeChoice::Take,
        });
        match found {
            First::Is(seen) => return Some(seen),
            First::TooFar => return None,
            First::None if rejected.is_empty() && past.failing.is_empty() => return None,
            First::None => {}
        }
        let found =
            self.emptiest.first(group.spec, crowd, looks, |node| match failed.contains(&node) {
                true => NodeChoice::Reluctantly,
                false => NodeChoice::Take,
            });
        match found {
            First::Is(seen) => Some(seen),
            First::TooFar | First::None => None,
        }
    }

    /// A ranking of all nodes, with all that was decided written down, comes to the same.
    fn check(&mut self, group: &Group<'a>, task: &'a Task, node: NodeId) {
        let state = self.draft.preview();
        let (mut draft, mut ids) = (Draft::new(&state, self.now_ms), Ids::new(0));
        let mut placer = Placer::new(&state, &mut draft, 0, &mut ids, self.looks);
        placer.know_nodes();
        let (nodes, classes) = (&placer.nodes, &mut placer.classes);
        let mut ranking = Ranking::of(&state, group, nodes, classes, self.now_ms);
        let best = placer.best(group, task, &mut ranking);
        let best = best.map(|place| placer.nodes[place].node.id);
        debug_assert_eq!(best, Some(node), "the best node for task {}", task.id);
    }
}

impl Emptiest<'_> {
    /// The first node with room that is taken. Counts the nodes it looks at.
    fn first(
        &mut self,
        spec: &TaskSpec,
        crowd: &Crowd,
        looks: &mut usize,
        ask: impl Fn(NodeId) -> NodeChoice,
    ) -> First {
        let (mut last, mut near, mut cut) = (None, 0, false);
        let is_encrypted = self.view.is_encrypted(spec);
        // Whatever they hold, nodes without a task of the service come before those with one, which
        // are needed only where the walk came to its end.
        let mut with = None;
        let best_first = std::iter::from_fn(|| {
            loop {
                let (seen, has) = if let Some(with) = &mut with {
                    Iterator::next(with)?
                } else if let Some(seen) = self.after(last) {
                    *looks += 1;
                    near += 1;
                    cut = near > self.looks_of_task;
                    if cut {
                        return None;
                    }
                    last = Some(seen);
                    if crowd.contains_key(&seen.node) {
                        continue;
                    }
                    (seen, 0)
                } else {
                    with = Some(self.crowded(crowd).into_iter());
                    continue;
                };
                if self.takes(seen, spec, is_encrypted) {
                    return Some((Score::spread(has, seen.tasks), seen));
                }
            }
        });
        let found = choose(best_first, &mut Vec::new(), |seen: Seen| ask(seen.node));
        match found {
            _ if cut => First::TooFar,
            Some((_, seen)) => First::Is(seen),
            None => First::None,
        }
    }

    /// Once all were seen: the nodes that have tasks of the service, with how many, the best first.
    fn crowded(&self, crowd: &Crowd) -> Vec<(Seen, u32)> {
        let known = self.order.iter().filter_map(|seen| Some((*seen, *crowd.get(&seen.node)?)));
        let mut with: Vec<(Seen, u32)> = known.collect();
        with.sort_unstable_by_key(|(seen, has)| (*has, *seen));
        with
    }

    fn takes(&self, seen: Seen, spec: &TaskSpec, is_encrypted: bool) -> bool {
        let candidate = &self.seen[seen.place];
        fit::unmet(candidate.node, spec).is_none()
            && candidate.room(spec).is_none()
            && (!is_encrypted || candidate.node.description.worker.encryption.is_some())
    }
}
