//! Moves of data that come to nothing: one of the two nodes is down, or the other one cannot run the tasks that have the
//! data.
//!
//! With a node that is down nobody copies anything, and the connection between the workers may take a quarter of an hour
//! to say so. What may not begin with such nodes does not go on with them either: everything stays at home, and a drain
//! tries again, elsewhere if need be. Data that is only brought into the cluster waits: it is on one node alone.

mod together;

use std::collections::BTreeMap;

use cluster_model::fit::{Coming, Seeker};
use cluster_model::volume::PartName;
use cluster_model::volume::moving::Copied;
use cluster_model::volume::protection::Form;
use cluster_model::{Command, NodeId, State};

use crate::schedule;
pub use together::{companions, outcomes_to_record};

/// What a sending worker would say of the moves that cannot go on; one command for each such worker.
pub fn stranded(state: &State, now_ms: u64) -> Vec<Command> {
    let mut copied: BTreeMap<NodeId, Vec<Copied>> = BTreeMap::new();
    for (.., part, transfer) in state.transfers().filter(|(.., to)| to.source.is_none()) {
        let down = [transfer.to, part.home].into_iter().find(|node| state.is_down(*node));
        let Some(node) = down.and_then(|down| state.node(down)) else { continue };
        let error = Some(format!("node {} went down before all of it was copied", node.name));
        let (ticket, last) = (transfer.ticket, transfer.closed);
        copied.entry(part.home).or_default().push(Copied { ticket, last, error });
    }
    let record = |(node, copied)| Command::RecordVolumes {
        node,
        copied,
        discarded: Vec::new(),
        at_ms: now_ms,
    };
    copied.into_iter().map(record).collect()
}

/// Why the tasks that have a part could not go on where it is to go; none when they can.
pub fn objection(state: &State, volume: &str, part: PartName, to: NodeId) -> Option<String> {
    let (kept, node) = (state.volume(volume)?.parts.get(&part)?, state.node(to)?);
    if node.description.worker.lacks_btrfs
        && state.volume(volume)?.next_form(kept) == Some(Form::Btrfs)
    {
        return Some(format!("{} cannot use btrfs, which this data needs", node.name));
    }
    let mut coming = Vec::new();
    for task in state.followers(kept, to) {
        let service = state.service(task.service);
        let Some(spec) = service.and_then(|service| service.rules_of(task.revision)) else {
            continue;
        };
        // As if nobody had its data yet.
        let mut unbound = state.clone();
        let parts = state.parts_of_task(task);
        parts.for_each(|(volume, _, part, _)| unbound.forget_part(volume, part));
        let seeker = Seeker { service: task.service, spec, task };
        if let Some(why) = schedule::objection(&unbound, node, seeker, &coming) {
            return Some(format!(
                "{} cannot take {}: {why}",
                node.name,
                schedule::name(state, task)
            ));
        }
        coming.push(Coming { service: task.service, spec });
    }
    None
}
