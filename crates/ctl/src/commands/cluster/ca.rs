//! `cluster ca info|rotate`

mod info;
mod rotate;

use clap::Subcommand;
use cluster_client::Error;

use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Show the CA, the validity of certificates and the progress of a CA rotation
    Info(info::CaInfoArgs),
    /// Replace the CA and every node's certificate; tasks keep running
    ///
    /// The new CA signs all certificates from now on. Nodes trust it at once, because the old CA has signed it. When
    /// every node has a certificate from the new CA, the old CA is removed, and join tokens and contexts that refer to
    /// it stop working. This command renews the context that it uses, and names the users who have to run `clusterctl
    /// context renew` during the rotation, which usually takes less than a minute. A user who misses it needs a new
    /// context: `clusterctl user rm NAME`, then `user create NAME`. Import copies of admin.json again from a
    /// manager's data directory.
    ///
    /// The rotation continues if this command is stopped; `clusterctl cluster ca info` shows its progress.
    Rotate(rotate::CaRotateArgs),
}

pub async fn run(verb: &CaCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        CaCommand::Info(args) => info::run(args, invocation).await,
        CaCommand::Rotate(args) => rotate::run(args, invocation).await,
    }
}
