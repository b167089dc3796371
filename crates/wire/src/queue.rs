//! Converts queued service changes and their dependencies to and from protobuf.

use cluster_model::command::ServiceChange;
use cluster_model::deploy_record::DeployRecord;
use cluster_model::queue::{DependencyCondition, QueuedChange, ServiceDependency};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::dependency::Condition as PbCondition;

use crate::DecodeError;
use crate::spec::field_error;

pub fn dependencies_from_pb(
    dependencies: Vec<pb::Dependency>,
) -> Result<Vec<ServiceDependency>, DecodeError> {
    let decode = |(index, dependency): (usize, pb::Dependency)| {
        let condition = match PbCondition::try_from(dependency.condition) {
            Ok(PbCondition::Written) => DependencyCondition::Written,
            Ok(PbCondition::Unspecified | PbCondition::Started) => DependencyCondition::Started,
            Ok(PbCondition::Healthy) => DependencyCondition::Healthy,
            Ok(PbCondition::Completed) => DependencyCondition::Completed,
            Err(_) => {
                let problem = "is unknown; use WRITTEN, STARTED, HEALTHY or COMPLETED";
                return Err(field_error(format!("after[{index}].condition"), problem));
            }
        };
        let pb::Dependency { service, optional, since, .. } = dependency;
        Ok(ServiceDependency { service, condition, is_required: !optional, since })
    };
    dependencies.into_iter().enumerate().map(decode).collect()
}

pub fn dependency_to_pb(dependency: &ServiceDependency) -> pb::Dependency {
    let condition = match dependency.condition {
        DependencyCondition::Written => PbCondition::Written,
        DependencyCondition::Started => PbCondition::Started,
        DependencyCondition::Healthy => PbCondition::Healthy,
        DependencyCondition::Completed => PbCondition::Completed,
    };
    pb::Dependency {
        service: dependency.service.clone(),
        condition: condition.into(),
        optional: !dependency.is_required,
        since: dependency.since,
    }
}

/// Converts a queued change to protobuf. `pending` are its unmet dependencies, which only the planner can determine.
pub fn queued_change_to_pb<'a>(
    queued: &QueuedChange,
    pending: impl Iterator<Item = &'a ServiceDependency>,
) -> pb::QueuedChange {
    pb::QueuedChange {
        service: queued.name().to_owned(),
        service_id: queued.change.id().to_string(),
        version: queued.version,
        queued_at_ms: queued.queued_at_ms,
        creates: matches!(queued.change, ServiceChange::Create { .. }),
        stack: queued.change.spec().stack_name().unwrap_or_default().to_owned(),
        waits_for: pending.map(dependency_to_pb).collect(),
        failure: queued.failure.as_deref().unwrap_or_default().to_owned(),
        deploy_started_ms: DeployRecord::from_labels(&queued.change.spec().labels)
            .map_or(0, |record| record.started_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_round_trip_and_unknown_condition_is_rejected() {
        let all = [
            DependencyCondition::Written,
            DependencyCondition::Started,
            DependencyCondition::Healthy,
            DependencyCondition::Completed,
        ];
        let dependencies = all.map(|condition| ServiceDependency {
            service: "db".into(),
            condition,
            is_required: condition != DependencyCondition::Written,
            since: 7,
        });
        let mut sent: Vec<_> = dependencies.iter().map(dependency_to_pb).collect();
        assert_eq!(dependencies_from_pb(sent.clone()).unwrap(), dependencies);
        sent[2].condition = 99;
        assert_eq!(dependencies_from_pb(sent).unwrap_err().field, "after[2].condition");
    }
}
