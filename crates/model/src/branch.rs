//! A *branch* is a temporary deployment of a stack, usually for a pull request. It is an ordinary stack named
//! `ORIGIN-NAME`, whose objects must follow the *branch policy* of the stack that it belongs to, its *origin*.
//!
//! `apply` keeps the records and the quotas, which concurrent requests must not exceed. The other [`rules`] are checked before a
//! command is proposed, like rights, so that a patch release can correct them.

mod copied_secrets;
pub mod rules;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::ingress::Route;
use crate::secrets::FileKind;
use crate::spec::{Resources, ServiceSpec, stack_label};
use crate::state::State;
use crate::validate::{self, ValidationError};
use crate::volume::backups::BackupRecord;
use crate::volume::{PartName, VolumeSpec};

/// Every object of a branch names the origin in this label, so that rights need no lookup in the state.
pub const ORIGIN_LABEL: &str = "cluster.branch-of";
/// The containers of a branch have this label, with which their worker limits the files outside of volumes.
pub const CONTAINER_LABEL: (&str, &str) = ("cluster.branch", "true");
pub const WRITABLE_LAYER_BYTES_MAX: u64 = 1 << 30;
/// The key of the only network of a branch that has a route out of the cluster.
pub const OUTGOING_NETWORK_KEY: &str = "branch-outgoing";
/// The header that keeps search engines from listing a branch.
pub const NOINDEX_HEADER: (&str, &str) = ("x-robots-tag", "noindex");
/// With the lowest priority, a branch preempts no task.
pub const BRANCH_PRIORITY: u8 = 0;
/// The kernel kills the containers of branches first when a node lacks memory.
pub const BRANCH_OOM_SCORE: i32 = 1000;
/// Maximum time for which a task of a branch may delay a drain or a preemption, in each step of its stop.
pub const STOP_DELAY_MAX_MS: u64 = 60_000;
pub const SERVICES_MAX: usize = 30;
pub const FILES_MAX: usize = 100;
pub const NETWORKS_MAX: usize = 10;
pub const ROUTES_PER_SERVICE_MAX: usize = 10;
/// The number of the cluster's networks that branches leave to other stacks.
pub const RESERVED_NETWORKS: usize = 32;
/// The size of a volume that starts empty, unless the branch's file chooses one.
pub const EMPTY_VOLUME_BYTES: u64 = 1 << 30;

const DAY_MS: u64 = 24 * 3_600_000;
const LIFETIME_MAX_MS: u64 = 30 * DAY_MS;
const BRANCHES_MAX: u32 = 20;
const POLICY_ENTRIES_MAX: usize = 100;
const MASK_BYTES_MAX: usize = 4096;
const NAME_BYTES_MAX: usize = 61;

type Labels = BTreeMap<String, String>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BranchPolicy {
    /// The host is `*.DOMAIN`. Every route of a branch gets this route's TLS mode and access rules.
    pub route: Route,
    /// The volumes whose data is copied, by their keys in the Compose file.
    pub data: BTreeMap<String, DataRule>,
    /// The secrets and configs outside a branch that it may use.
    pub shared_files: BTreeSet<(FileKind, String)>,
    /// The keys of the services that may reach the outside.
    pub outgoing: BTreeSet<String>,
    /// The default and the maximum of the time from a branch's latest deploy to its removal.
    pub lifetime_ms: u64,
    pub max_branches: u32,
    /// The highest limits of a task.
    pub limits: Resources,
    /// The total size of a branch's volumes, beyond the space that the managers choose for copied data.
    pub disk_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataRule {
    /// The name of the volume whose backup is copied.
    pub volume: String,
    /// The command that replaces private data in the copy, or `None` if the copy is used as it is.
    pub mask: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Branch {
    pub origin: String,
    pub name: String,
    pub created_at_ms: u64,
    pub deployed_at_ms: u64,
    pub lifetime_ms: u64,
    /// The log index of the latest deploy.
    pub version: u64,
    /// Whether the removal has begun. The record stays until all objects are gone.
    pub is_removed: bool,
    /// The volumes that were created in the branch, by name. No other volume is removed with it.
    pub volumes: BTreeMap<String, BranchVolume>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BranchVolume {
    pub id: u64,
    pub copy: Option<DataCopy>,
}

/// The origin of the data in a branch's volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataCopy {
    pub rule: DataRule,
    pub backup: BackupRecord,
    /// The size that the managers have chosen for this data, which does not count against the policy's `disk_bytes`.
    pub granted_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[expect(clippy::large_enum_variant, reason = "the command boxes it")]
pub enum BranchChange {
    /// Stores or removes a stack's policy. Its branches keep their times of expiry.
    SetPolicy { stack: String, policy: Option<BranchPolicy> },
    /// Creates a branch or moves its expiry, and creates the volumes that do not exist yet.
    Deploy(BranchDeploy),
    /// Removes all objects of the branch that can be removed now. The leader repeats it until none is left. With
    /// `version`, it is refused if the branch was deployed again.
    Remove { stack: String, version: Option<u64> },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BranchDeploy {
    pub origin: String,
    pub name: String,
    pub lifetime_ms: u64,
    pub volumes: Vec<NewBranchVolume>,
    pub at_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewBranchVolume {
    pub name: String,
    pub spec: VolumeSpec,
    /// `None` if the volume starts empty.
    pub restore: Option<BranchRestore>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BranchRestore {
    pub copy: DataCopy,
    /// The part whose repository has the backup.
    pub part: PartName,
    /// Empty unless the backup is a dump.
    pub restore_command: String,
    pub node: NodeId,
    pub operation_id: u64,
}

/// Returns the name of a branch's stack.
pub fn stack_name(origin: &str, branch: &str) -> String {
    format!("{origin}-{branch}")
}

/// Returns the labels that every object of a branch has.
pub fn labels(origin: &str, branch: &str) -> Labels {
    let stack = (crate::spec::STACK_NAME_LABEL.to_owned(), stack_name(origin, branch));
    [stack, (ORIGIN_LABEL.to_owned(), origin.to_owned())].into()
}

/// Returns the origin of the branch to which an object with these labels belongs.
pub fn origin_label(labels: &Labels) -> Option<&str> {
    labels.get(ORIGIN_LABEL).map(String::as_str)
}

/// Converts any text, such as the Git branch `fix/login`, to lower-case letters, digits and single inner hyphens.
pub fn to_dns_label(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    Vec::from_iter(words).join("-").to_ascii_lowercase()
}

pub fn validate_name(origin: &str, branch: &str) -> Result<(), ValidationError> {
    let problem = if branch.is_empty() || to_dns_label(branch) != branch {
        "use lower-case letters, digits and inner hyphens, such as pr-12".to_owned()
    } else if stack_name(origin, branch).len() > NAME_BYTES_MAX {
        format!(
            "is too long; `{origin}-` and the name may have {NAME_BYTES_MAX} characters together"
        )
    } else {
        return Ok(());
    };
    Err(ValidationError { field: "branch".into(), problem })
}

impl BranchPolicy {
    /// Returns the policy with the default of every setting.
    pub fn new(domain: &str) -> Self {
        Self {
            route: Route::new(&format!("*.{domain}")),
            data: BTreeMap::new(),
            shared_files: BTreeSet::new(),
            outgoing: BTreeSet::new(),
            lifetime_ms: 3 * DAY_MS,
            max_branches: 5,
            limits: Resources { cpu_nanos: 1_000_000_000, memory_bytes: 1 << 30 },
            disk_bytes: 10 << 30,
        }
    }

    pub fn domain(&self) -> &str {
        self.route.host.trim_start_matches("*.")
    }

    /// Returns the route with the policy's TLS mode and access rules. The route keeps each rule that the policy lacks.
    pub fn restrict(&self, mut route: Route) -> Route {
        let Route { tls, auth, allow, forward_auth, .. } = self.route.clone();
        (route.tls, route.dns_challenge, route.dns) = (tls, false, Default::default());
        if !auth.is_empty() {
            route.auth = auth;
        }
        if !allow.is_empty() {
            route.allow = allow;
        }
        route.forward_auth = forward_auth.or(route.forward_auth);
        route.response_headers.retain(|name, _| !name.eq_ignore_ascii_case(NOINDEX_HEADER.0));
        route.response_headers.insert(NOINDEX_HEADER.0.into(), NOINDEX_HEADER.1.into());
        route
    }

    /// The fields of the error are the keys of `x-branches`.
    pub fn validate(&self) -> Result<(), ValidationError> {
        let invalid = |field: &str, problem: &str| {
            Err(ValidationError { field: field.into(), problem: problem.into() })
        };
        if !self.route.host.starts_with("*.") || !self.domain().contains('.') {
            return invalid("domain", "write a domain, such as preview.example.com");
        }
        validate::route(&self.route).or_else(|error| invalid("route", &error.to_string()))?;
        let mut applied = self.restrict(Route::new(&self.route.host));
        applied.response_headers.clear();
        if applied != self.route {
            let keys =
                "allow, auth, forward-auth, auth-header, auth-cookie, tls=internal and tls=off";
            return invalid("route", &format!("takes only {keys}"));
        }
        for (key, rule) in &self.data {
            validate::name("data", key)?;
            validate::name("data", &rule.volume)?;
            if rule.mask.as_ref().is_some_and(|mask| !(1..=MASK_BYTES_MAX).contains(&mask.len())) {
                return invalid("data", "a mask is a command of up to 4 KiB, or `none`");
            }
        }
        self.shared_files.iter().try_for_each(|(_, name)| validate::name("share", name))?;
        self.outgoing.iter().try_for_each(|key| validate::name("outgoing", key))?;
        if self.data.len() + self.shared_files.len() + self.outgoing.len() > POLICY_ENTRIES_MAX {
            let problem =
                format!("with `data` and `outgoing`, has at most {POLICY_ENTRIES_MAX} entries");
            return invalid("share", &problem);
        }
        match self.limits {
            _ if !(1..=LIFETIME_MAX_MS).contains(&self.lifetime_ms) => {
                invalid("expires", "write a time of up to 30d")
            }
            _ if !(1..=BRANCHES_MAX).contains(&self.max_branches) => {
                invalid("max", &format!("write a number from 1 to {BRANCHES_MAX}"))
            }
            Resources { cpu_nanos: 0, .. } => invalid("cpus", "write a limit above 0"),
            Resources { memory_bytes: 0, .. } => invalid("memory", "write a limit above 0"),
            _ => Ok(()),
        }
    }
}

impl Branch {
    pub fn stack(&self) -> String {
        stack_name(&self.origin, &self.name)
    }

    pub fn expires_at_ms(&self) -> u64 {
        self.deployed_at_ms.saturating_add(self.lifetime_ms)
    }
}

impl ServiceSpec {
    pub fn is_in_branch(&self) -> bool {
        origin_label(&self.labels).is_some()
    }
}

impl State {
    /// Returns all branches, each with the name of its stack.
    pub fn branches(&self) -> impl Iterator<Item = (&str, &Branch)> {
        self.tables.stacks.branches.iter().map(|(stack, branch)| (stack.as_str(), &**branch))
    }

    pub fn branch(&self, stack: &str) -> Option<&Branch> {
        self.tables.stacks.branches.get(stack).map(|branch| &**branch)
    }

    /// Returns the branch to which an object with these labels belongs.
    pub fn branch_of(&self, labels: &Labels) -> Option<&Branch> {
        self.branch(stack_label(labels)?)
    }

    pub fn branch_policies(&self) -> impl Iterator<Item = (&str, &BranchPolicy)> {
        self.tables.stacks.branch_policies.iter().map(|(stack, policy)| (stack.as_str(), &**policy))
    }

    pub fn branch_policy(&self, origin: &str) -> Option<&BranchPolicy> {
        self.tables.stacks.branch_policies.get(origin).map(|policy| &**policy)
    }

    pub fn uses_branches(&self) -> bool {
        !self.tables.stacks.branches.is_empty() || !self.tables.stacks.branch_policies.is_empty()
    }

    /// Returns the volumes that were created in the branch and still exist.
    pub fn volumes_of_branch<'a>(
        &'a self,
        branch: &'a Branch,
    ) -> impl Iterator<Item = (&'a str, &'a BranchVolume)> {
        let volumes = branch.volumes.iter().map(|(name, recorded)| (name.as_str(), recorded));
        volumes
            .filter(|(name, recorded)| self.volume(name).is_some_and(|own| own.id == recorded.id))
    }

    /// Returns the branch in which the volume was created, and its record of the volume.
    pub fn branch_of_volume(&self, name: &str) -> Option<(&Branch, &BranchVolume)> {
        let volume = self.volume(name)?;
        let branch = self.branch_of(&volume.spec.labels)?;
        Some((branch, branch.volumes.get(name).filter(|recorded| recorded.id == volume.id)?))
    }

    /// Whether a branch's volume has its copied data, or is getting it. The data is lost with its node's removal.
    pub fn has_copied_data(&self, volume: &str) -> bool {
        let mut parts = self.volume(volume).into_iter().flat_map(|volume| volume.parts.values());
        parts.any(|part| part.restore.is_some() || part.last_restore.is_some() && !part.lost)
    }

    /// Returns the command that masks the data of a branch's volume.
    pub fn mask_of(&self, volume: &str) -> Option<&str> {
        self.branch_of_volume(volume)?.1.copy.as_ref()?.rule.mask.as_deref()
    }
}
