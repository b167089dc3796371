//! Changes that the managers make once other services are ready: `stack cancel`, and what other commands say of them.

use cluster_client::{Client, Error};
use cluster_pb::control::v1::dependency::Condition;
use cluster_pb::control::v1::{Dependency, QueuedChange, WithdrawQueuedChangesRequest};

use super::present::{stack_of, unknown};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Services that still wait for others stay as they are, or are not created. What has begun goes on."
)]
pub struct CancelArgs {
    stack: String,
}

pub async fn cancel(args: &CancelArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let withdrawn = withdraw_all(&mut client, &args.stack).await?;
    if withdrawn.is_empty() {
        let services = client.all_services(false).await?;
        if services.iter().all(|service| stack_of(service) != Some(&args.stack)) {
            return Err(unknown(&args.stack));
        }
        invocation.printer.say(&format!("stack {} has no queued change", args.stack));
    }
    for queued in withdrawn {
        invocation.printer.say(&untouched(&queued.service, !queued.creates));
    }
    invocation.printer.data(&args.stack)
}

pub async fn of_stack(
    client: &mut Client,
    stack: &str,
    stale: bool,
) -> Result<Vec<QueuedChange>, Error> {
    let mut queue = client.queued_changes(stale).await?;
    queue.retain(|queued| queued.stack == stack);
    Ok(queue)
}

/// Empties the queue of a stack, and returns what was in it. One of these may have been made in the last moment.
pub async fn withdraw_all(client: &mut Client, stack: &str) -> Result<Vec<QueuedChange>, Error> {
    let queue = of_stack(client, stack, false).await?;
    if !queue.is_empty() {
        let changes = queue.iter().map(|queued| (queued.service.clone(), queued.version)).collect();
        client.withdraw_queued_changes(WithdrawQueuedChangesRequest { changes }).await?;
    }
    Ok(queue)
}

pub fn untouched(service: &str, exists: bool) -> String {
    format!("service {service} is {}", if exists { "left as it was" } else { "not created" })
}

/// Where a change stands, in one sentence.
pub fn describe(queued: &QueuedChange) -> String {
    match queued.failure.as_str() {
        "" => format!("service {} is queued{}", queued.service, until(&queued.waits_for)),
        failure => format!("the change of service {} was given up: {failure}", queued.service),
    }
}

/// " until db is healthy and migrate has completed"
pub fn until(dependencies: &[Dependency]) -> String {
    let phrase = |dependency: &Dependency| {
        format!("{} {}", dependency.service, reached(dependency.condition()))
    };
    match dependencies.iter().map(phrase).collect::<Vec<_>>() {
        none if none.is_empty() => String::new(),
        phrases => format!(" until {}", phrases.join(" and ")),
    }
}

pub fn reached(condition: Condition) -> &'static str {
    match condition {
        Condition::Written => "is changed",
        Condition::Unspecified | Condition::Started => "has started",
        Condition::Healthy => "is healthy",
        Condition::Completed => "has completed",
    }
}

/// Beside a list, which shows only what exists.
pub fn report(queue: &[QueuedChange], invocation: &mut Invocation) {
    for queued in queue {
        invocation.printer.say(&format!("notice: {}", describe(queued)));
    }
}

/// Beside a comparison with the cluster, which is about to change by itself.
pub async fn report_waiting(
    client: &mut Client,
    stack: &str,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    for queued in of_stack(client, stack, false).await? {
        if queued.failure.is_empty() {
            let line = format!("warning: {}; a deploy withdraws that change", describe(&queued));
            invocation.printer.say(&line);
        }
    }
    Ok(())
}
