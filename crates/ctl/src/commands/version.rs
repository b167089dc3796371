//! `version`: prints the versions of the client and the managers.

use cluster_client::Error;
use cluster_pb::control::v1::GetClusterRequest;
use serde_json::json;

use crate::invocation::Invocation;
use crate::output::{DockerInspectArgs, OutputFormat, format_pairs};

#[derive(Debug, clap::Args)]
pub struct VersionArgs {
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,

    #[command(flatten)]
    docker: DockerInspectArgs,
}

/// Prints the client's version even if no manager responds.
pub async fn run(args: &VersionArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let client_version = env!("CARGO_PKG_VERSION");
    let request = GetClusterRequest { stale: true, ..Default::default() };
    let response = match invocation.client() {
        Ok(mut client) => client.get_cluster(request).await,
        Err(error) => Err(error),
    };
    let (server, failure) = match response {
        Ok(cluster) => (cluster.version, None),
        Err(error) => (String::new(), Some(error)),
    };
    let printer = &mut invocation.printer;
    match args.docker.custom_format() {
        Some(format) => {
            let versions =
                json!({ "Client": { "Version": client_version }, "Server": { "Version": server } });
            printer.formatted_object(&versions, format)?;
        }
        None if args.output == OutputFormat::Json => {
            printer.json(&json!({ "client": client_version, "cluster": server }))?;
        }
        None => printer.write_stdout(
            format_pairs(&[("client", client_version.to_owned()), ("cluster", server)]).as_bytes(),
        )?,
    }
    failure.map_or(Ok(()), Err)
}
