//! Volumes of services with several replicas. On one machine they all have the same data.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::volume::Per;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;

use super::part::Part;
use super::{Notice, StackService};

/// Replicas whose data other services use get one folder for all, on one node. Replicas that are alone with their data
/// get one folder each, as databases need. Existing volumes stay as they are.
pub fn decide(
    chosen: &[(&str, Part<'_>)],
    members: &mut [StackService],
    present: &BTreeSet<String>,
) -> Vec<Notice> {
    let mut users: BTreeMap<String, Vec<(String, u32)>> = BTreeMap::new();
    for member in members.iter() {
        for mount in own_volumes(member) {
            let user = (member.key.clone(), member.spec.replicas);
            let known = users.entry(mount.source.clone()).or_default();
            if known.last() != Some(&user) {
                known.push(user);
            }
        }
    }
    stay_together(members, &users);
    users.retain(|volume, _| !present.contains(volume));
    let mut notices = Vec::new();
    let global: BTreeSet<String> =
        members.iter().filter(|it| it.is_global()).map(|it| it.key.clone()).collect();
    let parts: BTreeMap<&str, &Part<'_>> = chosen.iter().map(|(key, part)| (*key, part)).collect();
    let mut shared = BTreeSet::new();
    for (volume, users) in users {
        // Global services use the part on each task's node.
        if users.iter().any(|(key, _)| global.contains(key)) {
            continue;
        }
        if users.len() > 1 {
            shared.insert(volume.clone());
        }
        let Some((key, _)) = users.iter().find(|(_, replicas)| *replicas > 1) else { continue };
        let part = parts.get(key.as_str());
        let Some(part) = part.and_then(|part| part.get("volumes")) else { continue };
        let names: Vec<&str> = users.iter().map(|(key, _)| key.as_str()).collect();
        notices.push(part.notice(match names.len() {
            1 => format!(
                "each replica has data of its own in volume {volume}; `clusterctl volume create --per all {volume}` \
                 before the first deploy makes one that all share, on one node (not before `import docker --go`, \
                 which keeps a shared volume shared by itself)"
            ),
            _ => format!("{} share volume {volume}, and so run on one node", names.join(" and ")),
        }));
    }
    share(&shared, members);
    notices
}

/// Makes each volume one folder for all, from the beginning: replicas that are added later find the data, too.
fn share(volumes: &BTreeSet<String>, members: &mut [StackService]) {
    let mounts = members.iter_mut().flat_map(|member| {
        let container = member.spec.task.as_mut().and_then(|task| task.container.as_mut());
        container.into_iter().flat_map(|container| &mut container.mounts)
    });
    let mounts = mounts.filter(|mount| volumes.contains(&mount.source));
    for spec in mounts.filter_map(|mount| mount.volume.as_mut()) {
        spec.per = Per::All.to_string();
    }
}

/// A service that shares two volumes, each with another service, can run only where both volumes are.
fn stay_together(members: &mut [StackService], users: &BTreeMap<String, Vec<(String, u32)>>) {
    const STRONGEST: i32 = 100;
    /// More affinities would not change the placement.
    const NEAR_MAX: usize = 16;
    let shared = users.values().filter(|users| users.len() > 1);
    let shared: Vec<BTreeSet<&str>> =
        shared.map(|users| users.iter().map(|(key, _)| key.as_str()).collect()).collect();
    let mut groups: Vec<(BTreeSet<&str>, usize)> = Vec::new();
    for keys in shared {
        let (joined, others): (Vec<_>, Vec<_>) =
            groups.into_iter().partition(|(group, _)| !group.is_disjoint(&keys));
        let volumes = 1 + joined.iter().map(|(_, volumes)| volumes).sum::<usize>();
        let group = joined.into_iter().flat_map(|(group, _)| group).chain(keys).collect();
        groups = others;
        groups.push((group, volumes));
    }
    let names: BTreeMap<String, String> =
        members.iter().map(|member| (member.key.clone(), member.spec.name.clone())).collect();
    // With one volume, its node decides.
    for (group, _) in groups.into_iter().filter(|(_, volumes)| *volumes > 1) {
        for member in members.iter_mut().filter(|member| group.contains(member.key.as_str())) {
            let others =
                group.iter().filter(|key| **key != member.key).filter_map(|key| names.get(*key));
            let near = others.take(NEAR_MAX).map(|service| pb::Affinity {
                service: service.clone(),
                weight: STRONGEST,
                ..Default::default()
            });
            member.spec.task.get_or_insert_default().affinities.extend(near);
        }
    }
}

/// Without volumes that are mounted from a server.
fn own_volumes(member: &StackService) -> impl Iterator<Item = &pb::Mount> {
    let container = member.spec.task.as_ref().and_then(|task| task.container.as_ref());
    let mounts = container.into_iter().flat_map(|container| &container.mounts);
    mounts.filter(|mount| {
        mount.kind() == Kind::Volume
            && mount.volume.as_ref().is_some_and(|volume| volume.options.is_empty())
    })
}
