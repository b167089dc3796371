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
pub use self::reach::{Reach, new_reaches, spec_reaches, stack_reaches};
use crate::service::Service;
use crate::spec::stack_label;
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
    /// The stacks to which the role is limited. If the set is empty, the role applies to the whole cluster.
    pub stacks: BTreeSet<String>,
    pub allowed: BTreeSet<Allowance>,
}

impl Rights {
    pub const ADMIN: Self = Self::unlimited(UserRole::Admin);

    pub const fn unlimited(role: UserRole) -> Self {
        Self { role, stacks: BTreeSet::new(), allowed: BTreeSet::new() }
    }

    pub fn is_admin(&self) -> bool {
        self.role == UserRole::Admin
    }

    pub fn is_limited_to_stacks(&self) -> bool {
        !self.stacks.is_empty()
    }

    /// Whether the user sees the values of variables, and other settings that often contain passwords.
    pub fn sees_values(&self) -> bool {
        self.role >= UserRole::Deployer
    }

    /// Whether the role applies to the objects of a stack, or with `None` to objects outside all stacks.
    pub fn covers_stack(&self, stack: Option<&str>) -> bool {
        self.stacks.is_empty() || stack.is_some_and(|stack| self.stacks.contains(stack))
    }

    pub fn covers_service(&self, service: &Service) -> bool {
        self.stacks.is_empty() || self.covers_stack(service.stack_name())
    }

    pub fn covers_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        self.covers_stack(stack_label(labels))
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
        let has_stacks = self.stacks.is_empty()
            || other.is_limited_to_stacks() && self.stacks.is_superset(&other.stacks);
        self.is_admin()
            || self.role >= other.role && has_stacks && self.allowed.is_superset(&other.allowed)
    }

    pub fn validate(&self) -> Result<(), ValidationError> {
        let invalid = |field: &str, problem: &str| {
            Err(ValidationError { field: field.into(), problem: problem.into() })
        };
        self.stacks.iter().try_for_each(|stack| validate::name("stack", stack))?;
        match self.role {
            UserRole::Admin if self.is_limited_to_stacks() => {
                invalid("stack", "an admin cannot be limited to stacks; use the role deployer")
            }
            UserRole::Admin if !self.allowed.is_empty() => {
                invalid("allow", "an admin may use everything already; leave it out")
            }
            UserRole::Deployer if self.stacks.is_empty() => {
                invalid("stack", "a deployer needs at least one, such as --stack shop")
            }
            _ if self.stacks.len() > MAX_STACKS => {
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
        for (index, stack) in self.stacks.iter().enumerate() {
            write!(f, "{}{stack}", if index == 0 { " of " } else { ", " })?;
        }
        for (index, allowance) in self.allowed.iter().enumerate() {
            write!(f, "{}{allowance}", if index == 0 { ", with " } else { " " })?;
        }
        Ok(())
    }
}
