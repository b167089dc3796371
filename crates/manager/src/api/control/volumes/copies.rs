//! Takeovers that users ask for, and rollbacks that include the data.

use cluster_model::volume::change::{DataChange, PartAt};
use cluster_model::volume::copies::Cause;
use cluster_model::volume::restoring::{ASIDE_MS, AsideCause};
use cluster_model::{Command, Reply, RolloutKind, ServiceId, apply};
use cluster_pb::control::v1 as pb;
use cluster_planner::data::group::Groups;
use cluster_planner::data::{parts_to_take_over, snapshots_to_go_back, volumes_without_snapshots};
use cluster_wire::{Code, Failure};

use super::{change, node_name, part_at, protection};
use crate::api::control::service::refuse_lost_volumes;
use crate::context::Context;
use crate::ids::mint;

pub async fn take_over_volume(
    context: &Context,
    request: pb::TakeOverVolumeRequest,
) -> Result<pb::TakeOverVolumeResponse, Failure> {
    let state = context.read(false).await?.state;
    let (at, part) = part_at(&state, &request.volume, &request.part)?;
    let not_now = |why: &str| Failure::new(Code::NotNow, format!("{at} {why}"));
    let second = part.second.as_ref().ok_or_else(|| {
        not_now("has no second copy; `clusterctl volume restore` brings a backup back")
    })?;
    let groups = Groups::of(&state);
    let group = groups.with(&at.volume, at.part).ok_or_else(|| not_now("has no second copy"))?;
    let parts = parts_to_take_over(&state, group, part);
    let parts = parts.map_err(|why| not_now(&format!("stays where it is: {why}")))?;
    let cause = match request.home_is_off {
        _ if second.home_failed && !state.is_away(part) => Cause::Failed,
        true => Cause::Off,
        false => Cause::Down,
    };
    let answer = pb::TakeOverVolumeResponse {
        parts: parts.iter().map(PartAt::to_string).collect(),
        node: node_name(&state, second.node),
    };
    // Another order would begin the waiting anew.
    let is_ordered = second.takeover.as_ref().is_some_and(|takeover| {
        (takeover.cause == cause || takeover.cause == Cause::Off)
            && takeover.accepts_loss >= request.accept_loss
    });
    if !is_ordered {
        let accepts_loss = request.accept_loss;
        change(context, DataChange::OrderTakeover { parts, cause, accepts_loss }).await?;
        tracing::info!(part = %at, ?cause, accepts_loss, "a second copy is to take over");
    }
    Ok(answer)
}

pub async fn roll_back_data(
    context: &Context,
    request: pb::RollBackDataRequest,
) -> Result<pb::RollBackDataResponse, Failure> {
    let id: ServiceId = request.id.parse().map_err(|error| Failure::invalid_field("id", error))?;
    let view = context.read(false).await?;
    let service =
        view.state.service(id).ok_or_else(|| Failure::not_found("service", &request.id))?;
    let not_now = |why: String| Failure::new(Code::NotNow, why).about_service().about_service();
    // After an automatic rollback there is none before, and only the data is left to go back.
    let went_back = service.rollout.as_ref().filter(|it| it.kind == RolloutKind::Rollback);
    let before = service.previous.or(went_back.map(|rollback| rollback.to));
    let to = Some(request.to).filter(|to| *to != 0).or(before);
    let name = &service.spec.name;
    let to = to.ok_or_else(|| not_now(format!("service `{name}` has no earlier revision")))?;
    refuse_lost_volumes(&view.state, id, Some(to))?;
    let going = snapshots_to_go_back(&view.state, service, to).map_err(not_now)?;
    let mut unchanged_volumes = volumes_without_snapshots(&view.state, service, to);
    unchanged_volumes.retain(|name| going.iter().all(|(at, _)| at.volume != *name));
    let (ticket, at_ms) = (mint(), context.clock.now_ms());
    let parts = going.iter().map(|(at, snapshot)| (at.clone(), snapshot.number)).collect();
    let version = request.version;
    let change = match going.windows(2).any(|pair| pair[0].0.volume != pair[1].0.volume) {
        true => DataChange::RollBackSets { id, version, to, parts, ticket },
        false => DataChange::RollBack { id, version, to, parts, ticket },
    };
    let command = Command::ChangeData { change: change.clone(), at_ms };
    // Tried here also before the real one: only so is it known what will be set aside.
    let mut after = view.state.clone();
    apply(&mut after, view.applied_index + 1, &command).reply?;
    let parts = going.iter().map(|(at, snapshot)| {
        let part = after.volume(&at.volume).and_then(|volume| volume.parts.get(&at.part));
        let set_aside = part.and_then(|part| {
            Some(pb::SetAside {
                number: part.restore.as_ref()?.sets_aside,
                node: node_name(&after, part.home),
                at_ms,
                until_ms: at_ms + ASIDE_MS,
                cause: AsideCause::Rollback.to_string(),
            })
        });
        let snapshot = Some(protection::snapshot(snapshot));
        pb::RolledBackPart { part: at.to_string(), snapshot, set_aside }
    });
    let parts = parts.collect();
    let version = match request.dry_run {
        true => version,
        // A service that already has the revision keeps its version, which is then older than the log index.
        false => match Box::pin(context.change_data(change)).await? {
            (_, Reply::Service { version, .. }) => version,
            (index, _) => index,
        },
    };
    Ok(pb::RollBackDataResponse { version, revision: to, parts, ticket, unchanged_volumes })
}
