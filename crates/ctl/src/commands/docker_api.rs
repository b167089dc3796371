//! `docker-api`: serves Docker's Engine API on a Unix socket, with the permissions of the user's context.

mod clients;
mod socket;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_client::Error;
use cluster_docker::{CallerContext, DockerEngine};
use cluster_pb::control::v1::GetClusterRequest;

use self::clients::Clients;
use self::socket::ApiSocket;
use crate::invocation::Invocation;
use crate::signals::SignalListener;

/// Delay after a failed `accept`, for example because of too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Let Docker's programs drive the cluster, until Ctrl-C
///
/// Serves Docker's Engine API on a Unix socket that only you can open. Anyone who can open it acts as you.
#[derive(Debug, clap::Args)]
pub struct DockerApiArgs {
    /// Where to listen [default: cluster.sock in $XDG_RUNTIME_DIR, or beside the stored contexts]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
}

pub async fn run(args: &DockerApiArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    client.get_cluster(GetClusterRequest::default()).await?;
    clients::check(&client)?;
    let mut signals = SignalListener::listen()?;
    let socket = ApiSocket::listen(args.socket.as_deref())?;
    let host = format!("unix://{}", socket.path().display());
    let quoted = shlex::try_quote(&host).unwrap_or_default();
    invocation.printer.message(&format!(
        "Listening until Ctrl-C. In another terminal:\n  export DOCKER_HOST={quoted}\nor, once:\n  \
         docker context create cluster --docker host={quoted}\n  docker context use cluster"
    ));
    let client_pool = Arc::new(Clients::new(&invocation.global)?);
    let engine = DockerEngine::new(client_pool.clone());
    loop {
        tokio::select! {
            _ = signals.next() => return Ok(()),
            accepted = socket.accept() => match accepted {
                Ok(connection) => {
                    let (engine, caller) = (engine.clone(), CallerContext { control: client_pool.clone() });
                    tokio::spawn(async move { engine.serve_user(connection, caller).await });
                }
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
}
