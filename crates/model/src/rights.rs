//! The rights of users: a role, the stacks to which it is limited, and the access that those stacks may have beyond
//! themselves.
//!
//! The managers check a command with [`check_command`] before they propose it. The check is not part of `apply`, so a
//! patch release can correct it.

mod allowance;
mod check;
mod ownership;
mod reach;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use self::allowance::Allowance;
pub use self::check::{Denial, check_command, check_commands, check_exec, check_volume_read};
pub(crate) use self::ownership::{belongs_to, has_prefix, is_stack_taken};
pub(crate) use self::reach::change_reaches;
pub use self::reach::{Reach, new_reaches, spec_reaches, stack_reaches};
use crate::branch::origin_label;
use crate::format::since;
use crate::service::Service;
use crate::spec::stack_label;
use crate::state::State;
use crate::validate::{self, ValidationError};

const MAX_STACKS: usize = 100;
const MAX_ALLOWANCES: usize = 500;

/// Each role includes all earlier roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UserRole {
    Viewer,
    Proposer,
    Operator,
    Deployer,
    Admin,
}

impl UserRole {
    pub const ALL: [Self; 5] =
        [Self::Viewer, Self::Proposer, Self::Operator, Self::Deployer, Self::Admin];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Proposer => "proposer",
            Self::Operator => "operator",
            Self::Deployer => "deployer",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for UserRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for UserRole {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unknown = || format!("is unknown; use {}", Self::ALL.map(Self::name).join(", "));
        Self::ALL.into_iter().find(|role| role.name() == text).ok_or_else(unknown)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rights {
    pub role: UserRole,
    /// The stacks to which the role is limited, with their branches. If this and `branches_of` are empty, the role applies to
    /// the whole cluster.
    pub stacks: BTreeSet<String>,
    pub allowed: BTreeSet<Allowance>,
    /// The stacks whose branches the role covers, without the stacks themselves.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub branches_of: BTreeSet<String>,
}

impl Rights {
    pub const ADMIN: Self = Self::unlimited(UserRole::Admin);

    pub const fn unlimited(role: UserRole) -> Self {
        Self {
            role,
            stacks: BTreeSet::new(),
            allowed: BTreeSet::new(),
            branches_of: BTreeSet::new(),
        }
    }

    pub fn is_admin(&self) -> bool {
        self.role == UserRole::Admin
    }

    pub fn is_limited_to_stacks(&self) -> bool {
        !self.stacks.is_empty() || !self.branches_of.is_empty()
    }

    /// Whether the user may deploy more than branches, without an approval.
    pub fn can_deploy_stacks(&self) -> bool {
        self.role >= UserRole::Deployer && (!self.stacks.is_empty() || self.branches_of.is_empty())
    }

    /// Whether the user sees the values of variables, and other settings that often contain passwords.
    pub fn sees_values(&self) -> bool {
        self.role >= UserRole::Deployer
    }

    /// Whether the role applies to the objects of a stack, or with `None` to objects outside all stacks. A name
    /// does not show whether a stack is a branch; see [`Self::covers_stack_or_branch`].
    pub fn covers_stack(&self, stack: Option<&str>) -> bool {
        !self.is_limited_to_stacks() || stack.is_some_and(|stack| self.stacks.contains(stack))
    }

    pub fn covers_branches_of(&self, origin: &str) -> bool {
        self.covers_stack(Some(origin)) || self.branches_of.contains(origin)
    }

    pub fn covers_stack_or_branch(&self, state: &State, stack: &str) -> bool {
        self.covers_stack(Some(stack))
            || state.branch(stack).is_some_and(|branch| self.covers_branches_of(&branch.origin))
    }

    pub fn covers_service(&self, service: &Service) -> bool {
        !self.is_limited_to_stacks() || self.covers_labels(&service.spec.labels)
    }

    /// Only for stored objects, because `apply` has checked their label of a branch's origin.
    pub fn covers_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        self.covers_stack(stack_label(labels))
            || origin_label(labels).is_some_and(|origin| self.covers_branches_of(origin))
    }

    /// Whether the user may read a copy of a volume's data in a branch.
    pub fn may_copy(&self, state: &State, volume: &str) -> bool {
        let stack = state.volume(volume).and_then(|volume| stack_label(&volume.spec.labels));
        self.covers_stack(stack)
            || self.allowed.contains(&Allowance::Volume(volume.to_owned()))
            || self.allowed.contains(&Allowance::Copy(volume.to_owned()))
    }

    /// Whether a network, volume, secret or config is listed for the user. `allowance` would let the user's stacks use it.
    pub fn sees_object(
        &self,
        labels: &BTreeMap<String, String>,
        allowance: impl FnOnce() -> Allowance,
    ) -> bool {
        self.covers_labels(labels) || self.allowed.contains(&allowance())
    }

    pub fn allows(&self, reach: &Reach) -> bool {
        match reach {
            _ if self.is_admin() => true,
            Reach::Allowable(needed) => {
                self.allowed.contains(needed)
                    || self.allowed.iter().any(|granted| granted.includes(needed))
            }
            Reach::AdminOnly(_) => false,
        }
    }

    /// Whether these rights permit everything that `other` permits.
    pub fn includes(&self, other: &Self) -> bool {
        let has_stacks = !self.is_limited_to_stacks()
            || other.is_limited_to_stacks()
                && self.stacks.is_superset(&other.stacks)
                && other.branches_of.iter().all(|origin| self.covers_branches_of(origin));
        self.is_admin()
            || self.role >= other.role && has_stacks && self.allowed.is_superset(&other.allowed)
    }

    pub fn validate(&self) -> Result<(), ValidationError> {
        let invalid = |field: &str, problem: &str| {
            Err(ValidationError { field: field.into(), problem: problem.into() })
        };
        self.stacks.iter().try_for_each(|stack| validate::name("stack", stack))?;
        self.branches_of.iter().try_for_each(|stack| validate::name("branches-of", stack))?;
        match self.role {
            UserRole::Admin if self.is_limited_to_stacks() => {
                invalid("stack", "an admin cannot be limited to stacks; use the role deployer")
            }
            UserRole::Admin if !self.allowed.is_empty() => {
                invalid("allow", "an admin may use everything already; leave it out")
            }
            UserRole::Deployer if !self.is_limited_to_stacks() => {
                invalid("stack", "a deployer needs at least one, such as --stack shop")
            }
            _ if self.stacks.len() + self.branches_of.len() > MAX_STACKS => {
                invalid("stack", &format!("a user has at most {MAX_STACKS}"))
            }
            _ if self.allowed.len() > MAX_ALLOWANCES => {
                invalid("allow", &format!("a user has at most {MAX_ALLOWANCES}"))
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.role)?;
        let branches = self.branches_of.iter().map(|origin| format!("the branches of {origin}"));
        for (index, stack) in self.stacks.iter().cloned().chain(branches).enumerate() {
            write!(f, "{}{stack}", if index == 0 { " of " } else { ", " })?;
        }
        for (index, allowance) in self.allowed.iter().enumerate() {
            write!(f, "{}{allowance}", if index == 0 { ", with " } else { " " })?;
        }
        Ok(())
    }
}
