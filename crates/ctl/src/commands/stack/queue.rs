//! Queued changes, which the managers apply once other services are ready. Implements `stack cancel` and the notices
//! that other commands print about the queue.
//!
//! To *withdraw* a queued change is to cancel it.

use cluster_client::{Client, Error};
use cluster_pb::control::v1::dependency::Condition;
use cluster_pb::control::v1::{Dependency, QueuedChange, WithdrawQueuedChangesRequest};

use super::cluster_objects::{stack_not_found, stack_of};
use super::project::StackNameArg;
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Services that still wait for others stay as they are, or are not created. Changes in progress continue."
)]
pub struct StackCancelArgs {
    #[command(flatten)]
    stack: StackNameArg,
}

pub async fn cancel(args: &StackCancelArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let stack = args.stack.resolve()?;
    let mut client = invocation.client()?;
    let withdrawn = withdraw_all(&mut client, &stack).await?;
    if withdrawn.is_empty() {
        let services = client.all_services(false).await?;
        if services.iter().all(|service| stack_of(service) != Some(&stack)) {
            return Err(stack_not_found(&stack));
        }
        invocation.printer.message(&format!("stack {stack} has no queued change"));
    }
    for queued in withdrawn {
        invocation.printer.message(&describe_skipped(&queued.service, !queued.creates));
    }
    invocation.printer.print_line(&stack)
}

pub async fn list_for_stack(
    client: &mut Client,
    stack: &str,
    stale: bool,
) -> Result<Vec<QueuedChange>, Error> {
    let mut queue = client.queued_changes(stale).await?;
    queue.retain(|queued| queued.stack == stack);
    Ok(queue)
}

/// Empties the queue of a stack and returns the changes that were in it. A returned change may have been applied just
/// before the withdrawal.
pub async fn withdraw_all(client: &mut Client, stack: &str) -> Result<Vec<QueuedChange>, Error> {
    let queue = list_for_stack(client, stack, false).await?;
    if !queue.is_empty() {
        let changes = queue.iter().map(|queued| (queued.service.clone(), queued.version)).collect();
        client.withdraw_queued_changes(WithdrawQueuedChangesRequest { changes }).await?;
    }
    Ok(queue)
}

pub fn describe_skipped(service: &str, exists: bool) -> String {
    format!("service {service} is {}", if exists { "left as it was" } else { "not created" })
}

/// Describes the status of a queued change in one sentence.
pub fn describe(queued: &QueuedChange) -> String {
    match queued.failure.as_str() {
        "" => format!("service {} is queued{}", queued.service, until_clause(&queued.waits_for)),
        failure => format!("the change of service {} was given up: {failure}", queued.service),
    }
}

/// Formats dependencies as a suffix, such as " until db is healthy and migrate has completed".
pub fn until_clause(dependencies: &[Dependency]) -> String {
    let phrase = |dependency: &Dependency| {
        format!("{} {}", dependency.service, describe_condition(dependency.condition()))
    };
    match dependencies.iter().map(phrase).collect::<Vec<_>>() {
        none if none.is_empty() => String::new(),
        phrases => format!(" until {}", phrases.join(" and ")),
    }
}

pub fn describe_condition(condition: Condition) -> &'static str {
    match condition {
        Condition::Written => "is changed",
        Condition::Unspecified | Condition::Started => "has started",
        Condition::Healthy => "is healthy",
        Condition::Completed => "has completed",
    }
}

/// Prints a notice for each queued change, to complement a listing that shows only existing services.
pub fn print_notices(queue: &[QueuedChange], invocation: &mut Invocation) {
    for queued in queue {
        invocation.printer.message(&format!("notice: {}", describe(queued)));
    }
}

/// Warns about waiting changes, because they will alter the cluster state that a diff or dry run compares against.
pub async fn warn_about_queued(
    client: &mut Client,
    stack: &str,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    for queued in list_for_stack(client, stack, false).await? {
        if queued.failure.is_empty() {
            let line = format!("warning: {}; a deploy withdraws that change", describe(&queued));
            invocation.printer.message(&line);
        }
    }
    Ok(())
}
