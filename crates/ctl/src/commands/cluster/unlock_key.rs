//! `cluster unlock-key [--rotate]`

use cluster_client::Error;
use cluster_pb::control::v1::GetUnlockKeyRequest;

use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct ClusterUnlockKeyArgs {
    /// Create a new key. Running managers use it at once; a stopped manager needs the previous key once more
    #[arg(long)]
    rotate: bool,
}

pub async fn run(args: &ClusterUnlockKeyArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = GetUnlockKeyRequest { rotate: args.rotate };
    let key = invocation.client()?.get_unlock_key(request).await?.unlock_key;
    invocation.printer.print_line(&key)
}
