//! Applies the claims and admissions of [`crate::node_instance`].

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply};
use crate::event::{Event, EventDetail, EventKind};
use crate::id::NodeId;
use crate::node_instance::{InstanceChange, InstanceClaim, InstanceStep};
use crate::volume::copies::CopyState;

impl ApplyContext<'_> {
    pub(super) fn change_instance(
        &mut self,
        change: &InstanceChange,
    ) -> Result<ApplyReply, ApplyError> {
        let mut node = self.existing_node(change.node)?.clone();
        if node.instance.id != change.admitted {
            return Err(ApplyError::NotNow(format!("{} has restarted meanwhile", node.name)));
        }
        let mut note = None;
        match &change.step {
            InstanceStep::Claim { id, .. } if node.instance.has_refused(*id) => {}
            InstanceStep::Claim { id, address } => {
                let address = address.clone();
                node.instance.claim = Some(InstanceClaim { id: *id, address, refused_at_ms: None });
            }
            InstanceStep::Refuse { id } => {
                let is_open = node.instance.open_claim() == Some(*id);
                if let Some(claim) = node.instance.claim.as_mut().filter(|_| is_open) {
                    claim.refused_at_ms = Some(change.at_ms);
                    note = Some(format!(
                        "a second server with its identity, at {}, was refused",
                        claim.address
                    ));
                }
            }
            InstanceStep::Admit { id, .. } if node.instance.has_refused(*id) => {
                return Err(ApplyError::NotNow(format!("another server is {}", node.name)));
            }
            InstanceStep::Admit { id, has_older_disk } => {
                node.instance.id = *id;
                node.instance.claim.take_if(|claim| claim.refused_at_ms.is_none());
                if *has_older_disk {
                    self.mark_second_copies_late(node.id, change.at_ms);
                    note = Some(
                        "its disk is older than at its last start, as after a restore from a snapshot; \
                         volumes without a second copy have their older data"
                            .to_owned(),
                    );
                }
            }
        }
        if let Some(text) = note {
            let detail = EventDetail::Noted { text: text.into() };
            let event = Event::new(change.at_ms, EventKind::Node, &node.name, detail);
            self.record_event(Event { node: node.name.clone(), ..event });
        }
        self.write_node(node);
        Ok(ApplyReply::Done)
    }

    /// Keeps the second copies on a node from taking over until their homes report them as current again.
    fn mark_second_copies_late(&mut self, node: NodeId, at_ms: u64) {
        let mut parts = Vec::new();
        for (volume_name, volume) in self.state.volumes() {
            for (name, part) in &volume.parts {
                if part.second.iter().any(|copy| copy.node == node && copy.is_consistent()) {
                    parts.push((volume_name.to_owned(), *name));
                }
            }
        }
        for (volume, name) in parts {
            self.edit_part(&volume, name, |part| {
                if let Some(second) = &mut part.second {
                    second.takeover.take_if(|takeover| !takeover.accepts_loss);
                    (second.state, second.since_ms) = (CopyState::Late { as_of_ms: None }, at_ms);
                }
            });
        }
    }
}
