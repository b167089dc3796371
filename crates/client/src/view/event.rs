//! JSON view of a cluster event.

use cluster_pb::control::v1 as pb;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct ClusterEventView {
    /// The event's position in the history, which can be passed to `--after`.
    pub cursor: String,
    pub at_ms: u64,
    pub kind: String,
    pub action: String,
    pub name: String,
    /// A human-readable description, which may change between releases.
    pub text: String,
    pub service: Option<String>,
    pub stack: Option<String>,
    pub node: Option<String>,
    pub task_id: Option<String>,
    pub user: Option<String>,
    /// The cursor of the event that caused this one.
    pub follows: Option<String>,
    /// Number of consecutive occurrences of this event.
    pub count: u32,
    pub first_at_ms: u64,
    pub exit_code: Option<i32>,
}

impl From<pb::ClusterEvent> for ClusterEventView {
    fn from(event: pb::ClusterEvent) -> Self {
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        Self {
            cursor: event.cursor,
            at_ms: event.at_ms,
            kind: event.kind,
            action: event.action,
            name: event.name,
            text: event.text,
            service: non_empty(event.service),
            stack: non_empty(event.stack),
            node: non_empty(event.node),
            task_id: non_empty(event.task_id),
            user: non_empty(event.user),
            follows: non_empty(event.follows),
            count: event.count,
            first_at_ms: event.first_at_ms,
            exit_code: event.exit_code,
        }
    }
}
