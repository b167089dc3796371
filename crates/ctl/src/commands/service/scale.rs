//! `service scale SERVICE=N…`

pub mod empty;

use cluster_client::view::task_name;
use cluster_client::{Client, Error};
use cluster_pb::control::v1::UpdateServiceRequest;
use cluster_pb::types::v1 as pb;
use cluster_values::amount::replicas;
use cluster_wire::states::{Desired, HasState, is_over};

use super::converge::{self, Goal, Patience};
use super::settings::is_global;
use super::version::Expected;
use super::{check, doubts};
use crate::invocation::{Invocation, for_each};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Services and their number of replicas
    #[arg(required = true, value_name = "SERVICE=N", value_parser = target)]
    targets: Vec<Target>,

    /// When one service is scaled down, remove the slot of this task first: its id, or its name as
    /// in web.2; may be repeated
    #[arg(long, value_name = "TASK")]
    remove: Vec<String>,

    #[command(flatten)]
    expected: Expected,

    #[command(flatten)]
    patience: Patience,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Target {
    service: String,
    replicas: u32,
}

fn target(text: &str) -> Result<Target, String> {
    match text.split_once('=') {
        Some((service, count)) if !service.is_empty() => {
            Ok(Target { service: service.to_owned(), replicas: replicas(count)? })
        }
        _ => Err("write SERVICE=N, such as web=3".to_owned()),
    }
}

/// All are asked for first, then waited for.
pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let only_one = [
        ("--remove", !args.remove.is_empty()),
        ("--expect-version", args.expected.expect_version.is_some()),
    ];
    if let Some((flag, _)) = only_one.iter().find(|(_, given)| *given && args.targets.len() > 1) {
        return Err(Error::usage(format!("{flag}: is for one service at a time")));
    }
    let mut client = invocation.client()?;
    let mut goals = Vec::new();
    let asked = for_each(invocation, &args.targets, async |invocation, target| {
        let (goal, doubts) = scale(&mut client, target, args).await?;
        doubts::warn(invocation, &doubts);
        invocation.printer.data(&goal.id)?;
        goals.push(goal);
        Ok(())
    })
    .await;
    let reached = for_each(invocation, &goals, async |invocation, goal| {
        converge::wait(invocation, &mut client, goal, &args.patience).await
    })
    .await;
    asked.and(reached)
}

/// Also says what may not have been meant.
async fn scale(
    client: &mut Client,
    target: &Target,
    args: &Args,
) -> Result<(Goal, Vec<String>), Error> {
    let service = converge::read(client, &target.service).await?;
    args.expected.check(&service)?;
    let mut spec = service.spec.clone().unwrap_or_default();
    if is_global(&spec) {
        let message = format!(
            "service {} is global: it has one task on each node and cannot be scaled",
            spec.name
        );
        return Err(Error::refused(message).hint("choose its nodes with --constraint-add"));
    }
    let scaling = service.routing.as_ref().and_then(|routing| routing.scaling);
    let meaning = scaling.map(|scaling| within(scaling, &service, target.replicas)).transpose()?;
    let remove_tasks = match args.remove.as_slice() {
        [] => Vec::new(),
        wanted => {
            let now = if scaling.is_some() { service.desired } else { spec.replicas };
            check_shrinks(now.saturating_sub(target.replicas), wanted.len(), now)?;
            let tasks = client.all_tasks(&service.id, "", false).await?;
            wanted.iter().map(|wanted| resolve(&tasks, wanted)).collect::<Result<_, _>>()?
        }
    };
    let before = spec.clone();
    spec.replicas = target.replicas;
    let mut doubts = empty::slots(client, &before, &spec).await;
    doubts.extend(meaning);
    let request = UpdateServiceRequest {
        id: service.id.clone(),
        version: service.version,
        spec: Some(spec.clone()),
        remove_tasks,
        ..Default::default()
    };
    let explain = |error| check::explain(check::Verb::Update, &spec, error);
    let version = client.update_service(request).await.map_err(explain)?.version;
    Ok((Goal::changed(&service, version), doubts))
}

/// What a number means to a service whose replicas follow requests. One that would do nothing is refused.
fn within(scaling: pb::Scaling, service: &pb::Service, replicas: u32) -> Result<String, Error> {
    let (min, max) = (scaling.min_replicas, scaling.max_replicas);
    let (name, start) = service.spec.as_ref().map_or(("", 0), |it| (&*it.name, it.replicas));
    let follows = format!("service {name} has {min} to {max} replicas, as its requests need");
    let fixed =
        format!("`clusterctl service update --replicas {replicas} {name}` fixes the number");
    if !(min..=max).contains(&replicas) || replicas == start && replicas != service.desired {
        let message = format!("{follows}; now {}", service.desired);
        return Err(Error::refused(message).hint(fixed));
    }
    Ok(format!("{follows}, so {replicas} holds only for now; {fixed}"))
}

fn check_shrinks(fewer: u32, named: usize, now: u32) -> Result<(), Error> {
    if usize::try_from(fewer).is_ok_and(|fewer| named <= fewer) {
        return Ok(());
    }
    Err(Error::usage(format!(
        "--remove: names {named} tasks, but the service shrinks by {fewer} (it has {now} replicas); \
         to replace tasks instead, use `clusterctl service restart`"
    )))
}

/// The id of a task that is named by its id, the beginning of it, or its name.
fn resolve(tasks: &[pb::Task], wanted: &str) -> Result<String, Error> {
    let present =
        |task: &&pb::Task| task.is_any(&[Desired::Ready, Desired::Running]) && !is_over(task);
    let mut named = tasks.iter().filter(present).filter(|task| task_name(task) == wanted);
    // Two tasks of a slot may run beside each other: either names the slot.
    if let Some(task) = named.next() {
        return Ok(task.id.clone());
    }
    let begins: Vec<&pb::Task> =
        tasks.iter().filter(|task| !wanted.is_empty() && task.id.starts_with(wanted)).collect();
    match begins.as_slice() {
        [task] => Ok(task.id.clone()),
        [] => Err(Error::refused(format!("--remove: the service has no current task `{wanted}`"))
            .hint("`clusterctl service ps` shows ids and names such as web.2")),
        _ => Err(Error::refused(format!("--remove: several tasks begin with `{wanted}`"))
            .hint("give more characters of the id")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_name_and_a_number() {
        assert_eq!(target("web=3"), Ok(Target { service: "web".into(), replicas: 3 }));
        for text in ["web", "=3", "web=", "web=-1", "web=x"] {
            assert!(target(text).is_err(), "{text}");
        }
    }

    #[test]
    fn tasks_to_remove_are_named_in_three_ways() {
        let task = |id: &str, slot, observed: &str| pb::Task {
            id: id.into(),
            service_name: "web".into(),
            slot,
            desired_state: "running".into(),
            observed_state: observed.into(),
            ..Default::default()
        };
        let tasks = [task("abc", 1, "failed"), task("abd", 1, "running"), task("x1", 2, "running")];
        assert_eq!(resolve(&tasks, "web.1").unwrap(), "abd");
        assert_eq!(resolve(&tasks, "x").unwrap(), "x1");
        assert_eq!(resolve(&tasks, "abd").unwrap(), "abd");
        assert!(resolve(&tasks, "ab").unwrap_err().message.contains("several"));
        assert!(resolve(&tasks, "web.3").unwrap_err().message.contains("no current task"));
        assert!(check_shrinks(1, 2, 3).unwrap_err().message.contains("shrinks by 1"));
    }
}
