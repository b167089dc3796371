//! Decides which services are jobs, and which other services may exit without a restart. This runs after all services
//! are parsed, because the decision for one service depends on the `depends_on` entries of the others.

use std::collections::BTreeSet;

use cluster_pb::types::v1::restart_policy::Condition;

use super::field::YamlField;
use super::{StackNotice, StackService, deploy};

/// Marks jobs and sets the default restart policies. `selected` has the key and YAML definition of each enabled
/// service, and `members` has the parsed services in the same order.
pub fn apply_exit_policies(
    selected: &[(&str, YamlField<'_>)],
    members: &mut [StackService],
    notices: &mut Vec<StackNotice>,
) {
    let dependencies = members.iter().flat_map(|member| &member.dependencies);
    let depended_on: BTreeSet<String> =
        dependencies.map(|dependency| dependency.service.clone()).collect();
    for ((key, field), member) in selected.iter().zip(members) {
        let has_dependents = depended_on.contains(*key);
        let is_server =
            has_dependents || field.get("healthcheck").is_some() || !member.spec.ports.is_empty();
        let is_job = member.is_job();
        // A service with no replicas waits to be scaled up, as with swarm-cronjob. It cannot become a job, because a
        // job runs at least once.
        let is_scaled_to_zero = member.spec.replicas == 0 && !member.is_global();
        let restart = member.spec.task.get_or_insert_default().restart.get_or_insert_default();
        match restart.condition() {
            Condition::OnFailure => {}
            // Jobs are not restarted after they complete.
            _ if is_job => restart.condition = Condition::None.into(),
            // A service that is never restarted is a job, unless it is a server, such as a test database.
            Condition::None if !is_server && !is_scaled_to_zero => {
                deploy::convert_to_job(&mut member.spec)
            }
            // A service without `deploy` was written for a single host, where a successful exit is final. So it is
            // restarted only on failure, whereas Swarm's default would restart it forever.
            Condition::Unspecified if field.get("deploy").is_none() => {
                restart.condition = Condition::OnFailure.into();
            }
            _ => {}
        }
        if member.is_job() && !member.spec.ports.is_empty() {
            member.spec.ports.clear();
            let ports = field.get("ports").unwrap_or_else(|| field.clone());
            let message = "not published: the service is a job, which runs to completion";
            notices.push(ports.notice(message));
        }
    }
}
