//! Parts that belong together because one task uses them. They share a home, their second copies share a node, and they
//! are taken over at once.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::fit::{self, Obstacle, Seeker, Supposed};
use cluster_model::spec::Disconnect;
use cluster_model::volume::PartName;
use cluster_model::volume::change::PartAt;
use cluster_model::{Node, State, TaskId};

use crate::volumes::parts_of;

#[derive(Clone, Debug, Default)]
pub struct Group {
    pub parts: Vec<PartAt>,
    /// Those that fill their slots and have these parts, or wait for them.
    pub tasks: Vec<TaskId>,
}

pub struct Groups(Vec<Group>);

impl Groups {
    /// Of all parts but those that nodes have for themselves.
    pub fn of(state: &State) -> Self {
        let mut places: BTreeMap<(&str, PartName), usize> = BTreeMap::new();
        let mut groups: Vec<Group> = Vec::new();
        for (name, volume) in state.volumes() {
            let parts = volume.parts.iter().filter(|(part, _)| !matches!(part, PartName::Node(_)));
            for (part, kept) in parts {
                places.insert((name, *part), groups.len());
                let at = PartAt { volume: name.to_owned(), part: *part, epoch: kept.epoch };
                groups.push(Group { parts: vec![at], tasks: Vec::new() });
            }
        }
        // Each group that was joined to another points there.
        let mut joined: Vec<usize> = (0..groups.len()).collect();
        let users = state.services().filter(|it| crate::scope::volumes(it).next().is_some());
        for service in users.filter(|service| !service.removed) {
            for task in state.tasks_of_service(service.id).filter(|task| task.fills_slot()) {
                let used = parts_of(state, service, task);
                let used = used.filter_map(|(volume, part, _)| places.get(&(volume, part)));
                let used: BTreeSet<usize> = used.map(|place| root(&joined, *place)).collect();
                let Some(&first) = used.first() else { continue };
                groups[first].tasks.push(task.id);
                for other in used.into_iter().skip(1) {
                    let Group { parts, tasks } = std::mem::take(&mut groups[other]);
                    groups[first].parts.extend(parts);
                    groups[first].tasks.extend(tasks);
                    joined[other] = first;
                }
            }
        }
        groups.retain(|group| !group.parts.is_empty());
        Self(groups)
    }

    pub fn all(&self) -> &[Group] {
        &self.0
    }

    pub fn with(&self, volume: &str, part: PartName) -> Option<&Group> {
        self.0.iter().find(|it| it.parts.iter().any(|at| at.volume == volume && at.part == part))
    }
}

fn root(joined: &[usize], mut place: usize) -> usize {
    while joined[place] != place {
        place = joined[place];
    }
    place
}

impl Group {
    /// Some service wants its tasks on a silent node to go on, so nothing stops them there.
    pub fn waits_for_home(&self, state: &State) -> bool {
        let services = self.tasks.iter().filter_map(|id| state.service(state.task(*id)?.service));
        services.into_iter().any(|service| service.spec.disconnect == Disconnect::Wait)
    }

    /// The state as if the group had no data yet, to ask where else its tasks could run.
    pub(crate) fn unbound(&self, state: &State) -> State {
        let mut unbound = state.clone();
        self.parts.iter().for_each(|at| unbound.forget_part(&at.volume, at.part));
        unbound
    }

    /// Whether its tasks could run on the node now.
    pub(crate) fn fits(&self, unbound: &State, node: &Node) -> bool {
        // Whose network a task uses follows the data, too.
        let is_none = |obstacle: Option<Obstacle>| {
            obstacle.is_none_or(|obstacle| obstacle == Obstacle::NoNetworkOwner)
        };
        fit::unusable(node).is_none()
            && self
                .seekers(unbound)
                .all(|it| is_none(fit::obstacle(unbound, node, it, Supposed::NOW)))
    }

    /// Whether their rules allow the node, whatever room it has now.
    pub(crate) fn admits(&self, state: &State, node: &Node) -> bool {
        self.seekers(state).all(|seeker| seeker.spec.placement.admits(node))
    }

    fn seekers<'a>(&'a self, state: &'a State) -> impl Iterator<Item = Seeker<'a>> {
        self.tasks.iter().filter_map(|id| {
            let task = state.task(*id)?;
            let spec = state.service(task.service)?.rules_of(task.revision)?;
            Some(Seeker { service: task.service, spec, task })
        })
    }
}
