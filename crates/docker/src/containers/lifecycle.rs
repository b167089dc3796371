//! Handles requests to wait for a container's exit and to remove a container. Terraform sends both for each container
//! of a service that it has just removed, and fails unless the responses match Docker's.

use futures::stream;
use http::StatusCode;
use serde_json::{Value, json};

use super::{ContainerState, TaskContainer};
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::reply::{self, Reply};

/// Waits for the container's exit or removal. The response headers are sent immediately, because clients block on them
/// to know that the wait is registered and cannot miss the exit.
pub async fn wait(ctx: RequestContext) -> Result<Reply, DockerError> {
    let mut objects = ctx.objects().await?;
    let container = super::find(&objects, &ctx.rights, &ctx.name)?;
    let condition = ctx.query_param("condition");
    let is_satisfied =
        parse_condition(condition.as_deref().unwrap_or_default(), container.state())?;
    let task_id = container.task.id.clone();
    let wait_for_exit = async move {
        let mut exit_code = None;
        while let Some(task) = objects.tasks.get(&task_id) {
            exit_code = task.exit_code;
            if is_satisfied(TaskContainer::new(&objects, task).state()) {
                break;
            }
            objects = ctx.engine.mirror.next_snapshot(&objects).await?;
        }
        Ok(reply::json_line(wait_response(&ctx.name, exit_code)))
    };
    Ok(reply::stream(reply::JSON, stream::once(wait_for_exit)))
}

/// Returns a predicate for the states that satisfy the wait condition. A wait also ends when the container is removed,
/// so a predicate that is always false waits for the removal.
fn parse_condition(
    condition: &str,
    current: ContainerState,
) -> Result<fn(ContainerState) -> bool, DockerError> {
    match condition {
        // Containers are never restarted, so an exited container has no next exit.
        "next-exit" if current > ContainerState::Running => Ok(|_| false),
        "" | "not-running" | "next-exit" => {
            Ok(|state: ContainerState| state > ContainerState::Running)
        }
        "removed" => Ok(|_| false),
        _ => Err(DockerError::invalid("invalid condition: use not-running, next-exit or removed")),
    }
}

fn wait_response(name: &str, exit_code: Option<i32>) -> Value {
    match exit_code {
        Some(code) => json!({ "StatusCode": code }),
        None => {
            let message = format!("No such container: {name} has ended without an exit code");
            json!({ "StatusCode": -1, "Error": { "Message": message } })
        }
    }
}

/// Always returns an error: containers are removed only together with their tasks.
pub async fn remove(ctx: RequestContext) -> Result<Reply, DockerError> {
    let objects = ctx.objects().await?;
    let container = super::find(&objects, &ctx.rights, &ctx.name)?;
    if container.service.is_some() {
        return Err(crate::unsupported::container_removal_error());
    }
    let message = format!("removal of container {} is already in progress", ctx.name);
    Err(DockerError::new(StatusCode::CONFLICT, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_satisfies_only_matching_wait_conditions() {
        let is_satisfied_by_exit = |condition, current| {
            parse_condition(condition, current).unwrap()(ContainerState::Exited)
        };
        assert!(
            is_satisfied_by_exit("", ContainerState::Exited)
                && is_satisfied_by_exit("next-exit", ContainerState::Running)
        );
        assert!(
            !is_satisfied_by_exit("next-exit", ContainerState::Exited)
                && !is_satisfied_by_exit("removed", ContainerState::Running)
        );
        assert!(!parse_condition("not-running", ContainerState::Running).unwrap()(
            ContainerState::Running
        ));
        assert!(parse_condition("gone", ContainerState::Running).is_err());
    }

    #[test]
    fn unknown_exit_code_is_reported_as_failure() {
        assert_eq!(wait_response("c", Some(3)), json!({ "StatusCode": 3 }));
        assert_eq!(wait_response("c", None)["StatusCode"], -1);
    }
}
