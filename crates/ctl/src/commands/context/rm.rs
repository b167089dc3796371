//! `context rm NAME…`

use cluster_client::Error;
use cluster_client::contexts::Store;

use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct ContextRmArgs {
    /// The contexts to remove
    #[arg(required = true, value_name = "NAMES")]
    contexts: Vec<String>,
}

pub fn run(args: &ContextRmArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let store = Store::of_user()?;
    for name in &args.contexts {
        store.remove(name)?;
        invocation.printer.print_line(name)?;
    }
    Ok(())
}
