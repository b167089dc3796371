//! Waiting for a container's end, and requests to remove it. Terraform sends both for each container of a service
//! that it has just removed, and fails on any answer but Docker's.

use futures::stream;
use http::StatusCode;
use serde_json::{Value, json};

use super::{Container, State};
use crate::call::Call;
use crate::error::Error;
use crate::reply::{self, Reply};

/// The headers go at once: clients take them as the sign that no end will be missed.
pub async fn wait(call: Call) -> Result<Reply, Error> {
    let mut objects = call.objects().await?;
    let container = super::find(&objects, &call.rights, &call.name)?;
    let condition = call.parameter("condition");
    let is_over = condition_of(condition.as_deref().unwrap_or_default(), container.state())?;
    let task_id = container.task.id.clone();
    let end = async move {
        let mut exit_code = None;
        while let Some(task) = objects.tasks.get(&task_id) {
            exit_code = task.exit_code;
            if is_over(Container::of(&objects, task).state()) {
                break;
            }
            objects = call.engine.mirror.after(&objects).await?;
        }
        Ok(reply::line(outcome(&call.name, exit_code)))
    };
    Ok(reply::stream(reply::JSON, stream::once(end)))
}

/// Every wait also ends when the container is gone.
fn condition_of(condition: &str, now: State) -> Result<fn(State) -> bool, Error> {
    match condition {
        // No container starts a second time.
        "next-exit" if now > State::Running => Ok(|_| false),
        "" | "not-running" | "next-exit" => Ok(|state: State| state > State::Running),
        "removed" => Ok(|_| false),
        _ => Err(Error::invalid("invalid condition: use not-running, next-exit or removed")),
    }
}

fn outcome(name: &str, exit_code: Option<i32>) -> Value {
    match exit_code {
        Some(code) => json!({ "StatusCode": code }),
        None => {
            let message = format!("No such container: {name} has ended without an exit code");
            json!({ "StatusCode": -1, "Error": { "Message": message } })
        }
    }
}

/// Removes nothing.
pub async fn remove(call: Call) -> Result<Reply, Error> {
    let objects = call.objects().await?;
    let container = super::find(&objects, &call.rights, &call.name)?;
    if container.service.is_some() {
        return Err(crate::unsupported::removing_containers());
    }
    let message = format!("removal of container {} is already in progress", call.name);
    Err(Error::new(StatusCode::CONFLICT, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exit_ends_only_the_waits_for_it() {
        let ends = |condition, now| condition_of(condition, now).unwrap()(State::Exited);
        assert!(ends("", State::Exited) && ends("next-exit", State::Running));
        assert!(!ends("next-exit", State::Exited) && !ends("removed", State::Running));
        assert!(!condition_of("not-running", State::Running).unwrap()(State::Running));
        assert!(condition_of("gone", State::Running).is_err());
    }

    #[test]
    fn an_unknown_exit_code_is_no_success() {
        assert_eq!(outcome("c", Some(3)), json!({ "StatusCode": 3 }));
        assert_eq!(outcome("c", None)["StatusCode"], -1);
    }
}
