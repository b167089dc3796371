//! What is written in one command with a service: volumes that do not exist yet, new contents of its secrets
//! and configs, and its routes.

use std::collections::BTreeMap;

use cluster_model::command::{NewContent, NewVolume, ServiceChange, ServiceWrite};
use cluster_model::ingress::Routing;
use cluster_model::queue::Dependency;
use cluster_model::spec::Order;
use cluster_model::volume::protection::Protection;
use cluster_model::volume::{Per, VolumeSpec};
use cluster_model::{Reply, ServiceId, ServiceSpec, State};
use cluster_pb::types::v1 as types;
use cluster_wire::ingress::routing_from_pb;
use cluster_wire::spec::volume_spec_from_pb;
use cluster_wire::{Code, Failure};

use crate::api::control::volumes::btrfs;
use crate::context::Context;

/// Volumes by name, as the mounts of a request describe them, and whether they name a number of copies.
type VolumeSpecs = BTreeMap<String, (VolumeSpec, bool)>;

pub struct Needs {
    volumes: VolumeSpecs,
    pub contents: Vec<NewContent>,
    /// None: the routes stay as they are.
    routing: Option<Routing>,
}

impl Needs {
    pub fn of(
        spec: Option<&types::ServiceSpec>,
        routing: Option<types::Routing>,
    ) -> Result<Self, Failure> {
        let routing = routing.map(routing_from_pb).transpose()?;
        Ok(Self { volumes: volumes_of(spec)?, contents: Vec::new(), routing })
    }
}

fn volumes_of(spec: Option<&types::ServiceSpec>) -> Result<VolumeSpecs, Failure> {
    let container = spec.and_then(|spec| spec.task.as_ref()?.container.as_ref());
    let mounts = container.into_iter().flat_map(|container| &container.mounts);
    let mut wanted = VolumeSpecs::new();
    for (place, mount) in mounts.enumerate() {
        let Some(volume) = &mount.volume else { continue };
        let spec = volume_spec_from_pb(volume.clone()).map_err(|error| {
            Failure::invalid_field(format!("mounts[{place}].{}", error.field), error.problem)
        })?;
        let names_copies = volume.protection.as_ref().is_some_and(|asked| asked.copies > 0);
        wanted.insert(mount.source.clone(), (spec, names_copies));
    }
    Ok(wanted)
}

/// Proposes a service together with what it needs.
pub async fn propose(
    context: &Context,
    write: ServiceWrite,
    needs: Needs,
) -> Result<(u64, Reply), Failure> {
    let write = context.raft.look(|view| {
        refuse_mismatch(&view.state, &needs.volumes)?;
        let write = with_needs(&view.state, write, needs);
        admit_new_volumes(&view.state, &write.volumes).map(|()| write)
    })?;
    context.propose(write.into()).await
}

/// Queues a service together with the volumes that it needs; returns the version of the queued change.
pub async fn queue(
    context: &Context,
    write: ServiceWrite,
    needs: Needs,
    after: Vec<Dependency>,
) -> Result<u64, Failure> {
    let id = write.change.id();
    let (index, _) = propose(context, ServiceWrite { after: Some(after), ..write }, needs).await?;
    tracing::info!(service_id = %id, index, "change of a service queued");
    Ok(index)
}

/// Adds the volumes, contents and routes of a request to its write.
pub fn with_needs(state: &State, write: ServiceWrite, needs: Needs) -> ServiceWrite {
    // This manager may be behind the one from which the client read the service.
    let may_have_routes = matches!(&write.change, ServiceChange::Update { id, version, .. }
        if state.service(*id).is_none_or(|it| it.routed.is_some() || it.version < *version));
    let routing = needs.routing.filter(|routing| may_have_routes || *routing != Routing::default());
    let volumes = new_volumes(state, write.change.spec(), needs.volumes);
    ServiceWrite { volumes, contents: needs.contents, routing, ..write }
}

fn new_volumes(state: &State, spec: &ServiceSpec, mut wanted: VolumeSpecs) -> Vec<NewVolume> {
    let mut volumes: Vec<NewVolume> = Vec::new();
    for name in spec.task.volumes() {
        if volumes.iter().any(|new| new.name == name) {
            continue;
        }
        let (mut volume, names_copies) = wanted.remove(name).unwrap_or_default();
        if spec.mode.is_global() && volume.per.is_none() && !volume.is_mounted() {
            volume.per = Some(Per::Node);
        }
        let spec = volume.completed(state.data_settings(), names_copies);
        volumes.push(NewVolume { name: name.to_owned(), spec });
    }
    volumes
}

/// Checks only the volumes that do not exist yet, because `apply` leaves the others as they are.
fn admit_new_volumes(state: &State, volumes: &[NewVolume]) -> Result<(), Failure> {
    let mut new = volumes.iter().filter(|new| state.volume(&new.name).is_none());
    new.try_for_each(|new| btrfs::admit(state, &new.name, &new.spec))
}

/// An existing volume must match what the mount describes.
fn refuse_mismatch(state: &State, wanted: &VolumeSpecs) -> Result<(), Failure> {
    for (name, (spec, _)) in wanted {
        let message = match state.volume(name) {
            None if state.is_plain_volume(name) => "was made by an earlier release".to_owned(),
            Some(volume) if volume.spec.per != spec.per && spec.per.is_some() => {
                let per = volume.spec.per.unwrap_or(Per::Slot);
                format!("is there already, with per={per}")
            }
            // One that has grown is more than what was described, and not less.
            Some(volume) if spec.size_bytes > volume.spec.size_bytes => {
                "is there already, with another size".to_owned()
            }
            Some(volume) if volume.spec.options != spec.options => {
                "is there already, with other options".to_owned()
            }
            Some(volume) if lacks(&volume.spec.protection, &spec.protection) => {
                let how = format!("`clusterctl volume update {name}` adds that");
                format!("is there already, without these copies, snapshots or backups ({how})")
            }
            _ => continue,
        };
        let message = format!("volume `{name}` {message}: leave that out, or use another name");
        return Err(Failure::new(Code::InvalidField, message));
    }
    Ok(())
}

fn lacks(kept: &Protection, asked: &Protection) -> bool {
    asked.second_copy && !kept.second_copy
        || asked.snapshots.is_some_and(|asked| asked > 0) && kept.snapshots_kept() == 0
        || asked.backup_every_ms > 0 && kept.backup_every_ms == 0
}

/// Warns a user who asked for old and new tasks side by side, where a volume forbids that.
pub fn order_warning(state: &State, id: ServiceId) -> Option<String> {
    let service = state.service(id)?;
    let update = &service.spec.update;
    let beside = update.order == Order::StartFirst || update.canary > 0;
    (beside && state.writes_alone(service)).then(|| {
        format!(
            "service {}: each task is stopped before the next one starts, because both would write the same \
             volume",
            service.spec.name
        )
    })
}

/// A rollback must not silently put an empty folder in the place of a removed volume.
pub fn refuse_lost_volumes(state: &State, id: ServiceId, to: Option<u32>) -> Result<(), Failure> {
    let target = state.service(id).filter(|service| !service.spec.mode.is_global());
    let found = target.and_then(|service| {
        let to = to.or(service.previous)?;
        Some((to, service.task_spec(to)?))
    });
    let Some((revision, spec)) = found else { return Ok(()) };
    let mut lost = spec.volumes().filter(|name| state.volume(name).is_none());
    let Some(name) = lost.find(|name| !state.is_plain_volume(name)) else { return Ok(()) };
    let message = format!(
        "revision {revision} used volume `{name}`, which is gone with its data; to begin with an empty one, \
         run `clusterctl volume create {name}`, with --per and --size as it had them, and roll back again"
    );
    Err(Failure::new(Code::NotNow, message))
}
