//! What a caller may do.

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// Lists, objects and events, without the values of variables.
    Discover,
    /// All that changes nothing: also logs, figures and configs.
    View,
    Manage,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rights {
    pub scope: Scope,
    /// The caller, if it is a task.
    pub task_id: Option<String>,
    /// The node on which the caller runs, if it is a task.
    pub node_id: Option<String>,
    /// It sees the containers of that node alone.
    pub is_local: bool,
}

impl Rights {
    pub const OF_USERS: Self =
        Self { scope: Scope::Manage, task_id: None, node_id: None, is_local: false };

    pub fn sees_containers_of(&self, node_id: &str) -> bool {
        !self.is_local || self.node_id.as_deref() == Some(node_id)
    }

    /// `KEY=VALUE` as the caller may see it.
    pub fn variable(&self, variable: &str) -> String {
        match variable.split_once('=') {
            Some((key, _)) if self.scope == Scope::Discover => format!("{key}=***"),
            _ => variable.to_owned(),
        }
    }
}
