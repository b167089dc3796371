//! `version`: of this program and of the managers.

use cluster_client::Error;
use cluster_pb::control::v1::GetClusterRequest;
use serde_json::json;

use crate::invocation::Invocation;
use crate::output::{Focus, Format, pairs};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,

    #[command(flatten)]
    focus: Focus,
}

/// Prints its own version even when no manager responds.
pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let own = env!("CARGO_PKG_VERSION");
    let request = GetClusterRequest { stale: true, ..Default::default() };
    let asked = match invocation.client() {
        Ok(mut client) => client.get_cluster(request).await,
        Err(error) => Err(error),
    };
    let (server, failure) = match asked {
        Ok(cluster) => (cluster.version, None),
        Err(error) => (String::new(), Some(error)),
    };
    let printer = &mut invocation.printer;
    match args.focus.shape() {
        Some(shape) => {
            let versions = json!({ "Client": { "Version": own }, "Server": { "Version": server } });
            printer.focus(&versions, shape)?;
        }
        None if args.output == Format::Json => {
            printer.json(&json!({ "client": own, "cluster": server }))?;
        }
        None => {
            printer.raw(pairs(&[("client", own.to_owned()), ("cluster", server)]).as_bytes())?
        }
    }
    failure.map_or(Ok(()), Err)
}
