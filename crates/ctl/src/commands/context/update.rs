//! `context update [NAME] --ssh USER@HOST | --no-ssh`

use cluster_client::Error;
use cluster_client::contexts::Store;
use cluster_client::ssh::{SshAccess, parse_host};
use cluster_client::tunnel::parse_api_host;

use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("transport").required(true),
    after_help = "Connections use your own `ssh` and its configuration, and must work without a prompt. The managers' \
                  port then need not be reachable from this machine."
)]
pub struct ContextUpdateArgs {
    /// The context to change (default: the one in use)
    name: Option<String>,

    /// Connect only through this SSH host, which must reach the managers; may be repeated, for failover
    #[arg(long, group = "transport", value_name = "USER@HOST", value_delimiter = ',', value_parser = parse_host)]
    ssh: Vec<String>,

    /// Connect through the cluster's API host, on port 443
    #[arg(long, group = "transport", value_name = "HOST", value_parser = parse_api_host)]
    via: Option<String>,

    /// Connect to the managers directly
    #[arg(long, group = "transport")]
    no_ssh: bool,
}

pub fn run(args: &ContextUpdateArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let store = Store::of_user()?;
    let name = match &args.name {
        Some(name) => name.clone(),
        None => {
            let selection = invocation.global.context_selection();
            let name = selection.load()?.name;
            if selection.path()? != store.path(&name) {
                return Err(Error::usage("only an imported context can have SSH hosts").hint(
                    "import the file with `clusterctl context import FILE --ssh USER@HOST`",
                ));
            }
            name
        }
    };
    let context = store.load(&name)?;
    let access = args
        .via
        .clone()
        .map_or_else(|| SshAccess::new(args.ssh.clone(), false), SshAccess::through_api_host);
    access.save(&store.path(&name), &context.cluster_id)?;
    invocation.printer.print_line(&name)
}
