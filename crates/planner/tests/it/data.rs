//! What tasks write into volumes: of each part a log of numbered writes, a copy of it on each node that has one.

use std::collections::BTreeMap;

use cluster_model::volume::moving::Copied;
use cluster_model::volume::{PartCopy, PartName};
use cluster_model::{Command, NodeId, Observed, State, Task};

#[derive(Clone, Default)]
pub struct Disks {
    copies: BTreeMap<(NodeId, PartCopy), u64>,
    /// The last write of each part that somebody was told of.
    written: BTreeMap<(u64, PartName), u64>,
    /// No copy gets to another node.
    pub cut_off: bool,
    /// None gets to this one.
    pub refuses: Option<NodeId>,
    /// Data is put back or taken over at any moment, so writes may be missing.
    pub is_unchecked: bool,
}

impl Disks {
    /// The containers of a node write, each into its own copy, which must have all that was written before.
    pub fn write(&mut self, state: &State, node: NodeId) {
        let runs = |task: &&Task| task.status.state == Observed::Running && task.holds_resources();
        for task in state.tasks_of_node(node).filter(runs) {
            for (name, volume, part, kept) in state.parts_of_task(task) {
                assert!(kept.written, "{name}/{part} is taken for new: {task:?}");
                assert_eq!(kept.home, node, "{name}/{part} is written away from home: {task:?}");
                let copy =
                    self.copies.entry((node, volume.copy(name, part, kept.epoch))).or_default();
                let last = self.written.entry((volume.id, part)).or_default();
                assert!(self.is_unchecked || copy == last, "{name}/{part} lacks writes: {task:?}");
                (*copy, *last) = (*copy + 1, *last + 1);
            }
        }
    }

    /// What a node does for volumes beside running tasks; nothing gets to those that are `away`.
    pub fn work(
        &mut self,
        state: &State,
        node: NodeId,
        away: &[NodeId],
        at_ms: u64,
    ) -> Option<Command> {
        let mut copied = Vec::new();
        for sending in state.sendings(node).filter(|sent| !away.contains(&sent.transfer.to)) {
            let copy = |epoch| sending.of.copy(sending.volume, sending.name, epoch);
            let content = self.copies.get(&(node, copy(sending.part.epoch))).copied().unwrap_or(0);
            let (to, epoch) = (sending.transfer.to, sending.transfer.epoch);
            self.copies.insert((to, copy(epoch)), content);
            let fails = self.cut_off || self.refuses == Some(to);
            copied.push(Copied {
                ticket: sending.transfer.ticket,
                last: sending.last,
                error: fails.then(|| "no way".to_owned()),
            });
        }
        let own = state.discards().filter(|(of, _)| *of == node);
        let discarded: Vec<PartCopy> = own.map(|(_, copy)| copy.clone()).collect();
        for copy in &discarded {
            self.copies.remove(&(node, copy.clone()));
        }
        let idle = copied.is_empty() && discarded.is_empty();
        (!idle).then_some(Command::RecordVolumes { node, copied, discarded, at_ms })
    }

    /// Data was put back or taken over, which these disks do not follow.
    pub fn begin_anew(&mut self) {
        self.copies.clear();
        self.written.clear();
    }

    /// An operator gave the data up.
    pub fn follow(&mut self, state: &State) {
        self.written.retain(|(id, part), _| {
            let volume = state.volumes().find(|(_, volume)| volume.id == *id);
            volume.is_some_and(|(_, volume)| volume.parts.contains_key(part))
        });
    }
}
