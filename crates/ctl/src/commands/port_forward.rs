//! `port-forward SERVICE [LOCAL:]PORT…`: makes ports of a task reachable on this machine.
//!
//! Each accepted connection becomes one exec stream, through a manager and the task's worker. The task is chosen for each
//! connection, so the command keeps working after the task is replaced.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cluster_client::{Client, Error, Exit};
use cluster_pb::control::v1::ExecStart;
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, future};
use tokio::net::{TcpListener, TcpStream};

use super::exec::streams::relay_connection;
use super::stack::project::qualify_service;
use crate::invocation::Invocation;

/// Maximum number of open connections. A worker serves 64 execs, and some must remain for other commands.
const MAX_CONNECTIONS: usize = 48;
/// Delay after a failed `accept`, which may mean that the process has no free file descriptor.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  clusterctl port-forward shop_db 5432         # psql -h 127.0.0.1\n  \
                   clusterctl port-forward shop_web.2 8080:80   # port 80 of one replica, at local port 8080",
    after_help = "The port need not be published, and may listen on the task's loopback address only. Only TCP is \
                  forwarded. Runs until Ctrl-C."
)]
pub struct PortForwardArgs {
    /// A task (web.2, or at least the first six characters of its id), or a service, which stands for its first running
    /// task
    #[arg(value_name = "TASK|SERVICE[.SLOT]")]
    target: String,

    /// The task's port, after the local port if that differs; the local port 0 means any free one
    #[arg(required = true, value_name = "[LOCAL:]PORT", value_parser = parse_ports)]
    ports: Vec<(u16, u16)>,

    /// Local address to listen on; every client that reaches it reaches the task
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
}

/// Parses the local and the remote port.
fn parse_ports(text: &str) -> Result<(u16, u16), String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (local.parse(), remote.parse()) {
        (Ok(local), Ok(remote @ 1..)) => Ok((local, remote)),
        _ => Err("write a port from 1 to 65535, such as 5432 or 15432:5432".to_owned()),
    }
}

pub async fn run(args: &PortForwardArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let target = qualify_service(&args.target, invocation).await;
    let mut client = invocation.client()?;
    // Report a wrong name or an older cluster now, and not at the first connection. With `list_processes`, the worker
    // opens no connection.
    client
        .exec(ExecStart {
            target: target.clone(),
            list_processes: true,
            forward_port: 1,
            ..Default::default()
        })
        .await?;
    let mut listeners = Vec::new();
    for &(local, remote) in &args.ports {
        let (listener, address) = listen(SocketAddr::new(args.address, local), remote).await?;
        let sentence = format!("forwarding {address} to port {remote} of {target}; Ctrl-C ends it");
        invocation.printer.print_result(&address.to_string(), &sentence)?;
        listeners.push((listener, remote));
    }
    // Opening an exec takes a round trip, during which the established connections must keep running.
    let client = tokio::sync::Mutex::new(client);
    let mut connections = FuturesUnordered::new();
    loop {
        let accepts = listeners
            .iter()
            .map(|(listener, port)| Box::pin(async move { (listener.accept().await, *port) }));
        tokio::select! {
            ((accepted, port), ..) = future::select_all(accepts), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((socket, _)) => connections.push(forward(&client, &target, port, socket)),
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            },
            Some(result) = connections.next() => result.unwrap_or_else(|error| invocation.printer.error(&error)),
        }
    }
}

async fn listen(address: SocketAddr, remote: u16) -> Result<(TcpListener, SocketAddr), Error> {
    let bound = TcpListener::bind(address)
        .await
        .and_then(|listener| Ok((listener.local_addr()?, listener)));
    bound.map(|(address, listener)| (listener, address)).map_err(|cause| {
        let error = Error::refused(format!("cannot listen on {address}")).cause(cause.to_string());
        match cause.kind() {
            ErrorKind::AddrInUse | ErrorKind::PermissionDenied => error.hint(format!(
                "choose another local port, as in 18080:{remote}, or any free one with 0:{remote}"
            )),
            _ => error.hint("--address must be an address of this machine"),
        }
    })
}

async fn forward(
    client: &tokio::sync::Mutex<Client>,
    target: &str,
    port: u16,
    socket: TcpStream,
) -> Result<(), Error> {
    let _ = socket.set_nodelay(true);
    let start = ExecStart {
        target: target.to_owned(),
        input: true,
        forward_port: port.into(),
        ..Default::default()
    };
    let (requests, responses) = {
        let mut client = client.lock().await;
        match client.exec(start.clone()).await {
            // The manager was lost since the last connection. No data has been sent, so a retry is safe.
            Err(error) if matches!(error.exit, Exit::Unreachable | Exit::TimedOut) => {
                client.leave_manager();
                client.exec(start).await?
            }
            result => result?,
        }
    };
    match relay_connection(socket, requests, responses).await {
        Ok(ended) if ended.reason.is_empty() => Ok(()),
        Ok(ended) => Err(Error::refused(ended.reason)),
        Err(error) if error.exit == Exit::Unreachable => Err(Error {
            message: format!("a connection to port {port} of {target} broke"),
            ..error
        }),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_port_defaults_to_the_remote_one() {
        assert_eq!(
            ["5432", "8080:80", "0:80"].map(parse_ports),
            [Ok((5432, 5432)), Ok((8080, 80)), Ok((0, 80))]
        );
        for invalid in ["0", "80:0", "65536", "a:80", "1:2:3", "80/udp", ""] {
            assert!(parse_ports(invalid).is_err(), "{invalid}");
        }
    }
}
