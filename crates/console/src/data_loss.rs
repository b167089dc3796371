//! Computes the data that the loss of a node would cost.

use std::cmp::Reverse;

use cluster_client::view::LossView;
use cluster_pb::control::v1::{Volume, VolumePart};
use cluster_pb::types::v1::Service;
use cluster_pb::types::v1::disconnect::Policy;
use cluster_pb::types::v1::mount::Kind;
use cluster_wire::states::{CopyStatus, HasState as _};

use crate::context::PageContext;
use crate::format;
use crate::html::{Icon, Status, Tone};
use crate::snapshot::{ServiceExt as _, part_name};

pub struct PartLoss<'a> {
    pub volume: &'a Volume,
    pub part: &'a VolumePart,
    pub loss: LossView,
    /// Whether a service that uses the volume has `--on-disconnect wait`, which rules out an automatic takeover.
    pub waits_for_home: bool,
}

impl<'a> PartLoss<'a> {
    pub fn new(context: &PageContext, volume: &'a Volume, part: &'a VolumePart) -> Self {
        let mut measured = part.clone();
        if let Some(copy) = &mut measured.second {
            let until = context
                .snapshot
                .copied_until
                .get(&part_name(volume, part))
                .filter(|(node, _)| *node == copy.node);
            copy.age_ms = until.map(|(_, until_ms)| context.now_ms.saturating_sub(*until_ms));
        }
        let mut specs =
            volume.services.iter().filter_map(|name| context.objects.service(name)?.spec.as_ref());
        let waits_for_home = specs.any(|spec| {
            spec.disconnect.is_some_and(|disconnect| disconnect.policy() == Policy::Wait)
        });
        Self { volume, part, loss: LossView::new(&measured, context.now_ms), waits_for_home }
    }

    /// Sorts the largest loss first. An unknown loss may be complete.
    pub fn severity(&self) -> Reverse<u64> {
        Reverse(match self.loss {
            LossView::SecondCopy { age_ms } | LossView::Backup { age_ms } => age_ms,
            LossView::Everything => u64::MAX,
            _ => u64::MAX - 1,
        })
    }

    pub fn is_unavailable(&self) -> bool {
        self.part.node_down || self.part.lost
    }

    pub fn takes_over_by_itself(&self) -> bool {
        let is_current = self
            .part
            .second
            .as_ref()
            .is_some_and(|copy| copy.is(CopyStatus::Current) && !copy.node_down);
        is_current && self.part.uncopied_companions.is_empty() && !self.waits_for_home
    }

    pub fn has_backup_problem(&self) -> bool {
        self.part.backups.as_ref().is_some_and(|backups| {
            backups.overdue || backups.backed_up.as_ref().is_some_and(|last| !last.error.is_empty())
        })
    }

    /// Returns the amount of the loss, and the way of recovery.
    pub fn describe(&self) -> (Status, &'static str) {
        let age = |tone, age_ms| Status::new(tone, format::duration_rounded_up(age_ms));
        match self.loss {
            LossView::SecondCopy { age_ms } if self.takes_over_by_itself() => {
                (age(Tone::Good, age_ms), "its second copy takes over by itself")
            }
            LossView::SecondCopy { age_ms } => {
                (age(Tone::Warn, age_ms), "its second copy does not take over by itself")
            }
            LossView::Backup { age_ms } if self.has_backup_problem() => {
                (age(Tone::Warn, age_ms), "its backups are behind")
            }
            LossView::Backup { age_ms } => {
                (age(Tone::Plain, age_ms).with_icon(Icon::Back), "it waits until you restore it")
            }
            LossView::Everything => {
                (Status::new(Tone::Bad, "Everything"), "it has neither a copy nor a backup")
            }
            _ if self.part.backups.as_ref().is_some_and(|backups| backups.may_be_on_node)
                && self
                    .part
                    .second
                    .as_ref()
                    .is_none_or(|copy| copy.node_down || copy.is(CopyStatus::Filling)) =>
            {
                (Status::new(Tone::Warn, "Unknown"), "its backups may be on the same server")
            }
            _ => (Status::new(Tone::Warn, "Unknown"), "the age of its copy is unknown"),
        }
    }
}

/// The data of branches is left out, because it is temporary.
pub fn all_parts(context: &PageContext) -> impl Iterator<Item = PartLoss<'_>> {
    let is_kept = |volume: &&Volume| {
        context.objects.branch(context.objects.stack_of_volume(&volume.name)).is_none()
    };
    context.objects.volumes.iter().filter(is_kept).flat_map(move |volume| {
        volume.parts.iter().map(move |part| PartLoss::new(context, volume, part))
    })
}

/// Returns the loss that the failure of each running node would cause, for each part. If the home is already down, the
/// node of the second copy has the only data.
pub fn losses_by_node(context: &PageContext) -> impl Iterator<Item = (&str, PartLoss<'_>)> {
    all_parts(context).filter_map(|loss| {
        if !loss.is_unavailable() {
            return Some((loss.part.node.as_str(), loss));
        }
        let copy = loss.part.second.as_ref().filter(|copy| !copy.node_down)?;
        let without_copy = VolumePart { second: None, ..loss.part.clone() };
        Some((
            copy.node.as_str(),
            PartLoss { loss: LossView::new(&without_copy, context.now_ms), ..loss },
        ))
    })
}

/// A volume with mount options, such as an NFS share, has no parts.
pub fn is_external(volume: &Volume) -> bool {
    volume.spec.as_ref().is_some_and(|spec| !spec.options.is_empty())
}

/// Returns whether the service writes to a bind mount or to an external volume, whose protection is unknown.
pub fn writes_to_bind(context: &PageContext, service: &Service) -> bool {
    let volumes = &context.objects.volumes;
    let is_external = |name: &String| {
        volumes
            .binary_search_by(|volume| volume.name.cmp(name))
            .is_ok_and(|index| is_external(&volumes[index]))
    };
    let mut writable = service
        .container()
        .into_iter()
        .flat_map(|container| &container.mounts)
        .filter(|mount| !mount.read_only);
    writable.any(|mount| {
        mount.kind() == Kind::Bind || mount.kind() == Kind::Volume && is_external(&mount.source)
    })
}

/// Returns the worst loss among a node's data, or `None` if it has no data. `bind_user` is a service that writes to a
/// bind mount there.
pub fn worst_loss(
    context: &PageContext,
    node: &str,
    bind_user: Option<&Service>,
) -> Option<(Status, String)> {
    describe_worst(
        losses_by_node(context)
            .filter(|(holder, _)| *holder == node)
            .map(|(_, loss)| loss)
            .min_by_key(PartLoss::severity)
            .as_ref(),
        bind_user,
    )
}

pub fn describe_worst(
    worst: Option<&PartLoss<'_>>,
    bind_user: Option<&Service>,
) -> Option<(Status, String)> {
    match bind_user.filter(|_| worst.is_none_or(|worst| worst.loss != LossView::Everything)) {
        Some(service) => Some((
            Status::new(Tone::Warn, "Unknown"),
            format!("{} writes to storage that the cluster does not manage.", service.name()),
        )),
        None => worst.map(|worst| {
            let (status, text) = worst.describe();
            (status, format!("{}: {text}.", part_name(worst.volume, worst.part)))
        }),
    }
}
