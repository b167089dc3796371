//! `stack extend [STACK] --branch NAME`

use cluster_client::Error;
use cluster_pb::control::v1::DeployBranchRequest;
use cluster_values::duration::milliseconds;

use super::branch;
use super::project::StackNameArg;
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct StackExtendArgs {
    #[command(flatten)]
    stack: StackNameArg,

    /// Remove the branch this long from now (default and maximum: `expires` in the stack's `x-branches`)
    #[arg(long, value_name = "DURATION", value_parser = milliseconds)]
    expires: Option<u64>,
}

pub async fn run(args: &StackExtendArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (stack, mut client) = (args.stack.resolve()?, invocation.client()?);
    let found = branch::find(&mut client, &stack).await?.ok_or_else(|| {
        Error::refused(format!("there is no branch {stack}"))
            .hint("name it with --branch; `clusterctl stack ls` lists the branches")
    })?;
    let lifetime_ms = args.expires.map_or(0, |ms| ms.max(1));
    let request = DeployBranchRequest {
        origin: found.origin,
        name: found.name,
        lifetime_ms,
        ..Default::default()
    };
    let extended = client.deploy_branch(request).await?.branch.unwrap_or_default();
    invocation.printer.print_result(&stack, &branch::describe_expiry(&extended))
}
