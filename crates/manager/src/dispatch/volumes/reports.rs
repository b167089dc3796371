//! What a worker says of second copies, snapshots, backups and restores, as changes of the state. Only news from the node
//! that has the work counts: workers repeat themselves.

use cluster_model::volume::backups::Backup;
use cluster_model::volume::change::{DataChange, PartChange};
use cluster_model::volume::copies::{CopyState, SecondCopy};
use cluster_model::volume::restoring::Snapshot;
use cluster_model::{NodeId, State};
use cluster_pb::dispatcher::v1 as pb;

use super::NodeVolumes;
use super::protection::Named;

/// Of a worker's words in the state.
const TEXT_MAX: usize = 500;
/// Of a part in the state; volumes keep fewer.
const SNAPSHOTS_MAX: usize = 32;

pub(super) fn changes(
    state: &State,
    node: NodeId,
    volumes: &NodeVolumes,
    report: &pb::VolumeReport,
    now_ms: u64,
) -> Vec<DataChange> {
    let mut changes = Vec::new();
    for part in volumes.parts(state).take_while(|_| state.has_had_protection()) {
        let is_home = part.kept.home == node;
        let shipped = part.kept.replicas().map(|replica| shipped(replica, report, now_ms));
        let of_home = shipped.chain([snapshots(part, report, now_ms)]);
        let of_any =
            [ready(part, node, report), opened(part, node, report), finished(part, node, report)];
        let news = of_home.filter(|_| is_home).chain(of_any).flatten();
        changes
            .extend(news.map(|it| DataChange::of_part(part.name, part.part, part.kept.epoch, it)));
    }
    changes
}

fn text(said: &str) -> Option<String> {
    (!said.is_empty()).then(|| said.chars().take(TEXT_MAX).collect())
}

fn shipped(second: &SecondCopy, report: &pb::VolumeReport, now_ms: u64) -> Option<PartChange> {
    let is_it = |shipped: &&pb::ShippedPart| shipped.ticket == second.ticket;
    let shipped = report.shipped.iter().find(is_it)?;
    let state = match shipped.state() {
        pb::shipped_part::State::Filling => CopyState::Filling,
        pb::shipped_part::State::Current => CopyState::Current,
        pb::shipped_part::State::Late => {
            let is_known = shipped.age_ms > 0;
            CopyState::Late { as_of_ms: is_known.then(|| now_ms.saturating_sub(shipped.age_ms)) }
        }
    };
    let (trouble, home_failed) = (text(&shipped.trouble), shipped.home_failed);
    let is_news = (second.state_after(state), &trouble, home_failed)
        != (second.state, &second.trouble, second.home_failed);
    is_news.then_some(PartChange::Shipped { ticket: second.ticket, state, trouble, home_failed })
}

fn snapshots(part: Named<'_>, report: &pb::VolumeReport, now_ms: u64) -> Option<PartChange> {
    let told = report.snapshots.iter().find(|told| told.copy == part.copy(part.kept.epoch))?;
    let known = &part.kept.snapshots;
    let kept = told.snapshots.iter().take(SNAPSHOTS_MAX).filter_map(|told| {
        known.iter().find(|known| known.number == told.number).cloned().or_else(|| {
            Some(Snapshot {
                number: told.number,
                at_ms: now_ms.saturating_sub(told.age_ms),
                service: told.service_id.parse().ok()?,
                of_revision: told.of_revision,
                before_revision: told.before_revision,
            })
        })
    });
    let kept: Vec<Snapshot> = kept.collect();
    (kept != *known).then_some(PartChange::Snapshots { kept, for_room: told.for_room })
}

fn ready(part: Named<'_>, node: NodeId, report: &pb::VolumeReport) -> Option<PartChange> {
    let second = part.kept.second.as_ref().filter(|second| second.node == node)?;
    let order = second.takeover.as_ref().filter(|takeover| !takeover.ready)?.order;
    // Parts that are taken over together have one order.
    let is_it = |it: &&pb::ReadyPart| it.takeover == order && it.copy == part.copy(second.epoch);
    let ready = report.ready.iter().find(is_it)?;
    Some(PartChange::Ready { order, is_late: ready.late, error: text(&ready.error) })
}

fn opened(part: Named<'_>, node: NodeId, report: &pb::VolumeReport) -> Option<PartChange> {
    let run =
        part.kept.backups.run.as_ref().filter(|run| run.node == node && run.awaits_repository)?;
    let opened = report.finished.iter().find(|it| it.ticket == run.opening_ticket())?;
    Some(match text(&opened.error) {
        None => PartChange::RepositoryOpened { ticket: run.ticket },
        error => PartChange::Finished { ticket: run.ticket, error, backup: None },
    })
}

fn finished(part: Named<'_>, node: NodeId, report: &pb::VolumeReport) -> Option<PartChange> {
    let run = part.kept.backups.run.iter().filter(|run| run.node == node).map(|run| run.ticket);
    let restore = part.kept.restore.iter().filter(|it| it.node == Some(node) && !it.set.is_staged);
    let mut tickets = run.chain(restore.map(|restore| restore.ticket));
    let finished =
        tickets.find_map(|ticket| report.finished.iter().find(|it| it.ticket == ticket))?;
    let backup = finished.backup.as_ref().and_then(|made| {
        let method = made.method.parse().ok()?;
        Some(Backup { id: text(&made.id)?, at_ms: 0, bytes: made.bytes, method })
    });
    Some(PartChange::Finished { ticket: finished.ticket, error: text(&finished.error), backup })
}
