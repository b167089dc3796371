//! Decides which volumes are shared between replicas and services. On a single host, all containers that mount a volume
//! see the same data, but in a cluster that must be configured.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::volume::PartScope;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;

use super::field::YamlField;
use super::{StackNotice, StackService};

/// Sets the sharing mode of new volumes. A volume that several services use has one directory for all tasks, on one
/// node. A volume that only one service uses has one directory for each replica, as databases require. Existing volumes
/// are not changed.
pub fn configure_sharing(
    selected: &[(&str, YamlField<'_>)],
    members: &mut [StackService],
    existing_volumes: &BTreeSet<String>,
) -> Vec<StackNotice> {
    // Maps each volume name to the services that mount it, each as `(service key, replica count)`.
    let mut users_by_volume: BTreeMap<String, Vec<(String, u32)>> = BTreeMap::new();
    for member in members.iter() {
        for mount in managed_volume_mounts(member) {
            let user = (member.key.clone(), member.spec.replicas);
            let entries = users_by_volume.entry(mount.source.clone()).or_default();
            if entries.last() != Some(&user) {
                entries.push(user);
            }
        }
    }
    add_colocation_affinities(members, &users_by_volume);
    users_by_volume.retain(|volume, _| !existing_volumes.contains(volume));
    let mut notices = Vec::new();
    let global_keys: BTreeSet<String> = members
        .iter()
        .filter(|member| member.is_global())
        .map(|member| member.key.clone())
        .collect();
    let fields: BTreeMap<&str, &YamlField<'_>> =
        selected.iter().map(|(key, field)| (*key, field)).collect();
    let mut shared = BTreeSet::new();
    for (volume, users) in users_by_volume {
        // A global service needs a separate instance of the volume on each node, so the volume cannot be shared.
        if users.iter().any(|(key, _)| global_keys.contains(key)) {
            continue;
        }
        if users.len() > 1 {
            shared.insert(volume.clone());
        }
        let Some((key, _)) = users.iter().find(|(_, replicas)| *replicas > 1) else { continue };
        // Replicas that need several nodes cannot share a volume, so their author expects separate data.
        let runs_apart = |member: &StackService| {
            let max_per_node = member.spec.task.as_ref().map_or(0, |task| task.max_per_node);
            member.key == *key && (1..member.spec.replicas).contains(&max_per_node)
        };
        if users.len() == 1 && members.iter().any(runs_apart) {
            continue;
        }
        let field = fields.get(key.as_str());
        let Some(field) = field.and_then(|field| field.get("volumes")) else { continue };
        let names: Vec<&str> = users.iter().map(|(key, _)| key.as_str()).collect();
        notices.push(field.notice(match names.len() {
            1 => format!(
                "each replica has data of its own in volume {volume}; `clusterctl volume create --per all {volume}` \
                 before the first deploy makes one that all share, on one node (not before `import docker --go`, \
                 which keeps a shared volume shared by itself)"
            ),
            _ => format!("{} share volume {volume}, and so run on one node", names.join(" and ")),
        }));
    }
    mark_shared(&shared, members);
    notices
}

/// Sets these volumes to be shared by all tasks from their creation on, so that replicas added later also see the data.
fn mark_shared(volumes: &BTreeSet<String>, members: &mut [StackService]) {
    let mounts = members.iter_mut().flat_map(|member| {
        let container = member.spec.task.as_mut().and_then(|task| task.container.as_mut());
        container.into_iter().flat_map(|container| &mut container.mounts)
    });
    let mounts = mounts.filter(|mount| volumes.contains(&mount.source));
    for spec in mounts.filter_map(|mount| mount.volume.as_mut()) {
        spec.per = PartScope::All.to_string();
    }
}

/// Adds affinities between services that are connected by shared volumes. A service that shares two volumes with
/// different services can run only on a node that has both.
fn add_colocation_affinities(
    members: &mut [StackService],
    users_by_volume: &BTreeMap<String, Vec<(String, u32)>>,
) {
    const MAX_WEIGHT: i32 = 100;
    /// Maximum number of affinities added to a service. More would not change the placement.
    const MAX_AFFINITIES: usize = 16;
    let shared = users_by_volume.values().filter(|users| users.len() > 1);
    let shared: Vec<BTreeSet<&str>> =
        shared.map(|users| users.iter().map(|(key, _)| key.as_str()).collect()).collect();
    // Each group is a set of services that are connected by shared volumes, with the number of these volumes.
    let mut groups: Vec<(BTreeSet<&str>, usize)> = Vec::new();
    for keys in shared {
        let (overlapping, others): (Vec<_>, Vec<_>) =
            groups.into_iter().partition(|(group, _)| !group.is_disjoint(&keys));
        let volume_count =
            1 + overlapping.iter().map(|(_, volume_count)| volume_count).sum::<usize>();
        let group = overlapping.into_iter().flat_map(|(group, _)| group).chain(keys).collect();
        groups = others;
        groups.push((group, volume_count));
    }
    let names: BTreeMap<String, String> =
        members.iter().map(|member| (member.key.clone(), member.spec.name.clone())).collect();
    // A group with only one volume needs no affinities, because the volume's node determines the placement.
    for (group, _) in groups.into_iter().filter(|(_, volume_count)| *volume_count > 1) {
        for member in members.iter_mut().filter(|member| group.contains(member.key.as_str())) {
            let others =
                group.iter().filter(|key| **key != member.key).filter_map(|key| names.get(*key));
            let affinities = others.take(MAX_AFFINITIES).map(|service| pb::Affinity {
                service: service.clone(),
                weight: MAX_WEIGHT,
                ..Default::default()
            });
            member.spec.task.get_or_insert_default().affinities.extend(affinities);
        }
    }
}

/// Returns the service's mounts of cluster-managed volumes, without volumes mounted from a file server.
fn managed_volume_mounts(member: &StackService) -> impl Iterator<Item = &pb::Mount> {
    let container = member.spec.task.as_ref().and_then(|task| task.container.as_ref());
    let mounts = container.into_iter().flat_map(|container| &container.mounts);
    mounts.filter(|mount| {
        mount.kind() == Kind::Volume
            && mount.volume.as_ref().is_some_and(|volume| volume.options.is_empty())
    })
}
