//! What a caller may do. Users may do all; a task may do what its service was granted.

mod visit;

use cluster_model::spec::DOCKER_API_SCOPES;
use cluster_wire::legacy::without_check_output;
use http::StatusCode;

pub use self::visit::{Answer, Grants, TaskSocket, Visit};
use crate::error::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// Lists, objects and events, without the values of variables.
    Discover,
    /// All that changes nothing: also logs, figures and configs.
    View,
    Manage,
}

impl Scope {
    /// From the service's label; a value that is not known grants nothing.
    pub fn granted(label: Option<&str>) -> Self {
        let named = [Self::View, Self::Manage].into_iter().find(|it| Some(it.name()) == label);
        named.unwrap_or(Self::Discover)
    }

    fn name(self) -> &'static str {
        DOCKER_API_SCOPES[self as usize]
    }
}

/// What the cluster says of a task and its socket at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The name of the service that holds it.
    pub service: String,
    pub granted: Scope,
    pub read_only: bool,
    pub task_id: String,
    pub node_id: String,
    /// Its service has a task on each node, and these add up what they find.
    pub is_global: bool,
}

impl Grant {
    pub fn scope(&self) -> Scope {
        self.granted.min(if self.read_only { Scope::View } else { Scope::Manage })
    }

    fn admit(self, needs: Scope) -> Result<Rights, Error> {
        let scope = self.scope();
        let Self { service, read_only, task_id, node_id, is_global, .. } = self;
        if scope >= needs {
            let (task_id, node_id) = (Some(task_id), Some(node_id));
            return Ok(Rights { scope, task_id, node_id, is_local: is_global });
        }
        let (has, needs_name) = (scope.name(), needs.name());
        let mut message = format!(
            "this needs the scope {needs_name}, and the socket of service {service} has {has}. Use \
             clusterctl service update --docker-api {needs_name} {service}"
        );
        if read_only && needs == Scope::Manage {
            message.push_str(", and remove :ro from the socket's mount in the Compose file");
        }
        Err(Error::new(StatusCode::FORBIDDEN, message))
    }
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

    /// The node whose containers are all that the caller sees.
    pub fn only_node(&self) -> Option<&str> {
        self.node_id.as_deref().filter(|_| self.is_local)
    }

    /// The message of a task or rollout as the caller may see it. After the exit code of a failed check stands what that
    /// printed, which can hold the values of variables.
    pub fn message<'a>(&self, message: &'a str) -> &'a str {
        if self.scope == Scope::Discover { without_check_output(message) } else { message }
    }

    /// `KEY=VALUE` as the caller may see it.
    pub fn variable(&self, variable: &str) -> String {
        match variable.split_once('=') {
            Some((key, _)) if self.scope == Scope::Discover => format!("{key}=***"),
            _ => variable.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests;
