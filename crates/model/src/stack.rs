//! The records of a stack that belong to none of its objects: its latest deploys with their Compose files, and the
//! isolation that an admin requires of its services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::branch::{Branch, BranchPolicy};
use crate::ingress::RoutingSpec;
use crate::runtime::USERNS_AUTO;
use crate::secrets::FileContent;
use crate::spec::{ServiceSpec, TaskSpec};
use crate::state::State;
use crate::validate::{RUNTIME_FIELD, USERNS_FIELD, ValidationError};

/// Maximum size of one deploy's files, including their names.
pub const SOURCE_BYTES_MAX: usize = 256 << 10;
pub const SOURCE_FILES_MAX: usize = 100;
/// A stack keeps its latest deploys within both of these limits.
pub const DEPLOYS_MAX: usize = 10;
pub const HISTORY_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct StackTables {
    #[serde(with = "crate::format::rows")]
    pub histories: OrdMap<String, Arc<DeployHistory>>,
    #[serde(with = "crate::format::rows")]
    pub isolation: OrdMap<String, RequiredIsolation>,
    /// The policies by their origin, and the branches by their own stack.
    #[serde(with = "crate::format::rows")]
    pub branch_policies: OrdMap<String, Arc<BranchPolicy>>,
    #[serde(with = "crate::format::rows")]
    pub branches: OrdMap<String, Arc<Branch>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeployHistory {
    /// The deploys, oldest first.
    pub deploys: Vec<StackDeploy>,
    /// The services as the latest deploy left or queued them, by name.
    pub services: BTreeMap<String, DeployedService>,
    /// The log index at which the latest deploy was recorded.
    pub version: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeployedService {
    pub spec: Arc<ServiceSpec>,
    pub routing: RoutingSpec,
    /// The version that the service had then, or 0 if its creation was still queued.
    pub version: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StackDeploy {
    pub number: u32,
    pub at_ms: u64,
    pub user: String,
    /// The author of the proposal that `user` approved. Empty for a direct deploy.
    pub proposed_by: String,
    pub source: StackSource,
}

/// The Compose files of a deploy, as their author wrote them. The managers do not interpret them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StackSource {
    pub stack: String,
    /// Empty if the files exceed [`SOURCE_BYTES_MAX`].
    pub files: Vec<SourceFile>,
    pub profiles: Vec<String>,
    /// Empty outside a Git repository.
    pub git_commit: String,
    pub has_uncommitted_changes: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourceFile {
    /// The path, relative to the directory of the first file.
    pub name: String,
    /// The text can contain passwords.
    pub content: FileContent,
    /// Whether `include` or `extends` names the file, and not the command line.
    pub is_included: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequiredIsolation {
    pub runtime: Option<String>,
    pub user_namespace: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum StackChange {
    /// Records a deploy whose changes were applied or queued.
    RecordDeploy {
        source: StackSource,
        proposed_by: String,
        /// The services that the files lack, or that a failed deploy has not reached. They keep their record of the deploy before.
        unsent_services: BTreeSet<String>,
    },
    /// Refused unless all services of the stack already have this isolation.
    RequireIsolation { stack: String, isolation: RequiredIsolation },
}

impl StackSource {
    pub fn size_bytes(&self) -> usize {
        let files = self.files.iter().map(|file| file.name.len() + file.content.expose().len());
        files.chain(self.profiles.iter().map(String::len)).sum()
    }
}

impl RequiredIsolation {
    /// Checks a task spec of the stack's service `service`.
    pub fn check(
        &self,
        stack: &str,
        service: &str,
        task: &TaskSpec,
    ) -> Result<(), ValidationError> {
        let options = &task.container.options;
        let (field, key, flag, value) = match &self.runtime {
            Some(runtime) if options.runtime.as_ref() != Some(runtime) => {
                (RUNTIME_FIELD, "runtime", "--runtime", runtime.as_str())
            }
            _ if self.user_namespace && !options.user_namespace => {
                (USERNS_FIELD, "userns_mode", "--userns", USERNS_AUTO)
            }
            _ => return Ok(()),
        };
        let problem = format!(
            "the stack {stack} requires `{key}: {value}` (`{flag} {value}`), which {service} lacks"
        );
        Err(ValidationError { field: field.into(), problem })
    }
}

impl State {
    pub fn deploy_history(&self, stack: &str) -> Option<&DeployHistory> {
        self.tables.stacks.histories.get(stack).map(Arc::as_ref)
    }

    pub fn required_isolation(&self, stack: &str) -> Option<&RequiredIsolation> {
        self.tables.stacks.isolation.get(stack)
    }

    /// Returns the services of a stack as they will be once its queued changes are applied. The runs of scheduled jobs
    /// are left out.
    pub fn deployed_services(&self, stack: &str) -> BTreeMap<String, DeployedService> {
        let services =
            self.services().filter(|service| !service.removed && service.parent.is_none());
        let mut deployed: BTreeMap<_, _> = services
            .filter(|service| service.stack_name() == Some(stack))
            .map(|service| {
                let (spec, routing) = (service.spec.clone(), service.routing());
                (spec.name.clone(), DeployedService { spec, routing, version: service.version })
            })
            .collect();
        for queued in self.queue().filter(|queued| queued.is_waiting()) {
            let spec = queued.change.spec().clone();
            if spec.stack_name() == Some(stack) {
                let old = deployed.remove(&spec.name);
                let version = old.as_ref().map_or(0, |old| old.version);
                let routing = self.queued_routing(&spec.name).map(|new| RoutingSpec::clone(new));
                let routing = routing.or(old.map(|old| old.routing)).unwrap_or_default();
                deployed.insert(spec.name.clone(), DeployedService { spec, routing, version });
            }
        }
        deployed
    }
}
