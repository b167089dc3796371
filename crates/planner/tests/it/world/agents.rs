//! Simulated worker agents, which advance tasks and report their status.

use cluster_model::{
    Command, DesiredState, NodeId, NodeState, ObservedState, StatusReport, Task, TaskId,
};

use super::{BAD_IMAGE, CRASH_IMAGE, LONG_JOB_IMAGE, TestWorld, UNREADY_IMAGE};

impl TestWorld {
    /// Returns the next state that the agent would report for `task`, if any.
    fn next_observed_state(&self, task: &Task) -> Option<ObservedState> {
        let is_job = self.state.service(task.service)?.spec.mode.is_job();
        let task_spec = self.state.service(task.service)?.task_spec(task.revision)?;
        let image = if self.images_fixed { "good" } else { task_spec.container.image.as_str() };
        let state = task.status.state;
        if task.desired > DesiredState::Running {
            let has_exited = state.is_terminal() && state != ObservedState::Lost;
            return (!has_exited).then_some(ObservedState::Shutdown);
        }
        match state {
            ObservedState::Assigned if image == BAD_IMAGE => Some(ObservedState::Rejected),
            ObservedState::Assigned => Some(ObservedState::Preparing),
            ObservedState::Preparing => Some(ObservedState::Ready),
            ObservedState::Ready if task.desired == DesiredState::Running => {
                Some(ObservedState::Running)
            }
            ObservedState::Running if image == CRASH_IMAGE => Some(ObservedState::Failed),
            ObservedState::Running if image != UNREADY_IMAGE && !task.status.ready => {
                Some(ObservedState::Running)
            }
            ObservedState::Running if is_job && image != LONG_JOB_IMAGE => {
                Some(ObservedState::Complete)
            }
            _ => None,
        }
    }

    fn runs_image(&self, task: &Task, image: &str) -> bool {
        let spec = self.state.service(task.service).and_then(|s| s.task_spec(task.revision));
        spec.is_some_and(|spec| spec.container.image == image)
    }

    /// Runs one step of a node's agent. Returns whether the agent reported anything.
    pub fn step_agent(&mut self, id: NodeId) -> bool {
        if self.disconnected.contains(&id) {
            return false;
        }
        let Some(node) = self.state.node(id) else { return false };
        if node.state != NodeState::Ready {
            let memory_bytes = node.description.capacity.memory_bytes;
            self.report_ready(id, memory_bytes);
            return true;
        }
        // The agent stops containers whose tasks no longer exist.
        let state = &self.state;
        self.containers.retain(|task, node| *node != id || state.task(*task).is_some());
        self.disks.write(state, id);
        if let Some(command) =
            self.disks.run_volume_jobs(state, id, &self.disconnected, self.now_ms)
        {
            self.apply(command).expect("recorded");
            return true;
        }
        let reports: Vec<_> = self
            .state
            .tasks_of_node(id)
            .filter_map(|task| {
                let mut report =
                    status_report(task.id, self.next_observed_state(task)?, self.now_ms);
                report.ready &= self.images_fixed || !self.runs_image(task, UNREADY_IMAGE);
                report.readiness_seq = task.status.readiness_seq + 1;
                Some((id, report))
            })
            .collect();
        if reports.is_empty() {
            return false;
        }
        self.apply(Command::RecordStatus { reports }).expect("recorded");
        true
    }

    pub fn step_agents(&mut self) -> bool {
        let nodes: Vec<NodeId> = self.state.nodes().map(|node| node.id).collect();
        let mut has_reported = false;
        for id in nodes {
            has_reported |= self.step_agent(id);
        }
        has_reported
    }

    /// Reports that the task's container has exited with `state`.
    pub fn exit_task(&mut self, id: TaskId, state: ObservedState) {
        let Some(node) = self.state.task(id).and_then(|task| task.node) else { return };
        let reports = vec![(node, status_report(id, state, self.now_ms))];
        self.apply(Command::RecordStatus { reports }).expect("recorded");
    }
}

fn status_report(task: TaskId, state: ObservedState, at_ms: u64) -> StatusReport {
    let exit_code = (state == ObservedState::Failed).then_some(1);
    StatusReport { exit_code, ..StatusReport::new(task, state, at_ms) }
}
