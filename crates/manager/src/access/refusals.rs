//! Checks the writes of users who are not admins and the writes to branches, and formats the refusal messages.

use std::collections::BTreeSet;

use cluster_model::apply::TRIAL_INDEX;
use cluster_model::rights::{Denial, Reach, Rights, UserRole, check_command};
use cluster_model::{Command, apply};
use cluster_wire::{ApiError, Code};

use crate::context::ManagerContext;

/// Maximum size of the reasons in a message, and of its command. gRPC sends the message as a header, whose size is limited.
const LIST_BYTES_MAX: usize = 2_500;

impl ManagerContext {
    /// Checks a command against the caller's rights, on a current view.
    pub(crate) async fn authorize_command(&self, command: &Command) -> Result<(), ApiError> {
        let mut state = self.read(false).await?.state;
        // The rights may have changed since the request arrived, on a manager that lagged behind.
        let rights = super::users::rights_of(&state, &self.user);
        let rights = rights.ok_or_else(|| {
            ApiError::new(Code::Revoked, format!("user `{}` was revoked", self.user))
        })?;
        self.refuse(check_command(&state, &rights, command))?;
        // The command must fit the state that was checked. Otherwise it could name a future version of a service, and
        // undo a change that an admin is just making.
        apply(&mut state, TRIAL_INDEX, command).reply?;
        Ok(())
    }

    /// Checks an admin's command against the rules for branches.
    pub(crate) async fn check_branch_rules(&self, command: &Command) -> Result<(), ApiError> {
        self.refuse(check_command(&self.read(false).await?.state, &self.rights, command))
    }

    /// Returns the error for the denials, if there are any, and records it in the audit trail.
    pub(crate) fn refuse(&self, denials: BTreeSet<Denial>) -> Result<(), ApiError> {
        let Some(error) = refusal_error(&self.user, &self.rights, &denials) else { return Ok(()) };
        match denials.first() {
            Some(Denial::NotFound { kind, name, exists: true }) => self.record_hidden(kind, name),
            Some(Denial::NotFound { .. }) => {}
            _ => self.record_refusal(&describe_all(&denials)),
        }
        Err(error)
    }
}

pub fn refusal_error(user: &str, rights: &Rights, denials: &BTreeSet<Denial>) -> Option<ApiError> {
    if let Denial::NotFound { kind, name, .. } = denials.first()? {
        return Some(ApiError::not_found(kind, name));
    }
    if denials.iter().all(|denial| matches!(denial, Denial::BranchRule(_))) {
        let message = format!("a branch may not do this: {}", describe_all(denials));
        return Some(ApiError::new(Code::NotPermitted, message));
    }
    let mut message = format!("user {user} may not do this: {}", describe_all(denials));
    if let Some(flags) = granting_flags(rights, denials) {
        message.push_str(&format!(
            ". An admin can grant it with `clusterctl user update {user} {flags}`"
        ));
    }
    Some(ApiError::new(Code::NotPermitted, message))
}

fn describe_all(denials: &BTreeSet<Denial>) -> String {
    let describe = |denial: &Denial| match denial {
        Denial::NotFound { kind, name, .. } => format!("there is no {kind} {name}"),
        Denial::OutsideStacks(reason) | Denial::BranchRule(reason) => reason.clone(),
        Denial::NeedsRole { action, role } => format!("{action} needs the role {role}"),
        Denial::NotAllowed { service, reach: Reach::Allowable(allowance) } => {
            format!("{service} needs {allowance}")
        }
        Denial::NotAllowed { service, reach: Reach::AdminOnly(text) } => {
            format!("{service} has {text}, which only an admin may use")
        }
    };
    let (text, omitted) = join_bounded(denials.iter().map(describe), "; ");
    if omitted == 0 { text } else { format!("{text}; and {omitted} more") }
}

/// Returns the flags of `user update` that remove the denials, unless one of them needs an admin or another stack.
fn granting_flags(rights: &Rights, denials: &BTreeSet<Denial>) -> Option<String> {
    let (mut role, mut allowances) = (None, BTreeSet::new());
    for denial in denials {
        match denial {
            Denial::NeedsRole { role: needed, .. } if *needed < UserRole::Admin => {
                role = role.max(Some(*needed))
            }
            Denial::NotAllowed { reach: Reach::Allowable(allowance), .. } => {
                allowances.insert(allowance);
            }
            _ => return None,
        }
    }
    let needs_stack = role == Some(UserRole::Deployer) && !rights.is_limited_to_stacks();
    let role = role.map(|role| {
        format!("--role {role}{}", if needs_stack { " --stack-add STACK" } else { "" })
    });
    let quoted = allowances
        .into_iter()
        .filter_map(|allowance| shell_flag("--allow-add", &allowance.to_string()));
    Some(join_bounded(role.into_iter().chain(quoted), " ").0).filter(|flags| !flags.is_empty())
}

/// Formats a flag for a command in a message. Another user may have chosen the value, and an admin will paste it into a
/// shell, so the result is `None` if the value cannot be shown safely.
pub fn shell_flag(flag: &str, value: &str) -> Option<String> {
    let is_plain = value.chars().all(|c| c.is_ascii_alphanumeric() || "=/._-".contains(c));
    let word = if is_plain { value.into() } else { shlex::try_quote(value).ok()? };
    (!value.contains(|c: char| c.is_control() || c == '`')).then(|| format!("{flag} {word}"))
}

/// Joins as many items as fit, and returns the number of the others.
fn join_bounded(items: impl Iterator<Item = String>, separator: &str) -> (String, usize) {
    let (mut text, mut omitted) = (String::new(), 0);
    for item in items {
        if text.len() + item.len() > LIST_BYTES_MAX {
            omitted += 1;
        } else {
            text.extend([if text.is_empty() { "" } else { separator }, &item]);
        }
    }
    (text, omitted)
}
