//! `service restart SERVICE…`: replaces every task under the update policy, although the spec has not changed. For a
//! job, it starts another run.

use cluster_client::{Client, Error};
use cluster_pb::control::v1::UpdateServiceRequest;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1::Service;

use super::check;
use super::converge::{self, ConvergenceGoal, WaitArgs};
use crate::commands::proposal::{ProposeArgs, change_set};
use crate::invocation::{Invocation, for_each};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Tasks are replaced under the service's update policy (--update-…). Waits until \
                        that is done; Ctrl-C detaches. A job starts another run."
)]
pub struct ServiceRestartArgs {
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,

    #[command(flatten)]
    propose: ProposeArgs,

    #[command(flatten)]
    wait: WaitArgs,
}

pub async fn run(args: &ServiceRestartArgs, invocation: &mut Invocation) -> Result<(), Error> {
    if !args.propose.is_set() {
        return restart_all(&args.services, &args.wait, invocation).await;
    }
    let (mut client, mut changes) = (invocation.client()?, Vec::new());
    for name in &args.services {
        changes.push(Change::Update(restart_request(
            &converge::get_service(&mut client, name).await?,
        )?));
    }
    args.propose.submit(invocation, &mut client, change_set(changes), &args.wait).await
}

/// Sends all restart requests first, and then waits for each service.
pub async fn restart_all(
    services: &[String],
    wait: &WaitArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let mut goals = Vec::new();
    let request_result = for_each(invocation, services, async |invocation, service| {
        let goal = restart(&mut client, service).await?;
        invocation
            .printer
            .print_result(&goal.id, &format!("service {} is restarting", goal.name))?;
        goals.push(goal);
        Ok(())
    })
    .await;
    let wait_result = converge::wait_for_each(invocation, &mut client, &goals, wait).await;
    request_result.and(wait_result)
}

async fn restart(client: &mut Client, name: &str) -> Result<ConvergenceGoal, Error> {
    let service = converge::get_service(client, name).await?;
    let request = restart_request(&service)?;
    let spec = request.spec.clone().unwrap_or_default();
    let result = client.update_service(request).await;
    let name_flag =
        |error| check::name_flag_in_error(check::SpecVerb::Update, &spec, client, error);
    let version = result.map_err(name_flag)?.version;
    Ok(ConvergenceGoal::for_update(&service, version))
}

pub fn restart_request(service: &Service) -> Result<UpdateServiceRequest, Error> {
    let mut spec = service.spec.clone().unwrap_or_default();
    if spec.job.as_ref().is_some_and(|job| job.schedule.is_some()) {
        let message = format!(
            "service {} is scheduled: it runs nothing itself and cannot be restarted",
            spec.name
        );
        return Err(Error::refused(message).hint(
            "restart one of its jobs, which `clusterctl service ls` shows, or change --schedule",
        ));
    }
    spec.task.get_or_insert_default().force_update += 1;
    Ok(UpdateServiceRequest {
        id: service.id.clone(),
        version: service.version,
        spec: Some(spec),
        ..Default::default()
    })
}
