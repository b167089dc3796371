//! What happens when a container exits by itself: which services are jobs, and which others may exit. This is decided
//! after all services are read, since one may wait for another to complete.

use std::collections::BTreeSet;

use cluster_pb::types::v1::restart_policy::Condition;

use super::part::Part;
use super::{Notice, StackService, deploy};

/// `members` has the same order as `chosen`.
pub fn decide(
    chosen: &[(&str, Part<'_>)],
    members: &mut [StackService],
    notices: &mut Vec<Notice>,
) {
    let dependencies = members.iter().flat_map(|member| &member.after);
    let awaited: BTreeSet<String> = dependencies.map(|dependency| dependency.on.clone()).collect();
    for ((key, part), member) in chosen.iter().zip(members) {
        let is_awaited = awaited.contains(*key);
        let serves =
            is_awaited || part.get("healthcheck").is_some() || !member.spec.ports.is_empty();
        let is_job = member.is_job();
        // It waits to be scaled up, as those of swarm-cronjob do; a job has to run at least once.
        let is_idle = member.spec.replicas == 0 && !member.is_global();
        let restart = member.spec.task.get_or_insert_default().restart.get_or_insert_default();
        match restart.condition() {
            Condition::OnFailure => {}
            // Jobs do not start again after they have done their work.
            _ if is_job => restart.condition = Condition::None.into(),
            // A service that is never restarted is a job, unless it serves others, as a database for tests does.
            Condition::None if !serves && !is_idle => deploy::end(&mut member.spec),
            // The file was written for one machine, where a successful exit is final. Swarm would restart it for ever.
            Condition::Unspecified if part.get("deploy").is_none() => {
                restart.condition = Condition::OnFailure.into();
            }
            _ => {}
        }
        if member.is_job() && !member.spec.ports.is_empty() {
            member.spec.ports.clear();
            let ports = part.get("ports").unwrap_or_else(|| part.clone());
            let effect = "not published: the service has an end, which others wait for";
            notices.push(ports.notice(effect));
        }
    }
}
