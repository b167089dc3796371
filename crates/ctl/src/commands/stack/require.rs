//! `stack require STACK`: sets or shows the isolation that all services of a stack must have.

use cluster_client::Error;
use cluster_client::describe::stack::describe_isolation;
use cluster_model::runtime::USERNS_AUTO;
use cluster_pb::control::v1::{GetStackRequest, RequireIsolationRequest};

use crate::invocation::Invocation;

/// The value of a flag that removes its requirement.
const ANY: &str = "any";

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  clusterctl stack require previews --runtime runsc\n  \
                   clusterctl stack require shop --userns auto\n  \
                   clusterctl stack require shop                  # show the requirement",
    after_help = "The managers then refuse every service of the stack without this isolation, also from an admin. The \
                  stack need not exist yet. If it does, its services must have the isolation already."
)]
pub struct StackRequireArgs {
    /// Name of the stack
    stack: String,

    /// The runtime that each service must have, such as runsc; `any` removes the requirement
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    runtime: Option<String>,

    /// With `auto`, each service must have a user namespace; `any` removes the requirement
    #[arg(long, value_name = "MODE", value_parser = [USERNS_AUTO, ANY])]
    userns: Option<String>,
}

pub async fn run(args: &StackRequireArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (stack, mut client) = (args.stack.clone(), invocation.client()?);
    let isolation = if args.runtime.is_none() && args.userns.is_none() {
        client.get_stack(GetStackRequest { stack, stale: false }).await?.isolation
    } else {
        let runtime =
            args.runtime.clone().map(|name| if name == ANY { String::new() } else { name });
        let user_namespace = args.userns.as_ref().map(|mode| mode == USERNS_AUTO);
        let request = RequireIsolationRequest { stack, runtime, user_namespace };
        client.require_isolation(request).await?.isolation
    };
    let required = isolation.as_ref().and_then(describe_isolation);
    let required = required.as_deref().unwrap_or("no isolation");
    invocation.printer.print_line(&format!("stack {} requires {required}", args.stack))
}
