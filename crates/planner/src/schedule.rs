//! The scheduler: nodes for tasks that have none, group by group of identical tasks.
//!
//! Groups come by priority. A group is filtered once against all nodes, then each task takes the
//! best node in which only the taken one's score changes: nodes + tasks x log nodes. A small group
//! without special wishes takes the emptiest nodes without a look at the others (`light`). Later groups
//! see in the candidates what nodes got; it is written to the pass's state only for groups that look at
//! other tasks there. The rules of fit are `apply`'s own; a placement may still be refused when the
//! state has moved on.
//!
//! A task that finds no room first waits for room that is about to be free anyway (`claim`), then
//! takes it from tasks of lower priority (`preempt`), else says why it waits (`words`). A task that lacks only
//! another service on the node of its data has that one come (`call`).

mod call;
mod candidate;
mod claim;
mod classes;
mod history;
mod inspect;
mod light;
mod preempt;
mod rank;
mod spread;
mod words;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cluster_model::fit::{self, Coming, Seeker, Supposed};
use cluster_model::task::PendingReason;
use cluster_model::{Change, NodeId, ServiceId, State, Task, TaskId, TaskSpec};

use self::words::Explanation;
use crate::budget::Budgets;
use crate::draft::Draft;
use crate::restart::delay::holds_back;
use crate::{Ids, Note};

use candidate::Candidate;
use classes::Classes;
use history::Shunned;
use light::Emptiest;
use preempt::Preemption;
use rank::{Ranking, place_of};
use spread::NodeChoice;

pub use light::Looks;

pub(crate) use claim::name;
pub(crate) use inspect::{Inspection, RankedNode, failed_before, inspect, inspect_with, objection};
pub(crate) use words::{Tally, bytes, cores};

/// What one run of the scheduler has to say beside what it decided.
#[derive(Default)]
pub(crate) struct Placed {
    /// Services whose tasks got nodes.
    pub services: BTreeSet<ServiceId>,
    pub notes: Vec<Note>,
    /// Tasks were left for the next pass.
    pub bounded: bool,
    /// Tasks got nodes after it was written why others got none, which may be another reason by now.
    pub overtaken: bool,
}

/// Pending tasks of one revision of one service.
struct Group<'a> {
    service: ServiceId,
    revision: u32,
    priority: u8,
    spec: &'a TaskSpec,
    tasks: Vec<&'a Task>,
    /// A task that is looked at as if it had no node yet.
    except: Option<TaskId>,
}

impl<'a> Group<'a> {
    fn seeker(&self, task: &'a Task) -> Seeker<'a> {
        Seeker { service: self.service, spec: self.spec, task }
    }

    /// What holds of the task's nodes holds of those of its equals: none belongs to it.
    fn is_free(&self, task: &Task) -> bool {
        task.extras.target.is_none() && !self.spec.uses_volumes()
    }

    fn coming(&self) -> Coming<'a> {
        Coming { service: self.service, spec: self.spec }
    }
}

/// Decides on at most `room` changes. `is_settled`: nobody but the scheduler has anything to change.
pub(crate) fn plan(
    draft: &mut Draft,
    room: usize,
    ids: &mut Ids,
    looks: Looks,
    is_settled: bool,
) -> Placed {
    draft.write();
    let view = draft.state().clone();
    let (held, groups) = groups(&view, draft.now_ms());
    if held.is_empty() && groups.is_empty() {
        return Placed::default();
    }
    let mut placer = Placer::new(&view, draft, room, ids, looks);
    placer.is_settled = is_settled;
    for task in held {
        placer.explain(task, &Explanation::new(PendingReason::Backoff, words::HELD));
    }
    for mut group in groups {
        // Those that may take no room from others get none that their siblings took, and those that can go
        // to one node only come before their siblings have filled it.
        let keeps_data = group.spec.uses_volumes();
        let has_home = |task| {
            let seeker = Seeker { service: group.service, spec: group.spec, task };
            keeps_data && fit::only_node(&view, seeker).is_some()
        };
        group.tasks.sort_unstable_by_key(|task| {
            (!preempt::may(task), !has_home(task), task.slot, task.id)
        });
        placer.place(&group);
        if placer.placed.bounded {
            break;
        }
    }
    placer.placed
}

/// Tasks that are not to be placed yet, and the others in groups: the highest priority first, then
/// the service that waits longest, so that one that keeps asking cannot starve it, and its newest
/// revision first, so that failing tasks of an old one do not take the room of what replaces them.
fn groups(state: &State, now_ms: u64) -> (Vec<&Task>, Vec<Group<'_>>) {
    let waiting = state.unassigned_tasks().filter(|task| task.fills_slot());
    let (held, waiting): (Vec<&Task>, Vec<&Task>) =
        waiting.partition(|task| holds_back(state, task, now_ms));
    let mut oldest: BTreeMap<ServiceId, u64> = BTreeMap::new();
    let mut groups: BTreeMap<(ServiceId, u32), Vec<&Task>> = BTreeMap::new();
    // Tasks that were made together follow each other.
    for alike in waiting.chunk_by(|a, b| (a.service, a.revision) == (b.service, b.revision)) {
        let (service, revision) = (alike[0].service, alike[0].revision);
        groups.entry((service, revision)).or_default().extend_from_slice(alike);
        let first_ms = alike.iter().map(|task| task.created_at_ms).min().unwrap_or(u64::MAX);
        let oldest = oldest.entry(service).or_insert(first_ms);
        *oldest = first_ms.min(*oldest);
    }
    let mut groups: Vec<Group<'_>> = groups
        .into_iter()
        .filter_map(|((service, revision), tasks)| {
            let owner = state.service(service)?;
            let spec = owner.rules_of(revision)?;
            Some(Group {
                service,
                revision,
                priority: owner.spec.priority,
                spec,
                tasks,
                except: None,
            })
        })
        .collect();
    groups.sort_unstable_by_key(|group| {
        let oldest = oldest.get(&group.service).copied();
        (Reverse(group.priority), oldest, group.service, Reverse(group.revision))
    });
    (held, groups)
}

/// No node can take the task, not even when all that is being stopped has ended, and its data has arrived.
pub(crate) fn is_hopeless(state: &State, task: &Task) -> bool {
    let spec = state.service(task.service).and_then(|service| service.rules_of(task.revision));
    let Some(spec) = spec else { return true };
    let seeker = Seeker { service: task.service, spec, task };
    state.closed_volume(seeker).is_none()
        && !state
            .nodes()
            .any(|node| fit::obstacle(state, node, seeker, Supposed::STOPPED).is_none())
}

/// One run over all groups.
struct Placer<'a> {
    /// As it was at the start: nodes, services and waiting tasks do not change meanwhile.
    view: &'a State,
    draft: &'a mut Draft,
    now_ms: u64,
    /// Changes the draft may have.
    most: usize,
    ids: &'a mut Ids,
    /// All nodes, once a group needed them; see [`Placer::know_nodes`].
    nodes: Vec<Candidate<'a>>,
    /// Those that were looked at before.
    emptiest: Emptiest<'a>,
    classes: Classes<'a>,
    budgets: Budgets,
    victims_left: usize,
    /// See [`plan`].
    is_settled: bool,
    looks: Looks,
    placed: Placed,
}

impl<'a> Placer<'a> {
    fn new(
        view: &'a State,
        draft: &'a mut Draft,
        room: usize,
        ids: &'a mut Ids,
        looks: Looks,
    ) -> Self {
        Self {
            view,
            now_ms: draft.now_ms(),
            most: draft.changes().len().saturating_add(room),
            draft,
            ids,
            nodes: Vec::new(),
            emptiest: Emptiest::of(view, looks.of_task),
            classes: Classes::default(),
            budgets: Budgets::default(),
            victims_left: preempt::VICTIMS_MAX,
            is_settled: true,
            looks,
            placed: Placed::default(),
        }
    }

    /// Looks at all nodes, unless that was done already.
    fn know_nodes(&mut self) {
        if self.nodes.is_empty() {
            let nodes = self.view.nodes_in_use();
            self.nodes = nodes.map(|(node, usage)| Candidate::new(node, usage)).collect();
            for known in self.emptiest.take() {
                if let Some(place) = place_of(&self.nodes, known.node.id) {
                    self.nodes[place] = known;
                }
            }
        }
    }

    fn place(&mut self, group: &Group<'a>) {
        let placement = &group.spec.placement;
        // A volume that is new is where the first of them goes.
        let one_by_one = fit::has_extras(group.spec)
            || fit::counts_addresses(self.view, group.spec)
            || self.view.uses_volume_objects(group.spec);
        // These look at where other tasks are by now.
        let knows_tasks = one_by_one || !placement.affinities.is_empty();
        if knows_tasks || self.placed.services.contains(&group.service) {
            self.draft.write();
        }
        // What was promised to tasks that wait is known to candidates alone.
        let lightly = self.nodes.is_empty() && light::suits(self.view, group);
        let placed = if lightly { self.place_lightly(group) } else { 0 };
        let rest = &group.tasks[placed..];
        if rest.is_empty() || self.placed.bounded {
            return;
        }
        self.know_nodes();
        if placed > 0 {
            self.draft.write();
        }
        let mut ranking = None;
        // Siblings that went to their only nodes are not in the state yet.
        let mut is_behind = false;
        let mut waiting = Vec::new();
        for task in rest {
            if self.is_full() {
                self.placed.bounded = true;
                return;
            }
            let only = fit::only_node(self.draft.state(), group.seeker(task));
            let place = if let Some(node) = only {
                let place = self.targeted(group, task, node);
                if place.is_some() {
                    // The old one does not know what this node has now.
                    ranking = None;
                    is_behind = true;
                }
                place
            } else {
                if std::mem::take(&mut is_behind) {
                    self.draft.write();
                }
                let ranking = ranking.get_or_insert_with(|| {
                    let classes = &mut self.classes;
                    Ranking::of(self.draft.state(), group, &self.nodes, classes, self.now_ms)
                });
                self.best(group, task, ranking)
            };
            let Some(place) = place else {
                waiting.push(*task);
                continue;
            };
            self.assign(group, task, self.nodes[place].node.id);
            // What is beside CPU and memory is read from the state.
            if one_by_one {
                self.draft.write();
            }
        }
        if !waiting.is_empty() {
            self.draft.write();
            self.wait(group, &waiting);
        }
    }

    fn assign(&mut self, group: &Group<'a>, task: &Task, node: NodeId) {
        self.placed.services.insert(group.service);
        self.placed.overtaken |= !self.placed.notes.is_empty();
        self.draft.decide(Change::Assign { task: task.id, node });
    }

    /// The only node that will do.
    fn targeted(&mut self, group: &Group<'a>, task: &'a Task, node: NodeId) -> Option<usize> {
        let place = place_of(&self.nodes, node)?;
        let candidate = &mut self.nodes[place];
        if candidate.obstacle(self.draft.state(), group.seeker(task)).is_some() {
            return None;
        }
        candidate.take(group.spec);
        Some(place)
    }

    /// The best of the nodes. Where this slot could not start, or the service keeps failing, is
    /// tried when nothing else is left.
    fn best(
        &mut self,
        group: &Group<'a>,
        task: &'a Task,
        ranking: &mut Ranking<'a>,
    ) -> Option<usize> {
        // Without any history there is none of the slot.
        let shunned = match ranking.history {
            true => history::shunned(self.draft.state(), task, self.now_ms),
            false => Shunned::default(),
        };
        let own = self.own_places(group, task);
        for place in &own {
            ranking.restore(*place, &self.nodes[*place]);
        }
        let failing = std::mem::take(&mut ranking.failing);
        let (state, nodes) = (self.draft.state(), &self.nodes);
        let ask = |place: usize, last: bool, Shunned { rejected, failed }: &Shunned| {
            let node = nodes[place].node.id;
            if !last && (rejected.contains(&node) || failing.contains(&node)) {
                return NodeChoice::Pass;
            }
            match nodes[place].extras(state, group.seeker(task)) {
                Some(_) if own.contains(&place) => NodeChoice::Pass,
                Some(_) => NodeChoice::Drop,
                None if failed.contains(&node) => NodeChoice::Reluctantly,
                None => NodeChoice::Take,
            }
        };
        let mut found = ranking.find(&mut |place| ask(place, false, &shunned));
        if found.is_none() && !(shunned.rejected.is_empty() && failing.is_empty()) {
            found = ranking.find(&mut |place| ask(place, true, &shunned));
        }
        ranking.failing = failing;
        let place = found?.place();
        self.nodes[place].take(group.spec);
        ranking.placed(place, &self.nodes[place]);
        Some(place)
    }

    /// Nodes on which something of the task's own slot is alive: with a bound of tasks per node
    /// these may be right for it and wrong for its siblings.
    fn own_places(&self, group: &Group<'a>, task: &Task) -> Vec<usize> {
        if group.spec.placement.max_per_node == 0 {
            return Vec::new();
        }
        self.draft
            .state()
            .tasks_of_slot(task.service, task.slot)
            .filter(|other| other.holds_resources())
            .filter_map(|other| place_of(&self.nodes, other.node?))
            .collect()
    }

    /// What becomes of a group's tasks that found no node.
    fn wait(&mut self, group: &Group<'a>, waiting: &[&'a Task]) {
        let mut why: Option<Explanation> = None;
        let mut preemption = None;
        let mut hopeless = false;
        let mut unplaced = 0;
        for task in waiting {
            // What does not help one does not help its equals.
            let alike = group.is_free(task) && group.spec.placement.max_per_node == 0;
            let promised = if hopeless && alike {
                None
            } else {
                let for_data = self
                    .call(group, task)
                    .map(|text| Explanation::new(PendingReason::Volume, text));
                for_data.or_else(|| {
                    let claimed = self.claim(group, task).or_else(|| {
                        let preemption =
                            preemption.get_or_insert_with(|| Preemption::new(self, group));
                        self.preempt(group, task, preemption)
                    });
                    claimed.map(|text| Explanation::new(PendingReason::Resources, text))
                })
            };
            if self.placed.bounded {
                break;
            }
            if let Some(message) = promised {
                // Room was promised: what the others lack may be something else now.
                why = None;
                self.explain(task, &message);
                continue;
            }
            hopeless |= alike;
            unplaced += 1;
            let message = match &why {
                Some(why) if group.is_free(task) => why.clone(),
                _ => words::nowhere(self.draft.state(), group.seeker(task), &self.nodes),
            };
            self.explain(task, &message);
            why = Some(message);
        }
        if let Some(why) = why.filter(|_| unplaced > 0) {
            let service = group.service;
            self.placed.notes.push(Note::Unplaced { service, tasks: unplaced, why: why.message });
        }
    }

    /// Only what the task does not already say is written.
    fn explain(&mut self, task: &Task, why: &Explanation) {
        if task.status.details.message.as_ref().is_some_and(|stored| why.is_equivalent_to(stored)) {
            return;
        }
        if self.is_full() {
            self.placed.bounded = true;
            return;
        }
        self.draft.decide(Change::Explain {
            task: task.id,
            reason: why.reason,
            message: why.message.clone(),
        });
    }

    fn is_full(&self) -> bool {
        self.draft.changes().len() >= self.most
    }
}
