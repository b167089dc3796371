//! Forecasts which second copies would leave their nodes.

use cluster_model::volume::change::PartAt;
use cluster_model::{Availability, NodeId, State};

use crate::data::group::{Group, Groups};
use crate::data::{find, with_copies_planned};

/// A second copy that has to leave its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyMove {
    pub part: PartAt,
    pub from: NodeId,
    /// `None` if the copy stays on a drained node, because no other node can take it now.
    pub to: Option<NodeId>,
}

pub(super) fn moves(state: &State, now_ms: u64) -> Vec<CopyMove> {
    if !state.has_had_protection() {
        return Vec::new();
    }
    let second_node = |at: &PartAt| Some(find(state, at)?.1.second.as_ref()?.node);
    let groups = Groups::of(state);
    let has_copy = |group: &&Group| group.parts.iter().any(|at| second_node(at).is_some());
    let copied: Vec<&Group> = groups.all().iter().filter(has_copy).collect();
    let planned = with_copies_planned(state, &copied, now_ms.into());
    let copy_move = |at: &PartAt| {
        let from = second_node(at)?;
        let (_, part) = find(&planned, at)?;
        let target = part.replacement.as_ref().or(part.second.as_ref())?.node;
        let to = (target != from).then_some(target);
        let is_drained = state.node(from)?.spec.availability == Availability::Drain;
        (to.is_some() || is_drained).then(|| CopyMove { part: at.clone(), from, to })
    };
    copied.iter().flat_map(|group| &group.parts).filter_map(copy_move).collect()
}
