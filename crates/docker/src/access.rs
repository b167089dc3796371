//! Authorization for the Docker API. Users have full access. A task, which calls the API through a socket mounted in
//! its container, is limited to the scope (access level) that its service was granted.

mod admission;

use cluster_model::spec::DOCKER_API_SCOPES;
use cluster_wire::legacy::strip_health_check_output;
use http::StatusCode;

pub use self::admission::{GrantSource, ResponseKind, TaskConnection, TaskSocket};
use crate::error::DockerError;

/// Level of access to the Docker API. Each scope includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessScope {
    /// Allows listing and inspecting objects and reading events. Values of environment variables are redacted.
    Discover,
    /// Allows all read-only requests, including logs, statistics and configs.
    View,
    /// Allows all requests, including writes.
    Manage,
}

impl AccessScope {
    /// Parses the value of the service label that grants access. A missing or unknown value gives the lowest scope.
    pub fn from_label(label: Option<&str>) -> Self {
        let parsed =
            [Self::View, Self::Manage].into_iter().find(|scope| Some(scope.name()) == label);
        parsed.unwrap_or(Self::Discover)
    }

    fn name(self) -> &'static str {
        DOCKER_API_SCOPES[self as usize]
    }
}

/// The access that the cluster state currently grants to a task's Docker socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessGrant {
    /// Name of the service that holds the grant.
    pub service: String,
    pub granted_scope: AccessScope,
    /// Whether the socket is mounted read-only, which caps the scope at `View`.
    pub read_only: bool,
    pub task_id: String,
    pub node_id: String,
    /// Whether the service is global. Each task of a global service sees only the containers on its own node, because
    /// such a service aggregates per-node results.
    pub is_global: bool,
}

impl AccessGrant {
    pub fn effective_scope(&self) -> AccessScope {
        self.granted_scope.min(if self.read_only { AccessScope::View } else { AccessScope::Manage })
    }

    fn authorize(self, required: AccessScope) -> Result<CallerRights, DockerError> {
        let scope = self.effective_scope();
        let Self { service, read_only, task_id, node_id, is_global, .. } = self;
        if scope >= required {
            let (task_id, node_id) = (Some(task_id), Some(node_id));
            return Ok(CallerRights { scope, task_id, node_id, is_node_scoped: is_global });
        }
        let (actual_name, required_name) = (scope.name(), required.name());
        let mut message = format!(
            "this needs the scope {required_name}, and the socket of service {service} has {actual_name}. Use \
             clusterctl service update --docker-api {required_name} {service}"
        );
        if read_only && required == AccessScope::Manage {
            message.push_str(", and remove :ro from the socket's mount in the Compose file");
        }
        Err(DockerError::new(StatusCode::FORBIDDEN, message))
    }
}

/// The permissions that apply to one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallerRights {
    pub scope: AccessScope,
    /// ID of the calling task, or `None` for a user.
    pub task_id: Option<String>,
    /// ID of the calling task's node, or `None` for a user.
    pub node_id: Option<String>,
    /// Whether the caller sees only the containers on `node_id`.
    pub is_node_scoped: bool,
}

impl CallerRights {
    /// Full access, which every user has.
    pub const UNRESTRICTED: Self =
        Self { scope: AccessScope::Manage, task_id: None, node_id: None, is_node_scoped: false };

    pub fn can_see_containers_on(&self, node_id: &str) -> bool {
        !self.is_node_scoped || self.node_id.as_deref() == Some(node_id)
    }

    /// Returns the node to which the caller's view of containers is restricted, if any.
    pub fn scoped_node(&self) -> Option<&str> {
        self.node_id.as_deref().filter(|_| self.is_node_scoped)
    }

    /// Redacts a task's or rollout's message for the scope `discover`. The output of a failed health check follows its
    /// exit code in the message, and can contain values of environment variables.
    pub fn redact_message<'a>(&self, message: &'a str) -> &'a str {
        if self.scope == AccessScope::Discover {
            strip_health_check_output(message)
        } else {
            message
        }
    }

    /// Masks the value of a `KEY=VALUE` environment variable for the scope `discover`.
    pub fn redact_variable(&self, variable: &str) -> String {
        match variable.split_once('=') {
            Some((key, _)) if self.scope == AccessScope::Discover => format!("{key}=***"),
            _ => variable.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests;
