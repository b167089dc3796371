//! Queued changes of services, and what they depend on.

use cluster_model::command::ServiceChange;
use cluster_model::queue::{Condition, Dependency, QueuedChange};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::dependency::Condition as PbCondition;

use crate::DecodeError;
use crate::spec::refuse;

pub fn dependencies_from_pb(after: Vec<pb::Dependency>) -> Result<Vec<Dependency>, DecodeError> {
    let decode = |(place, dependency): (usize, pb::Dependency)| {
        let condition = match PbCondition::try_from(dependency.condition) {
            Ok(PbCondition::Written) => Condition::Written,
            Ok(PbCondition::Unspecified | PbCondition::Started) => Condition::Started,
            Ok(PbCondition::Healthy) => Condition::Healthy,
            Ok(PbCondition::Completed) => Condition::Completed,
            Err(_) => {
                let problem = "is unknown; use WRITTEN, STARTED, HEALTHY or COMPLETED";
                return Err(refuse(format!("after[{place}].condition"), problem));
            }
        };
        let pb::Dependency { service, optional, since, .. } = dependency;
        Ok(Dependency { service, condition, is_required: !optional, since })
    };
    after.into_iter().enumerate().map(decode).collect()
}

pub fn dependency_to_pb(dependency: &Dependency) -> pb::Dependency {
    let condition = match dependency.condition {
        Condition::Written => PbCondition::Written,
        Condition::Started => PbCondition::Started,
        Condition::Healthy => PbCondition::Healthy,
        Condition::Completed => PbCondition::Completed,
    };
    pb::Dependency {
        service: dependency.service.clone(),
        condition: condition.into(),
        optional: !dependency.is_required,
        since: dependency.since,
    }
}

/// `pending`: the dependencies that it still waits for, which only the planner knows.
pub fn queued_change<'a>(
    queued: &QueuedChange,
    pending: impl Iterator<Item = &'a Dependency>,
) -> pb::QueuedChange {
    pb::QueuedChange {
        service: queued.name().to_owned(),
        service_id: queued.change.id().to_string(),
        version: queued.version,
        queued_at_ms: queued.queued_at_ms,
        creates: matches!(queued.change, ServiceChange::Create { .. }),
        stack: queued.change.spec().application().unwrap_or_default().to_owned(),
        waits_for: pending.map(dependency_to_pb).collect(),
        failure: queued.failure.as_deref().unwrap_or_default().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_come_back_and_an_unknown_condition_is_named() {
        let all =
            [Condition::Written, Condition::Started, Condition::Healthy, Condition::Completed];
        let after = all.map(|condition| Dependency {
            service: "db".into(),
            condition,
            is_required: condition != Condition::Written,
            since: 7,
        });
        let mut sent: Vec<_> = after.iter().map(dependency_to_pb).collect();
        assert_eq!(dependencies_from_pb(sent.clone()).unwrap(), after);
        sent[2].condition = 99;
        assert_eq!(dependencies_from_pb(sent).unwrap_err().field, "after[2].condition");
    }
}
