//! `cluster autolock on|off`

use clap::ValueEnum;
use cluster_client::Error;
use cluster_pb::control::v1::UpdateSecurityRequest;

use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[arg(value_name = "on|off")]
    lock: Lock,

    /// Print the unlock key only
    #[arg(long, short)]
    quiet: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Lock {
    /// Turn autolock on and print the unlock key
    On,
    /// Let managers start without a key
    Off,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let on = args.lock == Lock::On;
    let request = UpdateSecurityRequest { autolock: Some(on), ..Default::default() };
    let key = invocation.client()?.update_security(request).await?.unlock_key;
    if !on {
        invocation.printer.say("managers now start without a key");
        return Ok(());
    }
    if !args.quiet {
        invocation.printer.say(
            "Managers need this key to start. Do not keep it on their machines, and remove \
             admin.json from them too: with that file, anyone can request the key.\nTo unlock a \
             manager, run on its machine: cluster-manager unlock --data-dir DIR\n",
        );
    }
    invocation.printer.data(&key)
}
