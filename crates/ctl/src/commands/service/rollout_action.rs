//! `service promote` and `service update --pause|--resume`: manual control of a rollout.

use cluster_client::Error;
use cluster_pb::control::v1::SteerRolloutRequest;

use super::converge::{self, ConvergenceGoal, WaitArgs};
use crate::invocation::Invocation;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutAction {
    Pause,
    Resume,
    Promote,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "The remaining slots are then updated under the service's update policy. \
                        Waits until that is done; Ctrl-C detaches.")]
pub struct ServicePromoteArgs {
    /// Name, id, or at least its first six characters
    service: String,

    #[command(flatten)]
    wait: WaitArgs,
}

pub async fn promote(args: &ServicePromoteArgs, invocation: &mut Invocation) -> Result<(), Error> {
    run(invocation, &args.service, RolloutAction::Promote, &args.wait).await
}

pub async fn run(
    invocation: &mut Invocation,
    service: &str,
    action: RolloutAction,
    wait_args: &WaitArgs,
) -> Result<(), Error> {
    let action_name = match action {
        RolloutAction::Pause => "pause",
        RolloutAction::Resume => "resume",
        RolloutAction::Promote => "promote",
    };
    let mut client = invocation.client()?;
    let service = converge::get_service(&mut client, service).await?;
    let request =
        SteerRolloutRequest { service: service.id.clone(), steer: action_name.to_owned() };
    let log_index = client.steer_rollout(request).await?.version;
    invocation.printer.print_line(&service.id)?;
    if action == RolloutAction::Pause {
        return Ok(());
    }
    let goal = ConvergenceGoal::for_rollout_action(&service, log_index);
    converge::wait(invocation, &mut client, &goal, wait_args).await
}
