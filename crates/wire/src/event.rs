//! Converts events to protobuf, and decodes the queries that filter them.

use cluster_model::event::{Event, EventCursor, EventDetail, EventKind};
use cluster_pb::control::v1 as pb;

use crate::ApiError;

/// Maximum number of values in one condition of a query.
const MAX_FILTER_VALUES: usize = 100;

pub fn event(cursor: EventCursor, event: &Event) -> pb::ClusterEvent {
    pb::ClusterEvent {
        cursor: cursor.to_string(),
        at_ms: event.at_ms,
        kind: event.kind.as_str().to_owned(),
        action: event.detail.action().to_owned(),
        name: event.name.clone(),
        text: event.to_string(),
        service: event.service.clone(),
        stack: event.stack.clone(),
        node: event.node.clone(),
        task_id: event.task.map(|id| id.to_string()).unwrap_or_default(),
        user: event.user.clone(),
        follows: event.caused_by.map(|cursor| cursor.to_string()).unwrap_or_default(),
        count: event.occurrences(),
        first_at_ms: event.repeats.map_or(event.at_ms, |repeats| repeats.first_at_ms),
        exit_code: match event.detail {
            EventDetail::Failed { exit_code, .. } => exit_code,
            _ => None,
        },
    }
}

/// A validated [`pb::EventQuery`].
#[derive(Debug)]
pub struct EventFilter {
    pub after: Option<EventCursor>,
    kinds: Vec<EventKind>,
    query: pb::EventQuery,
}

impl EventFilter {
    pub fn new(query: pb::EventQuery) -> Result<Self, ApiError> {
        let invalid = |field: &str, problem: &str| {
            ApiError::invalid_field(format_args!("events.{field}"), problem)
        };
        let lists = [
            ("services", &query.services),
            ("stacks", &query.stacks),
            ("nodes", &query.nodes),
            ("kinds", &query.kinds),
            ("users", &query.users),
        ];
        if let Some((field, _)) = lists.iter().find(|(_, values)| values.len() > MAX_FILTER_VALUES)
        {
            return Err(invalid(field, &format!("has more than {MAX_FILTER_VALUES} values")));
        }
        let after = Some(&query.after).filter(|after| !after.is_empty()).map(|after| after.parse());
        let kinds: Result<_, String> = query.kinds.iter().map(|kind| kind.parse()).collect();
        Ok(Self {
            after: after.transpose().map_err(|problem| invalid("after", problem))?,
            kinds: kinds.map_err(|problem| invalid("kinds", &problem))?,
            query,
        })
    }

    pub fn reads_audit_trail(&self) -> bool {
        self.query.audit
    }

    /// Returns whether the event meets every condition of the query. The cursor `after` is not checked here.
    pub fn matches(&self, event: &Event) -> bool {
        let pb::EventQuery { since_ms, until_ms, services, stacks, nodes, users, .. } = &self.query;
        let involves_node = |node: &String| match &event.detail {
            _ if *node == event.node => true,
            EventDetail::Moved { to, .. } => to.contains(node),
            EventDetail::DataMoved { to } => to == node,
            _ => event.kind == EventKind::Manager && *node == event.name,
        };
        event.at_ms >= *since_ms
            && (*until_ms == 0 || event.covers_since_ms() <= *until_ms)
            && (services.is_empty() || services.contains(&event.service))
            && (stacks.is_empty() || stacks.contains(&event.stack))
            && (nodes.is_empty() || nodes.iter().any(involves_node))
            && (users.is_empty() || users.contains(&event.user))
            && (self.kinds.is_empty() || self.kinds.contains(&event.kind))
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::task::RescheduleCause;

    use super::*;

    #[test]
    fn event_must_match_one_value_of_every_condition() {
        let moved = EventDetail::Moved {
            tasks: 2,
            why: RescheduleCause::NodeDown,
            to: vec!["w3".into()],
            to_more: false,
        };
        let event = Event {
            service: "shop_web".into(),
            stack: "shop".into(),
            node: "w2".into(),
            ..Event::new(50, EventKind::Moved, "shop_web", moved)
        };
        let matches = |query| EventFilter::new(query).unwrap().matches(&event);
        let names =
            |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let unfiltered = pb::EventQuery::default;
        assert!(matches(unfiltered()));
        assert!(matches(pb::EventQuery { since_ms: 50, until_ms: 50, ..unfiltered() }));
        assert!(!matches(pb::EventQuery { since_ms: 51, ..unfiltered() }));
        assert!(!matches(pb::EventQuery { until_ms: 49, ..unfiltered() }));
        assert!(matches(pb::EventQuery {
            nodes: names(&["w1", "w3"]),
            stacks: names(&["shop"]),
            ..unfiltered()
        }));
        assert!(!matches(pb::EventQuery {
            nodes: names(&["w2"]),
            kinds: names(&["task"]),
            ..unfiltered()
        }));
        assert!(!matches(pb::EventQuery { services: names(&["web"]), ..unfiltered() }));
    }

    #[test]
    fn invalid_query_error_names_the_field() {
        let error_text = |query| EventFilter::new(query).unwrap_err().to_string();
        let unfiltered = pb::EventQuery::default;
        assert!(
            error_text(pb::EventQuery { after: "12".into(), ..unfiltered() })
                .contains("`events.after`")
        );
        assert!(
            error_text(pb::EventQuery { kinds: vec!["pod".into()], ..unfiltered() })
                .contains("use service, ")
        );
        assert!(
            error_text(pb::EventQuery { nodes: vec![String::new(); 101], ..unfiltered() })
                .contains("100")
        );
    }
}
