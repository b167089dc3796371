//! `stack restart [STACK]`

use cluster_client::Error;

use super::cluster_objects::{name_of, stack_not_found, stack_of};
use super::project::StackNameArg;
use super::service_status::has_finished;
use crate::commands::service::converge::WaitArgs;
use crate::commands::service::restart::restart_all;
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "All services begin at once, and each replaces its tasks under its update policy. Jobs and finished services are not run again. \
                  Waits until that is done; Ctrl-C detaches."
)]
pub struct StackRestartArgs {
    #[command(flatten)]
    stack: StackNameArg,

    #[command(flatten)]
    wait: WaitArgs,
}

pub async fn run(args: &StackRestartArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let stack = args.stack.resolve()?;
    let mut services = invocation.client()?.all_services(false).await?;
    services.retain(|service| stack_of(service) == Some(&stack));
    if services.is_empty() {
        return Err(stack_not_found(&stack));
    }
    let long_running =
        services.iter().filter(|service| !super::is_job(service) && !has_finished(service));
    let names: Vec<String> = long_running.map(|service| name_of(service).to_owned()).collect();
    if names.is_empty() {
        return Err(Error::refused(format!("stack {stack} has only jobs and finished services"))
            .hint("`clusterctl service restart NAME` runs a job again"));
    }
    restart_all(&names, &args.wait, invocation).await
}
