//! Converts the filters of log targets to and from protobuf.

use cluster_model::log_target::LogTargetFilter;
use cluster_pb::control::v1 as pb;

pub fn filter_to_pb(filter: &LogTargetFilter) -> pb::LogFilter {
    let LogTargetFilter { services, stacks, excluded } = filter.clone();
    pb::LogFilter { services, stacks, excluded }
}

pub fn filter_from_pb(filter: Option<pb::LogFilter>) -> LogTargetFilter {
    let pb::LogFilter { services, stacks, excluded } = filter.unwrap_or_default();
    LogTargetFilter { services, stacks, excluded }
}
