//! `--branch`: selects a branch of a stack, converts the project to it, and removes it.

pub mod deploy;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_compose::stack::branch::{BRANCH_FILE_NAME, BRANCH_VARIABLE, BranchTarget};
use cluster_model::branch;
use cluster_pb::control::v1::{Branch, RemoveBranchRequest};
use cluster_wire::Code;
use cluster_wire::branch::policy_from_pb;

use super::files::ComposeProject;
use super::rm::ignore_not_found;
use crate::invocation::Invocation;
use crate::text::format_rfc3339;

/// This exceeds the longest time that a task of a branch may take to stop.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, Default, clap::Args)]
pub struct BranchArg {
    /// Use this branch of the stack: a temporary deployment named STACK-NAME, usually for a pull request
    #[arg(long = "branch", id = "branch", value_name = "NAME", value_parser = parse_name)]
    pub name: Option<String>,
}

fn parse_name(text: &str) -> Result<String, String> {
    let name = branch::to_dns_label(text);
    if name.is_empty() {
        Err("write a name with letters or digits, such as pr-12".to_owned())
    } else {
        Ok(name)
    }
}

impl BranchArg {
    /// Returns the stack of the branch, or without one the stack itself.
    pub fn stack_of(&self, stack: String) -> String {
        self.name.as_ref().map(|name| branch::stack_name(&stack, name)).unwrap_or(stack)
    }

    /// Adds the branch's Compose file from the project's directory, and the variable with its name.
    pub fn add_inputs(
        &self,
        dir: PathBuf,
        files: &mut Vec<PathBuf>,
        variables: &mut BTreeMap<String, String>,
    ) {
        let Some(name) = &self.name else { return };
        variables.insert(BRANCH_VARIABLE.to_owned(), name.clone());
        let file = dir.join(BRANCH_FILE_NAME);
        if file.is_file() && !files.contains(&file) {
            files.push(file);
        }
    }

    /// Reads the origin's policy, and converts the project to the branch.
    pub async fn convert(
        &self,
        project: &mut ComposeProject,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let Some(name) = self.name.clone() else { return Ok(()) };
        let origin = project.name.clone();
        branch::validate_name(&origin, &name)
            .map_err(|invalid| Error::usage(format!("--branch: {}", invalid.problem)))?;
        let policy = invocation.client()?.branches(&origin, false).await?.policy.ok_or_else(|| {
            let error = Error::refused(format!("there is no stack {origin} with a branch policy that this user may deploy")).hint(format!(
                "deploy {origin} itself with `x-branches: {{domain: preview.example.com}}` in its file; the user needs the role \
                 deployer for it or its branches"
            ));
            Error { code: Some(Code::NotFound), ..error }
        })?;
        let policy = policy_from_pb(policy).map_err(|error| Error::refused(error.message))?;
        let target = BranchTarget { origin, name, policy };
        if let Some(notice) = target.policy_notice(&project.loaded.root) {
            invocation.printer.message(&format!("notice: {notice}"));
        }
        target.prepare(&mut project.loaded.root);
        project.name = target.stack_name();
        project.branch = Some(target);
        Ok(())
    }
}

pub async fn find(client: &mut Client, stack: &str) -> Result<Option<Branch>, Error> {
    Ok(client.branches("", false).await?.branches.into_iter().find(|branch| branch.stack == stack))
}

/// Removes a branch with its volumes, and waits until its objects are gone.
pub async fn remove(client: &mut Client, stack: &str) -> Result<(), Error> {
    ignore_not_found(
        client.remove_branch(RemoveBranchRequest { stack: stack.to_owned() }).await.map(drop),
    )?;
    let started = Instant::now();
    while find(client, stack).await?.is_some_and(|branch| branch.removing) {
        if started.elapsed() > REMOVAL_TIMEOUT {
            return Err(Error::refused(format!("the branch {stack} is not removed yet, but the managers continue")).hint(
                "a task may be on a node that is down, or another stack may use one of its volumes, networks or secrets",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub fn describe_expiry(branch: &Branch) -> String {
    format!(
        "branch {} of {} expires at {}",
        branch.name,
        branch.origin,
        format_rfc3339(branch.expires_at_ms)
    )
}
