//! `context use NAME`

use cluster_client::Error;
use cluster_client::contexts::Store;

use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct ContextUseArgs {
    /// The context to use from now on
    name: String,
}

pub fn run(args: &ContextUseArgs, invocation: &mut Invocation) -> Result<(), Error> {
    Store::of_user()?.set_current(&args.name)?;
    invocation.printer.print_line(&args.name)
}
