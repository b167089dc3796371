//! What the workers of the miniature do and say.

use cluster_model::{Command, Desired, NodeId, NodeState, Observed, StatusReport, Task, TaskId};

use super::{BAD, CRASH, LONG, UNREADY, World};

impl World {
    /// What the agent of a node would report next of one task.
    fn next_report(&self, task: &Task) -> Option<Observed> {
        let job = self.state.service(task.service)?.spec.mode.is_job();
        let image = self.state.service(task.service)?.task_spec(task.revision)?;
        let image = if self.healed { "good" } else { image.container.image.as_str() };
        let state = task.status.state;
        if task.desired > Desired::Running {
            let over = state.is_terminal() && state != Observed::Lost;
            return (!over).then_some(Observed::Shutdown);
        }
        match state {
            Observed::Assigned if image == BAD => Some(Observed::Rejected),
            Observed::Assigned => Some(Observed::Preparing),
            Observed::Preparing => Some(Observed::Ready),
            Observed::Ready if task.desired == Desired::Running => Some(Observed::Running),
            Observed::Running if image == CRASH => Some(Observed::Failed),
            Observed::Running if image != UNREADY && !task.status.ready => Some(Observed::Running),
            Observed::Running if job && image != LONG => Some(Observed::Complete),
            _ => None,
        }
    }

    fn runs_image(&self, task: &Task, image: &str) -> bool {
        let spec = self.state.service(task.service).and_then(|s| s.task_spec(task.revision));
        spec.is_some_and(|spec| spec.container.image == image)
    }

    /// One step of the agent of a node. Returns whether it had anything to say.
    pub fn agent(&mut self, id: NodeId) -> bool {
        if self.cut.contains(&id) {
            return false;
        }
        let Some(node) = self.state.node(id) else { return false };
        if node.state != NodeState::Ready {
            let memory = node.description.capacity.memory_bytes;
            self.hello(id, memory);
            return true;
        }
        // What it is no longer told of it stops.
        let state = &self.state;
        self.live.retain(|task, node| *node != id || state.task(*task).is_some());
        self.disks.write(state, id);
        if let Some(done) = self.disks.work(state, id, &self.cut, self.now_ms) {
            self.apply(done).expect("recorded");
            return true;
        }
        let reports: Vec<_> = self
            .state
            .tasks_of_node(id)
            .filter_map(|task| {
                let mut report = report(task.id, self.next_report(task)?, self.now_ms);
                report.ready &= self.healed || !self.runs_image(task, UNREADY);
                report.readiness = task.status.readiness + 1;
                Some((id, report))
            })
            .collect();
        if reports.is_empty() {
            return false;
        }
        self.apply(Command::RecordStatus { reports }).expect("recorded");
        true
    }

    pub fn agents(&mut self) -> bool {
        let nodes: Vec<NodeId> = self.state.nodes().map(|node| node.id).collect();
        let mut spoke = false;
        for id in nodes {
            spoke |= self.agent(id);
        }
        spoke
    }

    /// The container of a task ends by itself.
    pub fn ends(&mut self, id: TaskId, state: Observed) {
        let Some(node) = self.state.task(id).and_then(|task| task.node) else { return };
        let reports = vec![(node, report(id, state, self.now_ms))];
        self.apply(Command::RecordStatus { reports }).expect("recorded");
    }
}

fn report(task: TaskId, state: Observed, at_ms: u64) -> StatusReport {
    let exit_code = (state == Observed::Failed).then_some(1);
    StatusReport { exit_code, ..StatusReport::new(task, state, at_ms) }
}
