//! Requests the last log lines of tasks on unreachable nodes. The lines come from *keepers*: other workers that store a
//! copy of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_model::{NodeId, Task, TaskId};
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;

use super::{LineRange, LogRequests, LogSources, label_for_task};

impl LogRequests {
    /// Queries all possible keepers of these tasks that have a session with this manager. Each line is labelled with
    /// the keeper's node name.
    pub fn collect_last_lines(
        self: &Arc<Self>,
        tasks: &[TaskId],
        request: &control::LogsRequest,
        sources: &LogSources,
    ) {
        let state = self.raft.view().state;
        let mut by_keeper: BTreeMap<NodeId, Vec<&Task>> = BTreeMap::new();
        for task in tasks.iter().filter_map(|task| state.task(*task)) {
            for keeper in task.node.into_iter().flat_map(|node| self.keepers.possible_keepers(node))
            {
                by_keeper.entry(keeper).or_default().push(task);
            }
        }
        let range = LineRange::from_request(request);
        for (keeper, tasks) in by_keeper {
            let Some(mailbox) = self.sessions.get(keeper) else { continue };
            for (tasks, request) in range.split_new_and_resumed(tasks) {
                if tasks.is_empty() {
                    continue;
                }
                let labels =
                    tasks.iter().map(|task| (task.id.to_string(), label_for_task(&state, task)));
                let kept_tasks = tasks.iter().filter_map(|task| {
                    let (node_id, task_id) = (task.node?.to_string(), task.id.to_string());
                    Some(pb::KeptTask { node_id, task_id })
                });
                let request =
                    pb::LogRequest { kept: kept_tasks.collect(), follow: false, ..request };
                self.send_request(
                    &state,
                    keeper,
                    &mailbox.requests,
                    labels.collect(),
                    request,
                    sources,
                );
            }
        }
    }
}
