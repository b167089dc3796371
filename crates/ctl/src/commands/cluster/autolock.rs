//! `cluster autolock on|off`

use clap::ValueEnum;
use cluster_client::Error;
use cluster_pb::control::v1::UpdateSecurityRequest;

use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct ClusterAutolockArgs {
    #[arg(value_name = "on|off")]
    lock: AutolockMode,

    /// Print the unlock key only
    #[arg(long, short)]
    quiet: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum AutolockMode {
    /// Turn autolock on and print the unlock key
    On,
    /// Let managers start without a key
    Off,
}

pub async fn run(args: &ClusterAutolockArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let enabled = args.lock == AutolockMode::On;
    let request = UpdateSecurityRequest { autolock: Some(enabled), ..Default::default() };
    let key = invocation.client()?.update_security(request).await?.unlock_key;
    if !enabled {
        invocation.printer.message("managers now start without a key");
        return Ok(());
    }
    if !args.quiet {
        invocation.printer.message(
            "Managers need this key to start. Do not keep it on their machines, and remove \
             admin.json from them too: with that file, anyone can request the key.\nTo unlock a \
             manager, run on its machine: cluster-manager unlock --data-dir DIR\n",
        );
    }
    invocation.printer.print_line(&key)
}
