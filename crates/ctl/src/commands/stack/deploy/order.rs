//! What the change of a service has to wait for. Values in, values out.

use std::collections::BTreeMap;

use cluster_compose::stack::{StackService, Until};
use cluster_pb::control::v1::Dependency;
use cluster_pb::control::v1::dependency::Condition;
use cluster_pb::types::v1 as pb;

use crate::commands::stack::present::Present;
use crate::commands::stack::routes::is_in_the_way;

/// A service that a deploy has sent, and that is not as it should be yet.
#[derive(Clone, Copy)]
pub struct Unfinished {
    /// Of the deploy's write; 0 if nothing had to be written.
    pub version: u64,
    pub is_queued: bool,
}

/// Its `depends_on` among the unfinished services, by key: later restarts of a service affect no other.
///
/// Also the queued services that it must not overtake: one whose port or route it takes over, and one with the same volume, since
/// a volume belongs to the first service that mounts it.
pub fn dependencies<'a>(
    member: &StackService,
    candidates: impl Iterator<Item = &'a StackService>,
    present: &Present,
    unfinished: &BTreeMap<String, Unfinished>,
) -> Vec<Dependency> {
    let on = |other: &StackService| {
        let Unfinished { version, is_queued } = *unfinished.get(&other.key)?;
        let declared = member.after.iter().find(|dependency| dependency.on == other.key);
        let (condition, is_required) = match declared {
            Some(dependency) => (condition(dependency.until), dependency.is_required),
            None if is_queued && must_follow(member, other, present) => (Condition::Written, false),
            None => return None,
        };
        Some(Dependency {
            service: other.spec.name.clone(),
            condition: condition.into(),
            optional: !is_required,
            since: version,
        })
    };
    candidates.filter_map(on).collect()
}

pub fn condition(until: Until) -> Condition {
    match until {
        Until::Started => Condition::Started,
        Until::Healthy => Condition::Healthy,
        Until::Completed => Condition::Completed,
    }
}

fn must_follow(member: &StackService, other: &StackService, present: &Present) -> bool {
    let holder = present.service(&other.spec.name);
    if holder.is_some_and(|holder| is_in_the_way(holder, member)) {
        return true;
    }
    let before = holder.and_then(|service| service.spec.as_ref());
    let takes_port = before.is_some_and(|before| {
        ports(&member.spec).any(|port| ports(before).any(|held| held == port))
    });
    takes_port || volumes(&member.spec).any(|name| volumes(&other.spec).any(|it| it == name))
}

fn ports(spec: &pb::ServiceSpec) -> impl Iterator<Item = u32> {
    let of_hosts = spec.task.iter().flat_map(|task| &task.host_ports);
    spec.ports.iter().chain(of_hosts).map(|port| port.published).filter(|port| *port > 0)
}

fn volumes(spec: &pb::ServiceSpec) -> impl Iterator<Item = &str> {
    let container = spec.task.iter().flat_map(|task| &task.container);
    let mounts = container.flat_map(|container| &container.mounts);
    mounts.filter(|mount| mount.kind() == pb::mount::Kind::Volume).map(|mount| &*mount.source)
}
