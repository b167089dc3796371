//! `stack rollback [STACK]`: returns the services that the latest deploy changed to their revisions from before it.

use cluster_client::Error;
use cluster_model::deploy_record::DeployRecord;
use cluster_pb::control::v1::RollBackServiceRequest;
use cluster_pb::types::v1::Service;

use super::cluster_objects::{name_of, stack_not_found, stack_of};
use super::immutable::is_scheduled;
use super::project::StackNameArg;
use super::queue;
use crate::commands::service::converge::{self, ConvergenceGoal, WaitArgs};
use crate::invocation::{Invocation, for_each};
use crate::text::format_rfc3339;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Undoes the latest deploy that changed or created a service, and cancels its queued changes. Only the \
                  tasks' image and settings are rolled back: replicas, ports, routes, schedules and the data of volumes \
                  stay, and so do new services. Jobs, such as migrations, are not run again. A deploy is undone only \
                  once; for earlier revisions, use `clusterctl service rollback --to`."
)]
pub struct StackRollbackArgs {
    #[command(flatten)]
    stack: StackNameArg,

    #[command(flatten)]
    wait: WaitArgs,
}

/// The action for one service that the latest deploy changed.
#[derive(Debug, PartialEq, Eq)]
enum RollbackStep {
    ToRevision(u32),
    /// The service has the earlier revision already, but its tasks may not.
    Await,
    Keep(&'static str),
}

/// Returns the start time of the latest deploy, and the action for each service that it changed.
fn plan_rollback(services: &[Service]) -> Option<(u64, Vec<(&Service, RollbackStep)>)> {
    let records = services.iter().filter(|service| service.parent_id.is_empty());
    let records = records.filter_map(|service| {
        Some((service, DeployRecord::from_labels(&service.spec.as_ref()?.labels)?))
    });
    let latest = records.clone().map(|(_, record)| record.started_ms).max()?;
    let steps =
        records.filter(|(_, record)| record.started_ms == latest).map(|(service, record)| {
            let is_scheduled = service.spec.as_ref().is_some_and(is_scheduled);
            let step = match record.previous_revision {
                0 => RollbackStep::Keep("was created by that deploy, and stays"),
                _ if super::is_job(service) && !is_scheduled => {
                    RollbackStep::Keep("is a job, and is not run again")
                }
                revision if revision == service.revision => RollbackStep::Await,
                revision => RollbackStep::ToRevision(revision),
            };
            (service, step)
        });
    Some((latest, steps.collect()))
}

pub async fn run(args: &StackRollbackArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (stack, mut client) = (args.stack.resolve()?, invocation.client()?);
    // Cancel the queued changes first, so that none is applied after the services were read.
    let withdrawn = queue::withdraw_all(&mut client, &stack).await?;
    for queued in &withdrawn {
        invocation.printer.message(&queue::describe_skipped(&queued.service, !queued.creates));
    }
    let mut services = client.all_services(false).await?;
    services.retain(|service| stack_of(service) == Some(&stack));
    if services.is_empty() {
        return Err(stack_not_found(&stack));
    }
    let Some((started_ms, steps)) = plan_rollback(&services) else {
        return Err(Error::refused(format!(
            "no deploy of stack {stack} is recorded; releases before 0.4.0 record none"
        ))
        .hint("roll back each service with `clusterctl service rollback`"));
    };
    if withdrawn.iter().any(|queued| queued.deploy_started_ms > started_ms) {
        // The latest deploy had only queued changes. It may have been a retry of the recorded deploy, so the user decides.
        let hint = format!(
            "to undo the deploy of {} too, run the command again",
            format_rfc3339(started_ms)
        );
        return Err(Error::refused(
            "the queued changes are cancelled, but no service was rolled back",
        )
        .hint(hint));
    }
    if withdrawn.is_empty() && steps.iter().all(|(_, step)| matches!(step, RollbackStep::Keep(_))) {
        return Err(Error::refused(format!("the latest deploy of stack {stack} only created services or ran jobs"))
            .hint("`clusterctl service rm` removes a new service, and `clusterctl service rollback` rolls back another"));
    }
    invocation.printer.message(&format!("undoing the deploy of {}", format_rfc3339(started_ms)));
    let mut goals = Vec::new();
    let request_result = for_each(invocation, &steps, async |invocation, (service, step)| {
        let name = name_of(service);
        let to = match step {
            RollbackStep::ToRevision(revision) => *revision,
            RollbackStep::Await => {
                invocation.printer.message(&format!("service {name} is rolled back already"));
                goals.push(
                    ConvergenceGoal::for_update(service, service.version).failing_if_paused(),
                );
                return Ok(());
            }
            RollbackStep::Keep(reason) => {
                invocation.printer.message(&format!("service {name} {reason}"));
                return Ok(());
            }
        };
        let request =
            RollBackServiceRequest { id: service.id.clone(), version: service.version, to };
        let response = client.roll_back_service(request).await;
        let response = response.map_err(|error| {
            let hint = error
                .hint
                .clone()
                .unwrap_or_else(|| "run the command again, or deploy the earlier file".to_owned());
            Error { message: format!("service {name}: {error}"), ..error }.hint(hint)
        })?;
        invocation.printer.message(&format!("service {name} rolls back to revision {to}"));
        goals.push(ConvergenceGoal::for_rollback(service, response.version));
        Ok(())
    })
    .await;
    let wait_result = converge::wait_for_each(invocation, &mut client, &goals, &args.wait).await;
    request_result.and(wait_result)?;
    if invocation.printer.stdout_is_terminal() {
        Ok(())
    } else {
        invocation.printer.print_line(&stack)
    }
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::ServiceSpec;
    use cluster_pb::types::v1::service_spec::Mode;

    use super::*;

    fn service(name: &str, mode: Mode, revision: u32, record: Option<(u64, u32)>) -> Service {
        let mut spec = ServiceSpec { name: name.into(), mode: mode.into(), ..Default::default() };
        if let Some((started_ms, previous_revision)) = record {
            DeployRecord { started_ms, previous_revision }.write_to(&mut spec.labels);
        }
        Service { spec: Some(spec), revision, ..Default::default() }
    }

    #[test]
    fn only_the_latest_deploy_is_undone_and_only_once() {
        let services = [
            service("db", Mode::Replicated, 2, Some((100, 1))),
            service("web", Mode::Replicated, 5, Some((200, 3))),
            service("mail", Mode::Replicated, 3, Some((200, 3))),
            service("migrate", Mode::ReplicatedJob, 2, Some((200, 1))),
            service("new", Mode::Replicated, 1, Some((200, 0))),
            service("old", Mode::Replicated, 7, None),
        ];
        let (started_ms, steps) = plan_rollback(&services).unwrap();
        let rolled_back =
            steps.iter().filter(|(_, step)| matches!(step, RollbackStep::ToRevision(_)));
        let rolled_back: Vec<_> =
            rolled_back.map(|(service, step)| (name_of(service), step)).collect();
        assert_eq!(
            (started_ms, steps.len(), rolled_back),
            (200, 4, vec![("web", &RollbackStep::ToRevision(3))])
        );
        assert!(plan_rollback(&services[5..]).is_none());
    }
}
