//! Events as users get them, and their questions for events.

use cluster_model::event::{Cursor, Event, Happened, Kind};
use cluster_pb::control::v1 as pb;

use crate::Failure;

/// Values of one condition.
const VALUES_MAX: usize = 100;

pub fn event(cursor: Cursor, event: &Event) -> pb::ClusterEvent {
    pb::ClusterEvent {
        cursor: cursor.to_string(),
        at_ms: event.at_ms,
        kind: event.kind.as_str().to_owned(),
        action: event.happened.action().to_owned(),
        name: event.name.clone(),
        text: event.to_string(),
        service: event.service.clone(),
        stack: event.stack.clone(),
        node: event.node.clone(),
        task_id: event.task.map(|id| id.to_string()).unwrap_or_default(),
        user: event.user.clone(),
        follows: event.follows.map(|cursor| cursor.to_string()).unwrap_or_default(),
        count: event.count(),
        first_at_ms: event.repeats.map_or(event.at_ms, |repeats| repeats.first_at_ms),
        exit_code: match event.happened {
            Happened::Failed { exit_code, .. } => exit_code,
            _ => None,
        },
    }
}

/// A checked [`pb::EventQuery`].
#[derive(Debug)]
pub struct Query {
    pub after: Option<Cursor>,
    kinds: Vec<Kind>,
    asked: pb::EventQuery,
}

impl Query {
    pub fn new(asked: pb::EventQuery) -> Result<Self, Failure> {
        let invalid = |field: &str, problem: &str| {
            Failure::invalid_field(format_args!("events.{field}"), problem)
        };
        let lists = [
            ("services", &asked.services),
            ("stacks", &asked.stacks),
            ("nodes", &asked.nodes),
            ("kinds", &asked.kinds),
        ];
        if let Some((field, _)) = lists.iter().find(|(_, values)| values.len() > VALUES_MAX) {
            return Err(invalid(field, &format!("has more than {VALUES_MAX} values")));
        }
        let after = Some(&asked.after).filter(|after| !after.is_empty()).map(|after| after.parse());
        let kinds: Result<_, String> = asked.kinds.iter().map(|kind| kind.parse()).collect();
        Ok(Self {
            after: after.transpose().map_err(|problem| invalid("after", problem))?,
            kinds: kinds.map_err(|problem| invalid("kinds", &problem))?,
            asked,
        })
    }

    pub fn admits(&self, event: &Event) -> bool {
        let pb::EventQuery { since_ms, until_ms, services, stacks, nodes, .. } = &self.asked;
        let is_on = |node: &String| match &event.happened {
            _ if *node == event.node => true,
            Happened::Moved { to, .. } => to.contains(node),
            Happened::DataMoved { to } => to == node,
            _ => event.kind == Kind::Manager && *node == event.name,
        };
        event.at_ms >= *since_ms
            && (*until_ms == 0 || event.stands_since_ms() <= *until_ms)
            && (services.is_empty() || services.contains(&event.service))
            && (stacks.is_empty() || stacks.contains(&event.stack))
            && (nodes.is_empty() || nodes.iter().any(is_on))
            && (self.kinds.is_empty() || self.kinds.contains(&event.kind))
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::task::Moved;

    use super::*;

    #[test]
    fn an_event_meets_every_condition_and_any_value_of_each() {
        let moved = Happened::Moved {
            tasks: 2,
            why: Moved::NodeDown,
            to: vec!["w3".into()],
            to_more: false,
        };
        let event = Event {
            service: "shop_web".into(),
            stack: "shop".into(),
            node: "w2".into(),
            ..Event::new(50, Kind::Moved, "shop_web", moved)
        };
        let admits = |asked| Query::new(asked).unwrap().admits(&event);
        let names =
            |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let all = pb::EventQuery::default;
        assert!(admits(all()));
        assert!(admits(pb::EventQuery { since_ms: 50, until_ms: 50, ..all() }));
        assert!(!admits(pb::EventQuery { since_ms: 51, ..all() }));
        assert!(!admits(pb::EventQuery { until_ms: 49, ..all() }));
        assert!(admits(pb::EventQuery {
            nodes: names(&["w1", "w3"]),
            stacks: names(&["shop"]),
            ..all()
        }));
        assert!(!admits(pb::EventQuery {
            nodes: names(&["w2"]),
            kinds: names(&["task"]),
            ..all()
        }));
        assert!(!admits(pb::EventQuery { services: names(&["web"]), ..all() }));
    }

    #[test]
    fn a_wrong_question_names_its_field() {
        let wrong = |asked| Query::new(asked).unwrap_err().to_string();
        let all = pb::EventQuery::default;
        assert!(wrong(pb::EventQuery { after: "12".into(), ..all() }).contains("`events.after`"));
        assert!(
            wrong(pb::EventQuery { kinds: vec!["pod".into()], ..all() }).contains("use service, ")
        );
        assert!(wrong(pb::EventQuery { nodes: vec![String::new(); 101], ..all() }).contains("100"));
    }
}
